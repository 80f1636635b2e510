//! A snapshot that an operator restores, uploaded in pieces through the log. It is not read until
//! it is complete: then the server's state machine replaces the command that completes it by
//! [`model::Command::RestoreCatalog`] with the whole snapshot.

use crate::Catalog;
use imbl::Vector;
use model::{PendingRestore, Refusal, RestoreStep};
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

    /// The id of the current draft and its number of pieces.
    pub fn pending_restore_progress(&self) -> Option<(u64, usize)> {
        self.pending_restore.as_ref().map(|pending| (pending.id, pending.chunks.len()))
    }

    pub(crate) fn apply_restore_step(&mut self, change: &RestoreStep) -> Result<(), Refusal> {
        match change {
            RestoreStep::AddChunk { restore_id: draft, number: 0, chunk: piece } => {
                self.pending_restore =
                    Some(RestoreChunks { id: *draft, chunks: Vector::unit(Arc::new(piece.clone())) });
                Ok(())
            }
            RestoreStep::AddChunk { restore_id: draft, number, chunk: piece } => {
                let pending =
                    self.pending_restore.as_mut().filter(|pending| pending.id == *draft).ok_or_else(incomplete)?;
                match pending.chunks.len().checked_sub(*number as usize) {
                    Some(0) => pending.chunks.push_back(Arc::new(piece.clone())),
                    // The piece was sent again, because the sender got no answer.
                    Some(_) => {}
                    None => return Err(incomplete()),
                }
                Ok(())
            }
            RestoreStep::Commit { .. } => Err(incomplete()),
            RestoreStep::Abort { restore_id: draft } => {
                self.pending_restore = self.pending_restore.take().filter(|pending| pending.id != *draft);
                Ok(())
            }
        }
    }
}

impl RestoreChunks {
    pub fn from_pending(draft: PendingRestore) -> Self {
        Self { id: draft.id, chunks: draft.chunks.into_iter().collect() }
    }
}

fn incomplete() -> Refusal {
    let reason = "is not whole: somebody else restores another one, or the servers changed leaders; restore it again";
    Refusal::StoreInvalid { name: "snapshot".to_owned(), reason: reason.to_owned() }
}
