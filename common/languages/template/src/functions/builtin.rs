//! The functions of Go's `text/template` itself: comparison, logic, indexing, printing and escaping.

use super::args::{expected, int, string};
use super::{CallResult, Cost, MANY, Table};
use crate::eval::context::{Context, EvalError};
use crate::eval::format;
use crate::eval::value::Value;
use std::cmp::Ordering;

pub const TABLES: &[Table] = &[
    (
        Cost::Constant,
        &[
            ("and", 1, MANY, interpreted),
            ("or", 1, MANY, interpreted),
            ("executeTemplate", 1, 2, interpreted),
            ("eq", 1, MANY, eq),
            ("ne", 2, 2, |c, args| Ok(Value::Bool(!eq(c, args)?.is_true()))),
            ("lt", 2, 2, |_, args| Ok(Value::Bool(order(&args[0], &args[1])? == Ordering::Less))),
            ("le", 2, 2, |_, args| Ok(Value::Bool(order(&args[0], &args[1])? != Ordering::Greater && !is_nan(args)))),
            ("gt", 2, 2, |_, args| Ok(Value::Bool(order(&args[0], &args[1])? == Ordering::Greater && !is_nan(args)))),
            ("ge", 2, 2, |_, args| Ok(Value::Bool(order(&args[0], &args[1])? != Ordering::Less && !is_nan(args)))),
            ("not", 1, 1, not),
            ("len", 1, 1, len),
            ("index", 1, MANY, index),
            ("slice", 1, 4, slice),
        ],
    ),
    (
        Cost::Deep,
        &[
            ("print", 0, MANY, |_, args| Ok(Value::text(format::sprint(args)))),
            ("println", 0, MANY, println),
            ("printf", 1, MANY, |c, args| {
                Ok(Value::text(format::sprintf(&mut c.budget, string(&args[0])?, &args[1..])?))
            }),
        ],
    ),
    (
        Cost::Scan,
        &[
            ("html", 0, MANY, |c, args| escaped(c, args, |text| html(&String::from_utf8_lossy(text)))),
            ("js", 0, MANY, |c, args| escaped(c, args, |text| js(&String::from_utf8_lossy(text)))),
            ("urlquery", 0, MANY, |c, args| escaped(c, args, urlquery)),
        ],
    ),
];

/// The entry of functions that the interpreter evaluates itself, because they skip arguments or execute templates.
fn interpreted(_: &mut Context<'_>, _: &[Value]) -> CallResult {
    Err(EvalError::new("cannot be called here"))
}

fn not(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    Ok(Value::Bool(!args[0].is_true()))
}

fn eq(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let [first, others @ ..] = args else { return Err(EvalError::new("missing argument for comparison")) };
    if others.is_empty() {
        return Err(EvalError::new("missing argument for comparison"));
    }
    for other in others {
        if same(first, other)? {
            return Ok(Value::Bool(true));
        }
    }
    Ok(Value::Bool(false))
}

fn same(left: &Value, right: &Value) -> Result<bool, EvalError> {
    match (left.plain(), right.plain()) {
        (Value::Nil, Value::Nil) => Ok(true),
        (Value::Nil, _) | (_, Value::Nil) => Ok(false),
        (Value::Bool(left), Value::Bool(right)) => Ok(left == right),
        (Value::Int(left), Value::Int(right)) => Ok(left == right),
        (Value::Float(left), Value::Float(right)) => Ok(left == right),
        (Value::Text(left), Value::Text(right)) => Ok(left == right),
        (left, right) => {
            Err(EvalError::new(format!("incompatible types for comparison: {} and {}", left.kind(), right.kind())))
        }
    }
}

fn order(left: &Value, right: &Value) -> Result<Ordering, EvalError> {
    match (left.plain(), right.plain()) {
        (Value::Int(left), Value::Int(right)) => Ok(left.cmp(right)),
        (Value::Float(left), Value::Float(right)) => Ok(left.partial_cmp(right).unwrap_or(Ordering::Equal)),
        (Value::Text(left), Value::Text(right)) => Ok(left.cmp(right)),
        (left, right) => {
            Err(EvalError::new(format!("incompatible types for comparison: {} and {}", left.kind(), right.kind())))
        }
    }
}

fn is_nan(args: &[Value]) -> bool {
    args.iter().any(|arg| matches!(arg, Value::Float(number) if number.is_nan()))
}

