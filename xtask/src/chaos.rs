//! Runs [`netns::chaos`].

use crate::{build, setup, upgrade};
use anyhow::Result;
use netns::Lab;
use netns::chaos::Options;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// `revision` is a git revision or the path of a binary, to test instead of this tree.
pub fn run(seed: Option<u64>, minutes: u64, revision: Option<&str>) -> Result<()> {
    setup::run()?;
    build::meshctl()?;
    let binary = revision.map(upgrade::old_binary::binary).transpose()?;
    Lab::reap_dead()?;
    let fresh_seed = SystemTime::now().duration_since(UNIX_EPOCH)?.subsec_nanos().into();
    let duration = Duration::from_secs(minutes.saturating_mul(60));
    netns::chaos::run(&Options { seed: seed.unwrap_or(fresh_seed), duration, binary })
}
