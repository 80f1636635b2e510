//! A snapshot that an operator restores, uploaded in chunks through the log. It is not read until
//! it is complete: then the server's state machine replaces the command that completes it by
//! [`cluster_state::Command::RestoreCatalog`] with the whole snapshot.

use crate::Catalog;
use cluster_state::{PendingRestore, Refusal, RestoreStep};
use imbl::Vector;
use std::sync::Arc;

/// Like [`PendingRestore`], but cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct RestoreChunks {
    id: u64,
    chunks: Vector<Arc<Vec<u8>>>,
}

impl Catalog {
    pub fn pending_restore(&self) -> Option<PendingRestore> {
        let pending = self.pending_restore.as_ref()?;
        Some(PendingRestore { id: pending.id, chunks: pending.chunks.iter().cloned().collect() })
    }

    /// The id of the pending restore and its number of chunks.
    pub fn pending_restore_progress(&self) -> Option<(u64, usize)> {
        self.pending_restore.as_ref().map(|pending| (pending.id, pending.chunks.len()))
    }

    pub(crate) fn apply_restore_step(&mut self, change: &RestoreStep) -> Result<(), Refusal> {
        match change {
            // The first chunk replaces any other pending restore.
            RestoreStep::AddChunk { restore_id, number: 0, chunk } => {
                self.pending_restore =
                    Some(RestoreChunks { id: *restore_id, chunks: Vector::unit(Arc::new(chunk.clone())) });
                Ok(())
            }
            RestoreStep::AddChunk { restore_id, number, chunk } => {
                let pending =
                    self.pending_restore.as_mut().filter(|pending| pending.id == *restore_id).ok_or_else(incomplete)?;
                match pending.chunks.len().checked_sub(*number as usize) {
                    Some(0) => pending.chunks.push_back(Arc::new(chunk.clone())),
                    // The chunk was sent again, because the sender got no response.
                    Some(_) => {}
                    None => return Err(incomplete()),
                }
                Ok(())
            }
            // The server's state machine has replaced this step if the upload was complete.
            RestoreStep::Commit { .. } => Err(incomplete()),
            RestoreStep::Abort { restore_id } => {
                if self.pending_restore.as_ref().is_some_and(|pending| pending.id == *restore_id) {
                    self.pending_restore = None;
                }
                Ok(())
            }
        }
    }
}

impl RestoreChunks {
    pub(super) fn from_pending(pending: PendingRestore) -> Self {
        Self { id: pending.id, chunks: pending.chunks.into_iter().collect() }
    }
}

fn incomplete() -> Refusal {
    let reason = "upload is incomplete: another restore started, or the leader changed; retry the restore";
    Refusal::StoreInvalid { name: "snapshot".to_owned(), reason: reason.to_owned() }
}