fn len(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let count = match args[0].plain() {
        Value::Text(text) => text.len(),
        Value::List(list) => list.items().len(),
        Value::Map(map) => map.entries().len(),
        other => return Err(expected("a string, list or map", other)),
    };
    Ok(Value::Int(i64::try_from(count).unwrap_or(i64::MAX)))
}

fn index(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut value = args[0].clone();
    for key in &args[1..] {
        context.budget.step(2)?;
        if let (Value::Map(map), Ok(name)) = (value.plain(), string(key))
            && map.get(name).is_none()
        {
            context.note_absent_key(name);
        }
        value = element(&value, key)?;
    }
    Ok(value)
}

fn element(value: &Value, key: &Value) -> CallResult {
    match value.plain() {
        Value::List(list) => Ok(list.items()[index_below(list.items().len(), key)?].clone()),
        Value::Text(text) => Ok(Value::Int(i64::from(text[index_below(text.len(), key)?]))),
        Value::Map(map) if map.has_integer_keys() => Ok(map.get(&int(key)?.to_string()).unwrap_or(Value::Nil)),
        // As in Go, a missing key is no error here, whatever `error_on_missing_key` says.
        Value::Map(map) => Ok(map.get(string(key)?).unwrap_or_else(|| map.absent())),
        Value::Nil => Err(EvalError::new("index of nil")),
        other => Err(EvalError::new(format!("can't index a {}", other.kind()))),
    }
}

fn index_below(length: usize, key: &Value) -> Result<usize, EvalError> {
    let index = int(key)?;
    match usize::try_from(index) {
        Ok(index) if index < length => Ok(index),
        _ => Err(EvalError::new(format!("index out of range: {index}"))),
    }
}

fn slice(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let length = match args[0].plain() {
        Value::Text(text) => text.len(),
        Value::List(list) => list.items().len(),
        other => return Err(EvalError::new(format!("can't slice a {}", other.kind()))),
    };
    if matches!(args[0], Value::Text(_)) && args.len() == 4 {
        return Err(EvalError::new("cannot slice a string with three indexes"));
    }
    let mut bounds = [0, length, length];
    for (slot, arg) in bounds.iter_mut().zip(&args[1..]) {
        let index = int(arg)?;
        let found = usize::try_from(index).ok().filter(|index| *index <= length);
        *slot = found.ok_or_else(|| EvalError::new(format!("index out of range: {index}")))?;
    }
    let [from, to, _] = bounds;
    if from > to {
        return Err(EvalError::new(format!("invalid slice index: {from} > {to}")));
    }
    match args[0].plain() {
        Value::Text(text) => Ok(Value::text(&text[from..to])),
        Value::List(list) => Ok(Value::list(list.items()[from..to].to_vec())?),
        _ => Err(EvalError::new("cannot be sliced")),
    }
}

fn println(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let shown: Vec<Vec<u8>> = args.iter().map(Value::show_nested).collect();
    Ok(Value::text([shown.join(&b' '), b"\n".to_vec()].concat()))
}

/// Applies an escaping function, which may format a number for each byte.
fn escaped(context: &mut Context<'_>, args: &[Value], escape: fn(&[u8]) -> String) -> CallResult {
    let plain = format::sprint(args);
    context.budget.step(plain.len() * 2)?;
    Ok(Value::text(escape(&plain)))
}

fn html(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '\0' => out.push(char::REPLACEMENT_CHARACTER),
            c => out.push(c),
        }
    }
    out
}

fn js(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\'' => out.push_str("\\'"),
            '"' => out.push_str("\\\""),
            '<' | '>' | '&' | '=' => out.push_str(&format!("\\u{:04X}", u32::from(c))),
            c if u32::from(c) < 0x20 => out.push_str(&format!("\\u{:04X}", u32::from(c))),
            c if c.is_ascii() || format::is_printable(c) => out.push(c),
            c => out.push_str(&format!("\\u{:04X}", u32::from(c))),
        }
    }
    out
}

fn urlquery(text: &[u8]) -> String {
    let mut out = String::with_capacity(text.len());
    for &byte in text {
        match byte {
            b' ' => out.push('+'),
            b'-' | b'_' | b'.' | b'~' => out.push(char::from(byte)),
            byte if byte.is_ascii_alphanumeric() => out.push(char::from(byte)),
            byte => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}
