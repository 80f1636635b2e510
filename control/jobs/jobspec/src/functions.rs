//! The functions of job files, without clock or randomness. Those that need the host are in `host`.

mod digests;
mod formats;
pub(crate) mod host;
mod networks;
pub(crate) mod patterns;
mod times;

use crate::budget::{BYTES_MAX, Budget};
use crate::eval::Value;
use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use ordered::{CollectMap, SharedSort};
use patterns::Patterns;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum length of a list generated from numbers.
const RANGE_MAX: f64 = 10_000.0;
/// Maximum number of parts when splitting a text.
const PARTS_MAX: usize = 100_000;

/// Functions that may build a result much larger than their arguments before they fail.
const AMPLIFYING: [&str; 7] =
    ["csvdecode", "format", "formatlist", "jsonencode", "setproduct", "yamldecode", "yamlencode"];

/// Functions whose results are sets.
pub(crate) const RETURNING_SETS: [&str; 6] =
    ["fileset", "setintersection", "setproduct", "setsubtract", "setunion", "toset"];

pub(crate) const NAMES: [&str; 85] = [
    "abs",
    "base64decode",
    "base64encode",
    "basename",
    "can",
    "ceil",
    "chomp",
    "chunklist",
    "cidrhost",
    "cidrnetmask",
    "cidrsubnet",
    "cidrsubnets",
    "coalesce",
    "coalescelist",
    "compact",
    "concat",
    "contains",
    "convert",
    "csvdecode",
    "dirname",
    "distinct",
    "element",
    "endswith",
    "flatten",
    "floor",
    "format",
    "formatdate",
    "formatlist",
    "indent",
    "index",
    "join",
    "jsondecode",
    "jsonencode",
    "keys",
    "length",
    "log",
    "lookup",
    "lower",
    "max",
    "md5",
    "merge",
    "min",
    "parseint",
    "pow",
    "range",
    "regex",
    "regex_replace",
    "regexall",
    "replace",
    "reverse",
    "setintersection",
    "setproduct",
    "setsubtract",
    "setunion",
    "sha1",
    "sha256",
    "sha512",
    "signum",
    "slice",
    "sort",
    "split",
    "startswith",
    "strlen",
    "strrev",
    "substr",
    "sum",
    "timeadd",
    "title",
    "tobool",
    "tolist",
    "tonumber",
    "toset",
    "tostring",
    "trim",
    "trimprefix",
    "trimspace",
    "trimsuffix",
    "try",
    "upper",
    "urlencode",
    "uuidv5",
    "values",
    "yamldecode",
    "yamlencode",
    "zipmap",
];

/// Calls a function; `None` if the arguments do not fit or the budget is exceeded. The result stays below
/// [`BYTES_MAX`].
pub(crate) fn call(name: &str, args: &[Value], patterns: &mut Patterns, budget: &mut Budget) -> Option<Value> {
    let size: usize = args.iter().map(Value::bytes).sum();
    let (per_call, per_byte) = work_of(name);
    budget.charge(per_call + size * per_byte).ok()?;
    if patterns::NAMES.contains(&name) {
        return patterns.apply(name, args, budget);
    }
    let result = apply(name, args);
    if result.is_none() && AMPLIFYING.contains(&name) {
        // The caller charges only for results, and `try` can repeat a call that fails.
        budget.charge(size.saturating_mul(size).min(BYTES_MAX) * 8).ok()?;
    }
    result
}

/// The work of a function for each call, and for each byte of its arguments. The benchmark `limits` checks these
/// figures.
fn work_of(name: &str) -> (usize, usize) {
    match name {
        // The reader builds a DFA first.
        "csvdecode" => (30_000, 16),
        "yamldecode" => (2000, 64),
        "formatdate" | "timeadd" => (2000, 16),
        "cidrhost" | "cidrnetmask" | "cidrsubnet" | "cidrsubnets" | "uuidv5" => (1000, 8),
        "md5" | "sha1" | "sha256" | "sha512" => (1000, 8),
        "formatlist" | "indent" | "replace" | "title" | "yamlencode" => (0, 16),
        _ => (0, 8),
    }
}

fn apply(name: &str, args: &[Value]) -> Option<Value> {
    text_function(name, args)
        .or_else(|| number_function(name, args))
        .or_else(|| list_function(name, args))
        .or_else(|| map_function(name, args))
        .or_else(|| conversion(name, args))
        .or_else(|| digests::apply(name, args))
        .or_else(|| networks::apply(name, args))
        .or_else(|| times::apply(name, args))
        .or_else(|| formats::apply(name, args))
}

