//! Checks a server's log, line by line from the oldest, in constant memory.

use crate::chain::split;
use crate::{AuditOutcome, Head, Key, Kind, Line, Time, Unanswered};
use serde::{Deserialize, Serialize};

pub const VERIFY_PATH: &str = "/v1/mesh/audit/verify";

const FINDINGS_MAX: usize = 20;
/// Users' text cannot contain this, because its quotes are escaped.
const LOG_KIND: &str = "\"kind\":\"log\"";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct VerifyReply {
    pub servers: Vec<Verification>,
    pub unanswered: Vec<Unanswered>,
}

/// The state of one server's log. It is intact if there are no problems.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Verification {
    pub server: String,
    pub lines: u64,
    /// The numbers of the first and the last line; 0 without lines.
    pub first: u64,
    pub last: u64,
    /// The number of the line that the last checkpoint names; 0 without one.
    pub checkpoint: u64,
    pub checkpoint_time: Option<Time>,
    pub problems: Vec<String>,
    /// How many more problems there are.
    pub omitted: u64,
    /// What the log itself says about requests without a line.
    pub notes: Vec<String>,
}

pub struct Verifier {
    key: Key,
    /// Lines that the log must have, unless they were rotated away.
    anchors: Vec<Head>,
    previous: Option<Head>,
    /// The number of the first file, and that of the oldest one which the newest header says was kept.
    first_file: Option<u64>,
    oldest_kept: u64,
    result: Verification,
}

impl Verifier {
    pub fn new(key: Key, anchors: impl IntoIterator<Item = Head>) -> Self {
        let mut anchors: Vec<Head> = anchors.into_iter().filter(|head| head.seq > 0).collect();
        anchors.dedup();
        Self { key, anchors, previous: None, first_file: None, oldest_kept: u64::MAX, result: Verification::default() }
    }

    /// Takes the next line, without its line break. `file` and `number` say where it is.
    pub fn check(&mut self, file: &str, number: u64, line: &[u8]) {
        let Some((head, body)) = split(line) else {
            return self.problem(format!("{file}:{number}: not a line of the audit log"));
        };
        self.result.lines += 1;
        let own = about_the_log(line);
        let header = if own.is_some() { self.key.verified_header(line) } else { None };
        let seq = head.seq;
        let problem = match self.previous.replace(head) {
            None => {
                self.result.first = seq;
                self.first_file = header.as_ref().map(|header| header.number);
                header.is_none().then(|| format!("the start of the log, before entry {seq}, is missing or was edited"))
            }
            Some(previous) if seq <= previous.seq => Some(format!("entry {seq} is out of order or repeated")),
            Some(previous) if seq - previous.seq > 1 => Some(missing(previous.seq + 1, seq - 1)),
            Some(previous) if self.key.mac(&previous.mac, body) != head.mac => Some(format!("entry {seq} was edited")),
            Some(_) if self.anchors.iter().any(|anchor| anchor.seq == seq && *anchor != head) => {
                Some(format!("entry {seq} is not the one that the checkpoint names: the log was replaced"))
            }
            Some(_) => None,
        };
        if let Some(header) = header {
            self.oldest_kept = header.oldest;
        }
        match (problem, own) {
            (Some(problem), _) => self.problem(format!("{file}:{number}: {problem}")),
            (None, Some(line)) => self.on_own_line(line),
            (None, None) => {}
        }
    }

    pub fn finish(mut self) -> Verification {
        let last = self.previous.map_or(0, |head| head.seq);
        self.result.last = last;
        if let Some(first) = self.first_file.filter(|first| *first > self.oldest_kept) {
            let oldest = self.oldest_kept;
            let seq = self.result.first;
            self.problem(format!(
                "the entries before {seq} were deleted: the log starts with file {first}, but rotation kept file {oldest}"
            ));
        }
        if let Some(end) = self.anchors.iter().map(|anchor| anchor.seq).max().filter(|end| *end > last) {
            self.problem(format!("{} at the end of the log", missing(last + 1, end)));
        }
        self.result
    }

    fn on_own_line(&mut self, Line { time, entry, .. }: Line) {
        match entry.result {
            AuditOutcome::Failed => self.problem(format!("{time}: {}", entry.reason)),
            AuditOutcome::Unknown if self.result.notes.len() < FINDINGS_MAX => {
                self.result.notes.push(format!("{time}: {} lines were lost: {}", entry.count, entry.reason));
            }
            _ => {}
        }
    }

    fn problem(&mut self, text: String) {
        if self.result.problems.len() < FINDINGS_MAX {
            self.result.problems.push(text);
        } else {
            self.result.omitted += 1;
        }
    }
}

fn about_the_log(line: &[u8]) -> Option<Line> {
    let text = str::from_utf8(line).ok().filter(|text| text.contains(LOG_KIND))?;
    serde_json::from_str(text).ok().filter(|line: &Line| line.entry.kind == Kind::Log)
}

fn missing(first: u64, last: u64) -> String {
    if first == last { format!("entry {first} is missing") } else { format!("entries {first} to {last} are missing") }
}
