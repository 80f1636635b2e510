//! Queries: totals of a recent window, and time series.
//!
//! Both include the open step, so that a request is visible within seconds. That step's counts are incomplete by an
//! unknown amount; see [`View::open_seconds`] for how they become rates.

use crate::api::{self, TrafficMetrics, rounded};
use crate::key::{Family, PathKey, SeriesKey};
use crate::pacer::JITTER_MAX;
use crate::report::REPORT_INTERVAL;
use crate::stats::{Counters, Stats, Usage};
use crate::step::{STEP, Step, Tier, align, start_of, step_at, steps_in};
use crate::store::{Block, BlockReader, SeriesId, Snapshot, Sum};
use crate::transport::Transports;
use model::{AllocId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// How often the leader calls [`crate::Store::flush`].
pub const FLUSH_INTERVAL: Duration = Duration::from_secs(2);
/// How often other servers fetch its blocks.
pub const MIRROR_INTERVAL: Duration = Duration::from_secs(1);
/// How long after its end a step is complete on all servers.
const SETTLE_TIME: Duration = JITTER_MAX.saturating_add(FLUSH_INTERVAL).saturating_add(MIRROR_INTERVAL);

/// A store's contents, seen at some time.
#[derive(Clone)]
pub struct View {
    snapshot: Snapshot,
    now: Timestamp,
    /// The oldest step that may still be incomplete.
    open: Step,
}

/// What was counted during some time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Total {
    pub stats: Stats,
    /// The time for which there is data.
    pub seconds: f64,
    /// Empty unless it is a sum of paths.
    pub transports: Transports,
}

/// Reads the totals of series during a window.
struct WindowReader<'a> {
    view: &'a View,
    readers: Vec<BlockReader<'a>>,
    /// For the earlier steps, the last closed one, and the open one.
    sums: [Sum; 3],
    coverage: [u64; 3],
}

impl Total {
    pub fn metrics(&self) -> TrafficMetrics {
        let encryption = self.transports.encryption();
        let transports = self.transports.iter().collect();
        TrafficMetrics { encryption, transports, ..TrafficMetrics::new(&self.stats, self.seconds) }
    }

    /// Adds the traffic of other series during the same window, such that their rates add up.
    pub fn add(&mut self, other: &Self) {
        let rates = self.rate() + other.rate();
        self.seconds =
            if rates > 0.0 { (self.calls() + other.calls()) / rates } else { self.seconds.max(other.seconds) };
        self.stats.add(&other.stats);
        self.transports.add(other.transports);
    }

    fn calls(&self) -> f64 {
        self.stats.counters.calls() as f64
    }

    fn rate(&self) -> f64 {
        if self.seconds > 0.0 { self.calls() / self.seconds } else { 0.0 }
    }
}

impl View {
    pub fn new(snapshot: Snapshot, now: Timestamp) -> Self {
        Self { snapshot, now, open: step_at(now.minus(SETTLE_TIME)) }
    }

    pub fn now(&self) -> Timestamp {
        self.now
    }

    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// The start of the oldest point.
    pub fn oldest(&self) -> Option<Timestamp> {
        self.snapshot.blocks.iter().filter_map(|block| first_covered(block)).min().map(start_of)
    }

    pub fn keys(&self) -> impl Iterator<Item = &SeriesKey> {
        self.snapshot.keys.iter().map(|(_, key)| &**key)
    }

    /// The sum of the selected series during the window, of at most an hour, and the open step.
    pub fn total(&self, window: Duration, is_selected: impl Fn(&SeriesKey) -> bool) -> Total {
        let mut reader = WindowReader::new(self, window);
        let mut transports = Transports::default();
        let mut are_paths = true;
        for (id, key) in self.snapshot.keys.iter().filter(|(_, key)| is_selected(key)) {
            let before = reader.volume();
            let is_found = reader.add_series(*id);
            if is_found && reader.volume() > before {
                transports.add(key.transports());
                are_paths &= key.family() == Family::Paths;
            }
        }
        Total { transports: if are_paths { transports } else { Transports::default() }, ..reader.take() }
    }