fn text_function(name: &str, args: &[Value]) -> Option<Value> {
    match (name, args) {
        ("upper", [value]) => text(value.text()?.to_uppercase()),
        ("lower", [value]) => text(value.text()?.to_lowercase()),
        ("title", [value]) => text(title(&value.text()?)),
        ("trimspace", [value]) => text(value.text()?.trim()),
        ("chomp", [value]) => text(value.text()?.trim_end_matches(['\r', '\n'])),
        ("strrev" | "reverse", [value]) => text(value.text()?.chars().rev().collect::<String>()),
        ("strlen", [value]) => number(value.text()?.chars().count() as f64),
        ("trim", [value, cut]) => {
            let cut: BTreeSet<char> = cut.text()?.chars().collect();
            text(value.text()?.trim_matches(|character| cut.contains(&character)))
        }
        ("trimprefix", [value, cut]) => {
            let value = value.text()?;
            let cut = cut.text()?;
            text(value.strip_prefix(&cut).unwrap_or(&value))
        }
        ("trimsuffix", [value, cut]) => {
            let value = value.text()?;
            let cut = cut.text()?;
            text(value.strip_suffix(&cut).unwrap_or(&value))
        }
        ("startswith", [value, with]) => Some(Value::Bool(value.text()?.starts_with(&with.text()?))),
        ("endswith", [value, with]) => Some(Value::Bool(value.text()?.ends_with(&with.text()?))),
        ("substr", [value, from, count]) => substr(&value.text()?, from.number()?, count.number()?),
        ("join", [separator, lists @ ..]) => {
            let texts = concat_lists(lists)?.iter().map(Value::text).collect::<Option<Vec<String>>>()?;
            let separator = separator.text()?;
            let size = texts.iter().map(String::len).sum::<usize>() + separator.len().saturating_mul(texts.len());
            (size <= BYTES_MAX).then(|| Value::Text(texts.join(&separator)))
        }
        ("split", [separator, value]) => {
            let separator = separator.text()?;
            let value = value.text()?;
            if value.matches(&separator).count() > PARTS_MAX {
                return None;
            }
            Some(Value::List(value.split(&separator).map(|part| Value::Text(part.to_owned())).collect()))
        }
        ("replace", [value, from, to]) => replace(&value.text()?, &from.text()?, &to.text()?),
        ("indent", [spaces, value]) => {
            let spaces = spaces.number().filter(|spaces| (0.0..=1000.0).contains(spaces))? as usize;
            replace(&value.text()?, "\n", &format!("\n{}", " ".repeat(spaces)))
        }
        ("format", [format, values @ ..]) => self::format(&format.text()?, values).map(Value::Text),
        ("formatlist", [format, values @ ..]) => format_list(&format.text()?, values),
        ("base64encode", [value]) => text(BASE64.encode(value.text()?)),
        ("base64decode", [value]) => text(String::from_utf8(BASE64.decode(value.text()?).ok()?).ok()?),
        ("urlencode", [value]) => text(url_encoded(&value.text()?)),
        ("basename", [path]) => text(split_path(&path.text()?).1),
        ("dirname", [path]) => text(split_path(&path.text()?).0),
        _ => None,
    }
}

fn number_function(name: &str, args: &[Value]) -> Option<Value> {
    match (name, args) {
        ("abs", [value]) => number(value.number()?.abs()),
        ("ceil", [value]) => number(value.number()?.ceil()),
        ("floor", [value]) => number(value.number()?.floor()),
        ("signum", [value]) => number(value.number().map(|value| if value == 0.0 { 0.0 } else { value.signum() })?),
        ("log", [value, base]) => number(value.number()?.log(base.number()?)),
        ("pow", [value, power]) => number(value.number()?.powf(power.number()?)),
        ("max", [first, rest @ ..]) => fold_numbers(first, rest, f64::max),
        ("min", [first, rest @ ..]) => fold_numbers(first, rest, f64::min),
        ("sum", [Value::List(items)]) => {
            items.iter().try_fold(0.0, |sum, item| Some(sum + item.number()?)).and_then(number)
        }
        ("parseint", [value, base]) => {
            let base = base.number().filter(|base| base.fract() == 0.0 && (2.0..=36.0).contains(base))?;
            number(i64::from_str_radix(&value.text()?, base as u32).ok()? as f64)
        }
        ("range", [end]) => range(0.0, end.number()?, 1.0),
        ("range", [start, end]) => {
            let start = start.number()?;
            let end = end.number()?;
            range(start, end, if end < start { -1.0 } else { 1.0 })
        }
        ("range", [start, end, step]) => range(start.number()?, end.number()?, step.number()?),
        _ => None,
    }
}

