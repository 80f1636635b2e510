//! Go's `text/template` language with the functions of consul-template, in which the `template` blocks
//! of job files are written.
//!
//! ```text
//!   text ──parse──► Template ──render(inputs)──► Rendering { outcome, dependencies }
//!                                 │ asks
//!                                 ▼
//!                       Data::fetch(dependency) ──► Found | Absent | Pending | Refused
//! ```
//!
//! A rendering requests all external data through [`Data`] and reports what it requested, so that the
//! caller knows when to render again. If some data is not available yet, the result is
//! [`RenderOutcome::Pending`] with everything that is missing; consul-template waits in the same way. There
//! is no access to clocks, files or the network: time and environment are inputs.
//!
//! Templates and their data are untrusted, so each rendering has one budget for time and memory (`eval/budget.rs`), and
//! nesting is limited. The existing crate `gtmpl` is not used because it has no such limits, supports neither `break`
//! nor `else with`, and cannot distinguish missing data from data that is not available yet.

mod data;
pub mod env_file;
mod eval;
pub mod exact_json;
mod functions;
pub mod pattern;
mod syntax;
pub mod yaml;

#[cfg(test)]
mod tests;

pub use data::{
    Content, Data, Dependency, EntryMetadata, Fetched, InterfaceAddress, KeyValue, NodeEntry, Scope, ServiceEntry,
};
pub use eval::budget::Budget;
pub use eval::context::EvalError;
pub use eval::value::Value;

use std::collections::{BTreeMap, BTreeSet};

/// Maximum size of a template, and of its output.
pub const SOURCE_BYTES_MAX: usize = 1 << 20;
pub const OUTPUT_BYTES_MAX: usize = 4 << 20;

/// A parsed template, which can be rendered repeatedly.
#[derive(Clone, Debug)]
pub struct Template {
    pub(crate) root: std::sync::Arc<[syntax::parse::Node]>,
    pub(crate) defined: BTreeMap<String, std::sync::Arc<[syntax::parse::Node]>>,
    pub(crate) uses_vault: bool,
}

/// Delimiters of actions; by default `{{` and `}}`.
#[derive(Clone, Copy, Debug)]
pub struct Delimiters<'a> {
    pub left: &'a str,
    pub right: &'a str,
}

impl Default for Delimiters<'_> {
    fn default() -> Self {
        Self { left: "{{", right: "}}" }
    }
}

#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    /// The task's environment, for the function `env`.
    pub env: &'a BTreeMap<String, String>,
    /// The time for the function `timestamp`.
    pub now: model::Timestamp,
    pub data: &'a dyn Data,
    /// Treat a missing field of a map as an error, instead of showing `<no value>`.
    pub error_on_missing_key: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Rendering {
    pub outcome: RenderOutcome,
    /// All requested data, whether or not it exists.
    pub dependencies: BTreeSet<Dependency>,
    /// The first few places where the output has `<no value>`, or nothing, for a key that does not exist.
    pub missing_keys: Vec<MissingKey>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingKey {
    pub line: u32,
    /// `None` if the value is nil for another reason.
    pub key: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum RenderOutcome {
    /// Output as bytes, because `base64Decode` may produce any.
    Text(Vec<u8>),
    /// This data is not available yet.
    Pending(BTreeSet<Dependency>),
    Failed(RenderError),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct ParseError {
    pub line: u32,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct RenderError {
    pub line: u32,
    pub reason: String,
}

impl Template {
    pub fn parse(text: &str, delimiters: Delimiters<'_>) -> Result<Self, ParseError> {
        syntax::parse::parse(text, delimiters)
    }

    /// Whether the template has functions that request data from Vault.
    pub fn uses_vault(&self) -> bool {
        self.uses_vault
    }

    /// Renders the template with `.` as nil, as for job files.
    pub fn render(&self, inputs: &Inputs<'_>) -> Rendering {
        self.render_with(inputs, Value::Nil)
    }

    pub fn render_with(&self, inputs: &Inputs<'_>, dot: Value) -> Rendering {
        eval::exec::render(self, inputs, dot)
    }
}
