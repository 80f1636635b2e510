//! The files of one dialect as a single tree with unique keys, which translations edit by paths such as
//! `client.servers`.

use super::rules::{self, Rule};
use document::Reader;
use document::blocks::{join, labelled_path};
use document::syntax::tree::{Entry, Kind, Position, Value};
use document::syntax::{Grammar, print};
use std::collections::{BTreeMap, BTreeSet};

/// Blocks that take a label.
const LABELLED: [&str; 8] = [
    "audit.filter",
    "audit.sink",
    "plugin",
    "client.backup_store",
    "client.host_volume",
    "client.host_network",
    "ingress.auth",
    "join.certificate",
];

/// Blocks whose keys are the user's own names.
const MAPS: [&str; 8] = [
    "client.meta",
    "client.options",
    "consul_api.node_meta",
    "consul_api.response_headers",
    "http_api_response_headers",
    "http_config.response_headers",
    "node_meta",
    "vault.default_identity.extra_claims",
];

/// Blocks whose occurrences are separate objects. They become a list.
const REPEATED: [&str; 7] =
    ["service", "services", "check", "checks", "config_entries.bootstrap", "consul_api.service", "consul_api.check"];

/// How a dialect combines its files.
pub(super) struct Layout {
    pub(super) grammar: Grammar,
    /// Lists to which a later file adds.
    pub(super) appended: &'static [&'static str],
    /// Keys with the value that never overrides another one.
    pub(super) overridable: &'static [(&'static str, &'static str)],
    pub(super) rules: &'static [Rule],
}

#[derive(Clone, Debug, Default)]
pub(super) struct Document(pub(super) BTreeMap<String, Node>);

#[derive(Clone, Debug)]
pub(super) struct Node {
    /// The position of the key.
    pub(super) at: Position,
    pub(super) content: Content,
}

#[derive(Clone, Debug)]
pub(super) enum Content {
    Value(Value),
    Block(Document),
}

impl Node {
    pub(super) fn new(at: Position, kind: impl Into<Kind>) -> Self {
        Self { at, content: Content::Value(Value { at, kind: kind.into() }) }
    }

    pub(super) fn list(at: Position, texts: impl IntoIterator<Item = impl Into<Kind>>) -> Self {
        Self::new(at, Kind::List(texts.into_iter().map(|text| Value { at, kind: text.into() }).collect()))
    }

    pub(super) fn scalar(&self) -> Option<&str> {
        if let Content::Value(value) = &self.content { value.scalar() } else { None }
    }

    pub(super) fn flag(&self) -> Option<bool> {
        usertext::scalar::go_bool(self.scalar()?).ok()
    }

    /// The items of a list, or else the value itself.
    pub(super) fn items(&self) -> &[Value] {
        match &self.content {
            Content::Value(Value { kind: Kind::List(items), .. }) => items,
            Content::Value(value) => std::slice::from_ref(value),
            Content::Block(_) => &[],
        }
    }

    pub(super) fn items_mut(&mut self) -> &mut [Value] {
        match &mut self.content {
            Content::Value(Value { kind: Kind::List(items), .. }) => items,
            Content::Value(value) => std::slice::from_mut(value),
            Content::Block(_) => &mut [],
        }
    }

    /// Whether this is an empty string, list or block, which Go's programs treat as not set.
    pub(super) fn is_empty(&self) -> bool {
        match &self.content {
            Content::Value(_) => self.scalar() == Some("") || self.items().is_empty(),
            Content::Block(block) => block.0.is_empty(),
        }
    }

    /// Whether the value is `expected`, in any spelling of a boolean.
    pub(super) fn equals(&self, expected: &str) -> bool {
        match expected {
            "true" | "false" => self.flag() == Some(expected == "true"),
            _ => self.scalar().is_some_and(|text| text.eq_ignore_ascii_case(expected)),
        }
    }
}

impl Document {
    /// Parses and combines files.
    pub(super) fn read(reader: &mut Reader<'_>, files: &[usize], layout: &Layout) -> Self {
        let mut document = Self::default();
        for file in files {
            let entries = reader.parse(*file, layout.grammar);
            document.absorb(entries, "", layout, reader);
        }
        document
    }

