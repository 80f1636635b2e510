//! Searches a log from its end, and merges what several servers have found into one page.

use crate::chain::time_of;
use crate::{AuditOutcome, Kind, LINE_BYTES_MAX, Line, Time};
use ordered::SharedSort;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

pub const SEARCH_PATH: &str = "/v1/mesh/audit";

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1000;

/// A search as users write it. Empty fields match everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Query {
    /// A time, or a duration before now. `until` is exclusive.
    pub since: String,
    pub until: String,
    pub kind: String,
    pub result: String,
    pub namespace: String,
    pub source: String,
    pub server: String,
    /// These three match a part of the text, in any case.
    pub identity: String,
    pub object: String,
    pub text: String,
    pub limit: String,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {name} `{value}`: expected {expected}")]
pub struct QueryError {
    name: &'static str,
    value: String,
    expected: String,
}

/// A search of one log, which is given the lines from the newest to the oldest.
pub struct Search {
    query: Query,
    since: Time,
    until: Option<Time>,
    kind: Option<Kind>,
    result: Option<AuditOutcome>,
    limit: usize,
    /// The time of the oldest line that was looked at.
    reached: Option<Time>,
    lines: Vec<Line>,
}

/// What one server has found, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    pub lines: Vec<Line>,
    /// Lines before this time were not searched.
    pub stopped_at: Option<Time>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct SearchReply {
    /// Newest first.
    pub lines: Vec<Line>,
    /// The `until` of the next page, if there may be one.
    pub next: Option<Time>,
    pub unanswered: Vec<Unanswered>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Unanswered {
    pub server: String,
    pub reason: String,
}

impl Search {
    pub fn new(query: &Query, now: Time) -> Result<Self, QueryError> {
        let limit = field("limit", &query.limit, parse_limit, || format!("a number from 1 to {LIMIT_MAX}"))?;
        let since = time_field("since", &query.since, now)?;
        let until = time_field("until", &query.until, now)?;
        let kind = field("kind", &query.kind, parse_kind, || Kind::ALL.map(Kind::as_str).join(", "))?;
        let result =
            field("result", &query.result, parse_outcome, || AuditOutcome::ALL.map(AuditOutcome::as_str).join(", "))?;
        Ok(Self {
            since: since.unwrap_or_default(),
            until,
            kind,
            result,
            limit: limit.unwrap_or(LIMIT_DEFAULT),
            query: Query {
                identity: query.identity.to_lowercase(),
                object: query.object.to_lowercase(),
                text: query.text.to_lowercase(),
                ..query.clone()
            },
            reached: None,
            lines: Vec::new(),
        })
    }

    /// Whether no line at or after this time can match.
    pub fn is_too_new(&self, time: Time) -> bool {
        self.until.is_some_and(|until| time >= until)
    }

    /// Whether a search that continues after [`Self::interrupt`] would get further than this one.
    pub fn has_progressed(&self) -> bool {
        self.reached.is_some()
    }

    /// Takes the next older line. Breaks if the search needs no more.
    pub fn offer(&mut self, line: &[u8]) -> ControlFlow<()> {
        let Some(time) = time_of(line).filter(|time| !self.is_too_new(*time)) else { return ControlFlow::Continue(()) };
        if time < self.since {
            return ControlFlow::Break(());
        }
        self.reached = Some(time);
        let found = serde_json::from_slice(line).ok().filter(|line| self.matches(line));
        self.lines.extend(found);
        // One more than the limit shows that there is another page.
        if self.lines.len() > self.limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    pub fn finish(self) -> Found {
        Found { lines: self.lines, stopped_at: None }
    }

    /// Ends a search that has run out of time.
    pub fn interrupt(self) -> Found {
        Found { lines: self.lines, stopped_at: self.reached }
    }

    /// Makes one page of the servers' results. It ends where the next page would miss a line of any of them.
    pub fn merge(&self, found: Vec<Found>, unanswered: Vec<Unanswered>) -> SearchReply {
        let stopped_at = found.iter().filter_map(|found| found.stopped_at).max();
        let mut lines: Vec<Line> = found.into_iter().flat_map(|found| found.lines).collect();
        lines.retain(|line| Some(line.time) >= stopped_at);
        lines.shared_sort_by_key(|line| std::cmp::Reverse((line.time, line.seq)));
        let is_full = lines.len() > self.limit;
        lines.truncate(self.limit);
        let next = if is_full { lines.last().map(|line| line.time) } else { stopped_at };
        SearchReply { lines, next, unanswered }
    }

    fn matches(&self, Line { entry, .. }: &Line) -> bool {
        let query = &self.query;
        let who = &entry.identity;
        let has = |wanted: &str, texts: &[&String]| {
            wanted.is_empty() || texts.iter().any(|text| text.to_lowercase().contains(wanted))
        };
        let identity = [&who.kind, &who.name, &who.id, &who.auth_method];
        let others = [
            &entry.object,
            &entry.route,
            &entry.namespace,
            &entry.parameters,
            &entry.reason,
            &entry.source,
            &entry.via,
        ];
        self.kind.map_or(entry.file.is_none(), |kind| kind == entry.kind)
            && self.result.is_none_or(|result| result == entry.result)
            && ["", "*", &entry.namespace].contains(&query.namespace.as_str())
            && ["", &entry.source].contains(&query.source.as_str())
            && has(&query.identity, &identity)
            && has(&query.object, &[&entry.object])
            && (has(&query.text, &identity) || has(&query.text, &others))
    }
}

fn parse_limit(text: &str) -> Option<usize> {
    text.parse().ok().filter(|limit| (1..=LIMIT_MAX).contains(limit))
}

fn parse_kind(text: &str) -> Option<Kind> {
    Kind::ALL.into_iter().find(|kind| kind.as_str() == text)
}

fn parse_outcome(text: &str) -> Option<AuditOutcome> {
    AuditOutcome::ALL.into_iter().find(|outcome| outcome.as_str() == text)
}

fn parse_time(text: &str, now: Time) -> Option<Time> {
    if let Some(time) = Time::parse(text) {
        return Some(time);
    }
    let ago = humantime::parse_duration(text).ok()?;
    Some(now.minus(ago))
}

fn time_field(name: &'static str, text: &str, now: Time) -> Result<Option<Time>, QueryError> {
    let expected = "a duration such as 2h, or a UTC time such as 2026-01-31T12:00:00Z";
    field(name, text, |text| parse_time(text, now), || expected.to_owned())
}

fn field<T>(
    name: &'static str,
    text: &str,
    parse: impl FnOnce(&str) -> Option<T>,
    expected: impl FnOnce() -> String,
) -> Result<Option<T>, QueryError> {
    if text.is_empty() {
        return Ok(None);
    }
    parse(text).map(Some).ok_or_else(|| QueryError {
        name,
        value: text.chars().take(64).collect(),
        expected: expected(),
    })
}

/// Splits a file that is read in chunks from its end into lines, newest first.
#[derive(Default)]
pub struct BackwardLines {
    /// The end of a line that begins in an earlier chunk.
    partial: Vec<u8>,
}

impl BackwardLines {
    /// Takes the chunk before the previous one. The file's first line is left for [`Self::first_line`].
    pub fn feed<B>(&mut self, mut chunk: Vec<u8>, each: impl FnMut(&[u8]) -> ControlFlow<B>) -> ControlFlow<B> {
        chunk.append(&mut self.partial);
        let first_end = chunk.iter().position(|byte| *byte == b'\n').unwrap_or(chunk.len());
        self.partial = chunk[..first_end.min(LINE_BYTES_MAX)].to_vec();
        chunk[first_end..].rsplit(|byte| *byte == b'\n').filter(|line| !line.is_empty()).try_for_each(each)
    }

    pub fn first_line(&self) -> &[u8] {
        &self.partial
    }
}
