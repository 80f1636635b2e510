//! Reads the settings of the built-in autoscaler. No client of Nomad sends them, so an unknown field is a mistake.

use super::Reader;
use crate::job::{AutoscalingPolicy, AutoscalingSchedule};
use model::{Autoscaling, ScalingMetric, ScalingSchedule};

const UNKNOWN: &str = "unknown field; check its spelling";

impl Reader {
    pub(super) fn autoscaling(&mut self, policy: AutoscalingPolicy, path: &str) -> Autoscaling {
        let at = |field: &str| format!("{path}.{field}");
        for field in policy.others.keys() {
            self.invalid(&at(field), UNKNOWN);
        }
        let default = Autoscaling::default();
        let mut auto = Autoscaling {
            scale_down_delay: self.duration(policy.scale_down_delay, default.scale_down_delay, &at("ScaleDownDelay")),
            idle_timeout: self.duration(policy.idle_timeout, default.idle_timeout, &at("IdleTimeout")),
            wake_timeout: self.duration(policy.wake_timeout, default.wake_timeout, &at("WakeTimeout")),
            dry_run: policy.dry_run.unwrap_or(false),
            ..default
        };
        let targets = [
            (ScalingMetric::RequestsPerSecond, policy.requests_per_second, "RequestsPerSecond"),
            (ScalingMetric::RequestsInFlight, policy.requests_in_flight, "RequestsInFlight"),
            (ScalingMetric::Connections, policy.connections, "Connections"),
            (ScalingMetric::Cpu, policy.cpu_percent, "CPUPercent"),
            (ScalingMetric::Memory, policy.memory_percent, "MemoryPercent"),
        ];
        let (min, max) = Autoscaling::TARGETS.into_inner();
        for (metric, target, field) in targets.into_iter().filter(|(_, target, _)| target.is_some()) {
            auto.targets.insert(metric, self.number(target, min, min.into(), max.into(), &at(field)));
        }
        for (position, schedule) in policy.schedules.into_iter().flatten().enumerate() {
            auto.schedules.extend(self.scaling_schedule(schedule, &format!("{path}.Schedules[{position}]")));
        }
        auto
    }

    fn scaling_schedule(&mut self, schedule: AutoscalingSchedule, path: &str) -> Option<ScalingSchedule> {
        for field in schedule.others.keys() {
            self.invalid(&format!("{path}.{field}"), UNKNOWN);
        }
        if schedule.min.is_none() {
            self.missing(format!("{path}.Min"));
        }
        let read = job_validation::scaling_schedule(
            &schedule.start.unwrap_or_default(),
            &schedule.end.unwrap_or_default(),
            &schedule.days.unwrap_or_default(),
            schedule.time_zone.as_deref().filter(|zone| !zone.is_empty()).unwrap_or("UTC"),
            self.number(schedule.min, 1, 1, job_validation::ALLOCS_PER_JOB_MAX.into(), &format!("{path}.Min")),
        );
        read.map_err(|error| self.rule(path, Err(error))).ok()
    }
}
