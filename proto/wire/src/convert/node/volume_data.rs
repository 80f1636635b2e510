//! Conversions of backup policies, moves of volumes and sticky claims.

use crate::convert::scalar::{span, to_span};
use crate::convert::{Result, ToModel, ToPb, enum_pairs, message, present, to_uuid, uuid};
use crate::pb;
use crate::pb::move_volume::Step;
use cluster_state::{
    BackupRef, MoveFailure, MoveMember, MovePolicy, MoveStage, MoveStep, OldCopy, Relocation, StickyClaim, VolumeMove,
};
use model::{BackupPolicy, BackupRetention};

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
            pause: self.pause == Some(true),
            never_pause: self.pause == Some(false),
            verify_percent: self.verify_percent,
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
            pause: (self.pause || self.never_pause).then_some(self.pause),
            verify_percent: self.verify_percent,
            pause_timeout: span(self.pause_timeout, "pause_timeout")?,
            before: self.before,
            after: self.after,
            task: self.task,
            command_timeout: span(self.command_timeout, "command_timeout")?,
        })
    }
}

message! { MovePolicy = pb::MovePolicy { on_drain, rate, keep_old_copy } }

message! { Relocation = pb::Relocation { generation, current, failure, old_copies } }

message! { VolumeMove = pb::VolumeMove { generation, to, stage, rate, is_for_drain, cancel_reason, backup } }

message! { BackupRef = pb::BackupRef { store, repository, id } }

message! { MoveMember = pb::MoveMember { id, backup } }

enum_pairs!(MoveStage, pb::MoveStage, Copying, Stopping, Activating);

message! { MoveFailure = pb::MoveFailure { to, at, reason } }

message! { OldCopy = pb::OldCopy { node_id, generation, path, remove_at } }

/// The command's other fields stay empty.
impl ToPb<pb::MoveVolume> for MoveStep {
    fn to_pb(&self) -> pb::MoveVolume {
        let (generation, step) = match self {
            MoveStep::Begin { to, rate, is_for_drain } => (
                0,
                Step::Begin(pb::BeginMove {
                    to: to_uuid(to.0),
                    rate: *rate,
                    is_for_drain: *is_for_drain,
                    members: Vec::new(),
                }),
            ),
            MoveStep::BeginTogether { to, rate, is_for_drain, members } => {
                let members = members.iter().map(MoveMember::to_pb).collect();
                (
                    0,
                    Step::BeginTogether(pb::BeginMove {
                        to: to_uuid(to.0),
                        rate: *rate,
                        is_for_drain: *is_for_drain,
                        members,
                    }),
                )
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
            Step::BeginTogether(pb::BeginMove { to, rate, is_for_drain, members }) => {
                let members = members.into_iter().map(pb::MoveMember::to_model).collect::<Result<_>>()?;
                MoveStep::BeginTogether { to: uuid(&to, "begin_together.to")?, rate, is_for_drain, members }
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

message! {
    StickyClaim = pb::StickyClaim {
        id, job_id, group, slot, volume, volume_id, node_id, node_name, alloc_id, created_at_index, share,
    }
}