    fn absorb(&mut self, entries: Vec<Entry>, parent: &str, layout: &Layout, reader: &mut Reader<'_>) {
        let has_names = LABELLED.contains(&parent) || MAPS.contains(&parent);
        for Entry { key, at, value, .. } in entries {
            let key = if has_names { key } else { key.to_ascii_lowercase() };
            let path = if has_names { labelled_path(parent, &key) } else { join(parent, &key) };
            let is_list = matches!(value.kind, Kind::List(_));
            if REPEATED.contains(&path.as_str()) || (is_list && layout.appended.contains(&path.as_str())) {
                let items = if let Kind::List(items) = value.kind { items } else { vec![value] };
                self.0.entry(key).or_insert(Node::new(at, Kind::List(Vec::new()))).extend(items);
                continue;
            }
            match block_entries(value) {
                Ok(entries) => {
                    let node = self.0.entry(key).or_insert(Node { at, content: Content::Block(Self::default()) });
                    match &mut node.content {
                        Content::Block(block) => block.absorb(entries, &path, layout, reader),
                        Content::Value(_) => reader.problem(at, format!("`{path}` is both a value and a block"), None),
                    }
                }
                Err(value) => {
                    self.absorb_value(key, Node { at, content: Content::Value(value) }, &path, layout, reader)
                }
            }
        }
    }

    fn absorb_value(&mut self, key: String, mut node: Node, path: &str, layout: &Layout, reader: &mut Reader<'_>) {
        for item in node.items_mut() {
            // In HCL1, `${…}` is plain text.
            if let Kind::Template(text) = &mut item.kind {
                item.kind = Kind::Text(std::mem::take(text));
            }
        }
        if let Some(earlier) = self.0.get(&key) {
            let is_weak = layout.overridable.iter().any(|(key, weak)| *key == path && node.equals(weak));
            if is_weak || (node.is_empty() && matches!(earlier.content, Content::Block(_))) {
                return;
            }
            let is_same = earlier.scalar().is_some() && earlier.scalar() == node.scalar();
            if earlier.at.file == node.at.file && !is_same && !rules::discards(layout.rules, path) {
                reader.warn(node.at, format!("`{key}` is set twice in this file; this value is used"));
            }
        }
        self.0.insert(key, node);
    }

    pub(super) fn get(&self, path: &str) -> Option<&Node> {
        let Some((first, rest)) = path.split_once('.') else { return self.0.get(path) };
        if let Content::Block(block) = &self.0.get(first)?.content { block.get(rest) } else { None }
    }

    pub(super) fn has(&self, path: &str) -> bool {
        self.get(path).is_some()
    }

    pub(super) fn text(&self, path: &str) -> Option<&str> {
        self.get(path)?.scalar()
    }

    pub(super) fn flag(&self, path: &str) -> Option<bool> {
        self.get(path)?.flag()
    }

    pub(super) fn is_true(&self, path: &str) -> bool {
        self.flag(path) == Some(true)
    }

    pub(super) fn block_mut(&mut self, path: &str) -> Option<&mut Self> {
        path.split('.').try_fold(self, |parent, key| match &mut parent.0.get_mut(key)?.content {
            Content::Block(block) => Some(block),
            Content::Value(_) => None,
        })
    }

    pub(super) fn take(&mut self, path: &str) -> Option<Node> {
        match path.rsplit_once('.') {
            Some((parent, key)) => self.block_mut(parent)?.0.remove(key),
            None => self.0.remove(path),
        }
    }

    /// Creates the enclosing blocks. If one of them is a value, nothing changes, and the block parsers report it.
    pub(super) fn insert(&mut self, path: &str, node: Node) {
        let Some((first, rest)) = path.split_once('.') else {
            self.0.insert(path.to_owned(), node);
            return;
        };
        let empty = Node { at: node.at, content: Content::Block(Self::default()) };
        if let Content::Block(block) = &mut self.0.entry(first.to_owned()).or_insert(empty).content {
            block.insert(rest, node);
        }
    }

    pub(super) fn insert_default(&mut self, path: &str, node: Node) {
        if !self.has(path) {
            self.insert(path, node);
        }
    }

    /// Sets a value, at the position of the one that it replaces.
    pub(super) fn set(&mut self, path: &str, kind: impl Into<Kind>) {
        self.insert(path, Node::new(self.position(path), kind));
    }

    pub(super) fn set_default(&mut self, path: &str, kind: impl Into<Kind>) {
        self.insert_default(path, Node::new(Position::default(), kind));
    }

