//! A short run of `cargo xtask chaos`.

use netns::chaos::{Options, run};
use std::time::Duration;

#[test]
#[ignore = "needs lab, registry, nginx, postgresql, redis"]
fn overlapping_operations_violate_no_guarantee() -> anyhow::Result<()> {
    run(&Options { seed: 1, duration: Duration::from_secs(45), binary: None })
}
