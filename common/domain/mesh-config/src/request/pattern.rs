//! Regular expressions. As in Envoy, one has to match the whole text.

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};
use std::sync::{Arc, OnceLock};

/// For expressions that are written. Stored ones get more, so that another version of the library still compiles them.
const COMPILED_BYTES_MAX: usize = 128 << 10;

/// Compiled at its first use: servers, and nodes that never call the service, only pass it on.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Pattern {
    text: String,
    #[serde(skip)]
    compiled: Arc<OnceLock<Option<Regex>>>,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct PatternError(String);

impl Pattern {
    pub(crate) fn check(text: &str) -> Result<(), PatternError> {
        // By itself, too, because `a)|(b` is balanced between parentheses.
        let compiled = build(text, COMPILED_BYTES_MAX).and_then(|_| build(&anchored(text), COMPILED_BYTES_MAX));
        compiled.map(drop).map_err(|error| {
            let message = error.to_string();
            PatternError(message.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned())
        })
    }

    /// `None` if the expression does not compile.
    pub(crate) fn matches(&self, text: &[u8]) -> Option<bool> {
        let compiled = self.compiled.get_or_init(|| build(&anchored(&self.text), 8 * COMPILED_BYTES_MAX).ok());
        compiled.as_ref().map(|regex| regex.is_match(text))
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Pattern {}

fn anchored(text: &str) -> String {
    format!(r"\A(?:{text})\z")
}

/// `.` matches every byte, so that neither `%0A` nor invalid UTF-8 gets a path past `/admin/.*`.
fn build(text: &str, bytes_max: usize) -> Result<Regex, regex::Error> {
    RegexBuilder::new(text)
        .unicode(false)
        .dot_matches_new_line(true)
        .size_limit(bytes_max)
        .dfa_size_limit(bytes_max)
        .build()
}
