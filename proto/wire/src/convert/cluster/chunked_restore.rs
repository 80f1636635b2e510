//! Conversions of chunked restores.

use crate::convert::{Result, ToModel, ToPb, present, to_uuid, uuid};
use crate::pb;
use crate::pb::draft_change::Change;
use model::RestoreStep;

impl ToPb<pb::DraftChange> for RestoreStep {
    fn to_pb(&self) -> pb::DraftChange {
        let (restore_id, change) = match self {
            RestoreStep::AddChunk { restore_id, number, chunk } => {
                (restore_id, Change::Add(pb::DraftPiece { number: *number, piece: chunk.clone() }))
            }
            RestoreStep::Commit { restore_id, chunks, first_eval } => {
                (restore_id, Change::Restore(pb::RestoreDraft { pieces: *chunks, first_eval: to_uuid(first_eval.0) }))
            }
            RestoreStep::Abort { restore_id } => (restore_id, Change::Drop(pb::Nothing {})),
        };
        pb::DraftChange { draft: *restore_id, change: Some(change) }
    }
}

impl ToModel<RestoreStep> for pb::DraftChange {
    fn to_model(self) -> Result<RestoreStep> {
        let restore_id = self.draft;
        Ok(match present(self.change, "change")? {
            Change::Add(add) => RestoreStep::AddChunk { restore_id, number: add.number, chunk: add.piece },
            Change::Restore(restore) => RestoreStep::Commit {
                restore_id,
                chunks: restore.pieces,
                first_eval: uuid(&restore.first_eval, "restore.first_eval")?,
            },
            Change::Drop(_) => RestoreStep::Abort { restore_id },
        })
    }
}
