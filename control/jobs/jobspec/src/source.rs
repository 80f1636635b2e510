//! The source text with its line positions, and the problems found so far.

use crate::Problem;
use crate::budget::BudgetExceeded;
use hcl_edit::Span;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Range;

/// Maximum number of problems reported, as a hostile file could cause millions.
const PROBLEMS_MAX: usize = 100;

pub(crate) struct Source<'a> {
    text: &'a str,
    line_starts: Vec<usize>,
    /// If `text` was generated from the file: offsets in it, ascending, with the positions that they stand for.
    origins: &'a [(usize, hcl1::Position)],
    pub(crate) problems: Vec<Problem>,
    /// Positions whose missing values have already been explained.
    suppressed: BTreeSet<usize>,
    /// Warnings, which do not cause the file to be rejected.
    pub(crate) warnings: Vec<Problem>,
    /// See [`crate::ParsedJob::used_fallbacks`].
    pub(crate) used_fallbacks: BTreeMap<String, String>,
    /// Whether the budget is exceeded. Later problems would only be consequences of that.
    is_aborted: bool,
}

impl<'a> Source<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        let starts = text.match_indices('\n').map(|(at, _)| at + 1);
        let line_starts = std::iter::once(0).chain(starts).collect();
        Self {
            text,
            line_starts,
            origins: &[],
            problems: Vec::new(),
            suppressed: BTreeSet::new(),
            warnings: Vec::new(),
            used_fallbacks: BTreeMap::new(),
            is_aborted: false,
        }
    }

    pub(crate) fn translated(text: &'a str, origins: &'a [(usize, hcl1::Position)]) -> Self {
        Self { origins, ..Self::new(text) }
    }

    /// The text of a syntax node.
    pub(crate) fn slice(&self, range: Range<usize>) -> &'a str {
        self.text.get(range).unwrap_or_default()
    }

    pub(crate) fn problem(&mut self, at: &impl Span, message: impl Display) {
        self.push(at, message.to_string(), None);
    }

    /// Reports the exceeded limit, as the last problem of the file.
    pub(crate) fn abort(&mut self, at: &impl Span, limit: BudgetExceeded) {
        if !std::mem::replace(&mut self.is_aborted, true) {
            self.problems.push(self.located(at, limit.to_string(), None));
        }
    }

    /// Whether further problems are dropped, so that looking for them or for hints is wasted.
    pub(crate) fn is_full(&self) -> bool {
        self.is_aborted || self.problems.len() >= PROBLEMS_MAX
    }

    /// Suppresses further problems at this position.
    pub(crate) fn suppress(&mut self, at: &impl Span) {
        self.suppressed.extend(at.span().map(|span| span.start));
    }

    pub(crate) fn warn(&mut self, at: &impl Span, message: impl Into<String>, hint: &str) {
        if self.warnings.len() < PROBLEMS_MAX {
            self.warnings.push(self.located(at, message.into(), Some(hint.to_owned())));
        }
    }

    pub(crate) fn problem_with_hint(&mut self, at: &impl Span, message: impl Into<String>, hint: impl Into<String>) {
        self.push(at, message.into(), Some(hint.into()));
    }

    /// Reports something that is missing altogether, at the start of the file.
    pub(crate) fn file_problem(&mut self, message: &str, hint: &str) {
        let message = message.to_owned();
        let hint = Some(hint.to_owned());
        self.problems.push(Problem { line: 1, column: 1, message, hint });
    }

    pub(crate) fn into_problems(mut self) -> Vec<Problem> {
        self.problems.sort();
        self.problems.dedup();
        self.problems
    }

    fn push(&mut self, at: &impl Span, message: String, hint: Option<String>) {
        let is_suppressed = at.span().is_some_and(|span| self.suppressed.contains(&span.start));
        if !self.is_full() && !is_suppressed {
            self.problems.push(self.located(at, message, hint));
        }
    }

    fn located(&self, at: &impl Span, message: String, hint: Option<String>) -> Problem {
        let (line, column) = self.line_and_column(at.span().map_or(0, |span| span.start));
        Problem { line, column, message, hint }
    }

    fn line_and_column(&self, offset: usize) -> (usize, usize) {
        if let Some((_, origin)) = self.origins[..self.origins.partition_point(|(start, _)| *start <= offset)].last() {
            return (origin.line, origin.column);
        }
        let line = self.line_starts.partition_point(|start| *start <= offset);
        let start = self.line_starts.get(line.wrapping_sub(1)).copied().unwrap_or(0);
        (line, self.slice(start..offset).chars().count() + 1)
    }
}
