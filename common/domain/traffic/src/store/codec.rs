//! The encoding of one series in one block.
//!
//! Each counter, gauge and latency bucket that is not always zero is a column. A column is written as differences from
//! its mean or from the previous point, whichever is shorter.
//!
//! A block with a single point keeps its numbers exactly. Longer ones keep those of events exactly, and round bytes,
//! gauges and the counts of buckets. If a histogram has more buckets than allowed, neighbors are merged in pairs until
//! it fits, as Prometheus does for native histograms.

use super::bits::{BitReader, BitWriter, NUMBER_MAX, rice_bits};
use crate::histogram::Histogram;
use crate::stats::{Counters, Stats, Usage};
use std::ops::Range;

/// The counters, then CPU and memory.
const SCALARS: usize = Counters::COUNT + 2;
/// Followed by the bytes in the other direction.
const BYTES_IN: usize = 9;
const CPU: usize = Counters::COUNT;
const MEMORY: usize = CPU + 1;
/// The significant bits that each of them keeps in a longer block.
const SCALAR_BITS: [u32; SCALARS] = {
    let mut bits = [EXACT; SCALARS];
    (bits[BYTES_IN], bits[BYTES_IN + 1], bits[CPU], bits[MEMORY]) = (5, 5, 7, 8);
    bits
};
const EXACT: u32 = VALUE_MAX.ilog2() + 1;
/// Differences of two values must fit into a number.
const VALUE_MAX: u64 = NUMBER_MAX >> 1;
/// Buckets are merged in pairs at most this often, which leaves eleven.
const MERGES_MAX: u32 = 4;
/// The most points in a block.
pub(super) const POINTS_MAX: usize = 30;

/// The value of a series at one point.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Sample {
    pub stats: Stats,
    /// Zero if there is none.
    pub usage: Usage,
}

/// A sum of points as they are stored, so that merged buckets are spread only once for many of them.
#[derive(Clone, Default)]
pub(crate) struct Sum {
    scalars: [u64; SCALARS],
    /// The buckets after no merge, then those after one, and so on. Empty until there is a latency.
    buckets: Vec<u64>,
}

/// Keeps its buffers from one series to the next.
#[derive(Default)]
pub(super) struct Encoder {
    writer: BitWriter,
    /// For each bucket, its counts at all points.
    counts: Vec<u64>,
}

impl Sample {
    fn scalars(&self) -> [u64; SCALARS] {
        let mut scalars = [0; SCALARS];
        scalars[..CPU].copy_from_slice(&self.stats.counters.to_array());
        (scalars[CPU], scalars[MEMORY]) = (self.usage.cpu_mhz, self.usage.memory_bytes);
        scalars
    }

    /// Adds what was reported later for the same step.
    pub fn update(&mut self, later: &Self) {
        self.stats.add(&later.stats);
        if later.usage != Usage::default() {
            self.usage = later.usage;
        }
    }
}

impl Sum {
    pub fn counters(&self) -> Counters {
        Counters::from_array(std::array::from_fn(|at| self.scalars[at]))
    }

    pub fn usage(&self) -> Usage {
        Usage { cpu_mhz: self.scalars[CPU], memory_bytes: self.scalars[MEMORY] }
    }

    /// Returns the sum, and starts again at zero.
    pub fn take(&mut self) -> Sample {
        let sample =
            Sample { stats: Stats { counters: self.counters(), latency: self.latency() }, usage: self.usage() };
        self.scalars = [0; SCALARS];
        self.buckets.clear();
        sample
    }

    /// Spreads the count of each merged bucket evenly over the buckets that it was made of.
    fn latency(&self) -> Histogram {
        let Some(mut counts) = self.buckets.first_chunk::<{ Histogram::BUCKETS }>().copied() else {
            return Histogram::default();
        };
        for merges in 1..=MERGES_MAX {
            let merged = self.buckets[slots(merges)].iter().zip(counts.chunks_mut(1 << merges));
            for (count, parts) in merged.filter(|(count, _)| **count > 0) {
                let before = |part: usize| ((u128::from(*count) * part as u128 + (1 << (merges - 1))) >> merges) as u64;
                for (part, sum) in parts.iter_mut().enumerate() {
                    *sum = sum.saturating_add(before(part + 1) - before(part));
                }
            }
        }
        counts.into_iter().enumerate().collect()
    }