fn list_function(name: &str, args: &[Value]) -> Option<Value> {
    match (name, args) {
        ("concat", lists) => concat_lists(lists).map(Value::List),
        ("length", [Value::List(items)]) => number(items.len() as f64),
        ("length", [Value::Map(fields)]) => number(fields.len() as f64),
        ("length", [Value::Text(text)]) => number(text.chars().count() as f64),
        ("coalesce", values) => values.iter().find(|value| **value != Value::Null).cloned(),
        ("coalescelist", lists) => {
            lists.iter().find(|list| matches!(list, Value::List(items) if !items.is_empty())).cloned()
        }
        ("compact", [Value::List(items)]) => {
            Some(Value::List(items.iter().filter(|item| !is_blank(item)).cloned().collect()))
        }
        ("contains", [Value::List(items), value]) => Some(Value::Bool(items.contains(value))),
        ("distinct", [Value::List(items)]) => Some(Value::List(distinct(items))),
        ("toset", [Value::List(items)]) => Some(set(items)),
        ("tolist", [Value::List(items)]) => Some(Value::List(items.clone())),
        ("element", [Value::List(items), at]) if !items.is_empty() => items.get(at.index()? % items.len()).cloned(),
        // As in Nomad, this returns the element at a position; Terraform's returns the position of an element.
        ("index", [Value::List(items), at]) => items.get(at.index()?).cloned(),
        ("flatten", [Value::List(items)]) => {
            let mut all = Vec::new();
            flatten(items, &mut all);
            Some(Value::List(all))
        }
        ("reverse", [Value::List(items)]) => Some(Value::List(items.iter().rev().cloned().collect())),
        ("slice", [Value::List(items), from, to]) => Some(Value::List(items.get(from.index()?..to.index()?)?.to_vec())),
        ("sort", [Value::List(items)]) => {
            let mut texts = items.iter().map(Value::text).collect::<Option<Vec<_>>>()?;
            texts.sort();
            Some(Value::List(texts.into_iter().map(Value::Text).collect()))
        }
        ("chunklist", [Value::List(items), size]) => {
            let size = size.number().filter(|size| *size >= 1.0 && size.fract() == 0.0)? as usize;
            Some(Value::List(items.chunks(size).map(|chunk| Value::List(chunk.to_vec())).collect()))
        }
        ("setunion", lists) => Some(set(&concat_lists(lists)?)),
        ("setintersection", [Value::List(first), rest @ ..]) => {
            let mut common = distinct(first);
            for list in rest {
                let members = if let Value::List(items) = list { identities(items) } else { BTreeSet::new() };
                common.retain(|item| members.contains(&identity(item)));
            }
            Some(set(&common))
        }
        ("setsubtract", [Value::List(first), Value::List(without)]) => {
            let without = identities(without);
            let kept: Vec<Value> = first.iter().filter(|item| !without.contains(&identity(item))).cloned().collect();
            Some(set(&kept))
        }
        ("setproduct", [Value::List(first), rest @ ..]) => set_product(first, rest),
        _ => None,
    }
}

fn map_function(name: &str, args: &[Value]) -> Option<Value> {
    match (name, args) {
        ("merge", maps) => {
            let mut merged = BTreeMap::new();
            for map in maps.iter().filter(|map| **map != Value::Null) {
                let Value::Map(fields) = map else { return None };
                merged.extend(fields.clone());
            }
            Some(Value::Map(merged))
        }
        ("keys", [Value::Map(fields)]) => Some(Value::List(fields.keys().cloned().map(Value::Text).collect())),
        ("values", [Value::Map(fields)]) => Some(Value::List(fields.values().cloned().collect())),
        ("lookup" | "index", [Value::Map(fields), key]) => fields.get(&key.text()?).cloned(),
        ("lookup", [Value::Map(fields), key, default]) => fields.get(&key.text()?).or(Some(default)).cloned(),
        ("contains", [Value::Map(fields), value]) => Some(Value::Bool(fields.values().any(|field| field == value))),
        ("zipmap", [Value::List(keys), Value::List(values)]) if keys.len() == values.len() => {
            let pairs = keys.iter().zip(values).map(|(key, value)| Some((key.text()?, value.clone())));
            pairs.collect::<Option<BTreeMap<_, _>>>().map(Value::Map)
        }
        _ => None,
    }
}

