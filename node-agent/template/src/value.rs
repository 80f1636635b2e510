//! The values of templates, and how they are shown.
//!
//! Text consists of bytes, as in Go, because `base64Decode` may produce any. Lists and maps record
//! their depth, so that traversing or dropping them cannot overflow the stack. They also record their
//! size as seen by a traversal: a list that is contained twice counts twice, although it needs memory
//! only once.

use crate::format;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// JSON may be nested 128 levels deep, and functions may add a few more.
const DEPTH_MAX: u16 = 160;

/// Maximum size of a single value, and of all arguments of a function call.
pub(crate) const SIZE_MAX: usize = 64 << 20;

#[derive(Clone, Debug)]
pub enum Value {
    Nil,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(Arc<[u8]>),
    List(Arc<List>),
    Map(Arc<Map>),
    Record(Arc<Record>),
    Scratch(Arc<Scratch>),
}

#[derive(Debug)]
pub struct List {
    items: Vec<Value>,
    extent: Extent,
}

#[derive(Debug)]
pub struct Map {
    entries: BTreeMap<String, Value>,
    extent: Extent,
    holds: Holds,
}

/// The type of a map's values, which an empty one has, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holds {
    Anything,
    /// A missing key yields an empty string, as in Go's `map[string]string`.
    Texts,
    /// The items of a variable.
    Items,
}

/// Corresponds to a struct in Go: its fields are fixed, and accessing another one is an error.
#[derive(Debug)]
pub struct Record {
    pub name: &'static str,
    pub fields: Vec<(&'static str, Value)>,
    /// Shown instead of the fields, if set.
    pub shown_as: Option<Value>,
}

/// A mutable map, the only thing that a template can modify.
#[derive(Debug, Default)]
pub struct Scratch {
    values: Mutex<BTreeMap<String, Value>>,
}

/// Nesting depth and size of a list or map.
#[derive(Clone, Copy, Debug)]
struct Extent {
    depth: u16,
    /// Approximate size of its text form; never too small.
    size: usize,
}

/// Why a list or map cannot be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unbounded(pub &'static str);

impl Value {
    pub fn text(text: impl AsRef<[u8]>) -> Self {
        Value::Text(Arc::from(text.as_ref()))
    }

    pub fn list(items: Vec<Value>) -> Result<Self, Unbounded> {
        let extent = extent_over(items.len(), items.iter())?;
        Ok(Value::List(Arc::new(List { items, extent })))
    }

    pub fn map(entries: BTreeMap<String, Value>) -> Result<Self, Unbounded> {
        Self::map_of(Holds::Anything, entries)
    }

    /// The items of a variable, see [`Map::is_of_items`].
    pub fn items(entries: BTreeMap<String, Value>) -> Result<Self, Unbounded> {
        Self::map_of(Holds::Items, entries)
    }

    fn map_of(holds: Holds, entries: BTreeMap<String, Value>) -> Result<Self, Unbounded> {
        let keys = entries.keys().map(|key| key.len() + 2).sum();
        let extent = extent_over(keys, entries.values())?;
        Ok(Value::Map(Arc::new(Map { entries, extent, holds })))
    }

    pub fn texts<S: AsRef<[u8]>>(items: impl IntoIterator<Item = S>) -> Self {
        let items: Vec<Value> = items.into_iter().map(Value::text).collect();
        let extent = Extent { depth: 1, size: items.iter().map(Value::size).sum() };
        Value::List(Arc::new(List { items, extent }))
    }

    pub fn text_map(entries: &BTreeMap<String, String>) -> Self {
        let extent = Extent { depth: 1, size: entries.iter().map(|(key, value)| key.len() + value.len() + 16).sum() };
        let entries = entries.iter().map(|(key, value)| (key.clone(), Value::text(value))).collect();
        Value::Map(Arc::new(Map { entries, extent, holds: Holds::Texts }))
    }

    /// Creates a record. Its fields must be plain values, or lists and maps of plain values.
    pub fn record(name: &'static str, fields: Vec<(&'static str, Value)>) -> Self {
        Value::Record(Arc::new(Record { name, fields, shown_as: None }))
    }

