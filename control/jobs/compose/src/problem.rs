//! Errors and warnings, each with the line that it is about.

use std::fmt;
use std::sync::Arc;

pub(crate) type Result<T, E = Problem> = std::result::Result<T, E>;

/// The default is no place in any file.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub file: Option<Arc<str>>,
    pub line: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{at}{message}")]
pub struct Problem {
    pub at: Position,
    pub message: String,
}

#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(Problem::to_string).collect::<Vec<_>>().join("\n"))]
pub struct Problems(pub Vec<Problem>);

impl Position {
    pub(crate) fn new(file: &str, line: usize) -> Self {
        Self { file: Some(file.into()), line }
    }

    /// For an error in a file that was generated from what stands here.
    pub(crate) fn rejected(&self, error: &jobspec::ParseError) -> Problem {
        let texts = error.problems.iter().flat_map(|problem| [&problem.message].into_iter().chain(&problem.hint));
        self.problem(texts.map(String::as_str).collect::<Vec<_>>().join("; "))
    }

    pub fn problem(&self, message: impl Into<String>) -> Problem {
        Problem { at: self.clone(), message: message.into() }
    }
}

/// As the beginning of a message.
impl fmt::Display for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.as_ref().map_or(Ok(()), |file| write!(out, "{file}:{}: ", self.line))
    }
}