fn conversion(name: &str, args: &[Value]) -> Option<Value> {
    match (name, args) {
        ("tostring", [value]) => value.text().map(Value::Text),
        ("tonumber", [value]) => value.numeric(),
        ("tobool", [value]) => value.bool().map(Value::Bool),
        ("jsonencode", [value]) => bounded(to_json(value).to_string()),
        ("jsondecode", [value]) => serde_json::from_str(&value.text()?).ok().map(|json| from_json(&json)),
        _ => None,
    }
}

fn text(value: impl Into<String>) -> Option<Value> {
    Some(Value::Text(value.into()))
}

fn bounded(value: String) -> Option<Value> {
    (value.len() <= BYTES_MAX).then_some(Value::Text(value))
}

fn number(value: f64) -> Option<Value> {
    value.is_finite().then_some(Value::Number(value))
}

/// The directory and the last part of a path.
fn split_path(path: &str) -> (&str, &str) {
    match path.trim_end_matches('/').rsplit_once('/') {
        Some(("", name)) => ("/", name),
        Some((dir, name)) => (dir, name),
        None if path.is_empty() => (".", "."),
        None if path.starts_with('/') => ("/", "/"),
        None => (".", path.trim_end_matches('/')),
    }
}

fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Text(text) => text.is_empty(),
        _ => false,
    }
}

fn set_product(first: &[Value], rest: &[Value]) -> Option<Value> {
    if rest.iter().all(|list| matches!(list, Value::List(_))) && rest.contains(&Value::List(Vec::new())) {
        return Some(Value::List(Vec::new()));
    }
    let mut rows: Vec<Vec<Value>> = first.iter().map(|item| vec![item.clone()]).collect();
    // Shared by all lists, because each one copies the rows so far.
    let mut bytes_left = 2 * BYTES_MAX;
    for list in rest {
        let Value::List(items) = list else { return None };
        rows = product(&rows, items, &mut bytes_left)?;
    }
    Some(Value::List(rows.into_iter().map(Value::List).collect()))
}

/// Every row with every item at its end.
fn product(rows: &[Vec<Value>], items: &[Value], bytes_left: &mut usize) -> Option<Vec<Vec<Value>>> {
    let mut all = Vec::new();
    for (row, item) in rows.iter().flat_map(|row| items.iter().map(move |item| (row, item))) {
        *bytes_left = bytes_left.checked_sub(item.bytes() + row.iter().map(Value::bytes).sum::<usize>())?;
        all.push([row.as_slice(), std::slice::from_ref(item)].concat());
    }
    Some(all)
}

fn title(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut starts_word = true;
    for c in text.chars() {
        if starts_word {
            result.extend(c.to_uppercase());
        } else {
            result.push(c);
        }
        starts_word = !c.is_alphanumeric();
    }
    result
}

/// A negative count takes the rest; a negative start counts from the end.
fn substr(text: &str, from: f64, count: f64) -> Option<Value> {
    let chars: Vec<char> = text.chars().collect();
    let from = if from < 0.0 { chars.len() as f64 + from } else { from };
    let from = (from.max(0.0) as usize).min(chars.len());
    let rest = &chars[from..];
    let count = if count < 0.0 { rest.len() } else { (count as usize).min(rest.len()) };
    Some(Value::Text(rest[..count].iter().collect()))
}

/// Replaces all occurrences. An empty search text is rejected, because it would match everywhere.
fn replace(text: &str, from: &str, to: &str) -> Option<Value> {
    if from.is_empty() {
        return None;
    }
    let mut result = String::new();
    let mut copied = 0;
    for (at, _) in text.match_indices(from) {
        result.push_str(&text[copied..at]);
        result.push_str(to);
        copied = at + from.len();
        if result.len() > BYTES_MAX {
            return None;
        }
    }
    bounded(result + &text[copied..])
}

fn range(start: f64, end: f64, step: f64) -> Option<Value> {
    let steps = ((end - start) / step).ceil();
    if step == 0.0 || !steps.is_finite() || steps > RANGE_MAX {
        return None;
    }
    let steps = steps.max(0.0) as u32;
    Some(Value::List((0..steps).map(|at| Value::Number(start + f64::from(at) * step)).collect()))
}

fn fold_numbers(first: &Value, rest: &[Value], choose: fn(f64, f64) -> f64) -> Option<Value> {
    rest.iter().try_fold(first.number()?, |best, value| Some(choose(best, value.number()?))).map(Value::Number)
}

