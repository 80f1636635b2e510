//! Compares two samples of traffic, and tells a difference from chance.
//!
//! Both questions are about a share of calls: those that failed, and those that took longer than the latency limit. The
//! uncertainty of a share is its Wilson score interval, and that of a difference combines two of them (Newcombe,
//! "Interval estimation for the difference between independent proportions", 1998, method 10). Unlike the normal
//! approximation, they hold when one side has no errors at all, which is the usual case.

use model::AnalysisPolicy;
use std::time::Duration;
use traffic::{Histogram, Stats};

/// The width of the intervals in standard deviations. A deployment is judged again at every step, so the usual two or
/// three would fail about one good canary in a hundred.
const Z: f64 = 4.0;
/// Fewer bad calls than this fail nothing. One stall or one restart causes a few at once, so they are not independent.
const BAD_CALLS_MIN: u64 = 5;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Comparison {
    pub unit: Unit,
    pub canary: Sample,
    pub stable: Sample,
    /// The highest error rate that the canaries may have, as a fraction.
    pub error_rate_limit: f64,
    pub latency_limit: Option<Duration>,
    errors: Finding,
    latency: Finding,
}

/// What a call is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unit {
    #[default]
    Requests,
    /// Neither side has served requests through the ingress or the service mesh, so there is no latency either.
    Connections,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    pub calls: u64,
    pub errors: u64,
    /// At the policy's percentile.
    pub latency: Option<Duration>,
}

/// Best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Finding {
    #[default]
    WithinLimits,
    /// Over a limit, but perhaps by chance.
    Suspect,
    Worse,
}

impl Comparison {
    pub(super) fn of(policy: &AnalysisPolicy, canary: &Stats, stable: &Stats) -> Self {
        let has_only_connections = [canary, stable].iter().all(|stats| stats.counters.requests == 0)
            && [canary, stable].iter().any(|stats| stats.counters.connections > 0);
        let unit = if has_only_connections { Unit::Connections } else { Unit::Requests };
        let quantile = f64::from(policy.latency_percentile) / 100.0;
        let [new, old] = [canary, stable].map(|stats| Sample::of(stats, unit, quantile));

        // Both limits follow from the stable version. For latency, the more generous of the two tolerances applies.
        let tolerance = policy.max_error_rate_increase.fraction();
        let latency_limit = old.latency.map(|latency| {
            let relative = latency.mul_f64(1.0 + policy.max_latency_increase.fraction());
            relative.max(latency.saturating_add(policy.latency_margin))
        });
        let latency = latency_limit.map(|limit| judge_latency(&canary.latency, &stable.latency, limit, quantile));
        Self {
            unit,
            canary: new,
            stable: old,
            error_rate_limit: (old.error_rate() + tolerance).min(1.0),
            latency_limit,
            errors: judge_errors(new.failed(), old.failed(), tolerance),
            latency: latency.unwrap_or_default(),
        }
    }

    pub(super) fn finding(&self) -> Finding {
        self.errors.max(self.latency)
    }

    pub(super) fn calls_min(&self) -> u64 {
        self.canary.calls.min(self.stable.calls)
    }

    /// The metrics that decide the finding.
    pub(super) fn describe(&self, policy: &AnalysisPolicy) -> String {
        let Self { canary, stable, .. } = self;
        let unit = self.unit.as_str();
        let errors = format!(
            "error rate {} ({} of {} {unit}) against {} in the stable version, limit {}",
            percent(canary.error_rate()),
            canary.errors,
            canary.calls,
            percent(stable.error_rate()),
            percent(self.error_rate_limit),
        );
        let latency = canary.latency.zip(stable.latency).zip(self.latency_limit).map(|((new, old), limit)| {
            let [new, old, limit] = [new, old, limit].map(millis);
            let calls = canary.calls;
            let percentile = policy.latency_percentile;
            format!("p{percentile} latency {new} ({calls} {unit}) against {old} in the stable version, limit {limit}")
        });
        let parts = [(self.errors, Some(errors)), (self.latency, latency)].into_iter();
        parts.filter_map(|(finding, text)| text.filter(|_| finding == self.finding())).collect::<Vec<_>>().join("; ")
    }
}

