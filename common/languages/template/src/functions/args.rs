//! Converts the arguments and results of functions.

use super::CallResult;
use crate::eval::context::{Context, EvalError};
use crate::eval::value::{Map, Value};
use std::sync::Arc;

/// The argument as text. Invalid UTF-8 is refused, because replacing it would corrupt binary data.
pub fn string(value: &Value) -> Result<&str, EvalError> {
    std::str::from_utf8(bytes(value)?)
        .map_err(|_| EvalError::new("invalid UTF-8; encode binary data with base64Encode"))
}

pub fn bytes(value: &Value) -> Result<&[u8], EvalError> {
    match value.plain() {
        Value::Text(text) => Ok(text),
        _ => Err(expected("a string", value)),
    }
}

pub fn int(value: &Value) -> Result<i64, EvalError> {
    match value {
        Value::Int(number) => Ok(*number),
        other => Err(expected("an integer", other)),
    }
}

/// A count or length.
pub fn unsigned(value: &Value) -> Result<usize, EvalError> {
    let number = int(value)?;
    usize::try_from(number).map_err(|_| EvalError(format!("expected a non-negative integer, found {number}")))
}

pub fn list(value: &Value) -> Result<&[Value], EvalError> {
    match value {
        Value::List(list) => Ok(list.items()),
        Value::Nil => Ok(&[]),
        other => Err(expected("a list", other)),
    }
}

pub fn map(value: &Value) -> Result<&Arc<Map>, EvalError> {
    match value {
        Value::Map(map) => Ok(map),
        other => Err(expected("a map", other)),
    }
}

pub fn field<'a>(value: &'a Value, name: &str) -> Result<&'a Value, EvalError> {
    let Value::Record(record) = value else { return Err(expected("the result of ls, tree or service", value)) };
    record.field(name).ok_or_else(|| EvalError(format!("{} has no field {name}", record.name)))
}

pub fn expected(what: &str, found: &Value) -> EvalError {
    EvalError(format!("expected {what}, found {}", found.kind()))
}

pub fn text(text: impl AsRef<[u8]>) -> CallResult {
    Ok(Value::text(text))
}

pub fn list_of(items: Vec<Value>) -> CallResult {
    Ok(Value::list(items)?)
}

/// Collects parts of a text, charging for each before it is copied.
pub fn texts(context: &mut Context<'_>, parts: &mut dyn Iterator<Item = &str>) -> Result<Vec<Value>, EvalError> {
    let mut items = Vec::new();
    for part in parts {
        context.budget.step(2)?;
        context.budget.allocate(part.len() + 32)?;
        items.push(Value::text(part));
    }
    Ok(items)
}
