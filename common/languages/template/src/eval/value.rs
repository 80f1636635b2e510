//! The values of templates, and how they are shown.
//!
//! Text consists of bytes, as in Go, because `base64Decode` may produce any. Lists and maps record
//! the depth that they were created with, so that dropping them cannot overflow the stack. Maps can be
//! modified afterwards, see `Context::set_entry`; so call `Budget::traverse` before any recursion.

use crate::data::Dependency;
use crate::eval::format;
use ordered::CollectMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// JSON may be nested 128 levels deep, and functions may add a few more.
pub(crate) const DEPTH_MAX: u16 = 160;

/// The name of Go's type for a number that keeps its spelling.
const NUMBER: &str = "json.Number";

pub type Entries = BTreeMap<String, Value>;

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
    depth: u16,
}

#[derive(Debug)]
pub struct Map {
    entries: Mutex<Arc<Entries>>,
    depth: u16,
    kind: MapKind,
}

/// The type of a map's values, which an empty one has, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MapKind {
    Anything,
    /// A missing key yields an empty string, as in Go's `map[string]string`.
    Texts,
    /// The items of a variable.
    Items,
    /// Anything, but the keys are integers, stored in decimal.
    ByInteger,
    /// Tagged addresses of a service. A missing key yields an empty address.
    Addresses,
}

/// Corresponds to a struct in Go: its fields are fixed, and accessing another one is an error.
#[derive(Clone, Debug)]
pub struct Record {
    pub name: &'static str,
    pub fields: Vec<(&'static str, Value)>,
    /// Shown instead of the fields, if set.
    pub shown_as: Option<Value>,
    /// The request that found the record, if it has further fields that are fetched when they are read.
    pub source: Option<Arc<Dependency>>,
}

/// The map of the function `scratch`.
#[derive(Debug, Default)]
pub struct Scratch {
    values: Mutex<BTreeMap<String, Value>>,
}

/// Why a list or map cannot be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NestingError(pub &'static str);

impl Value {
    pub fn text(text: impl AsRef<[u8]>) -> Self {
        Value::Text(Arc::from(text.as_ref()))
    }

    pub fn list(items: Vec<Value>) -> Result<Self, NestingError> {
        let depth = depth_over(&mut items.iter())?;
        Ok(Value::List(Arc::new(List { items, depth })))
    }

    pub fn map(entries: Entries) -> Result<Self, NestingError> {
        Self::map_of(MapKind::Anything, entries)
    }

    /// The items of a variable, see [`Map::is_variable_items`].
    pub(crate) fn items(entries: Entries) -> Result<Self, NestingError> {
        Self::map_of(MapKind::Items, entries)
    }

    /// A map whose keys are integers in decimal, see [`Map::has_integer_keys`].
    pub(crate) fn integer_map(entries: Entries) -> Result<Self, NestingError> {
        Self::map_of(MapKind::ByInteger, entries)
    }

    /// A map of [addresses](Self::address) by their tags.
    pub(crate) fn addresses(entries: Entries) -> Result<Self, NestingError> {
        Self::map_of(MapKind::Addresses, entries)
    }

    pub(crate) fn address(address: &str, port: i64) -> Self {
        Value::record("ServiceAddress", vec![("Address", Value::text(address)), ("Port", Value::Int(port))])
    }

    fn map_of(holds: MapKind, entries: Entries) -> Result<Self, NestingError> {
        let depth = depth_over(&mut entries.values())?;
        Ok(Value::Map(Arc::new(Map { entries: Mutex::new(Arc::new(entries)), depth, kind: holds })))
    }

    pub fn texts<S: AsRef<[u8]>>(items: impl IntoIterator<Item = S>) -> Self {
        Value::List(Arc::new(List { items: items.into_iter().map(Value::text).collect(), depth: 1 }))
    }

    pub fn text_map(entries: &BTreeMap<String, String>) -> Self {
        let entries = entries.iter().map(|(key, value)| (key.clone(), Value::text(value))).collect_map();
        Value::Map(Arc::new(Map { entries: Mutex::new(Arc::new(entries)), depth: 1, kind: MapKind::Texts }))
    }

    /// A number that is text to all functions, except that JSON, YAML and TOML have it without quotes.
    pub(crate) fn exact_number(spelling: &str) -> Self {
        Value::shown_record(NUMBER, Vec::new(), spelling)
    }

    /// The spelling of an [exact number](Self::exact_number).
    pub(crate) fn as_exact_number(&self) -> Option<&[u8]> {
        match (self, self.plain()) {
            (Value::Record(record), Value::Text(spelling)) if record.name == NUMBER => Some(spelling),
            _ => None,
        }
    }

    /// A record that is shown as a text, like a Go type with the method `String`.
    pub(crate) fn shown_record(name: &'static str, fields: Vec<(&'static str, Value)>, shown_as: &str) -> Self {
        Value::Record(Arc::new(Record { name, fields, shown_as: Some(Value::text(shown_as)), source: None }))
    }

