//! Copies blocks from one server's store to another's.
//!
//! The receiver sends an [`Inventory`], and gets the blocks that are heavier than what it has for their time. That one
//! rule serves both to follow the leader and to fill the history after a restart, and the sender keeps no state.

use super::block::{Block, BlockBuilder, BlockSummary};
use super::index::SeriesId;
use super::{Snapshot, Store};
use crate::key::SeriesKey;
use crate::step::{Step, Tier, step_at};
use foldhash::HashMap;
use model::Timestamp;
use std::sync::Arc;

const KEYS_PER_TRANSFER_MAX: usize = 20_000;
/// A transfer takes no further block once it has this size.
const TRANSFER_BYTES: usize = 4 << 20;

/// What a receiver has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The store whose keys it has up to `last_key`.
    pub source: u64,
    pub last_key: SeriesId,
    pub blocks: Vec<BlockSummary>,
    /// For the fine and the coarse tier: it wants no block that ends at or before this step.
    pub floors: [Step; 2],
    /// It wants no block that starts after this step.
    pub ceiling: Step,
}

/// What a receiver lacks, or the next part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    pub source: u64,
    pub keys: Vec<(SeriesId, Arc<SeriesKey>)>,
    pub blocks: Vec<Arc<Block>>,
    pub has_more: bool,
}

/// A receiver's knowledge of the sender's series ids.
#[derive(Default)]
pub struct Mirror {
    source: u64,
    last_key: SeriesId,
    keys: HashMap<SeriesId, Arc<SeriesKey>>,
}

impl Snapshot {
    /// Keys come first, then fine blocks and coarse ones, newest first.
    pub fn transfer(&self, inventory: &Inventory) -> Transfer {
        let last_key = if inventory.source == self.source { inventory.last_key } else { SeriesId::default() };
        let new_keys = &self.keys[self.keys.partition_point(|(id, _)| *id <= last_key)..];
        let keys = new_keys.iter().take(KEYS_PER_TRANSFER_MAX).cloned().collect();
        let has_more = new_keys.len() > KEYS_PER_TRANSFER_MAX;
        let mut transfer = Transfer { source: self.source, keys, blocks: Vec::new(), has_more };
        let newest_first = |tier| self.blocks.iter().rev().filter(move |block| block.span().tier == tier);
        let mut bytes = 0;
        for block in Tier::ALL.into_iter().flat_map(newest_first).filter(|block| inventory.wants(&block.summary())) {
            transfer.has_more |= bytes >= TRANSFER_BYTES;
            if transfer.has_more {
                break;
            }
            bytes += block.data().len();
            transfer.blocks.push(Arc::clone(block));
        }
        transfer
    }
}

impl Inventory {
    fn wants(&self, block: &BlockSummary) -> bool {
        block.span.end() > self.floors[block.span.tier as usize]
            && block.span.start <= self.ceiling
            && block.replaced_weight(self.blocks.iter().copied()).is_some_and(|weight| weight < block.weight)
    }
}

impl Mirror {
    pub fn inventory(&self, own: &Snapshot, now: Timestamp) -> Inventory {
        Inventory {
            source: self.source,
            last_key: self.last_key,
            blocks: own.blocks.iter().map(|block| block.summary()).collect(),
            floors: own.floors,
            ceiling: step_at(now) + 1,
        }
    }

    pub fn apply(&mut self, transfer: Transfer, store: &mut Store, now: Timestamp) {
        if transfer.source != self.source {
            *self = Self { source: transfer.source, ..Self::default() };
        }
        self.last_key = transfer.keys.last().map_or(self.last_key, |(id, _)| *id);
        self.keys.extend(transfer.keys);
        for block in transfer.blocks {
            let renumbered = self.renumber(&block, store, step_at(now));
            store.install(renumbered);
        }
        // The sender does not say which keys it has forgotten, so they are fetched anew once most of them must be.
        if self.keys.len() > 2 * store.limits.series_max {
            *self = Self::default();
        }
    }

    /// The block with the receiver's ids.
    fn renumber(&self, block: &Block, store: &mut Store, now: Step) -> Block {
        let last_step = block.span().end().saturating_sub(1).min(now);
        let mut entries: Vec<(SeriesId, &[u8])> = Vec::new();
        for (id, bytes) in block.entries() {
            let Some(key) = self.keys.get(&id) else { continue };
            let own_id = store.index.adopt(key, last_step, now);
            entries.push((own_id, bytes));
        }
        entries.sort_by_key(|(id, _)| *id);
        entries.dedup_by_key(|(id, _)| *id);
        let mut builder = BlockBuilder::default();
        for (id, bytes) in entries {
            builder.push(id, bytes);
        }
        builder.finish(block.summary(), block.coverage().to_vec())
    }
}
