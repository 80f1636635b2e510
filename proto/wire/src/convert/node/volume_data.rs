//! Conversions of backup policies, moves of volumes and sticky claims.

use crate::convert::scalar::{span, to_span};
use crate::convert::{Result, ToModel, ToPb, all, enum_pairs, enumeration, list, optional, present, to_uuid, uuid};
use crate::pb;
use crate::pb::move_volume::Step;
use cluster_state::{MoveFailure, MovePolicy, MoveStage, MoveStep, OldCopy, Relocation, StickyClaim, VolumeMove};
use model::{BackupPolicy, BackupRetention, Index, JobId, Timestamp};

impl ToPb<pb::BackupPolicy> for BackupPolicy {
    fn to_pb(&self) -> pb::BackupPolicy {
        pb::BackupPolicy {
            store: self.store.clone(),
            schedule: self.schedule.clone(),
            time_zone: self.time_zone.clone(),
            keep_last: self.keep.last,
            keep_hourly: self.keep.hourly,
            keep_daily: self.keep.daily,
            keep_weekly: self.keep.weekly,
            keep_monthly: self.keep.monthly,
            pause: self.pause,
            pause_timeout: Some(to_span(self.pause_timeout)),
            before: self.before.clone(),
            after: self.after.clone(),
            task: self.task.clone(),
            command_timeout: Some(to_span(self.command_timeout)),
        }
    }
}

impl ToModel<BackupPolicy> for pb::BackupPolicy {
    fn to_model(self) -> Result<BackupPolicy> {
        Ok(BackupPolicy {
            store: self.store,
            schedule: self.schedule,
            time_zone: self.time_zone,
            keep: BackupRetention {
                last: self.keep_last,
                hourly: self.keep_hourly,
                daily: self.keep_daily,
                weekly: self.keep_weekly,
                monthly: self.keep_monthly,
            },
            pause: self.pause,
            pause_timeout: span(self.pause_timeout, "pause_timeout")?,
            before: self.before,
            after: self.after,
            task: self.task,
            command_timeout: span(self.command_timeout, "command_timeout")?,
        })
    }
}

impl ToPb<pb::MovePolicy> for MovePolicy {
    fn to_pb(&self) -> pb::MovePolicy {
        pb::MovePolicy { on_drain: self.on_drain, rate: self.rate, keep_old_copy: Some(to_span(self.keep_old_copy)) }
    }
}

impl ToModel<MovePolicy> for pb::MovePolicy {
    fn to_model(self) -> Result<MovePolicy> {
        Ok(MovePolicy {
            on_drain: self.on_drain,
            rate: self.rate,
            keep_old_copy: span(self.keep_old_copy, "keep_old_copy")?,
        })
    }
}

impl ToPb<pb::Relocation> for Relocation {
    fn to_pb(&self) -> pb::Relocation {
        pb::Relocation {
            generation: self.generation,
            current: self.current.as_ref().map(ToPb::to_pb),
            failure: self.failure.as_ref().map(ToPb::to_pb),
            old_copies: all(&self.old_copies),
        }
    }
}

impl ToModel<Relocation> for pb::Relocation {
    fn to_model(self) -> Result<Relocation> {
        Ok(Relocation {
            generation: self.generation,
            current: optional(self.current, "current")?,
            failure: optional(self.failure, "failure")?,
            old_copies: list(self.old_copies, "old_copies")?,
        })
    }
}

impl ToPb<pb::VolumeMove> for VolumeMove {
    fn to_pb(&self) -> pb::VolumeMove {
        pb::VolumeMove {
            generation: self.generation,
            to: to_uuid(self.to.0),
            stage: self.stage.to_pb().into(),
            rate: self.rate,
            is_for_drain: self.is_for_drain,
            cancel_reason: self.cancel_reason.clone(),
        }
    }
}

impl ToModel<VolumeMove> for pb::VolumeMove {
    fn to_model(self) -> Result<VolumeMove> {
        Ok(VolumeMove {
            generation: self.generation,
            to: uuid(&self.to, "to")?,
            stage: enumeration::<pb::MoveStage, _>(self.stage, "stage")?,
            rate: self.rate,
            is_for_drain: self.is_for_drain,
            cancel_reason: self.cancel_reason,
        })
    }
}

enum_pairs!(MoveStage, pb::MoveStage, Copying, Stopping, Activating);