    fn add_bucket(&mut self, slot: usize, count: u64) {
        if self.buckets.is_empty() {
            self.buckets.resize(slots(MERGES_MAX).end, 0);
        }
        self.buckets[slot] = self.buckets[slot].saturating_add(count);
    }
}

/// The significant bits that the count of a bucket keeps in a longer block.
fn bucket_bits(merges: u32) -> u32 {
    if merges == 0 { 4 } else { 2 }
}

/// Where [`Sum`] keeps the buckets that were merged so often.
fn slots(merges: u32) -> Range<usize> {
    let start = 2 * (Histogram::BUCKETS - (Histogram::BUCKETS >> merges));
    start..start + (Histogram::BUCKETS >> merges)
}

impl Encoder {
    /// Encodes at most [`POINTS_MAX`] samples, with at most `buckets_max` columns for latency if that is possible.
    pub fn encode(&mut self, samples: &[Sample], buckets_max: usize) -> &[u8] {
        self.writer.clear();
        let mut columns = [[0; POINTS_MAX]; SCALARS];
        for (point, sample) in samples.iter().enumerate() {
            for (column, value) in columns.iter_mut().zip(sample.scalars()) {
                column[point] = value;
            }
        }
        for (column, bits) in columns.iter_mut().zip(SCALAR_BITS) {
            let column = &mut column[..samples.len()];
            let is_present = column.iter().any(|value| *value > 0);
            self.writer.bits(is_present.into(), 1);
            if is_present {
                write_column(&mut self.writer, column, bits);
            }
        }
        self.write_latency(samples, buckets_max);
        self.writer.finish()
    }

    fn write_latency(&mut self, samples: &[Sample], buckets_max: usize) {
        let mut occupied = [false; Histogram::BUCKETS];
        for sample in samples {
            for (bucket, _) in sample.stats.latency.buckets() {
                occupied[bucket] = true;
            }
        }
        if !occupied.contains(&true) {
            return self.writer.number(0, 0);
        }

        // Merge neighbouring buckets in pairs until few enough are occupied.
        let mut merges = 0;
        while merges < MERGES_MAX && occupied_after(merges, &occupied) > buckets_max {
            merges += 1;
        }
        self.writer.number(occupied_after(merges, &occupied) as u64, 0);
        self.writer.number(merges.into(), 1);

        self.counts.clear();
        self.counts.resize((Histogram::BUCKETS >> merges) * samples.len(), 0);
        for (point, sample) in samples.iter().enumerate() {
            for (bucket, count) in sample.stats.latency.buckets() {
                let sum = &mut self.counts[(bucket >> merges) * samples.len() + point];
                *sum = sum.saturating_add(count);
            }
        }
        let mut next = 0;
        for (bucket, column) in self.counts.chunks_mut(samples.len()).enumerate() {
            if column.iter().any(|count| *count > 0) {
                self.writer.number((bucket - next) as u64, if next == 0 { 4 } else { 0 });
                write_column(&mut self.writer, column, bucket_bits(merges));
                next = bucket + 1;
            }
        }
    }
}

fn occupied_after(merges: u32, occupied: &[bool]) -> usize {
    occupied.chunks(1 << merges).filter(|parts| parts.contains(&true)).count()
}

/// Adds each of a series' points to the sum that `targets` names for it, if any. There is a target for every point.
pub(super) fn decode(bytes: &[u8], targets: &[Option<usize>], sums: &mut [Sum]) {
    let mut reader = BitReader::new(bytes);
    let mut column = [0; POINTS_MAX];
    let column = &mut column[..targets.len()];
    for (scalar, bits) in SCALAR_BITS.into_iter().enumerate() {
        if reader.bits(1) == 1 {
            read_column(&mut reader, column, bits);
            for (target, value) in wanted(targets, column) {
                sums[target].scalars[scalar] = sums[target].scalars[scalar].saturating_add(value);
            }
        }
    }
    let buckets = reader.number(0);
    let merges = reader.number(1).min(MERGES_MAX.into()) as u32;
    let mut slots = slots(merges);
    for at in 0..buckets {
        let Some(slot) = slots.nth(reader.number(if at == 0 { 4 } else { 0 }) as usize) else { return };
        read_column(&mut reader, column, bucket_bits(merges));
        for (target, count) in wanted(targets, column) {
            sums[target].add_bucket(slot, count);
        }
    }
}

