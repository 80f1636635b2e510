//! How many instances one group's load needs.
//!
//! The need is the total load divided by the target. It does not depend on how many instances are ready, so instances
//! that are still starting cause no further increase. The count rises to the need at once, and falls only to the highest
//! need of a window.

use crate::reason::Reason;
use model::{Autoscaling, ScalingMetric};
use std::collections::VecDeque;
use std::time::Duration;

/// The load may exceed the targets of the present count by this factor before the count rises.
const TOLERANCE: f64 = 1.1;
/// The time constant of the moving average.
const SMOOTHING: Duration = Duration::from_secs(10);
/// One sample is a spike only if it is this many standard deviations above what the count can serve.
const SPIKE_DEVIATIONS: f64 = 3.0;
/// Instances that are not ready this long after the count has risen no longer count as starting.
const STARTING_MAX: Duration = Duration::from_secs(300);
/// How long the requests that queued up during a start go on distorting the number in flight.
const BACKLOG_TIME: Duration = Duration::from_secs(3);

/// A group's state and load at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    pub count: u32,
    /// The instances that are healthy.
    pub ready: u32,
    /// The group's total of each metric, in the order of [`ScalingMetric::ALL`].
    pub load: [f64; ScalingMetric::ALL.len()],
    pub has_traffic: bool,
    /// A client waits for an instance.
    pub is_woken: bool,
    /// Some reports are missing, so the load may be higher.
    pub is_incomplete: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    pub min: u32,
    pub max: u32,
    /// The highest minimum of the schedules that apply now.
    pub scheduled_min: u32,
    /// Whether the group has a service whose traffic keeps it running although `min` is 0.
    pub stops_when_idle: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Recommendation {
    pub count: u32,
    pub reason: Reason,
    /// What the present load alone needs, whatever the window and the maximum.
    pub need: u32,
    /// The highest ratio of a metric to its target.
    pub load: f64,
}

#[derive(Clone, Debug)]
pub struct Scaler {
    sampled_at: Duration,
    count: u32,
    means: [Option<f64>; ScalingMetric::ALL.len()],
    /// The needs within `scale_down_delay`, without those that a later one has equalled. So the first is the highest.
    window: VecDeque<(Duration, u32, Reason)>,
    raised_at: Duration,
    starting_at: Option<Duration>,
    active_at: Duration,
}

impl Scaler {
    /// The present count stands for a whole window, because nothing is known about the load before.
    pub fn new(count: u32, now: Duration) -> Self {
        Self {
            sampled_at: now,
            count,
            means: Default::default(),
            window: [(now, count, Reason::Inherited)].into(),
            raised_at: now,
            starting_at: None,
            active_at: now,
        }
    }

    pub fn recommend(&mut self, auto: &Autoscaling, bounds: Bounds, sample: &Sample, now: Duration) -> Recommendation {
        self.follow(sample, now);
        let (mut need, mut reason, load) = self.need_of_targets(auto, sample, now);

        // A group that scales to zero keeps one instance while it is in use, and none once it is idle.
        let is_idle = bounds.stops_when_idle && self.is_idle(auto, sample, now);
        if is_idle {
            self.window.clear();
            self.means = Default::default();
            need = 0;
            reason = Reason::Idle(auto.idle_timeout);
        } else if bounds.stops_when_idle && sample.count == 0 && need <= 1 {
            need = 1;
            reason = Reason::Woken;
        } else if bounds.stops_when_idle && need == 0 {
            need = 1;
            reason = if auto.targets.is_empty() { Reason::HasTraffic } else { reason };
        }

        let floors = [
            (bounds.min, Reason::Minimum),
            (bounds.scheduled_min, Reason::Schedule),
            (if sample.is_incomplete { sample.count } else { 0 }, Reason::MissingData),
        ];
        for (floor, why) in floors {
            if floor > need {
                need = floor;
                reason = why;
            }
        }

        let allowed = need.min(bounds.max);
        self.remember(allowed, reason, now);
        let (highest, why) = self.highest(auto.scale_down_delay, now);
        if allowed >= sample.count {
            return Recommendation { count: allowed, reason, need, load };
        }
        let count = highest.min(sample.count).min(bounds.max);
        Recommendation { count, reason: if count < sample.count { why } else { reason }, need, load }
    }