impl ToPb<pb::MoveFailure> for MoveFailure {
    fn to_pb(&self) -> pb::MoveFailure {
        pb::MoveFailure { to: to_uuid(self.to.0), at: self.at.0, reason: self.reason.clone() }
    }
}

impl ToModel<MoveFailure> for pb::MoveFailure {
    fn to_model(self) -> Result<MoveFailure> {
        Ok(MoveFailure { to: uuid(&self.to, "to")?, at: Timestamp(self.at), reason: self.reason })
    }
}

impl ToPb<pb::OldCopy> for OldCopy {
    fn to_pb(&self) -> pb::OldCopy {
        pb::OldCopy {
            node_id: to_uuid(self.node_id.0),
            generation: self.generation,
            path: self.path.clone(),
            remove_at: self.remove_at.0,
        }
    }
}

impl ToModel<OldCopy> for pb::OldCopy {
    fn to_model(self) -> Result<OldCopy> {
        Ok(OldCopy {
            node_id: uuid(&self.node_id, "node_id")?,
            generation: self.generation,
            path: self.path,
            remove_at: Timestamp(self.remove_at),
        })
    }
}

/// The command's other fields stay empty.
impl ToPb<pb::MoveVolume> for MoveStep {
    fn to_pb(&self) -> pb::MoveVolume {
        let (generation, step) = match self {
            MoveStep::Begin { to, rate, is_for_drain } => {
                (0, Step::Begin(pb::BeginMove { to: to_uuid(to.0), rate: *rate, is_for_drain: *is_for_drain }))
            }
            MoveStep::StopUsers { generation } => (*generation, Step::StopUsers(true)),
            MoveStep::Cancel { generation, reason } => (*generation, Step::Cancel(reason.clone())),
            MoveStep::Abandon { generation } => (*generation, Step::Abandon(true)),
            MoveStep::Switch { generation, to } => (*generation, Step::Switch(to_uuid(to.0))),
            MoveStep::Complete { generation, path } => (*generation, Step::Complete(path.clone())),
            MoveStep::ForgetCopy { generation } => (*generation, Step::ForgetCopy(true)),
        };
        pb::MoveVolume { generation, step: Some(step), ..pb::MoveVolume::default() }
    }
}

impl ToModel<MoveStep> for pb::MoveVolume {
    fn to_model(self) -> Result<MoveStep> {
        let generation = self.generation;
        Ok(match present(self.step, "step")? {
            Step::Begin(begin) => {
                MoveStep::Begin { to: uuid(&begin.to, "begin.to")?, rate: begin.rate, is_for_drain: begin.is_for_drain }
            }
            Step::StopUsers(_) => MoveStep::StopUsers { generation },
            Step::Cancel(reason) => MoveStep::Cancel { generation, reason },
            Step::Abandon(_) => MoveStep::Abandon { generation },
            Step::Switch(to) => MoveStep::Switch { generation, to: uuid(&to, "switch")? },
            Step::Complete(path) => MoveStep::Complete { generation, path },
            Step::ForgetCopy(_) => MoveStep::ForgetCopy { generation },
        })
    }
}

impl ToPb<pb::StickyClaim> for StickyClaim {
    fn to_pb(&self) -> pb::StickyClaim {
        pb::StickyClaim {
            id: to_uuid(self.id),
            job_id: self.job_id.to_text(),
            group: self.group.clone(),
            slot: self.slot,
            volume: self.volume.clone(),
            volume_id: self.volume_id.map(|id| to_uuid(id.0)),
            node_id: to_uuid(self.node_id.0),
            node_name: self.node_name.clone(),
            alloc_id: to_uuid(self.alloc_id.0),
            created_at_index: self.created_at_index.0,
        }
    }
}

impl ToModel<StickyClaim> for pb::StickyClaim {
    fn to_model(self) -> Result<StickyClaim> {
        Ok(StickyClaim {
            id: uuid(&self.id, "id")?,
            job_id: JobId::from_text(self.job_id),
            group: self.group,
            slot: self.slot,
            volume: self.volume,
            volume_id: self.volume_id.map(|id| uuid(&id, "volume_id")).transpose()?,
            node_id: uuid(&self.node_id, "node_id")?,
            node_name: self.node_name,
            alloc_id: uuid(&self.alloc_id, "alloc_id")?,
            created_at_index: Index(self.created_at_index),
        })
    }
}