fn concat_lists(lists: &[Value]) -> Option<Vec<Value>> {
    let mut all = Vec::new();
    for list in lists {
        let Value::List(items) = list else { return None };
        all.extend(items.iter().cloned());
    }
    Some(all)
}

fn flatten(items: &[Value], all: &mut Vec<Value>) {
    for item in items {
        match item {
            Value::List(inner) => flatten(inner, all),
            other => all.push(other.clone()),
        }
    }
}

/// Removes duplicates, keeping the order of first appearance.
fn distinct(items: &[Value]) -> Vec<Value> {
    let mut seen = BTreeSet::new();
    let mut kept = Vec::new();
    for item in items {
        if seen.insert(identity(item)) {
            kept.push(item.clone());
        }
    }
    kept
}

/// A key that equal values share.
fn identity(value: &Value) -> String {
    to_json(value).to_string()
}

fn identities(items: &[Value]) -> BTreeSet<String> {
    items.iter().map(identity).collect()
}

/// A set: without duplicates, and in the order in which HCL goes through sets.
pub(crate) fn set(items: &[Value]) -> Value {
    let mut keyed = Vec::new();
    for item in distinct(items) {
        // Numbers come first, by value; the others follow by their text.
        let number = match &item {
            Value::Text(_) => f64::INFINITY,
            other => other.number().unwrap_or(f64::INFINITY),
        };
        keyed.push((number, text_or_json(&item), item));
    }
    keyed.shared_sort_by(|a, b| a.0.total_cmp(&b.0).then_with(|| a.1.cmp(&b.1)));
    Value::List(keyed.into_iter().map(|(_, _, item)| item).collect())
}

fn text_or_json(value: &Value) -> String {
    value.text().unwrap_or_else(|| to_json(value).to_string())
}

/// Formats with Go's verbs: `%s %v %q %d %f %t %x %%`, with width and precision for numbers.
fn format(format: &str, values: &[Value]) -> Option<String> {
    let mut values = values.iter();
    let mut result = String::new();
    let mut rest = format;
    while let Some(at) = rest.find('%') {
        result.push_str(&rest[..at]);
        let (flags, verb, after) = verb(&rest[at + 1..])?;
        rest = after;
        if verb == '%' {
            result.push('%');
            continue;
        }
        result.push_str(&format_verb(flags, verb, values.next()?)?);
        if result.len() > BYTES_MAX {
            return None;
        }
    }
    result.push_str(rest);
    values.next().is_none().then_some(result)
}

fn verb(text: &str) -> Option<(&str, char, &str)> {
    let end = text.find(|c: char| !(c.is_ascii_digit() || matches!(c, '.' | '-' | '+' | '0' | ' ')))?;
    let verb = text[end..].chars().next()?;
    Some((&text[..end], verb, &text[end + verb.len_utf8()..]))
}

fn format_verb(flags: &str, verb: char, value: &Value) -> Option<String> {
    let (width, precision) = match flags.split_once('.') {
        Some((width, "")) => (width, Some(0)),
        Some((width, digits)) => (width, Some(parse_at_most(digits, 100)?)),
        None => (flags, None),
    };
    let mut plain = match verb {
        's' => truncate(value.text()?, precision),
        'v' => text_or_json(value),
        'q' => serde_json::Value::from(truncate(value.text()?, precision)).to_string(),
        't' => value.bool()?.to_string(),
        'd' if matches!(value, Value::BigInt(_)) => value.text()?,
        'd' => format!("{:.0}", value.number().filter(|number| number.fract() == 0.0)?),
        'x' => format!("{:x}", value.number().filter(|number| number.fract() == 0.0 && *number >= 0.0)? as u64),
        'f' => format!("{:.*}", precision.unwrap_or(6), value.number()?),
        _ => return None,
    };

    // An integer's precision is its least number of digits.
    if let ('d' | 'x', Some(least)) = (verb, precision) {
        let start = usize::from(plain.starts_with('-'));
        plain.insert_str(start, &"0".repeat(least.saturating_sub(plain.len() - start)));
    }

    // Add the sign, and pad to the width.
    let digits = width.trim_start_matches(['-', '+', '0', ' ']);
    let marks = &width[..width.len() - digits.len()];
    let width = if digits.is_empty() { 0 } else { parse_at_most(digits, 1000)? };
    let is_signed = matches!(verb, 'd' | 'f');
    let (sign, plain) = match plain.strip_prefix('-') {
        Some(digits) if is_signed => ("-", digits),
        None if is_signed && marks.contains('+') => ("+", plain.as_str()),
        _ => ("", plain.as_str()),
    };
    let whole = format!("{sign}{plain}");
    Some(match (marks.contains('-'), marks.contains('0')) {
        (true, _) => format!("{whole:<width$}"),
        (false, true) => format!("{sign}{}{plain}", "0".repeat(width.saturating_sub(whole.chars().count()))),
        (false, false) => format!("{whole:>width$}"),
    })
}