fn wanted<'a>(targets: &'a [Option<usize>], column: &'a [u64]) -> impl Iterator<Item = (usize, u64)> + 'a {
    targets.iter().zip(column).filter(|(_, value)| **value > 0).filter_map(|(target, value)| Some(((*target)?, *value)))
}

fn write_column(writer: &mut BitWriter, column: &mut [u64], bits: u32) {
    if let [value] = column {
        return write_magnitude(writer, (*value).min(VALUE_MAX));
    }
    for value in column.iter_mut() {
        *value = to_level((*value).min(VALUE_MAX), bits);
    }
    let column = &*column;
    let is_constant = column.iter().all(|level| *level == column[0]);
    let mean = (column.iter().sum::<u64>() + column.len() as u64 / 2) / column.len() as u64;
    writer.bits(is_constant.into(), 1);
    write_magnitude(writer, mean);
    if is_constant {
        return;
    }

    // Each level is written as its residual from the mean or from the previous level, whichever is less in total.
    let mut from_mean = [0; POINTS_MAX];
    let mut from_previous = [0; POINTS_MAX];
    let mut previous = mean;
    for ((level, from_mean), from_previous) in column.iter().zip(&mut from_mean).zip(&mut from_previous) {
        *from_mean = residual(*level, mean);
        *from_previous = residual(*level, previous);
        previous = *level;
    }
    let from_mean = &from_mean[..column.len()];
    let from_previous = &from_previous[..column.len()];
    let uses_previous = from_previous.iter().sum::<u64>() < from_mean.iter().sum();
    let residuals = if uses_previous { from_previous } else { from_mean };
    let order = best_rice_order(residuals);
    writer.bits(uses_previous.into(), 1);
    writer.number(order.into(), 0);
    for residual in residuals {
        writer.rice(*residual, order);
    }
}

fn best_rice_order(residuals: &[u64]) -> u32 {
    let length = |order: &u32| residuals.iter().map(|residual| rice_bits(*residual, *order)).sum::<u32>();
    let typical = (residuals.iter().sum::<u64>() / residuals.len() as u64).max(1).ilog2();
    // Order 0 is best for a column that is constant but for a few jumps.
    [0, typical.saturating_sub(1), typical].into_iter().min_by_key(length).unwrap_or(typical)
}

fn read_column(reader: &mut BitReader<'_>, column: &mut [u64], bits: u32) {
    if let [value] = column {
        return *value = read_magnitude(reader);
    }
    let is_constant = reader.bits(1) == 1;
    let mut expected = read_magnitude(reader);
    if is_constant {
        return column.fill(from_level(expected, bits));
    }
    let uses_previous = reader.bits(1) == 1;
    let order = reader.number(0).min(EXACT.into()) as u32;
    for value in column {
        let level = expected.saturating_add_signed(difference(reader.rice(order)));
        *value = from_level(level, bits);
        if uses_previous {
            expected = level;
        }
    }
}

/// The difference from the prediction, as an unsigned number. One more than predicted is shorter than one less, because
/// the buckets of a histogram's tails are usually empty.
fn residual(level: u64, expected: u64) -> u64 {
    if level > expected { 2 * (level - expected) - 1 } else { 2 * (expected - level) }
}

fn difference(residual: u64) -> i64 {
    if residual % 2 == 1 { (residual / 2 + 1) as i64 } else { -((residual / 2) as i64) }
}

/// Writes a number of unknown size, as its length and its digits (Elias delta).
fn write_magnitude(writer: &mut BitWriter, value: u64) {
    let digits = (value + 1).ilog2();
    writer.number(digits.into(), 1);
    writer.bits(value + 1, digits);
}

fn read_magnitude(reader: &mut BitReader<'_>) -> u64 {
    let digits = reader.number(1).min(EXACT.into()) as u32;
    (reader.bits(digits) | 1 << digits) - 1
}

