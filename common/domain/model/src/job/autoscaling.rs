//! The `auto` block of a group's `scaling`: the settings of the built-in autoscaler.

use crate::job::TaskGroup;
use crate::service::Service;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Autoscaling {
    /// How much of each metric one instance should have. The highest resulting count applies.
    pub targets: BTreeMap<ScalingMetric, u32>,
    pub schedules: Vec<ScalingSchedule>,
    /// The count falls only to the highest recommendation of this much time.
    pub scale_down_delay: Duration,
    /// With `min = 0`, the group stops after this long without traffic.
    pub idle_timeout: Duration,
    /// How long a proxy holds a request while the group starts again.
    pub wake_timeout: Duration,
    /// Decisions are recorded, but the count stays.
    pub dry_run: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScalingMetric {
    /// Where no HTTP is recognized, new connections count instead.
    RequestsPerSecond,
    RequestsInFlight,
    /// Open TCP connections.
    Connections,
    /// In percent of what the group reserves, as is the next.
    Cpu,
    Memory,
}

/// A minimum count for a part of the day.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalingSchedule {
    /// Minutes since midnight. If `end` is not later than `start`, the period ends on the next day.
    pub start: u16,
    pub end: u16,
    /// The days on which the period starts: bit 0 is Monday.
    pub days: u8,
    /// A name in the IANA database.
    pub time_zone: String,
    pub min: u32,
}

impl Autoscaling {
    pub const TARGETS: RangeInclusive<u32> = 1..=1_000_000_000;
    pub const SCHEDULES_MAX: usize = 32;

    pub fn has_target(&self, metric: ScalingMetric) -> bool {
        self.targets.contains_key(&metric)
    }
}

impl Default for Autoscaling {
    fn default() -> Self {
        Self {
            targets: BTreeMap::new(),
            schedules: Vec::new(),
            scale_down_delay: Duration::from_secs(300),
            idle_timeout: Duration::from_secs(300),
            wake_timeout: Duration::from_secs(60),
            dry_run: false,
        }
    }
}

impl ScalingMetric {
    pub const ALL: [Self; 5] =
        [Self::RequestsPerSecond, Self::RequestsInFlight, Self::Connections, Self::Cpu, Self::Memory];

    /// The key in a job file.
    pub const fn key(self) -> &'static str {
        match self {
            Self::RequestsPerSecond => "requests_per_second",
            Self::RequestsInFlight => "requests_in_flight",
            Self::Connections => "connections",
            Self::Cpu => "cpu_percent",
            Self::Memory => "memory_percent",
        }
    }

    pub fn is_traffic(self) -> bool {
        !matches!(self, Self::Cpu | Self::Memory)
    }
}

impl ScalingSchedule {
    pub const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
    pub const EVERY_DAY: u8 = 0x7f;

    /// Whether the period includes this minute of a day. `weekday` is 0 for Monday.
    pub fn includes(&self, weekday: u8, minute: u16) -> bool {
        let starts_on = |day: u8| self.days & (1 << (day % 7)) != 0;
        if self.start < self.end {
            return starts_on(weekday) && (self.start..self.end).contains(&minute);
        }
        let yesterday = weekday + 6;
        (starts_on(weekday) && minute >= self.start) || (starts_on(yesterday) && minute < self.end)
    }

    pub fn day_names(&self) -> Vec<String> {
        let days = Self::DAYS.iter().enumerate().filter(|(bit, _)| self.days & (1 << bit) != 0);
        days.map(|(_, name)| (*name).to_owned()).collect()
    }

    /// Formats `start` or `end` as in a job file.
    pub fn time_text(minute: u16) -> String {
        format!("{:02}:{:02}", minute / 60, minute % 60)
    }
}

impl TaskGroup {
    /// The settings of the built-in autoscaler, if it decides for this group. That includes a dry run.
    pub fn autoscaling(&self) -> Option<&Autoscaling> {
        self.scaling.as_ref()?.enabled_auto()
    }

    /// Whether the built-in autoscaler owns the count.
    pub fn scales_itself(&self) -> bool {
        self.scaling.as_ref().is_some_and(|scaling| scaling.is_automatic())
    }

    /// Whether the autoscaler has to notice that the group's services are idle.
    pub fn stops_when_idle(&self) -> bool {
        self.autoscaling().is_some()
            && self.scaling.as_ref().is_some_and(|scaling| scaling.min == 0)
            && self.services_with_port().next().is_some()
    }

    /// Whether the autoscaler needs every node's counts for the group's services.
    pub fn scales_by_calls(&self) -> bool {
        let metrics = [ScalingMetric::RequestsPerSecond, ScalingMetric::RequestsInFlight];
        self.stops_when_idle()
            || self.autoscaling().is_some_and(|auto| metrics.into_iter().any(|metric| auto.has_target(metric)))
    }

    /// Whether the group stops when it is idle, and the first client wakes it. A dry run does not.
    pub fn scales_to_zero(&self) -> bool {
        self.scales_itself() && self.stops_when_idle()
    }

    /// Whether an allocation's successor needs the data on its node.
    pub fn has_sticky_data(&self) -> bool {
        self.disk_sticky || self.disk_migrate || self.volumes.iter().any(|volume| volume.sticky)
    }

    /// The services that can get traffic.
    pub fn services_with_port(&self) -> impl Iterator<Item = &Service> {
        self.all_services().filter(|service| service.port_label.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_over_midnight_belongs_to_the_day_on_which_it_starts() {
        let sunday = 1 << 6;
        let night = ScalingSchedule { start: 22 * 60, end: 2 * 60, days: sunday, time_zone: "UTC".into(), min: 1 };
        let times = [(6, 60), (6, 22 * 60), (0, 60), (0, 120), (0, 23 * 60)];
        assert_eq!(times.map(|(day, minute)| night.includes(day, minute)), [false, true, true, false, false]);
    }
}