    /// Notes changes of the count, instances that are starting, and traffic.
    fn follow(&mut self, sample: &Sample, now: Duration) {
        if sample.count > self.count {
            self.raised_at = now;
            self.active_at = now;
            // A person may have raised it.
            if self.window.front().is_none_or(|(_, highest, _)| *highest < sample.count) {
                self.remember(sample.count, Reason::Inherited, now);
            }
        }
        self.count = sample.count;
        let is_starting = sample.ready < sample.count && now - self.raised_at < STARTING_MAX;
        if is_starting {
            self.starting_at = Some(now);
        }
        if sample.has_traffic || sample.is_woken || sample.is_incomplete || (is_starting && sample.ready == 0) {
            self.active_at = now;
        }
    }

    fn is_idle(&self, auto: &Autoscaling, sample: &Sample, now: Duration) -> bool {
        // Only a waiting client wakes a group. The last bytes of its old connections do not.
        if sample.count == 0 { !sample.is_woken } else { now - self.active_at >= auto.idle_timeout }
    }

    /// The highest need of any target with its reason, and the highest ratio of a metric to its target.
    fn need_of_targets(&mut self, auto: &Autoscaling, sample: &Sample, now: Duration) -> (u32, Reason, f64) {
        let elapsed = now - std::mem::replace(&mut self.sampled_at, now);
        let weight = elapsed.as_secs_f64() / (elapsed + SMOOTHING).as_secs_f64();
        let has_backlog = self.starting_at.is_some_and(|at| now - at < BACKLOG_TIME);
        let mut highest = (0, Reason::Minimum, 0.0);
        for (&metric, &target) in &auto.targets {
            let latest = sample.load[metric as usize];
            let mean = &mut self.means[metric as usize];
            // Requests queue up until the new instances are ready, which is no reason to start even more.
            if metric != ScalingMetric::RequestsInFlight || !has_backlog {
                *mean = Some(mean.map_or(latest, |mean| mean + weight * (latest - mean)));
            }
            let capacity = f64::from(sample.count) * f64::from(target);
            // The mean starts anew at a spike. If it lagged behind, a short delay would undo the increase.
            if is_spike(metric, latest, capacity) {
                *mean = Some(latest.max(mean.unwrap_or(0.0)));
            }
            let load = mean.unwrap_or(0.0);
            let ratio = load / f64::from(target);
            let mut need = ratio.ceil() as u32;
            if load <= capacity * TOLERANCE {
                need = need.min(sample.count);
            }
            if (need, ratio) >= (highest.0, highest.2) {
                highest = (need, Reason::Load { metric, load, target }, ratio);
            }
        }
        highest
    }

    fn remember(&mut self, need: u32, reason: Reason, now: Duration) {
        while self.window.back().is_some_and(|(_, earlier, _)| *earlier <= need) {
            self.window.pop_back();
        }
        self.window.push_back((now, need, reason));
    }

    fn highest(&mut self, delay: Duration, now: Duration) -> (u32, Reason) {
        while self.window.front().is_some_and(|(at, ..)| now - *at > delay) {
            self.window.pop_front();
        }
        self.window.front().map_or((self.count, Reason::Inherited), |(_, need, reason)| (*need, *reason))
    }
}

/// Arrivals vary like a Poisson process, whose deviation is the root of its mean. The other metrics jump for reasons
/// that more instances would not help with, such as a garbage collection, so only their average counts.
fn is_spike(metric: ScalingMetric, latest: f64, capacity: f64) -> bool {
    matches!(metric, ScalingMetric::RequestsPerSecond | ScalingMetric::Connections)
        && latest > capacity * TOLERANCE + SPIKE_DEVIATIONS * capacity.sqrt()
}
