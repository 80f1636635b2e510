//! What an agent that restarts without servers needs in order to go on announcing.

use crate::plan::Plan;
use agent_core::node::data_dir::write_private;
use agent_core::util::system::boot_id;
use failover::Move;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use tokio::sync::watch;

const FILE: &str = "addresses.json";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Saved {
    pub plan: Plan,
    pub is_drained: bool,
    pub held: BTreeMap<IpAddr, Move>,
    #[serde(default)]
    pub is_outdated: bool,
    #[serde(default)]
    pub stranded: BTreeSet<IpAddr>,
    #[serde(default)]
    pub withdrawn: BTreeSet<IpAddr>,
}

#[derive(Serialize, Deserialize)]
struct File {
    /// After a reboot the kernel's maps are empty, so the node can serve nothing until it has a routing.
    boot_id: String,
    saved: Saved,
}

pub fn load(data_dir: &Path) -> Option<Saved> {
    let path = data_dir.join(FILE);
    let read = || {
        let file: File = serde_json::from_slice(&std::fs::read(&path)?)?;
        io::Result::Ok((file.boot_id == boot_id()?).then_some(file.saved))
    };
    read().unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(file = %path.display(), %error, "failed to read the saved addresses; waiting for the servers");
        }
        None
    })
}

/// Writes each new state. A slow disk thus delays no failover.
pub async fn keep(data_dir: PathBuf, mut states: watch::Receiver<Saved>) {
    while states.changed().await.is_ok() {
        let saved = states.borrow_and_update().clone();
        let path = data_dir.join(FILE);
        let write = move || write_private(&path, &serde_json::to_vec(&File { boot_id: boot_id()?, saved })?);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!(%error, "failed to save the node's addresses; the next agent needs the servers to resume them");
        }
    }
}
