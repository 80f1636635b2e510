//! A server's time series, in bounded memory.
//!
//! The store is an index of series keys and a list of immutable blocks. Reports are summed until the next flush, which
//! replaces the block of their step. Readers get a [`Snapshot`], and never delay the writer.

mod bits;
mod block;
mod codec;
mod compaction;
mod index;
mod ingest;
mod mirror;

pub(crate) use block::BlockReader;
pub use block::{Block, BlockSummary, Span};
pub(crate) use codec::Sum;
pub use compaction::Compaction;
pub use index::SeriesId;
pub use ingest::{Directory, Placement};
pub use mirror::{Inventory, Mirror, Transfer};

use crate::step::{Step, Tier, step_at, steps_in};
use block::BlockBuilder;
use codec::{Encoder, Sample};
use foldhash::HashMap;
use index::{Index, Keys};
use model::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How often idle series are looked for.
const SWEEP_STEPS: Step = 6;
/// Blocks that start more than a minute from now were written before the clock was set back.
const FUTURE_STEPS: Step = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Series that have had data in the last ten minutes.
    pub series_max: usize,
    /// Keys and blocks. Past this, the oldest blocks are dropped early.
    pub bytes_max: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Series that count against [`Limits::series_max`].
    pub series: usize,
    pub bytes: usize,
    /// Flows that lost a label, and samples of usage that were left out.
    pub folded: u64,
}

pub struct Store {
    /// Tells this store's series ids from those of any other.
    source: u64,
    limits: Limits,
    index: Index,
    /// Ordered by span. Those of one tier do not overlap.
    blocks: Vec<Arc<Block>>,
    pending: BTreeMap<Step, Pending>,
    /// For each tier, the step at or before which no block may end.
    floors: [Step; 2],
    swept_at: Step,
    folded: u64,
}

/// What was reported for a step since the last flush.
#[derive(Default)]
struct Pending {
    reports: u64,
    samples: HashMap<SeriesId, Sample>,
}

/// The contents of a store at one moment. Cheap to clone.
#[derive(Clone)]
pub struct Snapshot {
    source: u64,
    floors: [Step; 2],
    pub(crate) keys: Keys,
    pub(crate) blocks: Arc<[Arc<Block>]>,
    pub limits: Limits,
    pub stats: StoreStats,
}

impl Default for Limits {
    fn default() -> Self {
        Self { series_max: 180_000, bytes_max: 250_000_000 }
    }
}

impl Store {
    /// `source` is a random number.
    pub fn new(limits: Limits, source: u64) -> Self {
        let index = Index::new(limits.series_max);
        let blocks = Vec::new();
        let pending = BTreeMap::new();
        Self { source, limits, index, blocks, pending, floors: [0; 2], swept_at: 0, folded: 0 }
    }

    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            source: self.source,
            floors: self.floors,
            keys: Arc::clone(self.index.keys()),
            blocks: self.blocks.as_slice().into(),
            limits: self.limits,
            stats: StoreStats { series: self.index.active(), bytes: self.memory_bytes(), folded: self.folded },
        }
    }

    /// Records that this server takes reports now, so that a step without any is idle rather than a gap.
    pub fn mark_collecting(&mut self, now: Timestamp) {
        self.pending.entry(step_at(now)).or_default();
    }

    /// Makes the reports so far visible, and drops what is too old.
    pub fn flush(&mut self, now: Timestamp) {
        let now = step_at(now);
        for (floor, tier) in self.floors.iter_mut().zip(Tier::ALL) {
            let by_age = now.saturating_sub(steps_in(tier.retention()) + 1);
            *floor = if *floor > now { by_age } else { by_age.max(*floor) };
        }
        let floors = self.floors;
        self.blocks.retain(|block| {
            let span = block.span();
            span.end() > floors[span.tier as usize] && span.end() <= now + FUTURE_STEPS
        });
        self.encode_pending();
        if now.abs_diff(self.swept_at) >= SWEEP_STEPS {
            self.index.sweep(now, self.blocks.iter().map(|block| block.span().start).min().unwrap_or(now));
            self.swept_at = now;
        }
    }

    /// Replaces the blocks for the same time, unless these are heavier.
    pub fn install(&mut self, block: Block) {
        let summary @ BlockSummary { span, weight } = block.summary();
        if span.end() <= self.floor(span.tier)
            || summary.replaced_weight(self.summaries()).is_none_or(|old| old > weight)
        {
            return;
        }
        self.blocks.retain(|held| held.span().tier != span.tier || !held.span().overlaps(&span.steps()));
        self.blocks.insert(self.blocks.partition_point(|held| held.span() < span), Arc::new(block));
        self.trim();
    }

    /// Drops the oldest blocks while the store is over its limit, coarse ones first. The newest step always stays.
    fn trim(&mut self) {
        while self.memory_bytes() > self.limits.bytes_max && self.blocks.len() > 1 {
            let oldest = self.blocks.iter().position(|block| block.span().tier == Tier::Coarse).unwrap_or(0);
            let span = self.blocks.remove(oldest).span();
            self.floors[span.tier as usize] = span.end();
        }
    }

    fn encode_pending(&mut self) {
        for (step, pending) in std::mem::take(&mut self.pending) {
            let span = Span { tier: Tier::Fine, start: step, points: 1 };
            let earlier = self.blocks.iter().find(|block| block.span() == span);
            if earlier.is_none() || pending.reports > 0 {
                let block = pending.into_block(span, earlier.map(Arc::as_ref), buckets_max(self.index.active()));
                self.install(block);
            }
        }
    }

    fn floor(&self, tier: Tier) -> Step {
        self.floors[tier as usize]
    }

    fn summaries(&self) -> impl Iterator<Item = BlockSummary> + '_ {
        self.blocks.iter().map(|block| block.summary())
    }

    fn memory_bytes(&self) -> usize {
        self.index.memory_bytes() + self.blocks.iter().map(|block| block.memory_bytes()).sum::<usize>()
    }
}

impl Pending {
    /// The step's block, with what it had before. Series without news are copied as they are.
    fn into_block(self, span: Span, earlier: Option<&Block>, buckets_max: usize) -> Block {
        let mut samples: Vec<(&SeriesId, &Sample)> = self.samples.iter().collect();
        samples.sort_unstable_by_key(|(id, _)| **id);
        let mut entries = earlier.into_iter().flat_map(Block::entries).peekable();
        let mut builder = BlockBuilder::default();
        let mut encoder = Encoder::default();
        let mut sums = [Sum::default()];
        for (id, sample) in samples {
            while let Some((unchanged, bytes)) = entries.next_if(|(other, _)| other < id) {
                builder.push(unchanged, bytes);
            }
            if let Some((_, bytes)) = entries.next_if(|(other, _)| other == id) {
                codec::decode(bytes, &[Some(0)], &mut sums);
            }
            let mut sum = sums[0].take();
            sum.update(sample);
            builder.push(*id, encoder.encode(&[sum], buckets_max));
        }
        for (unchanged, bytes) in entries {
            builder.push(unchanged, bytes);
        }
        let weight = earlier.map_or(1, |block| block.summary().weight).saturating_add(self.reports);
        builder.finish(BlockSummary { span, weight }, vec![1])
    }
}

/// The latency buckets that a series may use in a block. Histograms are most of the store, so they get coarser as
/// series get more.
fn buckets_max(series: usize) -> usize {
    match series {
        ..10_000 => 96,
        10_000..40_000 => 32,
        40_000..90_000 => 16,
        _ => 12,
    }
}
