//! The result of one check: what was found, how serious it is, and what to do.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Good,
    /// Something optional is missing, or could not be checked.
    Unavailable,
    /// The node works, but worse than it could.
    Warning,
    /// A node does not work like this.
    Problem,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub check: String,
    pub level: Level,
    pub found: String,
    /// What to do; empty if all is well.
    pub advice: String,
}

impl Finding {
    pub(super) fn good(check: &str, found: impl Into<String>) -> Self {
        Self { check: check.to_owned(), level: Level::Good, found: found.into(), advice: String::new() }
    }

    pub(super) fn warning(check: &str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { check: check.to_owned(), level: Level::Warning, found: found.into(), advice: advice.into() }
    }

    pub(super) fn problem(check: &str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { level: Level::Problem, ..Self::warning(check, found, advice) }
    }
}