/// A string's precision is its greatest number of characters. As in Nomad, zero is no limit.
fn truncate(text: String, precision: Option<usize>) -> String {
    match precision {
        None | Some(0) => text,
        Some(most) => text.chars().take(most).collect(),
    }
}

fn parse_at_most(digits: &str, max: usize) -> Option<usize> {
    digits.parse().ok().filter(|number| *number <= max)
}

fn format_list(text: &str, values: &[Value]) -> Option<Value> {
    // All lists must have the same length. Any other value is repeated in each row.
    let mut lengths = BTreeSet::new();
    for value in values {
        if let Value::List(items) = value {
            lengths.insert(items.len());
        }
    }
    if lengths.len() > 1 {
        return None;
    }
    let count = lengths.first().copied().unwrap_or(1);

    let mut rows = Vec::new();
    let mut bytes_left = BYTES_MAX;
    for at in 0..count {
        let mut args = Vec::new();
        for value in values {
            args.push(match value {
                Value::List(items) => items.get(at)?.clone(),
                other => other.clone(),
            });
        }
        let row = Value::Text(format(text, &args)?);
        bytes_left = bytes_left.checked_sub(row.bytes())?;
        rows.push(row);
    }
    Some(Value::List(rows))
}

fn url_encoded(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~');
    let mut result = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b' ' => result.push('+'),
            byte if plain(byte) => result.push(char::from(byte)),
            byte => {
                result.push('%');
                result.push_str(&hex::encode_upper([byte]));
            }
        }
    }
    result
}

pub(crate) fn to_json(value: &Value) -> serde_json::Value {
    match value {
        Value::Null => serde_json::Value::Null,
        Value::Bool(value) => (*value).into(),
        Value::Number(value) if value.fract() == 0.0 && value.abs() < 9e15 => (*value as i64).into(),
        Value::Number(value) => (*value).into(),
        Value::BigInt(value) => {
            serde_json::Number::from_i128(*value).map_or_else(|| (*value as f64).into(), serde_json::Value::Number)
        }
        Value::Text(text) => text.as_str().into(),
        Value::List(items) => items.iter().map(to_json).collect(),
        Value::Map(fields) => {
            serde_json::Value::Object(fields.iter().map(|(key, value)| (key.clone(), to_json(value))).collect())
        }
    }
}

