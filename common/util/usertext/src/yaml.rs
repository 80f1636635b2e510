//! Reads YAML into a tree. Aliases share their anchor's node, and what they would become as copies is limited.

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};
use std::collections::BTreeMap;
use std::rc::Rc;

const DEPTH_MAX: usize = 64;

pub struct Node {
    pub kind: Kind,
    pub line: usize,
    /// Without its handle: `str` for `!!str`.
    pub tag: Option<String>,
    /// The bytes that it takes with all aliases copied.
    pub size: usize,
    height: usize,
}

pub enum Kind {
    /// A scalar without quotes, whose type the caller's schema decides.
    Plain(String),
    Text(String),
    List(Vec<Rc<Node>>),
    /// `merged` are the entries from `<<`. They apply to keys that no earlier entry has.
    Map {
        entries: Vec<Entry>,
        merged: Vec<Entry>,
    },
}

pub type Entry = (Rc<Node>, Rc<Node>);

#[derive(Clone, Copy)]
pub struct Limits {
    /// What each value counts as, beside its text.
    pub value_bytes: usize,
    pub copied_bytes_max: usize,
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct YamlError {
    pub line: usize,
    pub message: String,
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    limits: Limits,
    line: usize,
    anchors: BTreeMap<usize, Rc<Node>>,
    copied_bytes: usize,
}

/// The documents of a text.
pub fn parse(text: &str, limits: Limits) -> Result<Vec<Rc<Node>>, YamlError> {
    let parser = Parser::new_from_str(text);
    let mut reader = Reader { parser, limits, line: 1, anchors: BTreeMap::new(), copied_bytes: 0 };
    reader.nodes(0).map_err(|message| YamlError { line: reader.line, message })
}

impl Reader<'_> {
    /// Reads to the end of a list, a mapping or the text.
    fn nodes(&mut self, depth: usize) -> Result<Vec<Rc<Node>>, String> {
        check_depth(depth)?;
        let mut nodes = Vec::new();
        while let Some(next) = self.parser.next() {
            self.line = next.as_ref().map_or_else(|error| error.marker().line(), |(_, span)| span.start.line());
            let line = self.line;
            let (event, _) = next.map_err(|error| format!("invalid YAML: {}", error.info()))?;
            let (children, kind, anchor, tag) = match event {
                Event::Scalar(text, style, anchor, tag) => {
                    let is_plain = style == ScalarStyle::Plain && tag.as_ref().is_none_or(|tag| tag.suffix != "str");
                    let kind = if is_plain { Kind::Plain(text.into()) } else { Kind::Text(text.into()) };
                    (Vec::new(), kind, anchor, tag)
                }
                Event::SequenceStart(anchor, tag) => {
                    let items = self.nodes(depth + 1)?;
                    (items.clone(), Kind::List(items), anchor, tag)
                }
                Event::MappingStart(anchor, tag) => {
                    let keys_and_values = self.nodes(depth + 1)?;
                    let kind = mapping(&keys_and_values)?;
                    (keys_and_values, kind, anchor, tag)
                }
                Event::Alias(anchor) => {
                    nodes.push(self.alias(anchor, depth)?);
                    continue;
                }
                Event::SequenceEnd | Event::MappingEnd | Event::StreamEnd => break,
                _ => continue,
            };

            let text_bytes = if let Kind::Plain(text) | Kind::Text(text) = &kind { text.len() } else { 0 };
            let size = self.limits.value_bytes + text_bytes + children.iter().map(|child| child.size).sum::<usize>();
            let height = children.iter().map(|child| child.height + 1).max().unwrap_or_default();
            let node = Rc::new(Node { kind, line, tag: tag.map(|tag| tag.suffix.clone()), size, height });
            // Nodes without an anchor have the number 0, to which no alias refers.
            self.anchors.insert(anchor, Rc::clone(&node));
            nodes.push(node);
        }
        Ok(nodes)
    }

    fn alias(&mut self, anchor: usize, depth: usize) -> Result<Rc<Node>, String> {
        let node = self.anchors.get(&anchor).ok_or("an anchor contains itself")?;
        check_depth(depth + node.height)?;
        self.copied_bytes += node.size;
        if self.copied_bytes > self.limits.copied_bytes_max {
            return Err(format!("the file's anchors expand to more than {} MiB", self.limits.copied_bytes_max >> 20));
        }
        Ok(Rc::clone(node))
    }
}

fn check_depth(depth: usize) -> Result<(), String> {
    if depth > DEPTH_MAX { Err(format!("values are nested more than {DEPTH_MAX} levels deep")) } else { Ok(()) }
}

fn mapping(keys_and_values: &[Rc<Node>]) -> Result<Kind, String> {
    let mut entries = Vec::new();
    let mut merged = Vec::new();
    for [key, value] in keys_and_values.as_chunks().0 {
        if !matches!(&key.kind, Kind::Plain(text) if text == "<<") {
            entries.push((Rc::clone(key), Rc::clone(value)));
            continue;
        }
        for source in if let Kind::List(items) = &value.kind { items } else { std::slice::from_ref(value) } {
            match &source.kind {
                Kind::Map { entries, merged: inherited } => merged.extend(entries.iter().chain(inherited).cloned()),
                Kind::Plain(text) if ["", "~", "null"].contains(&text.as_str()) => {}
                _ => return Err("`<<` takes a mapping of keys to values, or a list of mappings".to_owned()),
            }
        }
    }
    Ok(Kind::Map { entries, merged })
}