impl Sample {
    fn of(stats: &Stats, unit: Unit, quantile: f64) -> Self {
        let counters = &stats.counters;
        let (calls, errors) = match unit {
            Unit::Requests => {
                let uncounted = counters.connections_failed.saturating_add(counters.abandoned);
                (counters.requests, counters.errors().saturating_sub(uncounted))
            }
            Unit::Connections => (counters.connections, counters.connections_failed),
        };
        // Different nodes may count a call and its failure, and one report may be missing.
        Self { calls, errors: errors.min(calls), latency: stats.latency.quantile(quantile) }
    }

    pub fn error_rate(&self) -> f64 {
        self.failed().value()
    }

    fn failed(&self) -> Share {
        Share { part: self.errors, total: self.calls }
    }
}

impl Unit {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Connections => "connections",
        }
    }
}

fn judge_errors(canary: Share, stable: Share, tolerance: f64) -> Finding {
    if canary.value() <= stable.value() + tolerance {
        Finding::WithinLimits
    } else if canary.surely_exceeds(stable, tolerance) {
        Finding::Worse
    } else {
        Finding::Suspect
    }
}

/// A percentile is over the limit if more than the remaining share of calls is. The stable version's share matters too,
/// because the limit is only an estimate from its sample.
fn judge_latency(canary: &Histogram, stable: &Histogram, limit: Duration, quantile: f64) -> Finding {
    let [canary, stable] = [canary, stable].map(|histogram| Share::slower_than(histogram, limit));
    let allowed = 1.0 - quantile;
    if canary.value() <= allowed {
        Finding::WithinLimits
    } else if canary.interval().low > allowed && canary.surely_exceeds(stable, 0.0) {
        Finding::Worse
    } else {
        Finding::Suspect
    }
}

#[derive(Clone, Copy)]
struct Share {
    part: u64,
    total: u64,
}

/// The confidence bounds of a share.
struct Interval {
    low: f64,
    high: f64,
}

impl Share {
    /// Calls in the limit's own bucket count as fast enough.
    fn slower_than(histogram: &Histogram, limit: Duration) -> Self {
        let last = Histogram::bucket_of(u64::try_from(limit.as_micros()).unwrap_or(u64::MAX));
        let slower = histogram.buckets().filter(|(bucket, _)| *bucket > last).map(|(_, count)| count);
        Self { part: slower.fold(0, u64::saturating_add), total: histogram.count() }
    }

    fn value(self) -> f64 {
        self.part as f64 / self.total.max(1) as f64
    }

    /// The Wilson score interval.
    fn interval(self) -> Interval {
        let share = self.value();
        let total = self.total.max(1) as f64;
        let center = share + Z * Z / (2.0 * total);
        let radius = Z * (share * (1.0 - share) / total + Z * Z / (4.0 * total * total)).sqrt();
        let scale = 1.0 + Z * Z / total;
        Interval { low: (center - radius) / scale, high: (center + radius) / scale }
    }

    /// Whether the lower confidence bound of the difference is above `margin`.
    fn surely_exceeds(self, other: Self, margin: f64) -> bool {
        let uncertainty = (self.value() - self.interval().low).hypot(other.interval().high - other.value());
        self.part >= BAD_CALLS_MIN && self.value() - other.value() - uncertainty > margin
    }
}

fn percent(fraction: f64) -> String {
    format!("{}%", (fraction * 10_000.0).round() / 100.0)
}

fn millis(duration: Duration) -> String {
    format!("{}ms", (duration.as_secs_f64() * 10_000.0).round() / 10.0)
}
