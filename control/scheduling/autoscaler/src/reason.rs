//! Why a group has its count, as users read it. Reasons are values, and become text only when one is shown or recorded.

use model::ScalingMetric;
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reason {
    /// `load` is the sum over all instances, and `target` is for one.
    Load {
        metric: ScalingMetric,
        load: f64,
        target: u32,
    },
    Minimum,
    Schedule,
    /// The group has had traffic, and none of its targets asks for more than one instance.
    HasTraffic,
    Woken,
    Drain,
    Idle(Duration),
    /// The count was set by a person, or before this leader was elected.
    Inherited,
    MissingData,
}

/// Why the count is not the one that the load asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Maximum,
    /// A higher recommendation is still within `scale_down_delay`.
    Delay,
    /// This node has sent no load report for a while.
    SilentNode(String),
    Quota,
    Deployment,
    DisruptionBudget,
    /// The instances that would remain are not all healthy.
    Unhealthy,
    JobsRejected,
}

impl Display for Reason {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Load { metric, load, target } => {
                let load = Grouped(load.round() as u64);
                let target = Grouped(target.into());
                match metric {
                    ScalingMetric::RequestsPerSecond => write!(f, "{load} requests/s, target {target}"),
                    ScalingMetric::RequestsInFlight => write!(f, "{load} requests in flight, target {target}"),
                    ScalingMetric::Connections => write!(f, "{load} connections, target {target}"),
                    ScalingMetric::Cpu => write!(f, "{load}% CPU in total, target {target}%"),
                    ScalingMetric::Memory => write!(f, "{load}% memory in total, target {target}%"),
                }
            }
            Self::Minimum => f.write_str("the minimum"),
            Self::Schedule => f.write_str("the minimum of a schedule"),
            Self::HasTraffic => f.write_str("the service is in use"),
            Self::Drain => f.write_str("a drain moves the group's disk"),
            Self::Woken => f.write_str("a client waits for the service"),
            Self::Idle(timeout) if timeout.as_secs().is_multiple_of(60) => {
                write!(f, "no traffic for {}m", timeout.as_secs() / 60)
            }
            Self::Idle(timeout) => write!(f, "no traffic for {}s", timeout.as_secs()),
            Self::Inherited => f.write_str("the count was set earlier"),
            Self::MissingData => f.write_str("load reports are missing"),
        }
    }
}

impl Display for Limit {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Maximum => f.write_str("limited by max"),
            Self::Delay => f.write_str("waiting for scale_down_delay"),
            Self::SilentNode(name) => write!(f, "not scaling down until node {name} reports; it may need an upgrade"),
            Self::Quota => f.write_str("limited by the namespace's quota"),
            Self::Deployment => f.write_str("not scaling down during a deployment"),
            Self::DisruptionBudget => f.write_str("limited by the disruption budget"),
            Self::Unhealthy => f.write_str("keeping healthy instances in place of unhealthy ones"),
            Self::JobsRejected => f.write_str("the scheduler's configuration rejects scaling"),
        }
    }
}

/// A number with a comma between each three digits.
struct Grouped(u64);

impl Display for Grouped {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.0 < 1000 { write!(f, "{}", self.0) } else { write!(f, "{},{:03}", Self(self.0 / 1000), self.0 % 1000) }
    }
}
