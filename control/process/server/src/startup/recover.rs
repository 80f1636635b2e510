//! Recovery from the loss of the quorum: makes a stopped server the only member of its cluster.

use server_core::data_dir::{DataDir, DataDirError};
use server_core::raft::state_machine::{CatalogMachine, halt_process};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Raft(#[from] consensus::RecoverError),
    #[error(transparent)]
    Clock(#[from] std::time::SystemTimeError),
}

/// Returns the ids of the servers that were removed from Raft. The next start removes them from the catalog.
pub fn recover(data_dir: &Path, name: &str) -> Result<Vec<u64>, RecoverError> {
    let (data_dir, server) = DataDir::open(data_dir, name)?;
    let (machine, _handles) = CatalogMachine::new(Arc::new(halt_process));
    let now = SystemTime::UNIX_EPOCH.elapsed()?;
    let freeze = |machine: CatalogMachine, index| machine.freeze_at(index, model::Timestamp::NEVER.plus(now));
    let recovered = consensus::recover(&data_dir.raft_dir(), server.id, now, machine, freeze)?;
    data_dir.mark_recovered()?;
    Ok(recovered.removed)
}