    pub(super) fn position(&self, path: &str) -> Position {
        self.get(path).map(|node| node.at).unwrap_or_default()
    }

    /// Adds the items of `more` to a list, except for strings that it has already.
    pub(super) fn unite(&mut self, path: &str, more: &Node) {
        let mut list = self.take(path).unwrap_or_else(|| Node::new(more.at, Kind::List(Vec::new())));
        let mut seen: BTreeSet<String> = list.items().iter().filter_map(Value::scalar).map(str::to_owned).collect();
        let mut added = Vec::new();
        for item in more.items() {
            let is_new = match item.scalar() {
                Some(text) => seen.insert(text.to_owned()),
                None => true,
            };
            if is_new {
                added.push(item.clone());
            }
        }
        list.extend(added);
        self.insert(path, list);
    }

    /// The values at a path in which `*` stands for every key. Lists give their items.
    pub(super) fn values_mut(&mut self, pattern: &str) -> Vec<&mut Value> {
        let (first, rest) = pattern.split_once('.').map_or((pattern, None), |(first, rest)| (first, Some(rest)));
        let mut values = Vec::new();
        for (_, node) in self.0.iter_mut().filter(|(key, _)| first == "*" || *key == first) {
            match rest {
                None => values.extend(node.items_mut()),
                Some(rest) => {
                    if let Content::Block(block) = &mut node.content {
                        values.extend(block.values_mut(rest));
                    }
                }
            }
        }
        values
    }

    /// Removes empty strings, except in maps and in the blocks `kept`.
    pub(super) fn remove_empty_strings(&mut self, parent: &str, kept: &[&str]) {
        for (key, node) in &mut self.0 {
            let path = join(parent, key);
            let is_kept = MAPS.contains(&path.as_str()) || kept.contains(&path.as_str());
            if let Content::Block(block) = &mut node.content
                && !is_kept
            {
                block.remove_empty_strings(&path, kept);
            }
        }
        self.0.retain(|_, node| node.scalar() != Some(""));
    }

    /// Every value and empty block, with its path.
    pub(super) fn leaves(&self, parent: &str) -> Vec<(String, &Node)> {
        let mut leaves = Vec::new();
        for (key, node) in &self.0 {
            match &node.content {
                Content::Block(block) if !block.0.is_empty() => leaves.extend(block.leaves(&join(parent, key))),
                _ => leaves.push((join(parent, key), node)),
            }
        }
        leaves
    }

    pub(super) fn to_entries(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for (key, node) in &self.0 {
            let value = match &node.content {
                Content::Value(value) => value.clone(),
                Content::Block(block) => Value { at: node.at, kind: Kind::Map(block.to_entries()) },
            };
            entries.push(Entry { key: key.clone(), at: node.at, value, ignores_case: false });
        }
        entries
    }

    pub(super) fn to_hcl(&self) -> String {
        let mut document = self.clone();
        for path in ["consul_api.service", "consul_api.check"] {
            // HCL2 cannot repeat an attribute, as the original of a definition may.
            if let Some(Node { at, content: Content::Value(value) }) = document.take(path) {
                let definitions = crate::definitions::normalize(value).unwrap_or_default();
                document.insert(path, Node::new(at, Kind::List(definitions)));
            }
        }
        print::hcl(&document.to_entries(), &LABELLED)
    }
}

impl Node {
    /// Adds items to a list. Another value stays as it is, and the block parsers report it.
    fn extend(&mut self, more: Vec<Value>) {
        if let Content::Value(Value { kind: Kind::List(items), .. }) = &mut self.content {
            items.extend(more);
        }
    }
}

/// The entries of a block, which JSON and HCL1 may also write as a list of objects. Any other value is returned.
fn block_entries(value: Value) -> Result<Vec<Entry>, Value> {
    fn is_block(value: &Value) -> bool {
        match &value.kind {
            Kind::List(items) => !items.is_empty() && items.iter().all(is_block),
            kind => matches!(kind, Kind::Map(_)),
        }
    }
    if !is_block(&value) {
        return Err(value);
    }
    Ok(match value.kind {
        Kind::Map(entries) => entries,
        Kind::List(items) => items.into_iter().flat_map(block_entries).flatten().collect(),
        _ => Vec::new(),
    })
}
