//! Problems of the node's network, as the operator sees them.

use std::error::Error;
use usertext::one_line;

/// An error may contain the verifier's whole log. Its verdict has a notice of its own.
const CAUSE_BYTES_MAX: usize = 1000;

/// A problem that is logged when it appears or changes, and listed in reports for as long as it lasts.
#[derive(Debug, Default)]
pub struct Problem(Option<String>);

impl Problem {
    /// Records the outcome of an operation. `effect` describes the failure and its consequence.
    pub fn record<E: Error>(&mut self, outcome: Result<(), E>, effect: &str) {
        self.set(outcome.err().map(|error| format!("{effect}: {}", shortened(one_line(&error)))));
    }

    pub fn set(&mut self, problem: Option<String>) {
        if let Some(text) = problem.as_ref().filter(|_| problem != self.0) {
            tracing::error!("{text}");
        }
        self.0 = problem;
    }

    pub fn is_clear(&self) -> bool {
        self.0.is_none()
    }

    pub fn notice(&self) -> Option<String> {
        self.0.clone()
    }
}

fn shortened(mut cause: String) -> String {
    if cause.len() > CAUSE_BYTES_MAX {
        cause.truncate(cause.floor_char_boundary(CAUSE_BYTES_MAX));
        cause.push('…');
    }
    cause
}
