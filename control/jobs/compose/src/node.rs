//! A value of a Compose file. Scalars are text, because interpolation can produce any of them.

use crate::problem::{Position, Problem, Result};
use std::collections::BTreeMap;
use std::ops::Index;
use std::str::FromStr;
use std::time::Duration;

pub(crate) type Map = BTreeMap<String, Node>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Node {
    pub value: Value,
    pub at: Position,
    pub tag: Option<Tag>,
    /// It holds a value from the environment or from an env file.
    pub is_private: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) enum Value {
    #[default]
    Null,
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    Reset,
    Override,
}

static ABSENT: Node = Node { value: Value::Null, at: Position { file: None, line: 0 }, tag: None, is_private: false };
static EMPTY: Map = Map::new();

/// An absent key is null.
impl Index<&str> for Node {
    type Output = Self;

    fn index(&self, key: &str) -> &Self {
        self.entries().get(key).unwrap_or(&ABSENT)
    }
}

/// Building and changing.
impl Node {
    /// Another value with the same origin.
    pub fn with(&self, value: Value) -> Self {
        Self { value, at: self.at.clone(), tag: None, is_private: self.is_private }
    }

    pub fn with_text(&self, text: impl Into<String>) -> Self {
        self.with(Value::Text(text.into()))
    }

    /// Leaves out the empty fields.
    pub fn with_fields(&self, fields: &[(&str, &str)]) -> Self {
        let set = fields.iter().filter(|(_, text)| !text.is_empty());
        self.with(Value::Map(set.map(|(key, text)| ((*key).to_owned(), self.with_text(*text))).collect()))
    }

    pub fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        let Value::Map(map) = &mut self.value else { return None };
        map.get_mut(key).filter(|node| node.is_set())
    }

    pub fn take(&mut self, key: &str) -> Self {
        let Value::Map(map) = &mut self.value else { return Self::default() };
        map.remove(key).unwrap_or_default()
    }

    /// Null becomes a mapping.
    pub fn map_mut(&mut self) -> Result<&mut Map> {
        if !self.is_set() {
            self.value = Value::Map(Map::new());
        }
        match &mut self.value {
            Value::Map(map) => Ok(map),
            _ => Err(self.at.problem("expected a mapping of keys to values")),
        }
    }

    pub fn children_mut(&mut self) -> Vec<&mut Self> {
        match &mut self.value {
            Value::List(items) => items.iter_mut().collect(),
            Value::Map(map) => map.values_mut().collect(),
            Value::Null | Value::Text(_) => Vec::new(),
        }
    }
}

/// Reading.
impl Node {
    pub fn problem(&self, message: impl Into<String>) -> Problem {
        self.at.problem(message)
    }

    pub fn is_set(&self) -> bool {
        !matches!(self.value, Value::Null)
    }

    pub fn or<'a>(&'a self, other: &'a Self) -> &'a Self {
        if self.is_set() { self } else { other }
    }

    pub fn as_text(&self) -> Option<&str> {
        if let Value::Text(text) = &self.value { Some(text) } else { None }
    }

    /// Empty for anything but a mapping.
    pub fn entries(&self) -> &Map {
        if let Value::Map(map) = &self.value { map } else { &EMPTY }
    }

    /// A single value counts as a list of one.
    pub fn items(&self) -> &[Self] {
        match &self.value {
            Value::Null => &[],
            Value::List(items) => items,
            Value::Text(_) | Value::Map(_) => std::slice::from_ref(self),
        }
    }

    pub fn map(&self) -> Result<&Map> {
        match self.value {
            Value::Null | Value::Map(_) => Ok(self.entries()),
            _ => Err(self.problem("expected a mapping of keys to values")),
        }
    }

    /// Null is the empty text.
    pub fn text(&self) -> Result<&str> {
        match &self.value {
            Value::Null => Ok(""),
            Value::Text(text) => Ok(text),
            _ => Err(self.problem("expected a single value; put text that contains `: ` in quotes")),
        }
    }

    pub fn non_empty(&self) -> Result<Option<&str>> {
        Ok(Some(self.text()?).filter(|text| !text.is_empty()))
    }

    pub fn required(&self, key: &str) -> Result<&str> {
        self[key].non_empty()?.ok_or_else(|| self.problem(format!("`{key}` is missing")))
    }

    pub fn texts(&self) -> Result<Vec<&str>> {
        self.items().iter().map(Self::text).collect()
    }

    pub fn flag(&self, default: bool) -> Result<bool> {
        let parse = |text: &str| match text.to_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Some(true),
            "false" | "no" | "n" | "off" => Some(false),
            _ => None,
        };
        Ok(self.parse("true or false", parse)?.unwrap_or(default))
    }

    pub fn number<T: FromStr>(&self) -> Result<Option<T>> {
        self.parse("a number in this key's range", |text| text.parse().ok())
    }

    /// YAML has already turned an unquoted octal number into a decimal one.
    pub fn mode(&self) -> Result<Option<u32>> {
        let parse = |text: &str| u32::from_str_radix(text, if text.starts_with('0') { 8 } else { 10 }).ok();
        self.parse("a file mode such as 0440", parse)
    }

    pub fn duration(&self) -> Result<Option<Duration>> {
        self.parse("a duration such as 1m30s", |text| usertext::scalar::go_duration(text).ok())
    }

    pub fn bytes(&self) -> Result<Option<u64>> {
        self.parse("a size such as 512m", |text| {
            let text = text.to_lowercase();
            let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
            let unit = unit.trim_end_matches('b').trim_end_matches('i');
            let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == unit)?;
            let number = number.trim().parse().ok().filter(|number: &f64| *number >= 0.0)?;
            Some((number * (1_u64 << (10 * power)) as f64) as u64)
        })
    }

    pub fn parse<T>(&self, expected: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>> {
        let Some(text) = self.non_empty()? else { return Ok(None) };
        parse(text).map(Some).ok_or_else(|| self.invalid(expected))
    }

    pub fn invalid(&self, expected: &str) -> Problem {
        let found = usertext::shorten(self.as_text().unwrap_or_default(), 60);
        self.problem(format!("invalid value `{found}`: expected {expected}"))
    }

    /// Roughly the bytes that a copy takes.
    pub fn weight(&self) -> usize {
        size_of::<Self>()
            + match &self.value {
                Value::Null => 0,
                Value::Text(text) => text.len(),
                Value::List(items) => items.iter().map(Self::weight).sum(),
                Value::Map(map) => map.iter().map(|(key, node)| key.len() + node.weight()).sum(),
            }
    }

    pub fn to_json(&self) -> serde_json::Value {
        match &self.value {
            Value::Null => serde_json::Value::Null,
            Value::Text(text) => text.as_str().into(),
            Value::List(items) => items.iter().map(Self::to_json).collect(),
            Value::Map(map) => map.iter().map(|(key, node)| (key.clone(), node.to_json())).collect(),
        }
    }
}
