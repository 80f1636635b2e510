//! Reads YAML, for templates and job files. A short text may ask for a lot of memory, so the size of what it becomes
//! is limited.

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Maximum nesting.
const DEPTH_MAX: usize = 64;
/// Maximum number of values and bytes of text that a document may become.
const SIZE_MAX: usize = 1 << 20;

/// Parses a single document; `None` if it is invalid or becomes too large.
pub fn parse(text: &str) -> Option<Value> {
    parse_within(text, core_scalar, SIZE_MAX, 1).map(|(value, _)| value)
}

/// Like [`parse`], for a caller with its own schema and limit. Each value counts as `value_size` bytes beside its text.
/// Also returns the size that the document has become.
pub(crate) fn parse_within(text: &str, schema: Schema, size_max: usize, value_size: usize) -> Option<(Value, usize)> {
    let events = Parser::new_from_str(text);
    let mut reader = Reader { events, schema, anchors: BTreeMap::new(), budget: size_max, value_size, depth: 0 };
    Some((reader.document()?, size_max - reader.budget))
}

/// Decides the type of a scalar without quotes.
pub(crate) type Schema = fn(&str) -> Value;

struct Reader<'t> {
    schema: Schema,
    events: Parser<'t, StrInput<'t>>,
    /// Values that aliases repeat, with their sizes.
    anchors: BTreeMap<usize, (Value, usize)>,
    budget: usize,
    value_size: usize,
    depth: usize,
}

/// The beginning of a value, with the number of its anchor; 0 is none.
enum Node {
    Alias(usize),
    Scalar(usize, Value),
    /// A scalar whose type the schema decides.
    Plain(usize, String),
    List(usize),
    Map(usize),
}

impl<'t> Reader<'t> {
    fn next(&mut self) -> Option<Event<'t>> {
        self.events.next_event()?.ok().map(|(event, _)| event)
    }

    fn document(&mut self) -> Option<Value> {
        loop {
            match self.next()? {
                Event::StreamStart | Event::DocumentStart(_) => {}
                Event::StreamEnd => return Some(Value::Null),
                first => {
                    let value = self.value(Node::of(first)?)?;
                    let is_over =
                        matches!(self.next()?, Event::DocumentEnd) && matches!(self.next()?, Event::StreamEnd);
                    return is_over.then_some(value);
                }
            }
        }
    }

    fn value(&mut self, node: Node) -> Option<Value> {
        let before = self.budget;
        self.depth += 1;
        let (anchor, value) = match node {
            _ if self.depth > DEPTH_MAX => return None,
            Node::Alias(anchor) => {
                let (value, size) = self.anchors.get(&anchor)?;
                self.budget = self.budget.checked_sub(*size)?;
                (0, value.clone())
            }
            Node::Plain(anchor, text) => {
                self.depth -= 1;
                return self.value(Node::Scalar(anchor, (self.schema)(&text)));
            }
            Node::Scalar(anchor, value) => {
                self.budget = self.budget.checked_sub(1 + value.as_str().map_or(0, str::len))?;
                (anchor, value)
            }
            Node::List(anchor) => {
                let mut items = Vec::new();
                while let Some(item) = self.item()? {
                    items.push(self.value(item)?);
                }
                (anchor, Value::Array(items))
            }
            Node::Map(anchor) => (anchor, Value::Object(self.fields()?)),
        };
        self.depth -= 1;
        self.budget = self.budget.checked_sub(self.value_size)?;
        if anchor > 0 {
            let size = before - self.budget;
            self.budget = self.budget.checked_sub(size)?;
            self.anchors.insert(anchor, (value.clone(), size));
        }
        Some(value)
    }

    /// The next node of a list or map; `Some(None)` at its end.
    fn item(&mut self) -> Option<Option<Node>> {
        match self.next()? {
            Event::SequenceEnd | Event::MappingEnd => Some(None),
            event => Node::of(event).map(Some),
        }
    }

    fn fields(&mut self) -> Option<Map<String, Value>> {
        let mut fields = Map::new();
        let mut merged = Vec::new();
        while let Some(key) = self.item()? {
            // Keys become text in any case, so `on` and `n` stay as they are.
            let key = if let Node::Plain(anchor, text) = key { Node::Scalar(anchor, core_scalar(&text)) } else { key };
            let key = match self.value(key)? {
                Value::String(key) => key,
                Value::Array(_) | Value::Object(_) => return None,
                plain => plain.to_string(),
            };
            // The map must not end between a key and its value.
            let node = self.item()?;
            let value = self.value(node?)?;
            match (key.as_str(), value) {
                ("<<", Value::Object(more)) => merged.push(more),
                ("<<", Value::Array(maps)) => {
                    merged.extend(maps.into_iter().filter_map(|map| map.as_object().cloned()));
                }
                (_, value) => {
                    fields.insert(key, value);
                }
            }
        }
        for (key, value) in merged.into_iter().flatten() {
            fields.entry(key).or_insert(value);
        }
        Some(fields)
    }
}

impl Node {
    fn of(event: Event<'_>) -> Option<Self> {
        match event {
            Event::Alias(anchor) => Some(Node::Alias(anchor)),
            Event::Scalar(text, style, anchor, tag) => {
                let is_text = style != ScalarStyle::Plain || tag.is_some_and(|tag| tag.suffix == "str");
                Some(if is_text {
                    Node::Scalar(anchor, Value::String(text.into_owned()))
                } else {
                    Node::Plain(anchor, text.into_owned())
                })
            }
            Event::SequenceStart(anchor, _) => Some(Node::List(anchor)),
            Event::MappingStart(anchor, _) => Some(Node::Map(anchor)),
            _ => None,
        }
    }
}

/// A scalar without quotes, by the core schema of YAML 1.2.
fn core_scalar(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => core_number(text).unwrap_or_else(|| text.into()),
    }
}

fn core_number(text: &str) -> Option<Value> {
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("", 10)] {
        if let Some(digits) = text.strip_prefix(prefix)
            && let Ok(whole) = i64::from_str_radix(digits, radix)
        {
            return Some(whole.into());
        }
    }
    if !text.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte)) {
        return None;
    }
    let number: f64 = text.parse().ok()?;
    number.is_finite().then(|| number.into())
}

/// A scalar without quotes as consul-template reads it: with the booleans and integers of YAML 1.1.
pub(crate) fn legacy_scalar(text: &str) -> Value {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => false.into(),
        _ if text.starts_with('_') => text.into(),
        _ => crate::syntax::literal::signed_integer(text).map_or_else(|| core_scalar(text), Value::from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn documents_are_read_by_the_core_schema() {
        let text = "one: &o {x: 1, y: true}\ntwo:\n  <<: *o\n  y: no\n'3':\n- 0x10\n- 1.5\n- \"1\"\n- ~\n- 1.2.3\n";
        let expect =
            json!({ "one": { "x": 1, "y": true }, "two": { "x": 1, "y": "no" }, "3": [16, 1.5, "1", null, "1.2.3"] });
        assert_eq!(parse(text), Some(expect));
        assert_eq!(parse(""), Some(Value::Null));
    }

    #[test]
    fn hostile_documents_are_refused() {
        let bomb: String = (1..40).map(|at| format!("a{at}: &a{at} [*a{0}, *a{0}]\n", at - 1)).collect();
        for text in
            [format!("a0: &a0 x\n{bomb}"), "[".repeat(100_000), "a: *b".into(), "a: b: c".into(), "--- a\n--- b".into()]
        {
            assert_eq!(parse(&text), None);
        }
    }
}
