//! The rows of a dialect's table of keys, and how they are applied.

use super::merged_tree::{Document, Node};
use document::Reader;
use document::blocks::join;

/// What becomes of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    Supported,
    /// It causes a warning with this reason.
    Ignored(&'static str),
    /// It is an error with this hint.
    Refused(&'static str),
}

#[derive(Clone, Copy)]
pub(super) struct Rule {
    /// Paths of blocks, separated by spaces. Empty for the top level.
    blocks: &'static str,
    /// Keys of each block, separated by spaces. A key that is a block stands for everything in it.
    keys: &'static str,
    action: Action,
    /// Values that ask for what meshctl does anyway.
    harmless: &'static [&'static str],
}

#[derive(Clone, Copy)]
enum Action {
    /// The dialect's code takes the key.
    Read,
    /// The key keeps its name in this native block.
    MoveTo(&'static str),
    /// The key becomes this native one, unless that is set already.
    Rename(&'static str),
    /// Every value is harmless.
    Accept,
    Ignore(&'static str),
    Refuse(&'static str),
}

const fn rule(blocks: &'static str, keys: &'static str, action: Action) -> Rule {
    Rule { blocks, keys, action, harmless: &[] }
}

pub(super) const fn read(blocks: &'static str, keys: &'static str) -> Rule {
    rule(blocks, keys, Action::Read)
}

pub(super) const fn moved(blocks: &'static str, keys: &'static str, native_block: &'static str) -> Rule {
    rule(blocks, keys, Action::MoveTo(native_block))
}

pub(super) const fn renamed(blocks: &'static str, keys: &'static str, native_path: &'static str) -> Rule {
    rule(blocks, keys, Action::Rename(native_path))
}

pub(super) const fn accepted(blocks: &'static str, keys: &'static str) -> Rule {
    rule(blocks, keys, Action::Accept)
}

pub(super) const fn ignored(blocks: &'static str, keys: &'static str, reason: &'static str) -> Rule {
    rule(blocks, keys, Action::Ignore(reason))
}

pub(super) const fn refused(blocks: &'static str, keys: &'static str, hint: &'static str) -> Rule {
    rule(blocks, keys, Action::Refuse(hint))
}

impl Rule {
    pub(super) const fn unless(self, harmless: &'static [&'static str]) -> Self {
        Self { harmless, ..self }
    }

    /// Each key, after the path of its block.
    fn members(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.blocks.split(' ').flat_map(|block| self.keys.split_whitespace().map(move |key| (block, key)))
    }

    fn paths(&self) -> impl Iterator<Item = String> {
        self.members().map(|(block, key)| join(block, key))
    }

    fn target(&self, key: &str) -> Option<String> {
        match self.action {
            Action::MoveTo(block) => Some(join(block, key)),
            Action::Rename(path) => Some(path.to_owned()),
            _ => None,
        }
    }

    fn report(&self, path: &str, node: &Node, reader: &mut Reader<'_>) {
        if self.harmless.iter().any(|value| node.equals(value)) {
            return;
        }
        match self.action {
            Action::Ignore(reason) => reader.warn(node.at, format!("`{path}` has no effect: {reason}")),
            Action::Refuse(hint) if !node.is_empty() => {
                reader.problem(node.at, format!("`{path}` is not supported"), Some(hint.to_owned()));
            }
            _ => {}
        }
    }
}

/// Takes every key that the dialect's code does not read, in the order of the table. `take` gets the path of a block
/// and a key. Returns the native keys.
pub(super) fn apply(
    table: &[Rule],
    reader: &mut Reader<'_>,
    mut take: impl FnMut(&str, &str) -> Option<Node>,
) -> Document {
    let mut native = Document::default();
    for rule in table.iter().filter(|rule| !matches!(rule.action, Action::Read)) {
        for (block, key) in rule.members() {
            let Some(node) = take(block, key) else { continue };
            match rule.target(key) {
                Some(path) => native.insert_default(&path, node),
                None => rule.report(&join(block, key), &node, reader),
            }
        }
    }
    native
}

/// For [`apply`]: takes a key out of a document. The key itself may contain dots.
pub(super) fn take_from(document: &mut Document) -> impl FnMut(&str, &str) -> Option<Node> {
    |block, key| if block.is_empty() { document.0.remove(key) } else { document.block_mut(block)?.0.remove(key) }
}

/// Whether the value at `path` is dropped or refused, by itself or with its block.
pub(super) fn discards(table: &[Rule], path: &str) -> bool {
    let discarding = table.iter().filter(|rule| matches!(rule.action, Action::Ignore(_) | Action::Refuse(_)));
    discarding.flat_map(Rule::members).any(|(block, key)| is_at_or_below(path, block, key))
}

fn is_at_or_below(mut path: &str, block: &str, key: &str) -> bool {
    if !block.is_empty() {
        let Some(in_block) = path.strip_prefix(block).and_then(|rest| rest.strip_prefix('.')) else { return false };
        path = in_block;
    }
    path.strip_prefix(key).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

pub(super) fn paths(table: &[Rule]) -> impl Iterator<Item = String> {
    table.iter().flat_map(Rule::paths)
}

/// The native keys that the table itself produces.
pub(super) fn targets(table: &[Rule]) -> impl Iterator<Item = String> {
    table.iter().flat_map(|rule| rule.members().filter_map(|(_, key)| rule.target(key)))
}

pub(super) fn treatments(table: &[Rule]) -> impl Iterator<Item = (String, Treatment)> {
    table.iter().flat_map(|rule| {
        let treatment = match rule.action {
            Action::Ignore(reason) => Treatment::Ignored(reason),
            Action::Refuse(hint) => Treatment::Refused(hint),
            Action::Read | Action::MoveTo(_) | Action::Rename(_) | Action::Accept => Treatment::Supported,
        };
        rule.paths().map(move |path| (path, treatment))
    })
}
