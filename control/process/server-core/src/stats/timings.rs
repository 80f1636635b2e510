//! Counters and timings of a server's operations, aggregated as in Nomad: by intervals of ten seconds for its JSON
//! format, and in total for Prometheus.

use ordered::SharedSort;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

pub const INTERVAL: Duration = Duration::from_secs(10);
/// Quantiles are computed from at most this many of the newest values,
const RECENT_MAX: usize = 256;
/// which are no older than this many intervals.
const RECENT_INTERVALS: u64 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    /// Values are in milliseconds.
    Timing,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Aggregate {
    pub count: u64,
    pub sum: f64,
    pub min: f64,
    pub max: f64,
    sum_of_squares: f64,
}

/// A metric at one moment.
#[derive(Clone, Debug, PartialEq)]
pub struct Reading {
    pub name: &'static str,
    pub kind: Kind,
    pub total: Aggregate,
    /// The last complete interval, or the first one while it lasts.
    pub interval: Aggregate,
    /// The newest values of a timing, in ascending order.
    pub recent: Vec<f64>,
}

/// All metrics of one server. Names are constants, so their number is bounded.
pub struct Timings {
    started_at: Instant,
    series: Mutex<BTreeMap<&'static str, Series>>,
}

struct Series {
    kind: Kind,
    total: Aggregate,
    /// The even and the odd interval that were written last, each with its number.
    intervals: [(u64, Aggregate); 2],
    /// Values with the number of their interval.
    recent: VecDeque<(u64, f64)>,
}

impl Default for Timings {
    fn default() -> Self {
        Self { started_at: Instant::now(), series: Mutex::default() }
    }
}

impl Timings {
    pub fn count(&self, name: &'static str) {
        self.add(name, Kind::Counter, 1.0, self.interval());
    }

    /// Records the time since `start`.
    pub fn measure(&self, name: &'static str, start: Instant) {
        self.add(name, Kind::Timing, start.elapsed().as_secs_f64() * 1000.0, self.interval());
    }

    pub fn read(&self) -> Vec<Reading> {
        self.read_in(self.interval())
    }

    fn interval(&self) -> u64 {
        self.started_at.elapsed().as_secs() / INTERVAL.as_secs()
    }

    fn add(&self, name: &'static str, kind: Kind, value: f64, interval: u64) {
        let mut all = self.series.lock();
        let new =
            || Series { kind, total: Aggregate::default(), intervals: Default::default(), recent: VecDeque::new() };
        let series = all.entry(name).or_insert_with(new);
        series.total.add(value);
        let slot = &mut series.intervals[parity(interval)];
        if slot.0 != interval {
            *slot = (interval, Aggregate::default());
        }
        slot.1.add(value);
        if kind == Kind::Timing {
            if series.recent.len() == RECENT_MAX {
                series.recent.pop_front();
            }
            series.recent.push_back((interval, value));
        }
    }

    fn read_in(&self, now: u64) -> Vec<Reading> {
        let shown = now.saturating_sub(1);
        let reading = |(&name, series): (&&'static str, &Series)| {
            let (number, aggregate) = series.intervals[parity(shown)];
            let recent = series.recent.iter().filter(|(interval, _)| interval + RECENT_INTERVALS >= now);
            Reading {
                name,
                kind: series.kind,
                total: series.total,
                interval: if number == shown { aggregate } else { Aggregate::default() },
                recent: recent.map(|(_, value)| *value).collect(),
            }
        };
        let mut readings: Vec<Reading> = self.series.lock().iter().map(reading).collect();
        // Sort only after the lock is released.
        for reading in &mut readings {
            reading.recent.shared_sort_by(f64::total_cmp);
        }
        readings
    }
}

fn parity(interval: u64) -> usize {
    usize::from(!interval.is_multiple_of(2))
}

impl Aggregate {
    fn add(&mut self, value: f64) {
        self.min = if self.count == 0 { value } else { self.min.min(value) };
        self.max = self.max.max(value);
        self.count += 1;
        self.sum += value;
        self.sum_of_squares += value * value;
    }

    pub fn mean(&self) -> f64 {
        self.sum / self.count.max(1) as f64
    }

    /// The standard deviation of the sample.
    pub fn stddev(&self) -> f64 {
        let squares = (self.sum_of_squares - self.sum * self.mean()).max(0.0);
        if self.count < 2 { 0.0 } else { (squares / (self.count - 1) as f64).sqrt() }
    }
}

impl Reading {
    /// `None` without recent values.
    pub fn percentile(&self, percent: usize) -> Option<f64> {
        self.recent.get((self.recent.len() * percent).div_ceil(100).saturating_sub(1)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_complete_interval_is_reported() {
        let timings = Timings::default();
        for (value, interval) in [(2.0, 4), (4.0, 4), (6.0, 4), (100.0, 5)] {
            timings.add("plan", Kind::Timing, value, interval);
        }
        let [reading] = timings.read_in(5).try_into().expect("one metric");
        let Aggregate { count, min, max, .. } = reading.interval;
        assert_eq!((count, min, max, reading.interval.mean(), reading.interval.stddev()), (3, 2.0, 6.0, 4.0, 2.0));
        assert_eq!((reading.percentile(50), reading.percentile(99)), (Some(4.0), Some(100.0)));
        let [idle] = timings.read_in(20).try_into().expect("one metric");
        assert_eq!((idle.interval.count, idle.total.count, idle.percentile(50)), (0, 4, None));
    }
}