    /// Like [`View::total`], for each group that had traffic. Series for which `group_of` returns `None` are left out.
    pub fn group<G: Ord>(
        &self,
        family: Family,
        window: Duration,
        mut group_of: impl FnMut(&SeriesKey) -> Option<G>,
    ) -> BTreeMap<G, Total> {
        let mut reader = WindowReader::new(self, window);
        let mut groups = BTreeMap::<G, Total>::new();
        for (id, key) in self.snapshot.keys.iter().filter(|(_, key)| key.family() == family) {
            let Some(group) = group_of(key) else { continue };
            let is_found = reader.add_series(*id);
            if !is_found {
                continue;
            }
            let total = Total { transports: key.transports(), ..reader.take() };
            if !total.stats.is_empty() {
                groups.entry(group).or_default().add(&total);
            }
        }
        groups
    }

    /// The counts of each group of paths during `range`, of at most a day, and the time for which there is data. Beyond
    /// an hour, the range begins at a multiple of ten minutes.
    pub fn count_paths<G: Ord>(
        &self,
        range: Duration,
        mut group_of: impl FnMut(&PathKey) -> Option<G>,
    ) -> (BTreeMap<G, Counters>, Duration) {
        let (_, first, fine_from) = self.tiers_for(range);
        let coarse = self.readers(Tier::Coarse, first..fine_from, |_| 0);
        let fine = self.readers(Tier::Fine, fine_from..self.open + 1, |_| 0);
        let mut steps = [0];
        add_coverage(&coarse, &mut steps);
        add_coverage(&fine, &mut steps);

        let mut groups = BTreeMap::<G, Counters>::new();
        let mut sums = [Sum::default()];
        for (id, key) in self.snapshot.keys.iter() {
            let SeriesKey::Path(path) = &**key else { continue };
            let Some(group) = group_of(path) else { continue };
            add_series(&coarse, *id, &mut sums);
            add_series(&fine, *id, &mut sums);
            let counters = std::mem::take(&mut sums[0]).counters();
            if !counters.is_zero() {
                groups.entry(group).or_default().add(&counters);
            }
        }
        (groups, STEP * steps[0] as u32)
    }

    /// The totals by service and instance.
    pub fn by_instance(&self, window: Duration) -> BTreeMap<(Arc<str>, AllocId), Total> {
        self.group(Family::Instances, window, |key| match key {
            SeriesKey::Instance { service, alloc, .. } => Some((Arc::clone(service), (*alloc)?)),
            _ => None,
        })
    }

    /// What the allocations have served, from the step that contains `since` on.
    pub fn of_allocations(&self, allocs: &BTreeSet<AllocId>, since: Timestamp) -> Stats {
        let readers = self.readers(Tier::Fine, step_at(since)..Step::MAX, |_| 0);
        let mut sums = [Sum::default()];
        for id in self.select(|key| matches!(key, SeriesKey::Instance { alloc: Some(id), .. } if allocs.contains(id))) {
            add_series(&readers, id, &mut sums);
        }
        sums[0].take().stats
    }

    /// For how much of the time that [`View::of_allocations`] covers there is data.
    pub fn measured_since(&self, since: Timestamp) -> Duration {
        let current = step_at(self.now);
        let mut steps = [0, 0];
        let readers = self.readers(Tier::Fine, step_at(since)..current + 1, |step| usize::from(step == current));
        add_coverage(&readers, &mut steps);
        STEP * steps[0] as u32 + self.now.since(start_of(current)) * steps[1] as u32
    }

    /// The sum of the selected series' newest samples; `None` if none has a recent one.
    pub fn usage(&self, is_selected: impl Fn(&SeriesKey) -> bool) -> Option<Usage> {
        let first = self.open.saturating_sub(1);
        let readers = self.readers(Tier::Fine, first..self.open + 1, |step| (step - first) as usize);
        let mut total = None;
        for id in self.select(is_selected) {
            let mut sums = [Sum::default(), Sum::default()];
            add_series(&readers, id, &mut sums);
            if let Some(usage) = sums.iter().map(Sum::usage).rfind(|usage| *usage != Usage::default()) {
                total.get_or_insert_with(Usage::default).add(&usage);
            }
        }
        total
    }

