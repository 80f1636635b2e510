//! What all commands share: the API client, output, and the handling of common arguments.
//!
//! ```text
//! lookup, nodes, page, spec_file -> client (HTTP API) -> output (tables, JSON, templates) -> program
//! ```
//!
//! Every crate of the command line imports this one with `#[macro_use]`; [`output`] says why.

// First, so that its macros apply to all other modules.
#[macro_use]
pub mod output;

pub mod client;
pub mod host;
pub mod input;
pub mod lookup;
pub mod nodes;
pub mod page;
pub mod peers;
pub mod program;
pub mod prompt;
pub mod replacements;
pub mod spec_file;
pub mod wording;

use anyhow::Result;
use std::process::ExitCode;

/// The exit code of a command that has only one besides that of errors.
pub fn success(result: Result<()>) -> Result<ExitCode> {
    result.map(|()| ExitCode::SUCCESS)
}
