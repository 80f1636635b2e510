//! Conversions of chunked restores.

use crate::convert::{Result, ToModel, ToPb, present, to_uuid, uuid};
use crate::pb;
use crate::pb::restore_step::Change;
use cluster_state::RestoreScope;
use cluster_state::RestoreStep;

impl ToPb<pb::RestoreStep> for RestoreStep {
    fn to_pb(&self) -> pb::RestoreStep {
        let (restore_id, change) = match self {
            RestoreStep::AddChunk { restore_id, number, chunk } => {
                (restore_id, Change::Add(pb::RestoreChunk { number: *number, chunk: chunk.clone() }))
            }
            RestoreStep::Commit { restore_id, chunks, first_eval, scope } => {
                let only_consul = *scope == RestoreScope::Consul;
                (
                    restore_id,
                    Change::Restore(pb::CommitRestore {
                        chunks: *chunks,
                        first_eval: to_uuid(first_eval.0),
                        only_consul,
                    }),
                )
            }
            RestoreStep::Abort { restore_id } => (restore_id, Change::Drop(pb::Empty {})),
        };
        pb::RestoreStep { restore_id: *restore_id, change: Some(change) }
    }
}

impl ToModel<RestoreStep> for pb::RestoreStep {
    fn to_model(self) -> Result<RestoreStep> {
        let restore_id = self.restore_id;
        Ok(match present(self.change, "change")? {
            Change::Add(add) => RestoreStep::AddChunk { restore_id, number: add.number, chunk: add.chunk },
            Change::Restore(restore) => RestoreStep::Commit {
                restore_id,
                chunks: restore.chunks,
                first_eval: uuid(&restore.first_eval, "restore.first_eval")?,
                scope: if restore.only_consul { RestoreScope::Consul } else { RestoreScope::Everything },
            },
            Change::Drop(_) => RestoreStep::Abort { restore_id },
        })
    }
}