    /// The traffic of some series and the resource usage of others over time, at the finest resolution that is kept for
    /// all of `range`.
    pub fn series(
        &self,
        range: Duration,
        is_traffic: impl Fn(&SeriesKey) -> bool,
        is_usage: impl Fn(&SeriesKey) -> bool,
    ) -> api::Series {
        let (tier, first, fine_from) = self.tiers_for(range);
        let width = tier.point_steps();
        let points = ((self.open - first) / width + 1) as usize;
        let target = |step: Step| ((step - first) / width) as usize;
        let coarse = self.readers(Tier::Coarse, first..fine_from.min(self.open + 1), target);
        let fine = self.readers(Tier::Fine, fine_from..self.open + u64::from(tier == Tier::Fine), target);

        let mut traffic = vec![Sum::default(); points];
        let mut usage = vec![Sum::default(); points];
        let mut coverage = vec![0; points];
        add_coverage(&coarse, &mut coverage);
        add_coverage(&fine, &mut coverage);
        for id in self.select(is_traffic) {
            add_series(&coarse, id, &mut traffic);
            add_series(&fine, id, &mut traffic);
        }
        for id in self.select(&is_usage) {
            add_series(&coarse, id, &mut usage);
            add_series(&fine, id, &mut usage);
        }

        let mut series = api::Series { step_seconds: width * STEP.as_secs(), ..api::Series::default() };
        let mut previous = Counters::default();
        for (point, start) in (first..).step_by(width as usize).take(points).enumerate() {
            let stats = traffic[point].take().stats;
            let steps = coverage[point];
            let (seconds, usage) = if tier == Tier::Fine && start == self.open && steps > 0 {
                (self.open_seconds(&stats.counters, &previous), self.usage(&is_usage).unwrap_or_default())
            } else {
                let samples = if start >= fine_from { steps } else { 1 };
                ((steps * STEP.as_secs()) as f64, usage[point].usage().divided_by(samples))
            };
            previous = stats.counters;
            push_point(&mut series, start, &Total { stats, seconds, ..Total::default() }, usage);
        }
        series
    }

    /// The finest tier that is kept for all of `range`, its first step, and the step from which fine points are read.
    fn tiers_for(&self, range: Duration) -> (Tier, Step, Step) {
        let tier = if range <= Tier::Fine.retention() { Tier::Fine } else { Tier::Coarse };
        let first = align(self.open.saturating_sub(steps_in(range.min(tier.retention()))), tier.point_steps());
        if tier == Tier::Fine {
            return (tier, first, first);
        }
        // Coarse points are made some time after their end. Until then, fine ones stand in for them.
        let rolled_up = self.blocks(Tier::Coarse).map(rolled_up_until).max().unwrap_or(first);
        (tier, first, rolled_up.max(first))
    }

    /// The time that the open step's counts stand for. The rate is taken to be that of the previous step, unless the
    /// counts are already too high or too low for that.
    fn open_seconds(&self, open: &Counters, previous: &Counters) -> f64 {
        let is_half_complete = self.now.since(start_of(self.open)) >= REPORT_INTERVAL + SETTLE_TIME;
        let at_least = if is_half_complete { REPORT_INTERVAL.as_secs_f64() } else { 0.0 };
        let volume = |counters: &Counters| counters.bytes_in.saturating_add(counters.bytes_out);
        let (open, previous) = match (open.calls(), previous.calls()) {
            (0, 0) => (volume(open), volume(previous)),
            (0, _) if !open.is_zero() => return STEP.as_secs_f64(),
            calls => calls,
        };
        let share = if previous == 0 { 1.0 } else { open as f64 / previous as f64 };
        (share * STEP.as_secs_f64()).clamp(at_least, STEP.as_secs_f64())
    }

    fn select(&self, is_selected: impl Fn(&SeriesKey) -> bool) -> impl Iterator<Item = SeriesId> {
        self.snapshot.keys.iter().filter(move |(_, key)| is_selected(key)).map(|(id, _)| *id)
    }

    fn blocks(&self, tier: Tier) -> impl Iterator<Item = &Block> {
        self.snapshot.blocks.iter().map(Arc::as_ref).filter(move |block| block.span().tier == tier)
    }

