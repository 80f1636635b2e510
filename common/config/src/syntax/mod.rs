//! Parses HCL and JSON into one kind of tree, with source positions.

mod json;
pub(crate) mod tree;

/// Why a file is not valid HCL or JSON.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct SyntaxError {
    pub(crate) at: tree::Position,
    pub(crate) message: String,
}