    /// The text of a record that is shown as one, else the value itself.
    pub(crate) fn plain(&self) -> &Value {
        match self {
            Value::Record(record) => record.shown_as.as_ref().unwrap_or(self),
            other => other,
        }
    }

    /// Creates a record. Its fields must be plain values, or lists and maps of plain values.
    pub fn record(name: &'static str, fields: Vec<(&'static str, Value)>) -> Self {
        Value::Record(Arc::new(Record { name, fields, shown_as: None, source: None }))
    }

    /// Sets the [source](Record::source) of a new record.
    pub(crate) fn with_source(mut self, source: &Arc<Dependency>) -> Self {
        if let Value::Record(record) = &mut self {
            Arc::make_mut(record).source = Some(Arc::clone(source));
        }
        self
    }

    pub fn is_true(&self) -> bool {
        match self {
            Value::Nil => false,
            Value::Bool(truth) => *truth,
            Value::Int(number) => *number != 0,
            Value::Float(number) => *number != 0.0,
            Value::Text(text) => !text.is_empty(),
            Value::List(list) => !list.items.is_empty(),
            Value::Map(map) => !map.entries().is_empty(),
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
            Value::Map(map) if map.kind == MapKind::Texts => "map[string]string",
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

    fn depth(&self) -> u16 {
        match self {
            Value::List(list) => list.depth,
            Value::Map(map) => map.depth,
            Value::Record(_) => 2,
            _ => 0,
        }
    }

    /// Checks that a list or map may hold the value. A scratch is refused, because it could be made to contain itself.
    pub(crate) fn check_storable(&self) -> Result<(), NestingError> {
        match self {
            Value::Scratch(_) => Err(NestingError("a list, map or scratch cannot hold a scratch")),
            _ if self.depth() >= DEPTH_MAX => {
                Err(NestingError("the template exceeds the limit of 160 levels of nesting in a value"))
            }
            _ => Ok(()),
        }
    }

    /// Approximate memory in bytes that the value itself has added: none if something else refers to it as well.
    /// Nested values were counted when they were created.
    pub(crate) fn new_bytes(&self) -> usize {
        match self {
            Value::Text(text) if Arc::strong_count(text) == 1 => text.len(),
            Value::List(list) if Arc::strong_count(list) == 1 => size_of_val(list.items()) + 48,
            Value::Map(map) if Arc::strong_count(map) == 1 => Map::weight_of(&map.entries()),
            Value::Record(record) if Arc::strong_count(record) == 1 => 80 * record.fields.len() + 96,
            _ => 0,
        }
    }
}

impl List {
    pub fn items(&self) -> &[Value] {
        &self.items
    }
}

impl Map {
    /// The entries at this moment.
    pub fn entries(&self) -> Arc<Entries> {
        self.modify(|entries| Arc::clone(entries))
    }

    pub fn get(&self, key: &str) -> Option<Value> {
        self.modify(|entries| entries.get(key).cloned())
    }

    /// A new map of the same type.
    pub(crate) fn with_entries(&self, entries: Entries) -> Result<Value, NestingError> {
        Value::map_of(self.kind, entries)
    }

    pub(crate) fn modify<T>(&self, change: impl FnOnce(&mut Arc<Entries>) -> T) -> T {
        change(&mut self.entries.lock())
    }

    /// Approximate memory in bytes of a copy of the entries. Even one takes a whole node of the tree.
    pub(crate) fn weight_of(entries: &Entries) -> usize {
        entries.keys().map(|key| key.len() + 96).sum::<usize>() + 512
    }

    /// Whether the keys are integers to `range` and `index`.
    pub fn has_integer_keys(&self) -> bool {
        self.kind == MapKind::ByInteger
    }

    /// The value of a missing key.
    pub fn absent(&self) -> Value {
        match self.kind {
            MapKind::Texts => Value::text(""),
            MapKind::Addresses => Value::address("", 0),
            _ => Value::Nil,
        }
    }

    /// Whether these are the items of a variable, which have methods besides their own names.
    pub fn is_variable_items(&self) -> bool {
        self.kind == MapKind::Items
    }
}

impl Record {
    pub fn field(&self, name: &str) -> Option<&Value> {
        self.fields.iter().find(|(field, _)| *field == name).map(|(_, value)| value)
    }
}

impl Scratch {
    pub fn with<T>(&self, change: impl FnOnce(&mut BTreeMap<String, Value>) -> T) -> T {
        change(&mut self.values.lock())
    }
}

/// The depth of a container with these values.
fn depth_over(values: &mut dyn Iterator<Item = &Value>) -> Result<u16, NestingError> {
    let mut depth = 1;
    for value in values {
        value.check_storable()?;
        depth = depth.max(value.depth() + 1);
    }
    Ok(depth)
}
