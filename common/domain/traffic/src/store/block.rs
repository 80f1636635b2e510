//! An immutable part of the store: all series during some consecutive points.
//!
//! The series are one byte string, ordered by id. Each has the difference from the previous id, a length, and the
//! bytes of [`super::codec`].

use super::codec::{self, POINTS_MAX, Sum};
use super::index::SeriesId;
use crate::step::{Step, Tier};
use std::ops::Range;

/// Every so many series, the block remembers where one starts.
const SERIES_PER_MARK: usize = 16;

/// The time that a block covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    pub tier: Tier,
    pub start: Step,
    pub points: u64,
}

/// What decides whether a block replaces others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockSummary {
    pub span: Span,
    /// The number of steps and reports that went into the block.
    pub weight: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    summary: BlockSummary,
    /// For each point, the number of its steps during which there was a leader to take reports.
    coverage: Vec<u8>,
    data: Vec<u8>,
    marks: Vec<Mark>,
}

/// The state of a reader between two series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    previous: SeriesId,
    offset: usize,
}

#[derive(Default)]
pub(super) struct BlockBuilder {
    data: Vec<u8>,
    previous: SeriesId,
}

pub(super) struct Entries<'a> {
    data: &'a [u8],
    at: Mark,
}

impl Span {
    pub fn end(&self) -> Step {
        self.start.saturating_add(self.points.saturating_mul(self.tier.point_steps()))
    }

    pub(crate) fn overlaps(&self, steps: &Range<Step>) -> bool {
        self.start < steps.end && steps.start < self.end()
    }

    pub(crate) fn steps(&self) -> Range<Step> {
        self.start..self.end()
    }

    /// The first step of each point.
    pub(crate) fn point_starts(&self) -> impl Iterator<Item = Step> + use<> {
        self.steps().step_by(self.tier.point_steps() as usize)
    }

    /// Whether this is a single point or a whole compacted block, at its place.
    fn is_valid(&self) -> bool {
        (self.points == 1 || self.tier.compacted_points().contains(&self.points))
            && self.start.is_multiple_of(self.points * self.tier.point_steps())
    }
}

impl BlockSummary {
    /// The weight of the blocks that this one would replace; `None` if it is only part of one.
    pub(super) fn replaced_weight(&self, held: impl IntoIterator<Item = Self>) -> Option<u64> {
        let mut weight: u64 = 0;
        for other in held {
            if other.span.tier != self.span.tier || !other.span.overlaps(&self.span.steps()) {
                continue;
            }
            if other.span.points > self.span.points {
                return None;
            }
            weight = weight.saturating_add(other.weight);
        }
        Some(weight)
    }
}

impl Block {
    /// Restores a block from its parts; `None` if they do not fit together.
    pub fn from_parts(summary: BlockSummary, coverage: Vec<u8>, data: Vec<u8>) -> Option<Self> {
        let is_valid = summary.span.is_valid() && coverage.len() as u64 == summary.span.points;
        is_valid.then(|| Self::new(summary, coverage, data))
    }

    fn new(summary: BlockSummary, coverage: Vec<u8>, mut data: Vec<u8>) -> Self {
        data.shrink_to_fit();
        let mut marks = Vec::new();
        let mut entries = Entries::new(&data);
        loop {
            marks.push(entries.at);
            if entries.nth(SERIES_PER_MARK - 1).is_none() {
                break;
            }
        }
        marks.shrink_to_fit();
        Self { summary, coverage, data, marks }
    }

    pub fn summary(&self) -> BlockSummary {
        self.summary
    }

    pub fn span(&self) -> Span {
        self.summary.span
    }

    pub fn coverage(&self) -> &[u8] {
        &self.coverage
    }

    pub fn data(&self) -> &[u8] {
        &self.data
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.coverage.len() + self.data.len() + size_of_val(self.marks.as_slice())
    }

    pub(super) fn entries(&self) -> Entries<'_> {
        Entries::new(&self.data)
    }

    fn get(&self, id: SeriesId) -> Option<&[u8]> {
        let at = *self.marks.get(self.marks.partition_point(|mark| mark.previous < id).checked_sub(1)?)?;
        let (found, bytes) = Entries { data: &self.data, at }.find(|(found, _)| *found >= id)?;
        (found == id).then_some(bytes)
    }
}

/// Reads series from a block into sums.
pub(crate) struct BlockReader<'a> {
    block: &'a Block,
    targets: [Option<usize>; POINTS_MAX],
}

impl<'a> BlockReader<'a> {
    /// `target` says to which sum the point that starts at a step is added, if to any.
    pub fn new(block: &'a Block, target: impl Fn(Step) -> Option<usize>) -> Self {
        let mut targets = [None; POINTS_MAX];
        for (slot, start) in targets.iter_mut().zip(block.span().point_starts()) {
            *slot = target(start);
        }
        Self { block, targets }
    }

    /// Returns whether the block has the series.
    pub fn add_series(&self, id: SeriesId, sums: &mut [Sum]) -> bool {
        let targets = &self.targets[..self.block.coverage.len()];
        let Some(bytes) = self.block.get(id) else { return false };
        codec::decode(bytes, targets, sums);
        true
    }

    /// Adds the number of steps with data to each target.
    pub fn add_coverage(&self, steps: &mut [u64]) {
        for (target, covered) in self.targets.iter().zip(&self.block.coverage) {
            if let Some(target) = target {
                steps[*target] += u64::from(*covered);
            }
        }
    }
}

impl BlockBuilder {
    /// Ids must ascend.
    pub fn push(&mut self, id: SeriesId, bytes: &[u8]) {
        write_varint(&mut self.data, id.0 - self.previous.0);
        write_varint(&mut self.data, bytes.len() as u64);
        self.data.extend_from_slice(bytes);
        self.previous = id;
    }

    pub fn finish(self, summary: BlockSummary, coverage: Vec<u8>) -> Block {
        Block::new(summary, coverage, self.data)
    }
}

impl<'a> Entries<'a> {
    fn new(data: &'a [u8]) -> Self {
        Self { data, at: Mark { previous: SeriesId::default(), offset: 0 } }
    }

    fn varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = *self.data.get(self.at.offset)?;
            self.at.offset += 1;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = (SeriesId, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let id = SeriesId(self.at.previous.0.checked_add(self.varint()?)?);
        let length = usize::try_from(self.varint()?).ok()?;
        let bytes = self.data.get(self.at.offset..)?.get(..length)?;
        self.at = Mark { previous: id, offset: self.at.offset + length };
        Some((id, bytes))
    }
}

fn write_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}
