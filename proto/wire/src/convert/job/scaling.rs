//! Conversions of scaling bounds and scaling events.

use crate::convert::{Result, ToModel, ToPb, enum_pairs, enumeration, to_uuid, uuid};
use crate::pb;
use cluster_state::ScalingEvent;
use model::job::scaling::{ScaledResource, TaskScaling};
use model::{Index, Scaling, Timestamp};

impl ToPb<pb::Scaling> for Scaling {
    fn to_pb(&self) -> pb::Scaling {
        pb::Scaling {
            min: self.min,
            max: self.max,
            enabled: self.enabled,
            policy: self.policy.clone(),
            keeps_count: self.keeps_count,
        }
    }
}

impl ToModel<Scaling> for pb::Scaling {
    fn to_model(self) -> Result<Scaling> {
        let pb::Scaling { min, max, enabled, policy, keeps_count } = self;
        Ok(Scaling { min, max, enabled, policy, keeps_count })
    }
}

impl ToPb<pb::TaskScaling> for TaskScaling {
    fn to_pb(&self) -> pb::TaskScaling {
        let TaskScaling { resource, min, max, enabled, policy } = self.clone();
        pb::TaskScaling { resource: resource.to_pb().into(), min, max, enabled, policy }
    }
}

impl ToModel<TaskScaling> for pb::TaskScaling {
    fn to_model(self) -> Result<TaskScaling> {
        let pb::TaskScaling { resource, min, max, enabled, policy } = self;
        let resource = enumeration::<pb::ScaledResource, _>(resource, "resource")?;
        Ok(TaskScaling { resource, min, max, enabled, policy })
    }
}

enum_pairs!(ScaledResource, pb::ScaledResource, Cpu, Memory);

impl ToPb<pb::ScalingEvent> for ScalingEvent {
    fn to_pb(&self) -> pb::ScalingEvent {
        pb::ScalingEvent {
            group: self.group.clone(),
            count: self.count,
            previous_count: self.previous_count,
            message: self.message.clone(),
            is_error: self.is_error,
            meta: self.meta.clone(),
            eval_id: self.eval_id.map(|id| to_uuid(id.0)),
            at: self.at.0,
            index: self.index.0,
        }
    }
}

impl ToModel<ScalingEvent> for pb::ScalingEvent {
    fn to_model(self) -> Result<ScalingEvent> {
        Ok(ScalingEvent {
            group: self.group,
            count: self.count,
            previous_count: self.previous_count,
            message: self.message,
            is_error: self.is_error,
            meta: self.meta,
            eval_id: self.eval_id.map(|id| uuid(&id, "eval_id")).transpose()?,
            at: Timestamp(self.at),
            index: Index(self.index),
        })
    }
}
