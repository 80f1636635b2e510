//! Conversions of snapshots that are restored piece by piece.

use crate::convert::{Result, ToModel, ToPb, present, to_uuid, uuid};
use crate::pb;
use crate::pb::draft_change::Change;
use model::RestoreStep;

impl ToPb<pb::DraftChange> for RestoreStep {
    fn to_pb(&self) -> pb::DraftChange {
        let (draft, change) = match self {
            RestoreStep::AddChunk { restore_id: draft, number, chunk: piece } => {
                (draft, Change::Add(pb::DraftPiece { number: *number, piece: piece.clone() }))
            }
            RestoreStep::Commit { restore_id: draft, chunks: pieces, first_eval } => {
                (draft, Change::Restore(pb::RestoreDraft { pieces: *pieces, first_eval: to_uuid(first_eval.0) }))
            }
            RestoreStep::Abort { restore_id: draft } => (draft, Change::Drop(pb::Nothing {})),
        };
        pb::DraftChange { draft: *draft, change: Some(change) }
    }
}

impl ToModel<RestoreStep> for pb::DraftChange {
    fn to_model(self) -> Result<RestoreStep> {
        let draft = self.draft;
        Ok(match present(self.change, "change")? {
            Change::Add(add) => RestoreStep::AddChunk { restore_id: draft, number: add.number, chunk: add.piece },
            Change::Restore(restore) => RestoreStep::Commit {
                restore_id: draft,
                chunks: restore.pieces,
                first_eval: uuid(&restore.first_eval, "restore.first_eval")?,
            },
            Change::Drop(_) => RestoreStep::Abort { restore_id: draft },
        })
    }
}
