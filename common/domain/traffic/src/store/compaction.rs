//! Joins short blocks into longer ones, which take less memory for each point, and sums fine points into coarse ones.

use super::block::{Block, BlockBuilder, BlockReader, BlockSummary, Span};
use super::codec::{Encoder, Sample, Sum};
use super::index::SeriesId;
use super::{Store, buckets_max};
use crate::step::{Step, Tier, align, step_at};
use model::Timestamp;
use std::sync::Arc;

/// A block is compacted so many steps after its end, when late reports and the leader's last version have arrived.
const DELAY_STEPS: Step = 1;

/// The work for one new block. It takes seconds in a large cluster, and needs no access to the store.
pub struct Compaction {
    summary: BlockSummary,
    inputs: Vec<Arc<Block>>,
    buckets_max: usize,
}

impl Store {
    /// The next compaction that is due. Its result goes to [`Store::install`].
    pub fn next_compaction(&self, now: Timestamp) -> Option<Compaction> {
        let [fine_short, fine_long] = Tier::Fine.compacted_points();
        let [coarse_short, coarse_long] = Tier::Coarse.compacted_points();
        // The tier of the inputs, then the tier and the points of the output.
        let by_priority = [
            (Tier::Fine, Tier::Fine, fine_long),
            (Tier::Fine, Tier::Fine, fine_short),
            (Tier::Fine, Tier::Coarse, 1),
            (Tier::Coarse, Tier::Coarse, coarse_long),
            (Tier::Coarse, Tier::Coarse, coarse_short),
        ];
        for (source, tier, points) in by_priority {
            for block in &self.blocks {
                let input = block.span();
                if input.tier != source || (source == tier && input.points >= points) {
                    continue;
                }
                let output = Span { tier, start: align(input.start, points * tier.point_steps()), points };
                let is_due = output.end() + DELAY_STEPS <= step_at(now) && output.end() > self.floor(tier);
                if is_due && let Some(compaction) = self.plan(source, output) {
                    return Some(compaction);
                }
            }
        }
        None
    }

    /// `None` if the result would be no better than what the store has.
    fn plan(&self, source: Tier, span: Span) -> Option<Compaction> {
        let is_input = |block: &&Arc<Block>| block.span().tier == source && block.span().overlaps(&span.steps());
        let inputs: Vec<_> = self.blocks.iter().filter(is_input).cloned().collect();
        let weight = inputs.iter().map(|block| block.summary().weight).fold(0, u64::saturating_add);
        let summary = BlockSummary { span, weight };
        let is_better = source == span.tier || summary.replaced_weight(self.summaries())? < weight;
        is_better.then(|| Compaction { summary, inputs, buckets_max: buckets_max(self.index.active()) })
    }
}

impl Compaction {
    pub fn run(self) -> Block {
        let span = self.summary.span;
        let target = |step: Step| Some(((step - span.start) / span.tier.point_steps()) as usize);
        let readers: Vec<_> = self.inputs.iter().map(|block| BlockReader::new(block, target)).collect();
        let mut coverage = vec![0; span.points as usize];
        for reader in &readers {
            reader.add_coverage(&mut coverage);
        }
        let is_rollup = self.inputs.iter().any(|block| block.span().tier != span.tier);

        let mut builder = BlockBuilder::default();
        let mut encoder = Encoder::default();
        let mut sums = vec![Sum::default(); coverage.len()];
        for id in self.series() {
            for reader in &readers {
                reader.add_series(id, &mut sums);
            }
            let mut samples: Vec<Sample> = sums.iter_mut().map(Sum::take).collect();
            if is_rollup {
                samples[0].usage = samples[0].usage.divided_by(coverage[0]);
            }
            builder.push(id, encoder.encode(&samples, self.buckets_max));
        }
        builder.finish(self.summary, coverage.into_iter().map(|steps| steps as u8).collect())
    }

    /// The ids in any input, in ascending order.
    fn series(&self) -> impl Iterator<Item = SeriesId> + '_ {
        let mut inputs: Vec<_> = self.inputs.iter().map(|block| block.entries().map(|(id, _)| id).peekable()).collect();
        std::iter::from_fn(move || {
            let next = inputs.iter_mut().filter_map(|ids| ids.peek().copied()).min()?;
            for ids in &mut inputs {
                ids.next_if_eq(&next);
            }
            Some(next)
        })
    }
}
