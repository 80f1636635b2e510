//! Formats errors for logs and reports.

use std::error::Error;

/// Formats an error and all of its causes on one line, separated by colons.
pub fn one_line(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
