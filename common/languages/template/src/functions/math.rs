//! Arithmetic. As in consul-template, the piped number is the last argument and the first operand:
//! `5 | subtract 2` is 3.

use super::args::{expected, string};
use super::{CallResult, Cost, Table};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;

pub const TABLES: &[Table] = &[
    (
        Cost::Constant,
        &[
            ("add", 2, 2, |_, args| two(args, i64::checked_add, |a, b| a + b)),
            ("subtract", 2, 2, |_, args| two(args, i64::checked_sub, |a, b| a - b)),
            ("multiply", 2, 2, |_, args| two(args, i64::checked_mul, |a, b| a * b)),
            ("divide", 2, 2, |_, args| two(args, i64::checked_div, |a, b| a / b)),
            ("modulo", 2, 2, modulo),
            ("minimum", 2, 2, |_, args| two(args, |a, b| Some(a.min(b)), f64::min)),
            ("maximum", 2, 2, |_, args| two(args, |a, b| Some(a.max(b)), f64::max)),
        ],
    ),
    (
        Cost::Scan,
        &[
            ("parseBool", 1, 1, parse_bool),
            ("parseFloat", 1, 1, |_, args| parsed(args, Value::Float(0.0), |text| parse_float(text).map(Value::Float))),
            ("parseInt", 1, 1, |_, args| parsed(args, Value::Int(0), |text| text.parse().ok().map(Value::Int))),
            ("parseUint", 1, 1, |_, args| {
                parsed(args, Value::Int(0), |text| {
                    text.parse().ok().filter(|number: &i64| *number >= 0).map(Value::Int)
                })
            }),
        ],
    ),
];

/// Calculates with two numbers. The result is an integer if both are, else a float. `a` is the last
/// argument.
fn two(args: &[Value], ints: fn(i64, i64) -> Option<i64>, floats: fn(f64, f64) -> f64) -> CallResult {
    let b = &args[0];
    let a = &args[1];
    match (a, b) {
        (Value::Int(_), Value::Int(0)) if ints(1, 0).is_none() => Err(EvalError::new("division by zero")),
        (Value::Int(a), Value::Int(b)) => {
            ints(*a, *b).map(Value::Int).ok_or_else(|| EvalError::new("integer overflow: the result exceeds 64 bits"))
        }
        _ => Ok(Value::Float(floats(float(a)?, float(b)?))),
    }
}

pub fn float(value: &Value) -> Result<f64, EvalError> {
    match value {
        #[expect(clippy::cast_precision_loss, reason = "as Go's float64(int) does")]
        Value::Int(number) => Ok(*number as f64),
        Value::Float(number) => Ok(*number),
        other => Err(expected("a number", other)),
    }
}

fn modulo(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    match (&args[1], &args[0]) {
        (Value::Int(_), Value::Int(0)) => Err(EvalError::new("division by zero")),
        (Value::Int(a), Value::Int(b)) => Ok(Value::Int(a.checked_rem(*b).unwrap_or(0))),
        (a, _) => Err(expected("integers", a)),
    }
}

/// A number that is too large is an error, not infinity.
fn parse_float(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite() || !text.contains(|c: char| c.is_ascii_digit()))
}

fn parse_bool(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    parsed(args, Value::Bool(false), |text| match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(Value::Bool(true)),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(Value::Bool(false)),
        _ => None,
    })
}

/// Parses a value. An empty text yields the zero value, because missing data appears as one.
fn parsed(args: &[Value], zero: Value, parse: fn(&str) -> Option<Value>) -> CallResult {
    let text = string(&args[0])?;
    if text.is_empty() {
        return Ok(zero);
    }
    parse(text).ok_or_else(|| EvalError::new(format!("{text:?} is not a {}", zero.kind())))
}
