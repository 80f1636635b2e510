//! Validation of `scaling { auto { … } }`: its settings, and that the group has what they need.

use model::interpolation::has_references;
use model::validation::{Rule, invalid};
use model::{Autoscaling, Job, JobKind, Scaling, ScalingMetric, ScalingSchedule, Service, TaskGroup, ValidationError};
use std::time::Duration;

/// Reads a `schedule` block. Time zones are checked here and not in the catalog, because servers of different releases
/// may know different ones.
pub fn scaling_schedule(
    start: &str,
    end: &str,
    days: &[String],
    time_zone: &str,
    min: u32,
) -> Result<ScalingSchedule, ValidationError> {
    let mut bits = if days.is_empty() { ScalingSchedule::EVERY_DAY } else { 0 };
    for day in days {
        let Some(bit) = ScalingSchedule::DAYS.iter().position(|name| name.eq_ignore_ascii_case(day)) else {
            let expected = ScalingSchedule::DAYS.join(", ");
            return Err(ValidationError::new(format!("invalid day `{day}`: expected one of {expected}")));
        };
        bits |= 1 << bit;
    }
    if jiff::tz::TimeZoneDatabase::bundled().get(time_zone).is_err() {
        return Err(ValidationError::new(format!(
            "unknown time zone `{time_zone}`: expected one such as Europe/Paris"
        )));
    }
    let schedule = ScalingSchedule {
        start: minute_of_day("start", start)?,
        end: minute_of_day("end", end)?,
        days: bits,
        time_zone: time_zone.to_owned(),
        min,
    };
    if schedule.start == schedule.end {
        return Err(ValidationError::new("start and end are equal; write \"00:00\" and \"24:00\" for a whole day"));
    }
    Ok(schedule)
}

fn minute_of_day(key: &str, text: &str) -> Result<u16, ValidationError> {
    if let Some((hour, minute)) = text.split_once(':')
        && minute.len() == 2
        && let Ok(hour) = hour.parse::<u8>()
        && let Ok(minute @ 0..60) = minute.parse::<u8>()
    {
        let total = u16::from(hour) * 60 + u16::from(minute);
        if total <= 24 * 60 {
            return Ok(total);
        }
    }
    invalid(format!("invalid {key} `{text}`: expected a time such as \"08:30\""))
}

/// Validates the block against the bounds beside it.
pub(super) fn settings(scaling: &Scaling, auto: &Autoscaling) -> Rule {
    if !matches!(scaling.policy.as_str(), "" | "{}") {
        return invalid("`auto` and `policy` exclude each other: keep `policy` only for an external autoscaler");
    }
    if scaling.max == 0 {
        return invalid("`auto` requires a max of at least 1");
    }
    if auto.targets.is_empty() && auto.schedules.is_empty() && scaling.min > 0 {
        return invalid("`auto` needs a target such as `requests_per_second`, a `schedule`, or min = 0");
    }
    if auto.schedules.len() > Autoscaling::SCHEDULES_MAX {
        return invalid(format!("`auto` may have at most {} schedules", Autoscaling::SCHEDULES_MAX));
    }
    if let Some(schedule) = auto.schedules.iter().find(|schedule| schedule.min > scaling.max) {
        return invalid(format!("a schedule's min ({}) must not be greater than max ({})", schedule.min, scaling.max));
    }
    let durations = [
        ("scale_down_delay", auto.scale_down_delay, 1, 24 * 3600, "1s and 24h"),
        ("idle_timeout", auto.idle_timeout, 3, 24 * 3600, "3s and 24h"),
        ("wake_timeout", auto.wake_timeout, 1, 600, "1s and 10m"),
    ];
    for (key, value, min, max, range) in durations {
        if !(Duration::from_secs(min)..=Duration::from_secs(max)).contains(&value) {
            return invalid(format!("{key} must be between {range}, not {value:?}"));
        }
    }
    Ok(())
}

/// Refuses settings for which the group has no data, or from which it could not wake.
pub(super) fn group(group: &TaskGroup) -> Rule {
    let Some(scaling) = &group.scaling else { return Ok(()) };
    let Some(auto) = &scaling.auto else { return Ok(()) };
    if group.services_with_port().next().is_none() {
        if let Some(metric) = auto.targets.keys().find(|metric| metric.is_traffic()) {
            return invalid(format!("`{}` requires a `service` with a `port`, whose traffic it counts", metric.key()));
        }
        if scaling.min == 0 && (auto.schedules.is_empty() || !auto.targets.is_empty()) {
            return invalid("min = 0 requires a `service` with a `port`, whose traffic wakes the group; set min = 1");
        }
    }
    let resources = group.resources();
    if auto.has_target(ScalingMetric::Cpu) && resources.cpu_mhz == 0 && resources.cores == 0 {
        return invalid("`cpu_percent` requires tasks that reserve `cpu` or `cores`");
    }
    if auto.has_target(ScalingMetric::Memory) && resources.memory_mb == 0 {
        return invalid("`memory_percent` requires tasks that reserve `memory`");
    }
    for service in group.services_with_port() {
        if group.scales_by_calls() && has_references(&service.name) {
            return invalid(format!("`auto` requires one name for all instances of service `{}`", service.name));
        }
        if let Some(text) = needs_instance(service).filter(|_| scaling.min == 0) {
            return invalid(format!(
                "with min = 0, the routes of service `{}` must be known without an instance; remove the reference \
                 from `{text}`",
                service.name
            ));
        }
    }
    Ok(())
}

/// A route or a restriction that only an allocation can resolve.
fn needs_instance(service: &Service) -> Option<&String> {
    for tag in &service.tags {
        let is_route = tag.trim_start().starts_with("urlprefix-");
        if is_route && (has_references(tag) || tag.contains("$DC")) {
            return Some(tag);
        }
    }
    for (key, value) in &service.meta {
        let is_setting = key.starts_with("mesh.") || key == "vip_port";
        if is_setting && has_references(value) {
            return Some(value);
        }
    }
    None
}

pub(super) fn job(job: &Job) -> Rule {
    if !job.groups.iter().any(|group| group.scaling.as_ref().is_some_and(|scaling| scaling.auto.is_some())) {
        return Ok(());
    }
    if job.kind != JobKind::Service {
        return invalid("only the groups of a service job can have `auto` in `scaling`");
    }
    if job.multiregion.is_some() {
        return invalid("a `multiregion` job cannot have `auto` in `scaling`; submit the job to each region instead");
    }
    Ok(())
}
