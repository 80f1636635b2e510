//! Parses HCL1, HCL2 and JSON into one kind of tree, with source positions, and prints such a tree as HCL.

mod hcl1;
mod hcl2;
mod json;
pub mod print;
pub mod properties;
pub mod tree;

use tree::{Entry, Kind, Value};

/// Why a file is not valid.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct SyntaxError {
    pub at: tree::Position,
    pub message: String,
}

/// The two versions of HCL. A text that is valid in both can differ in meaning: only HCL2 reads `$${` as `${`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grammar {
    Hcl1,
    Hcl2,
}

/// Parses a file as `preferred`, or else as the other version.
pub fn parse_hcl(file: usize, text: &str, preferred: Grammar) -> Result<Vec<Entry>, SyntaxError> {
    let other = if preferred == Grammar::Hcl1 { Grammar::Hcl2 } else { Grammar::Hcl1 };
    let first = match parse_as(file, text, preferred) {
        Ok(entries) => return Ok(entries),
        Err(error) => error,
    };
    let second = match parse_as(file, text, other) {
        Ok(entries) => return Ok(entries),
        Err(error) => error,
    };
    // The parser that gets past a further line is the one that the file was written for.
    let between = text.get(first.at.offset..second.at.offset).unwrap_or_default();
    if between.contains('\n') && !between.trim().is_empty() { Err(second) } else { Err(first) }
}

fn parse_as(file: usize, text: &str, grammar: Grammar) -> Result<Vec<Entry>, SyntaxError> {
    match grammar {
        Grammar::Hcl1 => hcl1::parse(file, text),
        Grammar::Hcl2 => hcl2::parse(file, text),
    }
}

pub fn parse_json(file: usize, text: &str) -> Result<Vec<Entry>, SyntaxError> {
    // HCL2's expression syntax is JSON with comments and trailing commas, which hand-written files have.
    match json::parse(file, text).or_else(|error| hcl2::parse_expression(file, text).ok_or(error))? {
        Value { kind: Kind::Map(entries), .. } => Ok(entries),
        other => Err(SyntaxError { at: other.at, message: "expected a JSON object".to_owned() }),
    }
}
