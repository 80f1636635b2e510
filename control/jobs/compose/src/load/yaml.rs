//! Reads YAML with its anchors and merge keys, within limits.

use crate::node::{Map, Node, Tag, Value};
use crate::problem::{Position, Result};
use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};
use std::collections::BTreeMap;

const DEPTH_MAX: usize = 32;
/// For the copies that anchors and aliases make.
const COPIED_BYTES_MAX: usize = 16 << 20;

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    at: Position,
    anchors: BTreeMap<usize, Node>,
    copied: usize,
}

/// The documents of a file.
pub(super) fn parse(file: &str, text: &str) -> Result<Vec<Node>> {
    let parser = Parser::new_from_str(text);
    let mut reader = Reader { parser, at: Position::new(file, 1), anchors: BTreeMap::new(), copied: 0 };
    let mut documents = Vec::new();
    loop {
        match reader.next()? {
            Event::StreamEnd => return Ok(documents),
            Event::DocumentStart(..) => documents.extend(reader.node(0)?.filter(Node::is_set)),
            _ => {}
        }
    }
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<Event<'a>> {
        match self.parser.next() {
            None => Ok(Event::StreamEnd),
            Some(Ok((event, span))) => {
                self.at.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => {
                self.at.line = error.marker().line();
                Err(self.at.problem(format!("invalid YAML: {}", error.info())))
            }
        }
    }

    /// `None` at the end of a list or mapping.
    fn node(&mut self, depth: usize) -> Result<Option<Node>> {
        let event = self.next()?;
        self.node_from(event, depth)
    }

    fn node_from(&mut self, event: Event<'a>, depth: usize) -> Result<Option<Node>> {
        let at = self.at.clone();
        if depth > DEPTH_MAX {
            return Err(at.problem(format!("values are nested more than {DEPTH_MAX} levels deep")));
        }
        let (value, anchor, tag) = match event {
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).cloned().ok_or_else(|| at.problem("an anchor contains itself"))?;
                self.count_copy(&node)?;
                return Ok(Some(node));
            }
            Event::Scalar(text, style, anchor, tag) => {
                let is_typed = style == ScalarStyle::Plain && tag.as_ref().is_none_or(|tag| tag.suffix != "str");
                (if is_typed { plain_scalar(&text) } else { Value::Text(text.into_owned()) }, anchor, tag)
            }
            Event::SequenceStart(anchor, tag) => {
                let mut items = Vec::new();
                while let Some(item) = self.node(depth + 1)? {
                    items.push(item);
                }
                (Value::List(items), anchor, tag)
            }
            Event::MappingStart(anchor, tag) => (Value::Map(self.mapping(depth + 1)?), anchor, tag),
            _ => return Ok(None),
        };
        let tag = match tag.as_ref().map(|tag| tag.suffix.as_str()) {
            Some("reset") => Some(Tag::Reset),
            Some("override") => Some(Tag::Override),
            None | Some("str" | "int" | "float" | "bool" | "null" | "seq" | "map") => None,
            Some(_) => return Err(at.problem("unknown YAML tag; put a value that begins with `!` in quotes")),
        };
        let node = Node { value, at, tag, is_private: false };
        if anchor != 0 {
            self.count_copy(&node)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(Some(node))
    }

    fn mapping(&mut self, depth: usize) -> Result<Map> {
        let mut map = Map::new();
        loop {
            let key = match self.next()? {
                Event::Scalar(text, _, 0, _) => text.into_owned(),
                other => match self.node_from(other, depth)? {
                    Some(key) => key.text()?.to_owned(),
                    None => break,
                },
            };
            let at = self.at.clone();
            if let Some(earlier) = map.get(&key) {
                return Err(at.problem(format!("`{key}` is already defined in line {}", earlier.at.line)));
            }
            map.insert(key, Node { at, ..self.node(depth)?.unwrap_or_default() });
        }
        for merged in map.remove("<<").unwrap_or_default().items() {
            for (key, value) in merged.map()? {
                map.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
        Ok(map)
    }

    fn count_copy(&mut self, node: &Node) -> Result<()> {
        self.copied += node.weight();
        if self.copied > COPIED_BYTES_MAX {
            return Err(self.at.problem("the file's anchors expand to more than 16 MiB"));
        }
        Ok(())
    }
}

/// Compose reads unquoted numbers and prints them again, so that a container gets `1.1` for `1.10`. A database that was
/// set up under Docker has such a password.
fn plain_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "True" | "TRUE" | "False" | "FALSE" => Value::Text(text.to_lowercase()),
        _ => Value::Text(reprinted_number(text).unwrap_or_else(|| text.to_owned())),
    }
}

fn reprinted_number(text: &str) -> Option<String> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let digits = text.replace('_', "");
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)] {
        if let Some(rest) = digits.strip_prefix(prefix)
            && let Ok(integer) = u64::from_str_radix(rest, radix)
        {
            return Some(integer.to_string());
        }
    }
    if let Ok(integer) = digits.parse::<i128>() {
        return Some(integer.to_string());
    }
    let number: f64 = digits.parse().ok()?;
    (number.abs() < 1e21).then(|| number.to_string())
}