pub(crate) fn from_json(json: &serde_json::Value) -> Value {
    match json {
        serde_json::Value::Null => Value::Null,
        serde_json::Value::Bool(value) => Value::Bool(*value),
        serde_json::Value::Number(number) => Value::parse_number(&number.to_string()).unwrap_or(Value::Null),
        serde_json::Value::String(text) => Value::Text(text.clone()),
        serde_json::Value::Array(items) => Value::List(items.iter().map(from_json).collect()),
        serde_json::Value::Object(fields) => {
            Value::Map(fields.iter().map(|(key, value)| (key.clone(), from_json(value))).collect_map())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(name: &str, args: &[Value]) -> Option<Value> {
        call(name, args, &mut Patterns::default(), &mut Budget::default())
    }

    fn t(text: &str) -> Value {
        Value::Text(text.to_owned())
    }

    fn n(value: f64) -> Value {
        Value::Number(value)
    }

    fn l(items: &[Value]) -> Value {
        Value::List(items.to_vec())
    }

    #[track_caller]
    fn check(name: &str, args: &[Value], expected: Value) {
        assert!(NAMES.contains(&name), "{name}");
        assert_eq!(apply(name, args), Some(expected), "{name}");
    }

    #[test]
    fn texts() {
        check("title", &[t("hello big world")], t("Hello Big World"));
        check("trim", &[t("--a--"), t("-")], t("a"));
        check("trimprefix", &[t("v1.2"), t("v")], t("1.2"));
        check("substr", &[t("hello"), n(1.0), n(3.0)], t("ell"));
        check("substr", &[t("hello"), n(-2.0), n(-1.0)], t("lo"));
        check("replace", &[t("/v1/api/x"), t("/api/"), t("/")], t("/v1/x"));
        check("regex_replace", &[t("a-b-c"), t("[bc]"), t("x")], t("a-x-x"));
        check("regexall", &[t("(.)=(.)"), t("a=1 b=2")], l(&[l(&[t("a"), t("1")]), l(&[t("b"), t("2")])]));
        check("reverse", &[t("abc")], t("cba"));
        check("regex", &[t("(?P<major>[0-9]+)\\.([0-9]+)"), t("v12.3")], l(&[t("12"), t("3")]));
        check("regex", &[t("[0-9]+"), t("v12.3")], t("12"));
        check("regex_replace", &[t("für {a}"), t("\\w|{"), t("")], t("ü }"));
        check("indent", &[n(2.0), t("a\nb")], t("a\n  b"));
        check("base64decode", &[t("aGk=")], t("hi"));
        check("urlencode", &[t("a b/ü")], t("a+b%2F%C3%BC"));
        assert_eq!(apply("replace", &[t("aaa"), t(""), t("x")]), None);
    }

    #[test]
    fn hashes_addresses_and_times() {
        check("md5", &[t("a")], t("0cc175b9c0f1b6a831c399e269772661"));
        check("sha1", &[t("a")], t("86f7e437faa5a7fce15d1ddcb9eaeaea377667b8"));
        check("uuidv5", &[t("dns"), t("www.example.com")], t("2ed6657d-e927-568b-95e1-2665a8aea6a2"));
        check("cidrhost", &[t("10.12.127.0/20"), n(268.0)], t("10.12.113.12"));
        check("cidrhost", &[t("10.0.0.0/24"), n(-2.0)], t("10.0.0.254"));
        check("cidrhost", &[t("fd00::/64"), n(34.0)], t("fd00::22"));
        check("cidrnetmask", &[t("172.16.0.0/12")], t("255.240.0.0"));
        check("cidrsubnet", &[t("172.16.0.0/12"), n(4.0), n(2.0)], t("172.18.0.0/16"));
        check("cidrsubnets", &[t("10.1.0.0/16"), n(4.0), n(8.0)], l(&[t("10.1.0.0/20"), t("10.1.16.0/24")]));
        for invalid in [[n(8.0), n(256.0)], [n(25.0), n(0.0)], [n(-1.0), n(0.0)]] {
            assert_eq!(apply("cidrsubnet", &[&[t("10.0.0.0/8")], &invalid[..]].concat()), None, "{invalid:?}");
        }
        let time = t("2018-01-02T23:12:01+01:00");
        check(
            "formatdate",
            &[t("EEE, D MMM YYYY 'at' H:mm aa ZZZ"), time.clone()],
            t("Tue, 2 Jan 2018 at 11:12 pm +0100"),
        );
        check("timeadd", &[time.clone(), t("-1h30m")], t("2018-01-02T21:42:01+01:00"));
        check("timeadd", &[t("2017-11-22T00:00:00Z"), t("10m")], t("2017-11-22T00:10:00Z"));
        assert_eq!(apply("formatdate", &[t("YYYYY"), time]), None);
    }

    #[test]
    fn yaml_and_csv() {
        let fields = |pairs: &[(&str, Value)]| {
            Value::Map(pairs.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect())
        };
        let inner = fields(&[("b", l(&[n(1.0), fields(&[("c", t("true")), ("d", Value::Null)])])), ("e", l(&[]))]);
        let whole = fields(&[("a", inner)]);
        let written = "\"a\":\n  \"b\":\n    - 1\n    - \"c\": \"true\"\n      \"d\": null\n  \"e\": []\n";
        check("yamlencode", std::slice::from_ref(&whole), t(written));
        check("yamldecode", &[t(written)], whole);
        assert_eq!(apply("yamldecode", &[t("a: b: c")]), None);
        let rows = l(&[fields(&[("a", t("1")), ("b", t("x,\ny"))]), fields(&[("a", t("2")), ("b", t(""))])]);
        check("csvdecode", &[t("a,b\n1,\"x,\ny\"\n2,\n")], rows);
    }

    #[test]
    fn formats_follow_gos_verbs() {
        check(
            "format",
            &[
                t("%s-%03d|%-4s|%.2f|%q|%%|%t|%v"),
                t("a"),
                n(7.0),
                t("b"),
                n(1.5),
                t("c"),
                Value::Bool(true),
                l(&[n(1.0)]),
            ],
            t("a-007|b   |1.50|\"c\"|%|true|[1]"),
        );
        check(
            "format",
            &[t("%+d %+.1f %05d %+05d|%-+4d|"), n(7.0), n(-1.5), n(-7.0), n(7.0), n(7.0)],
            t("+7 -1.5 -0007 +0007|+7  |"),
        );
        check("format", &[t("%5.2s|%.2q|%.0s"), t("äbcdef"), t("abcdef"), t("abc")], t("   äb|\"ab\"|abc"));
        check("format", &[t("%.f %.3d %.3d"), n(2.6), n(5.0), n(-5.0)], t("3 005 -005"));
        check("formatlist", &[t("%s:%d"), l(&[t("a"), t("b")]), n(80.0)], l(&[t("a:80"), t("b:80")]));
        for invalid in [&[t("%d"), t("x")][..], &[t("%s")], &[t("a"), t("b")], &[t("%1000000s"), t("a")], &[t("%")]] {
            assert_eq!(apply("format", invalid), None, "{invalid:?}");
        }
    }

    #[test]
    fn lists_and_maps() {
        check("coalesce", &[Value::Null, t(""), t("x")], t(""));
        check("reverse", &[l(&[n(1.0), n(2.0)])], l(&[n(2.0), n(1.0)]));
        check("flatten", &[l(&[l(&[n(1.0), l(&[n(2.0)])]), n(3.0)])], l(&[n(1.0), n(2.0), n(3.0)]));
        check("distinct", &[l(&[t("b"), t("a"), t("b")])], l(&[t("b"), t("a")]));
        check("element", &[l(&[t("a"), t("b")]), n(3.0)], t("b"));
        check("index", &[l(&[n(5.0), n(1.0)]), n(1.0)], n(1.0));
        check("index", &[l(&[t("a"), t("b")]), n(0.0)], t("a"));
        check("slice", &[l(&[n(1.0), n(2.0), n(3.0)]), n(1.0), n(3.0)], l(&[n(2.0), n(3.0)]));
        check("range", &[n(3.0)], l(&[n(0.0), n(1.0), n(2.0)]));
        check("range", &[n(3.0), n(0.0), n(-2.0)], l(&[n(3.0), n(1.0)]));
        check("chunklist", &[l(&[n(1.0), n(2.0), n(3.0)]), n(2.0)], l(&[l(&[n(1.0), n(2.0)]), l(&[n(3.0)])]));
        check("setintersection", &[l(&[n(1.0), n(2.0)]), l(&[n(2.0)])], l(&[n(2.0)]));
        check("toset", &[l(&[t("b"), t("a b"), t("a"), t("b")])], l(&[t("a"), t("a b"), t("b")]));
        check("setunion", &[l(&[n(10.0), n(9.0)]), l(&[n(-1.0)])], l(&[n(-1.0), n(9.0), n(10.0)]));
        let [shorter, longer] = [90_000_000_000_000_000, 100_000_000_000_000_000].map(Value::BigInt);
        check("toset", &[l(&[longer.clone(), shorter.clone(), n(1.0)])], l(&[n(1.0), shorter, longer]));
        let map = Value::Map(BTreeMap::from([("a".to_owned(), n(1.0)), ("b".to_owned(), n(2.0))]));
        check("merge", &[Value::Null, map.clone()], map.clone());
        check("keys", std::slice::from_ref(&map), l(&[t("a"), t("b")]));
        check("lookup", &[map.clone(), t("c"), t("none")], t("none"));
        check("setproduct", &[l(&[t("a"), t("b")]), l(&[n(1.0)])], l(&[l(&[t("a"), n(1.0)]), l(&[t("b"), n(1.0)])]));
        for (path, dir, name) in [("a/b/", "a", "b"), ("/a", "/", "a"), ("a", ".", "a"), ("/", "/", "/")] {
            check("dirname", &[t(path)], t(dir));
            check("basename", &[t(path)], t(name));
        }
        check("zipmap", &[l(&[t("a"), t("b")]), l(&[n(1.0), n(2.0)])], map.clone());
        check("jsonencode", std::slice::from_ref(&map), t("{\"a\":1,\"b\":2}"));
        check("jsondecode", &[t("{\"a\": 1, \"b\": 2}")], map);
        for hostile in [[n(0.0), n(1e12), n(1.0)], [n(0.0), n(1.0), n(0.0)], [n(0.0), n(1.0), n(1e-12)]] {
            assert_eq!(apply("range", &hostile), None);
        }
    }
}
