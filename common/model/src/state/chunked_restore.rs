//! Transfers an operator's snapshot into the replicated state piece by piece, as it may be larger than one
//! command.

use crate::ids::EvalId;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// Appends piece `number`. The first piece of a draft replaces any other draft.
    AddChunk { restore_id: u64, number: u32, chunk: Vec<u8> },
    /// Restores the snapshot, which must have this many pieces. The evaluations that this requires get ids from
    /// `first_eval` on.
    Commit { restore_id: u64, chunks: u32, first_eval: EvalId },
    /// The sender gave up.
    Abort { restore_id: u64 },
}

/// The pieces received so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRestore {
    pub id: u64,
    pub chunks: Vec<Arc<Vec<u8>>>,
}
