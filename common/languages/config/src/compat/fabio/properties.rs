//! fabio's properties after its own conventions: references to other properties and to the environment, variables that
//! override a key, and values that are lists of options.

use super::RULES;
use crate::compat::context::Context;
use crate::compat::merged_tree::Node;
use crate::compat::rules;
use document::Reader;
use document::syntax::properties::{Property, parse};
use document::syntax::tree::Position;
use std::collections::BTreeMap;

/// Bounds the work for references, which may be circular or multiply.
const REFERENCES_MAX: usize = 64;
const EXPANDED_BYTES_MAX: usize = 64 << 10;

/// The properties that are not empty, by their keys in lower case.
pub(super) struct Properties(BTreeMap<String, Node>);

#[derive(Debug, thiserror::Error)]
enum ExpansionError {
    #[error("`${{` has no closing `}}`")]
    Unterminated,
    #[error("its references are circular, or too many")]
    TooLarge,
}

impl Properties {
    pub(super) fn read(context: &mut Context<'_>, files: &[usize]) -> Self {
        let mut written = BTreeMap::new();
        for file in files {
            match parse(*file, context.reader.text_of(*file)) {
                Ok(found) => written.extend(found.into_iter().map(|property| (property.key.clone(), property))),
                Err(error) => context.reader.problem(error.at, error.message, None),
            }
        }
        let mut properties = BTreeMap::new();
        let mut budget = EXPANDED_BYTES_MAX;
        for Property { key, value, at } in written.values() {
            match expand(value, &written, &context.host.env, &mut budget) {
                Ok(value) => {
                    properties.insert(key.to_ascii_lowercase(), Node::new(*at, value.trim()));
                }
                Err(error) => context.reader.problem(*at, format!("invalid value for `{key}`: {error}"), None),
            }
        }
        let start = Position { file: files.first().copied().unwrap_or_default(), offset: 0 };
        for key in rules::paths(RULES) {
            let variable = format!("FABIO_{}", key.replace('.', "_"));
            if let Some((_, value)) = context.host.env.iter().find(|(name, _)| name.eq_ignore_ascii_case(&variable)) {
                properties.insert(key.to_ascii_lowercase(), Node::new(start, value.as_str()));
            }
        }
        properties.retain(|_, node| !node.is_empty());
        Self(properties)
    }

    pub(super) fn take(&mut self, key: &str) -> Option<Node> {
        self.0.remove(&key.to_ascii_lowercase())
    }

    pub(super) fn into_remaining(self) -> impl Iterator<Item = (String, Node)> {
        self.0.into_iter()
    }
}

/// Replaces each `${NAME}` by that property, or else that variable, or else nothing. `budget` counts inserted bytes.
fn expand(
    value: &str,
    properties: &BTreeMap<String, Property>,
    env: &BTreeMap<String, String>,
    budget: &mut usize,
) -> Result<String, ExpansionError> {
    let mut text = value.to_owned();
    for _ in 0..REFERENCES_MAX {
        let Some((before, rest)) = text.split_once("${") else { return Ok(text) };
        let (name, after) = rest.split_once('}').ok_or(ExpansionError::Unterminated)?;
        let found = properties.get(name).map(|property| &property.value).or(env.get(name)).map_or("", String::as_str);
        *budget = budget.checked_sub(found.len()).ok_or(ExpansionError::TooLarge)?;
        text = format!("{before}{found}{after}");
    }
    Err(ExpansionError::TooLarge)
}

/// One item of a value such as `:80;proto=http,:443;cs=site`. A word without a key has the empty key.
#[derive(Default)]
pub(super) struct Options(BTreeMap<String, String>);

impl Options {
    pub(super) fn list(node: &Node) -> Vec<Self> {
        split_unquoted(node.scalar().unwrap_or_default(), ',').map(Self::parse).collect()
    }

    fn parse(item: &str) -> Self {
        let mut options = BTreeMap::new();
        for word in split_unquoted(item, ';') {
            let (key, value) = word.split_once('=').unwrap_or(("", word));
            options.insert(key.trim().to_owned(), value.trim().trim_matches('"').to_owned());
        }
        Self(options)
    }

    pub(super) fn take(&mut self, key: &str) -> Option<String> {
        self.0.remove(key).filter(|value| !value.is_empty())
    }

    pub(super) fn refuse_remaining(self, reader: &mut Reader<'_>, at: Position, property: &str) {
        for (key, value) in self.0 {
            let name = if key.is_empty() { value } else { key };
            reader.problem(at, format!("`{property}`: the option `{name}` is not supported"), None);
        }
    }
}

/// The parts that are not blank.
fn split_unquoted(text: &str, separator: char) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let is_separator = move |letter| {
        is_quoted ^= letter == '"';
        letter == separator && !is_quoted
    };
    text.split(is_separator).filter(|part| !part.trim().is_empty())
}