    pub fn is_true(&self) -> bool {
        match self {
            Value::Nil => false,
            Value::Bool(truth) => *truth,
            Value::Int(number) => *number != 0,
            Value::Float(number) => *number != 0.0,
            Value::Text(text) => !text.is_empty(),
            Value::List(list) => !list.items.is_empty(),
            Value::Map(map) => !map.entries.is_empty(),
            Value::Record(_) | Value::Scratch(_) => true,
        }
    }

    /// Go's name of the type, for messages and `%T`.
    pub fn kind(&self) -> &'static str {
        match self {
            Value::Nil => "nil",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Float(_) => "float64",
            Value::Text(_) => "string",
            Value::List(_) => "[]interface {}",
            Value::Map(map) if map.holds == Holds::Texts => "map[string]string",
            Value::Map(_) => "map[string]interface {}",
            Value::Record(record) => record.name,
            Value::Scratch(_) => "scratch",
        }
    }

    /// The value as an action outputs it.
    pub fn show(&self) -> Vec<u8> {
        match self {
            Value::Nil => b"<no value>".to_vec(),
            other => other.show_nested(),
        }
    }

    /// The value as part of a list, or joined by `print`.
    pub fn show_nested(&self) -> Vec<u8> {
        let mut out = Vec::new();
        format::show(&mut out, self);
        out
    }

    pub(crate) fn depth(&self) -> u16 {
        match self {
            Value::List(list) => list.extent.depth,
            Value::Map(map) => map.extent.depth,
            Value::Record(_) => 2,
            _ => 0,
        }
    }

    /// See [`Extent`].
    pub(crate) fn size(&self) -> usize {
        match self {
            Value::List(list) => list.extent.size,
            Value::Map(map) => map.extent.size,
            Value::Record(record) => {
                record.fields.iter().map(|(_, value)| value).chain(&record.shown_as).map(Value::size).sum()
            }
            plain => plain.weight(),
        }
    }

    /// Approximate memory in bytes that the value itself uses. Nested values were counted when they were
    /// created.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Value::Text(text) => text.len() + 16,
            Value::List(list) => 24 * list.items.len() + 32,
            Value::Map(map) => 96 * map.entries.len() + 32,
            _ => 24,
        }
    }
}

impl List {
    pub fn items(&self) -> &[Value] {
        &self.items
    }
}

impl Map {
    pub fn entries(&self) -> &BTreeMap<String, Value> {
        &self.entries
    }

    /// The value of a missing key.
    pub fn absent(&self) -> Value {
        if self.holds == Holds::Texts { Value::text("") } else { Value::Nil }
    }

    /// Whether these are the items of a variable, which have methods besides their own names.
    pub fn is_of_items(&self) -> bool {
        self.holds == Holds::Items
    }
}

impl Record {
    pub fn field(&self, name: &str) -> Option<&Value> {
        self.fields.iter().find(|(field, _)| *field == name).map(|(_, value)| value)
    }
}

impl Scratch {
    pub fn with<T>(&self, change: impl FnOnce(&mut BTreeMap<String, Value>) -> T) -> T {
        change(&mut self.values.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The extent of a container with these values, and `between` bytes of separators. Scratch maps are
/// refused, because one could be made to contain itself.
fn extent_over<'a>(between: usize, values: impl Iterator<Item = &'a Value>) -> Result<Extent, Unbounded> {
    let mut extent = Extent { depth: 1, size: between + 2 };
    for value in values {
        if matches!(value, Value::Scratch(_)) || value.depth() >= DEPTH_MAX {
            return Err(Unbounded("a value is nested too deep, or holds a scratch"));
        }
        extent.depth = extent.depth.max(value.depth() + 1);
        extent.size = extent.size.saturating_add(value.size());
    }
    if extent.size > SIZE_MAX { Err(Unbounded("a list or map is larger than 64 MiB")) } else { Ok(extent) }
}