    /// Readers for the points that start within `steps`.
    fn readers(&self, tier: Tier, steps: Range<Step>, target: impl Fn(Step) -> usize) -> Vec<BlockReader<'_>> {
        let blocks = self.blocks(tier).filter(|block| block.span().overlaps(&steps));
        blocks.map(|block| BlockReader::new(block, |step| steps.contains(&step).then(|| target(step)))).collect()
    }
}

/// Adds a series to `sums` from each block. Returns whether any block has the series.
fn add_series(readers: &[BlockReader<'_>], id: SeriesId, sums: &mut [Sum]) -> bool {
    let mut is_found = false;
    for reader in readers {
        is_found |= reader.add_series(id, sums);
    }
    is_found
}

fn add_coverage(readers: &[BlockReader<'_>], steps: &mut [u64]) {
    for reader in readers {
        reader.add_coverage(steps);
    }
}

/// The start of a block's first point with data.
fn first_covered(block: &Block) -> Option<Step> {
    let (start, _) = block.span().point_starts().zip(block.coverage()).find(|(_, steps)| **steps > 0)?;
    Some(start)
}

/// The end of a coarse block's last point with data.
fn rolled_up_until(block: &Block) -> Step {
    let points = block.coverage().iter().rposition(|steps| *steps > 0).map_or(0, |last| last + 1);
    block.span().start + points as u64 * Tier::Coarse.point_steps()
}

impl<'a> WindowReader<'a> {
    fn new(view: &'a View, window: Duration) -> Self {
        let steps = view.open.saturating_sub(steps_in(window))..view.open + 1;
        let readers = view.readers(Tier::Fine, steps, |step| 2 - (view.open - step).min(2) as usize);
        let mut coverage = [0; 3];
        add_coverage(&readers, &mut coverage);
        Self { view, readers, sums: Default::default(), coverage }
    }

    /// Returns whether any block has the series.
    fn add_series(&mut self, id: SeriesId) -> bool {
        add_series(&self.readers, id, &mut self.sums)
    }

    /// A number that grows when a series with traffic is added. A block may have a series outside the window only.
    fn volume(&self) -> u128 {
        self.sums.iter().flat_map(|sum| sum.counters().to_array()).map(u128::from).sum()
    }

    /// The total of the series that were added since the last call.
    fn take(&mut self) -> Total {
        let [mut stats, previous, open] = self.sums.each_mut().map(|sum| sum.take().stats);
        let closed_seconds = ((self.coverage[0] + self.coverage[1]) * STEP.as_secs()) as f64;
        let open_seconds =
            if self.coverage[2] > 0 { self.view.open_seconds(&open.counters, &previous.counters) } else { 0.0 };
        stats.add(&previous);
        stats.add(&open);
        Total { stats, seconds: closed_seconds + open_seconds, ..Total::default() }
    }
}

fn push_point(series: &mut api::Series, start: Step, total: &Total, usage: Usage) {
    let counters = &total.stats.counters;
    let metrics = total.metrics();
    let rate = |count: u64| (total.seconds > 0.0).then(|| rounded(count as f64 / total.seconds));
    let gauge = |value: u64| (usage != Usage::default()).then_some(value as f64);
    series.times.push(start * STEP.as_secs());
    series.rate.push(rate(counters.calls()));
    series.error_rate.push(rate(counters.errors()));
    series.request_rate.push(rate(counters.requests));
    series.status_4xx_rate.push(rate(counters.status_4xx));
    series.status_5xx_rate.push(rate(counters.status_5xx));
    series.unavailable_rate.push(rate(counters.unavailable));
    series.timeout_rate.push(rate(counters.timeouts));
    series.connection_rate.push(rate(counters.connections));
    series.connection_failure_rate.push(rate(counters.connections_failed));
    series.reset_rate.push(rate(counters.resets));
    series.drop_rate.push(rate(counters.drops));
    series.bytes_in_rate.push(rate(counters.bytes_in));
    series.bytes_out_rate.push(rate(counters.bytes_out));
    series.p50_ms.push(metrics.p50_ms);
    series.p90_ms.push(metrics.p90_ms);
    series.p99_ms.push(metrics.p99_ms);
    series.cpu_mhz.push(gauge(usage.cpu_mhz));
    series.memory_bytes.push(gauge(usage.memory_bytes));
}
