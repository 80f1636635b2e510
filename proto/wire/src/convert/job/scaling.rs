//! Conversions of scaling bounds and scaling events.

use crate::convert::{
    ConvertError, ConvertErrorKind, Result, ToModel, ToPb, all, enum_pairs, enumeration, list, message, optional,
};
use crate::pb;
use cluster_state::ScalingEvent;
use model::job::scaling::{ScaledResource, TaskScaling};
use model::{Autoscaling, Scaling, ScalingMetric, ScalingSchedule};
use std::time::Duration;

impl ToPb<pb::Scaling> for Scaling {
    fn to_pb(&self) -> pb::Scaling {
        pb::Scaling {
            min: self.min,
            max: self.max,
            enabled: self.enabled,
            policy: self.policy.clone(),
            keeps_count: self.keeps_count,
            auto: self.auto.as_deref().map(ToPb::to_pb),
        }
    }
}

impl ToModel<Scaling> for pb::Scaling {
    fn to_model(self) -> Result<Scaling> {
        let pb::Scaling { min, max, enabled, policy, keeps_count, auto } = self;
        let auto = optional::<_, Autoscaling>(auto, "auto")?.map(Box::new);
        Ok(Scaling { min, max, enabled, policy, keeps_count, auto })
    }
}

impl ToPb<pb::Autoscaling> for Autoscaling {
    fn to_pb(&self) -> pb::Autoscaling {
        let [requests_per_second, requests_in_flight, connections, cpu_percent, memory_percent] =
            ScalingMetric::ALL.map(|metric| self.targets.get(&metric).copied().unwrap_or(0));
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        pb::Autoscaling {
            requests_per_second,
            requests_in_flight,
            connections,
            cpu_percent,
            memory_percent,
            schedules: all(&self.schedules),
            scale_down_delay_ns: nanos(self.scale_down_delay),
            idle_timeout_ns: nanos(self.idle_timeout),
            wake_timeout_ns: nanos(self.wake_timeout),
            dry_run: self.dry_run,
        }
    }
}

impl ToModel<Autoscaling> for pb::Autoscaling {
    fn to_model(self) -> Result<Autoscaling> {
        let targets = [
            self.requests_per_second,
            self.requests_in_flight,
            self.connections,
            self.cpu_percent,
            self.memory_percent,
        ];
        Ok(Autoscaling {
            targets: ScalingMetric::ALL.into_iter().zip(targets).filter(|(_, target)| *target > 0).collect(),
            schedules: list(self.schedules, "schedules")?,
            scale_down_delay: Duration::from_nanos(self.scale_down_delay_ns),
            idle_timeout: Duration::from_nanos(self.idle_timeout_ns),
            wake_timeout: Duration::from_nanos(self.wake_timeout_ns),
            dry_run: self.dry_run,
        })
    }
}

impl ToPb<pb::ScalingSchedule> for ScalingSchedule {
    fn to_pb(&self) -> pb::ScalingSchedule {
        let ScalingSchedule { start, end, days, time_zone, min } = self.clone();
        pb::ScalingSchedule { start: start.into(), end: end.into(), days: days.into(), time_zone, min }
    }
}

impl ToModel<ScalingSchedule> for pb::ScalingSchedule {
    fn to_model(self) -> Result<ScalingSchedule> {
        let too_large = |field| ConvertError::new(field, ConvertErrorKind::Invalid("the number is too large"));
        Ok(ScalingSchedule {
            start: self.start.try_into().map_err(|_| too_large("start"))?,
            end: self.end.try_into().map_err(|_| too_large("end"))?,
            days: self.days.try_into().map_err(|_| too_large("days"))?,
            time_zone: self.time_zone,
            min: self.min,
        })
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

message! {
    ScalingEvent = pb::ScalingEvent { group, count, previous_count, message, is_error, meta, eval_id, at, index }
}
