//! The latency histogram that all sources share.
//!
//! Buckets are log-linear, as in HdrHistogram: each power of two from 32 µs to 134 s has eight of equal width, so a
//! quantile is off by 12.5 % at most. The first and the last bucket also take what lies outside that range.

use serde::{Deserialize, Serialize};
use std::time::Duration;

const SUB_BUCKET_BITS: u32 = 3;
const EXPONENT_MIN: u32 = 5;
const EXPONENT_END: u32 = 27;

/// Counts of durations. Only occupied buckets take memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u8, u64)>", into = "Vec<(u8, u64)>")]
pub struct Histogram {
    /// Ordered by bucket; no count is 0.
    counts: Vec<(u8, u64)>,
}

impl Histogram {
    pub const BUCKETS: usize = ((EXPONENT_END - EXPONENT_MIN) << SUB_BUCKET_BITS) as usize;

    /// The bucket of a duration in microseconds, below [`Self::BUCKETS`].
    #[inline]
    pub const fn bucket_of(micros: u64) -> usize {
        if micros < 1 << EXPONENT_MIN {
            return 0;
        }
        if micros >= 1 << EXPONENT_END {
            return Self::BUCKETS - 1;
        }
        let exponent = micros.ilog2();
        let sub_bucket = (micros >> (exponent - SUB_BUCKET_BITS)) as usize & ((1 << SUB_BUCKET_BITS) - 1);
        ((exponent - EXPONENT_MIN) << SUB_BUCKET_BITS) as usize + sub_bucket
    }

    pub fn record(&mut self, duration: Duration) {
        self.add_bucket(Self::bucket_of(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)), 1);
    }

    /// Adds to one bucket. Buckets past the last count as the last.
    pub fn add_bucket(&mut self, bucket: usize, count: u64) {
        if count == 0 {
            return;
        }
        let bucket = bucket.min(Self::BUCKETS - 1) as u8;
        if self.counts.last().is_none_or(|(last, _)| *last < bucket) {
            return self.counts.push((bucket, count));
        }
        match self.counts.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
            Ok(at) => self.counts[at].1 = self.counts[at].1.saturating_add(count),
            Err(at) => self.counts.insert(at, (bucket, count)),
        }
    }

    pub fn add(&mut self, other: &Self) {
        if self.counts.is_empty() {
            return self.counts.clone_from(&other.counts);
        }
        for (bucket, count) in other.buckets() {
            self.add_bucket(bucket, count);
        }
    }

    /// What was recorded after `earlier`, an older state of the same histogram.
    pub fn since(&self, earlier: &Self) -> Self {
        let before = |bucket: usize| {
            let found = earlier.counts.binary_search_by_key(&(bucket as u8), |(bucket, _)| *bucket);
            found.map_or(0, |at| earlier.counts[at].1)
        };
        self.buckets().map(|(bucket, count)| (bucket, count.saturating_sub(before(bucket)))).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// The occupied buckets with their counts, in ascending order.
    pub fn buckets(&self) -> impl Iterator<Item = (usize, u64)> + '_ {
        self.counts.iter().map(|(bucket, count)| (usize::from(*bucket), *count))
    }

    /// The sum of all durations, each taken to be in the middle of its bucket.
    pub fn sum(&self) -> Duration {
        self.sum_capped(Duration::MAX)
    }

    /// The same, but no duration counts for more than `cap`.
    pub fn sum_capped(&self, cap: Duration) -> Duration {
        let cap = u64::try_from(cap.as_micros()).unwrap_or(u64::MAX);
        let middle = |bucket| u64::midpoint(lower_bound_micros(bucket), lower_bound_micros(bucket + 1)).min(cap);
        let sums = self.buckets().map(|(bucket, count)| middle(bucket).saturating_mul(count));
        Duration::from_micros(sums.fold(0, u64::saturating_add))
    }

    /// The duration that the share `quantile` (0 to 1) of all did not exceed, interpolated within its bucket.
    pub fn quantile(&self, quantile: f64) -> Option<Duration> {
        let mut rank = quantile.clamp(0.0, 1.0) * self.count() as f64;
        for (bucket, count) in self.buckets() {
            if rank <= count as f64 {
                let low = lower_bound_micros(bucket);
                let high = lower_bound_micros(bucket + 1);
                return Some(Duration::from_micros(low + ((high - low) as f64 * rank / count as f64) as u64));
            }
            rank -= count as f64;
        }
        self.buckets().last().map(|(bucket, _)| Duration::from_micros(lower_bound_micros(bucket + 1)))
    }
}

impl FromIterator<(usize, u64)> for Histogram {
    fn from_iter<T: IntoIterator<Item = (usize, u64)>>(buckets: T) -> Self {
        let mut histogram = Self::default();
        for (bucket, count) in buckets {
            histogram.add_bucket(bucket, count);
        }
        histogram
    }
}

impl From<Vec<(u8, u64)>> for Histogram {
    fn from(counts: Vec<(u8, u64)>) -> Self {
        counts.into_iter().map(|(bucket, count)| (usize::from(bucket), count)).collect()
    }
}

impl From<Histogram> for Vec<(u8, u64)> {
    fn from(histogram: Histogram) -> Self {
        histogram.counts
    }
}

fn lower_bound_micros(bucket: usize) -> u64 {
    let sub_buckets = 1 << SUB_BUCKET_BITS;
    let power = bucket as u64 / sub_buckets;
    let sub_bucket = bucket as u64 % sub_buckets;
    (sub_buckets + sub_bucket) << (power + u64::from(EXPONENT_MIN - SUB_BUCKET_BITS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous() {
        for bucket in 0..Histogram::BUCKETS {
            assert_eq!(Histogram::bucket_of(lower_bound_micros(bucket)), bucket);
            assert_eq!(Histogram::bucket_of(lower_bound_micros(bucket + 1) - 1), bucket);
        }
        assert_eq!([0, u64::MAX].map(Histogram::bucket_of), [0, Histogram::BUCKETS - 1]);
    }

    #[test]
    fn quantiles_are_within_an_eighth_from_100_microseconds_to_a_minute() {
        for micros in [100, 777, 15_000, 250_000, 3_000_000, 60_000_000] {
            let mut histogram = Histogram::default();
            (0..98).for_each(|_| histogram.record(Duration::from_micros(micros / 2)));
            (0..2).for_each(|_| histogram.record(Duration::from_micros(micros)));
            for (quantile, expected) in [(0.5, micros / 2), (0.99, micros)] {
                let ratio = histogram.quantile(quantile).unwrap().as_micros() as f64 / expected as f64;
                assert!((0.875..=1.125).contains(&ratio), "quantile {quantile} of {micros} µs is off by {ratio}");
            }
        }
        assert_eq!(Histogram::default().quantile(0.5), None);
    }

    #[test]
    fn since_undoes_add() {
        let earlier = Histogram::from_iter([(9, 2), (3, 1)]);
        let delta = Histogram::from_iter([(9, 5), (4, 1)]);
        let mut later = earlier.clone();
        later.add(&delta);
        assert_eq!(later.since(&earlier), delta);
    }
}
