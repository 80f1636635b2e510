//! Transfers an operator's snapshot through the log in chunks, as it may be larger than one command.

use model::EvalId;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// Appends chunk `number`. The first chunk replaces any other pending restore.
    AddChunk { restore_id: u64, number: u32, chunk: Vec<u8> },
    /// Restores the snapshot, which must have this many chunks. The evaluations that this requires get ids from
    /// `first_eval` on.
    Commit { restore_id: u64, chunks: u32, first_eval: EvalId, scope: RestoreScope },
    /// Discards the chunks.
    Abort { restore_id: u64 },
}

/// What a restore takes from the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreScope {
    Everything,
    /// What a snapshot of Consul would have.
    Consul,
}

/// The chunks received so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRestore {
    pub id: u64,
    pub chunks: Vec<Arc<Vec<u8>>>,
}
