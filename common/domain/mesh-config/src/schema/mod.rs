//! The fields of each kind, and the canonical form of an entry: Consul's spelling of names, lists and objects where
//! they belong, durations as Go writes them, and no zero values.

pub(crate) mod reply;
mod scalars;
pub(crate) mod tables;

use crate::error::{EntryError, invalid, quoted};
pub(crate) use scalars::{Text, check_name};
use serde_json::{Map, Value};

/// Bounds the work for one request, as each route, split or permission may be looked at.
const ITEMS_MAX: usize = 256;
const PATTERNS_MAX: usize = 64;

#[derive(Clone, Copy)]
pub(crate) struct Field {
    name: &'static str,
    value: Type,
    /// Stored and read back, and named in a warning.
    is_inert: bool,
    zero: Zero,
    reply: InReply,
}

#[derive(Clone, Copy)]
pub(crate) enum Type {
    Text(Text),
    Bool,
    /// With its lowest and highest value.
    Integer(u64, u64),
    /// A percentage with two decimals.
    Weight,
    Duration,
    Object(&'static [Field]),
    /// An object that may have other keys, too. They are inert.
    Open(&'static [Field]),
    List(&'static Type),
    /// A list whose length only the size of the entry limits.
    LongList(&'static Type),
    /// With the type of its keys.
    Map(Text, &'static Type),
    /// Set by the server. Clients send it back when they change what they have read.
    Output,
    /// Refused unless it is empty or `default`.
    Unsupported(&'static str),
}

/// What becomes of a field's zero value.
#[derive(Clone, Copy, PartialEq)]
enum Zero {
    Omitted,
    /// It differs from leaving the field out.
    Kept,
    /// Consul shows it even if the field was left out.
    Shown,
}

/// How a field of a reply differs from the stored one.
#[derive(Clone, Copy, PartialEq)]
enum InReply {
    AsStored,
    /// An empty object if it is not set, because clients read its members without a check.
    AlwaysPresent,
    /// A duration that Go's client decodes only from a number.
    Nanoseconds,
}

const fn field(name: &'static str, value: Type) -> Field {
    Field { name, value, is_inert: false, zero: Zero::Omitted, reply: InReply::AsStored }
}

const fn inert(name: &'static str, value: Type) -> Field {
    Field { is_inert: true, ..field(name, value) }
}

impl Field {
    const fn keep_zero(self) -> Self {
        Self { zero: Zero::Kept, ..self }
    }

    const fn shown(self) -> Self {
        Self { zero: Zero::Shown, ..self }
    }

    const fn always_in_reply(self) -> Self {
        Self { reply: InReply::AlwaysPresent, ..self }
    }

    const fn in_nanoseconds(self) -> Self {
        Self { reply: InReply::Nanoseconds, ..self }
    }
}

/// Whether a key means the field: `path_prefix` and `pathPrefix` both mean `PathPrefix`.
pub(crate) fn is_spelling_of(name: &str, key: &str) -> bool {
    let fold = |byte: u8| (byte != b'_').then(|| byte.to_ascii_lowercase());
    name.bytes().filter_map(fold).eq(key.bytes().filter_map(fold))
}

/// `at` is the path of the value in errors; empty for an entry.
pub(crate) fn canonical(value: Value, expected: Type, at: &str) -> Result<Value, EntryError> {
    Reader::default().value(value, expected, at)
}

/// The paths of the inert fields that a canonical value sets.
pub(crate) fn inert_fields(value: &Value, expected: Type, at: &str) -> Vec<String> {
    let mut paths = Vec::new();
    match (expected, value) {
        (Type::Object(fields) | Type::Open(fields), Value::Object(object)) => {
            for (key, member) in object {
                match fields.iter().find(|field| field.name == key) {
                    Some(field) if !field.is_inert => paths.extend(inert_fields(member, field.value, &join(at, key))),
                    _ if is_blank(member) => {}
                    _ => paths.push(join(at, key)),
                }
            }
        }
        (Type::List(item) | Type::LongList(item), Value::Array(items)) => {
            for (index, value) in items.iter().enumerate() {
                paths.extend(inert_fields(value, *item, &format!("{at}[{index}]")));
            }
        }
        (Type::Map(_, item), Value::Object(object)) => {
            for (key, value) in object {
                paths.extend(inert_fields(value, *item, &join(at, key)));
            }
        }
        _ => {}
    }
    paths
}

#[derive(Default)]
struct Reader {
    patterns: usize,
}

impl Reader {
    fn value(&mut self, value: Value, expected: Type, at: &str) -> Result<Value, EntryError> {
        let scalar = match expected {
            Type::Object(fields) | Type::Open(fields) => return self.object(value, fields, expected, at),
            Type::List(item) => return self.list(value, *item, ITEMS_MAX, at),
            Type::LongList(item) => return self.list(value, *item, usize::MAX, at),
            Type::Map(key, item) => return self.map(value, key, *item, at),
            Type::Output => Ok(Value::Null),
            Type::Unsupported(_) if is_blank(&value) || value == "default" => Ok(Value::Null),
            Type::Unsupported(what) => return invalid(at, format!("{what} are not supported; remove the field")),
            Type::Text(text) => {
                self.patterns += usize::from(matches!(text, Text::Pattern) && !is_zero(&value));
                if self.patterns > PATTERNS_MAX {
                    return invalid(at, format!("an entry may have at most {PATTERNS_MAX} regular expressions"));
                }
                scalars::text(&value, text).map(Value::String)
            }
            Type::Bool => scalars::boolean(&value),
            Type::Integer(min, max) => scalars::integer(&value, min, max),
            Type::Weight => scalars::weight(&value),
            Type::Duration => scalars::duration(&value),
        };
        scalar.or_else(|expected| invalid(at, format!("invalid value {}; expected {expected}", describe(&value))))
    }

    fn object(&mut self, value: Value, fields: &[Field], expected: Type, at: &str) -> Result<Value, EntryError> {
        let mut object = Map::new();
        let mut seen = Vec::new();
        for (key, member) in members(value, at)? {
            let Some(field) = fields.iter().find(|field| is_spelling_of(field.name, &key)) else {
                if !matches!(expected, Type::Open(_)) {
                    return unknown_key(&key, fields, at);
                }
                insert_once(&mut object, key, member, at)?;
                continue;
            };
            let path = join(at, field.name);
            if seen.contains(&field.name) {
                return invalid(path, "is set twice; remove one");
            }
            seen.push(field.name);
            // Go's clients send the zero value of what they do not set.
            let member = if is_unset(&member, field) { Value::Null } else { self.value(member, field.value, &path)? };
            if !is_unset(&member, field) {
                object.insert(field.name.to_owned(), member);
            }
        }
        for field in fields.iter().filter(|field| field.zero == Zero::Shown) {
            object.entry(field.name).or_insert_with(|| zero_of(field.value));
        }
        Ok(object.into())
    }

    fn list(&mut self, value: Value, item: Type, items_max: usize, at: &str) -> Result<Value, EntryError> {
        let items = match value {
            Value::Array(items) => items,
            only => vec![only],
        };
        if items.len() > items_max {
            return invalid(at, format!("has {} items; at most {items_max} are allowed", items.len()));
        }
        items.into_iter().enumerate().map(|(index, value)| self.value(value, item, &format!("{at}[{index}]"))).collect()
    }

    fn map(&mut self, value: Value, keys: Text, item: Type, at: &str) -> Result<Value, EntryError> {
        let mut map = Map::new();
        for (key, member) in members(value, at)? {
            if let Err(expected) = scalars::text(&Value::from(key.as_str()), keys) {
                return invalid(at, format!("invalid key {}; expected {expected}", quoted(&key)));
            }
            if map.len() >= ITEMS_MAX {
                return invalid(at, format!("has more than {ITEMS_MAX} keys; remove some"));
            }
            let member = self.value(member, item, &join(at, &key))?;
            insert_once(&mut map, key, member, at)?;
        }
        Ok(map.into())
    }
}

/// The members of an object, or of several blocks that make up one.
fn members(value: Value, at: &str) -> Result<Vec<(String, Value)>, EntryError> {
    match value {
        Value::Object(object) => Ok(object.into_iter().collect()),
        Value::Array(blocks) if blocks.iter().all(Value::is_object) => {
            blocks.into_iter().try_fold(Vec::new(), |mut all, block| {
                all.extend(members(block, at)?);
                Ok(all)
            })
        }
        other => invalid(at, format!("invalid value {}; expected an object", describe(&other))),
    }
}

fn insert_once(object: &mut Map<String, Value>, key: String, member: Value, at: &str) -> Result<(), EntryError> {
    let path = join(at, &key);
    object.insert(key, member).map_or(Ok(()), |_| invalid(path, "is set twice; remove one"))
}

fn unknown_key(key: &str, fields: &[Field], at: &str) -> Result<Value, EntryError> {
    let settable = fields.iter().filter(|field| !matches!(field.value, Type::Output | Type::Unsupported(_)));
    Err(EntryError::UnknownField { field: join(at, key), known: settable.map(|field| field.name).collect() })
}

fn is_unset(value: &Value, field: &Field) -> bool {
    match (value, field.value) {
        (Value::Null, _) => true,
        // An empty block is there, as a pointer to it would be in Consul.
        (Value::Object(_), Type::Object(_)) => false,
        _ => field.zero != Zero::Kept && is_zero(value),
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(object) => object.is_empty(),
    }
}

fn is_blank(value: &Value) -> bool {
    value.as_object().map_or_else(|| is_zero(value), |object| object.values().all(is_blank))
}

fn zero_of(expected: Type) -> Value {
    match expected {
        Type::Text(_) => "".into(),
        Type::Bool => false.into(),
        Type::Integer(..) | Type::Weight => 0.into(),
        Type::Object(_) => Map::new().into(),
        _ => Value::Null,
    }
}

fn join(at: &str, key: &str) -> String {
    let is_plain = (1..=64).contains(&key.len()) && key.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'.');
    match (at, is_plain) {
        ("", true) => key.to_owned(),
        (_, true) => format!("{at}.{key}"),
        (_, false) => format!("{at}[{}]", quoted(key)),
    }
}

fn describe(value: &Value) -> String {
    match value {
        Value::String(text) => quoted(text),
        Value::Array(_) => "(a list, or a key that is set twice)".to_owned(),
        Value::Object(_) => "(an object)".to_owned(),
        other => other.to_string(),
    }
}