/// Rounds to `bits` significant bits, and numbers the possible results consecutively.
fn to_level(value: u64, bits: u32) -> u64 {
    let dropped = (u64::BITS - value.leading_zeros()).saturating_sub(bits);
    if dropped == 0 {
        return value;
    }
    // Ties go to the even neighbor, so that sums of many rounded values have no bias.
    let half = (1 << (dropped - 1)) - 1 + (value >> dropped & 1);
    (u64::from(dropped) << (bits - 1)) + ((value + half) >> dropped)
}

fn from_level(level: u64, bits: u32) -> u64 {
    let dropped = (level >> (bits - 1)).saturating_sub(1);
    (level - (dropped << (bits - 1))).saturating_mul(1 << dropped.min(63))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(samples: &[Sample], buckets_max: usize) -> Vec<Sample> {
        let targets: Vec<_> = (0..samples.len()).map(Some).collect();
        let mut sums = vec![Sum::default(); samples.len()];
        decode(Encoder::default().encode(samples, buckets_max), &targets, &mut sums);
        sums.iter_mut().map(Sum::take).collect()
    }

    /// Numbers of all sizes, the same in every run.
    fn noise(seed: u64) -> impl FnMut() -> u64 {
        let mut state = seed;
        move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state >> (11 + (state >> 20) % 53)
        }
    }

    fn sample(next: &mut impl FnMut() -> u64) -> Sample {
        let counters = Counters::from_array(std::array::from_fn(|_| next()));
        let latency = (0..20).map(|_| (next() as usize % Histogram::BUCKETS, next() % 100_000)).collect();
        Sample { stats: Stats { counters, latency }, usage: Usage { cpu_mhz: next(), memory_bytes: next() } }
    }

    #[test]
    fn a_single_point_is_exact() {
        for seed in 0..200 {
            let samples = [sample(&mut noise(seed))];
            assert_eq!(round_trip(&samples, Histogram::BUCKETS), samples);
        }
    }

    #[test]
    fn a_block_keeps_events_exactly_and_the_rest_within_its_rounding() {
        for seed in 0..20 {
            let mut next = noise(seed);
            let samples: Vec<Sample> = (0..POINTS_MAX).map(|_| sample(&mut next)).collect();
            for (found, sample) in round_trip(&samples, Histogram::BUCKETS).iter().zip(&samples) {
                let scalars = found.scalars().into_iter().zip(sample.scalars()).zip(SCALAR_BITS);
                let buckets = found.stats.latency.buckets().zip(sample.stats.latency.buckets());
                let buckets = buckets.map(|((_, found), (_, count))| ((found, count), bucket_bits(0)));
                assert!(scalars.chain(buckets).all(|((found, value), bits)| found.abs_diff(value) <= value >> bits));
            }
        }
    }

    #[test]
    fn merged_buckets_keep_the_count_and_roughly_the_quantiles() {
        let latency: Histogram = (40..90).map(|bucket| (bucket, 700 - (bucket as u64).abs_diff(64).pow(2))).collect();
        let samples = [Sample { stats: Stats { latency: latency.clone(), ..Stats::default() }, ..Sample::default() }];
        let found = round_trip(&samples, 16).remove(0).stats.latency;
        assert_eq!(found.count(), latency.count());
        for quantile in [0.5, 0.9, 0.99] {
            let ratio = found.quantile(quantile).unwrap().div_duration_f64(latency.quantile(quantile).unwrap());
            assert!((0.85..1.15).contains(&ratio), "quantile {quantile} is off by {ratio}");
        }
    }

    #[test]
    fn extreme_values_and_damaged_bytes_cause_no_panic() {
        let stats =
            Stats { counters: Counters::from_array([u64::MAX; _]), latency: Histogram::from_iter([(0, u64::MAX)]) };
        let samples = [Sample { stats, ..Sample::default() }, Sample::default()];
        assert_eq!(round_trip(&samples, 16)[0].stats.counters.requests, VALUE_MAX);
        let mut next = noise(1);
        for points in (1..=POINTS_MAX).cycle().take(2000) {
            let bytes: Vec<u8> = (0..next() % 300).map(|_| next() as u8).collect();
            let mut sums = [Sum::default()];
            decode(&bytes, &vec![Some(0); points], &mut sums);
            sums[0].take();
        }
    }
}
