//! Nomad's filters, which leave lines out.

use crate::AuditOutcome;

/// Matches a line if each list has a pattern that does. In a pattern, `*` stands for any text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    pub endpoints: Vec<String>,
    pub stages: Vec<String>,
    pub operations: Vec<String>,
}

impl Filter {
    /// `path` is the request's, without its query.
    pub fn excludes(&self, method: &str, path: &str, result: AuditOutcome) -> bool {
        let stage = if result == AuditOutcome::Received { "OperationReceived" } else { "OperationComplete" };
        let has = |patterns: &[String], text| patterns.iter().any(|pattern| matches(pattern, text));
        has(&self.operations, method) && has(&self.stages, stage) && has(&self.endpoints, path)
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = text.strip_prefix(prefix).and_then(|text| text.strip_suffix(suffix));
    between.and_then(|text| middle.split('*').try_fold(text, |text, part| Some(text.split_once(part)?.1))).is_some()
}
