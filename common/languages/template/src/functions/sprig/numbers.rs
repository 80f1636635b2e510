//! Conversions to numbers, arithmetic and sequences. The arithmetic functions convert their arguments.

use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{int, list, string};
use crate::functions::collections::sequence;
use crate::functions::{CallResult, Cost, MANY, Table, math, text};
use crate::syntax::literal;

pub const TABLES: &[Table] = &[(
    Cost::Scan,
    &[
        ("int", 1, 1, |_, args| Ok(Value::Int(to_int(&args[0])))),
        ("int64", 1, 1, |_, args| Ok(Value::Int(to_int(&args[0])))),
        ("atoi", 1, 1, |_, args| Ok(Value::Int(string(&args[0])?.parse().unwrap_or(0)))),
        ("float64", 1, 1, |_, args| Ok(Value::Float(to_float(&args[0])))),
        ("toDecimal", 1, 1, |_, args| {
            Ok(Value::Int(i64::from_str_radix(&String::from_utf8_lossy(&args[0].show_nested()), 8).unwrap_or(0)))
        }),
        ("add", 0, MANY, |_, args| integers(&Value::Int(0), args, i64::checked_add)),
        ("add1", 1, 1, |_, args| integers(&Value::Int(1), args, i64::checked_add)),
        ("sub", 2, 2, |_, args| integers(&args[0], &args[1..], i64::checked_sub)),
        ("mul", 1, MANY, |_, args| integers(&args[0], &args[1..], i64::checked_mul)),
        ("div", 2, 2, |_, args| integers(&args[0], &args[1..], i64::checked_div)),
        ("mod", 2, 2, |_, args| integers(&args[0], &args[1..], i64::checked_rem)),
        ("max", 1, MANY, |_, args| integers(&args[0], args, |a, b| Some(a.max(b)))),
        ("min", 1, MANY, |_, args| integers(&args[0], args, |a, b| Some(a.min(b)))),
        ("addf", 0, MANY, |c, args| decimals(c, &Value::Int(0), args, Decimal::add, |a, b| a + b)),
        ("add1f", 1, 1, |c, args| decimals(c, &Value::Int(1), args, Decimal::add, |a, b| a + b)),
        ("subf", 1, MANY, |c, args| decimals(c, &args[0], &args[1..], Decimal::subtract, |a, b| a - b)),
        ("mulf", 1, MANY, |c, args| decimals(c, &args[0], &args[1..], Decimal::multiply, |a, b| a * b)),
        ("divf", 1, MANY, |c, args| decimals(c, &args[0], &args[1..], Decimal::divide, |a, b| a / b)),
        ("maxf", 1, MANY, |_, args| Ok(Value::Float(args.iter().map(to_float).fold(f64::NEG_INFINITY, f64::max)))),
        ("minf", 1, MANY, |_, args| Ok(Value::Float(args.iter().map(to_float).fold(f64::INFINITY, f64::min)))),
        ("ceil", 1, 1, |_, args| Ok(Value::Float(to_float(&args[0]).ceil()))),
        ("floor", 1, 1, |_, args| Ok(Value::Float(to_float(&args[0]).floor()))),
        ("round", 2, 3, round),
        ("until", 1, 1, |c, args| sequence(c, 0, int(&args[0])?, int(&args[0])?.signum())),
        ("untilStep", 3, 3, |c, args| sequence(c, int(&args[0])?, int(&args[1])?, int(&args[2])?)),
        ("seq", 0, 3, seq),
    ],
)];

/// Text is parsed like an integer literal, so `010` is 8. It may end with `.0`.
fn to_int(value: &Value) -> i64 {
    match value {
        Value::Int(number) => *number,
        Value::Float(number) => *number as i64,
        Value::Bool(truth) => i64::from(*truth),
        other => {
            let text = string(other).unwrap_or_default().trim();
            literal::signed_integer(text.trim_end_matches('0').strip_suffix('.').unwrap_or(text)).unwrap_or(0)
        }
    }
}

fn to_float(value: &Value) -> f64 {
    match value {
        Value::Bool(truth) => f64::from(*truth),
        other => math::float(other).ok().or_else(|| string(other).ok()?.parse().ok()).unwrap_or(0.0),
    }
}

fn integers(first: &Value, rest: &[Value], operation: fn(i64, i64) -> Option<i64>) -> CallResult {
    let apply = |a, b| match operation(a, b) {
        Some(result) => Ok(result),
        None if b == 0 => Err(EvalError::new("division by zero")),
        None => Err(EvalError::new("integer overflow: the result exceeds 64 bits")),
    };
    rest.iter().map(to_int).try_fold(to_int(first), apply).map(Value::Int)
}

/// Calculates in decimal, so that 0.1 + 0.2 is 0.3. Falls back to `binary` where 38 digits are not enough.
fn decimals(
    context: &mut Context<'_>,
    first: &Value,
    rest: &[Value],
    decimal: fn(Decimal, Decimal) -> Option<Decimal>,
    binary: fn(f64, f64) -> f64,
) -> CallResult {
    context.budget.step(20 * (rest.len() + 1))?;
    let first = to_float(first);
    let mut rest = rest.iter().map(to_float);
    let exact = Decimal::of(first).and_then(|first| rest.clone().try_fold(first, |a, b| decimal(a, Decimal::of(b)?)));
    match exact.and_then(Decimal::to_float).unwrap_or_else(|| rest.by_ref().fold(first, binary)) {
        result if result.is_finite() => Ok(Value::Float(result)),
        _ => Err(EvalError::new("division by zero, or a result that is too large")),
    }
}

/// `digits` × 10^`exponent`.
#[derive(Clone, Copy)]
struct Decimal {
    digits: i128,
    exponent: i64,
}

impl Decimal {
    /// The number of decimal places that a quotient is rounded to.
    const QUOTIENT_PLACES: i64 = 16;

    fn of(number: f64) -> Option<Self> {
        let text = format!("{number:e}");
        let (mantissa, exponent) = text.split_once('e')?;
        let places = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len() as i64);
        Some(Self { digits: mantissa.replace('.', "").parse().ok()?, exponent: exponent.parse::<i64>().ok()? - places })
    }

    fn to_float(self) -> Option<f64> {
        format!("{}e{}", self.digits, self.exponent).parse().ok()
    }

    /// The digits for a smaller exponent.
    fn scaled(self, exponent: i64) -> Option<i128> {
        self.digits.checked_mul(10_i128.checked_pow((self.exponent - exponent).try_into().ok()?)?)
    }

    fn add(self, other: Self) -> Option<Self> {
        let exponent = self.exponent.min(other.exponent);
        Some(Self { digits: self.scaled(exponent)?.checked_add(other.scaled(exponent)?)?, exponent })
    }

    fn subtract(self, other: Self) -> Option<Self> {
        self.add(Self { digits: -other.digits, ..other })
    }

    fn multiply(self, other: Self) -> Option<Self> {
        Some(Self { digits: self.digits.checked_mul(other.digits)?, exponent: self.exponent + other.exponent })
    }

    fn divide(self, other: Self) -> Option<Self> {
        let dividend = Self { exponent: self.exponent + Self::QUOTIENT_PLACES, ..self };
        let exponent = dividend.exponent.min(other.exponent);
        // Twice the quotient, to round halves away from zero.
        let doubled = dividend.scaled(exponent)?.checked_mul(2)?.checked_div(other.scaled(exponent)?)?;
        Some(Self { digits: doubled / 2 + doubled % 2, exponent: -Self::QUOTIENT_PLACES })
    }
}

/// Rounds to a number of decimal places. A third argument replaces 0.5 as the fraction that is rounded up.
fn round(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let up_from = args.get(2).map_or(Ok(0.5), math::float)?;
    let scale = 10_f64.powi(i32::try_from(int(&args[1])?).unwrap_or(i32::MAX));
    let scaled = to_float(&args[0]) * scale;
    let rounded = if scaled.fract() >= up_from { scaled.ceil() } else { scaled.floor() };
    Ok(Value::Float(rounded / scale))
}

/// Like the program `seq`, with spaces between the numbers: `seq [first [step]] last`.
fn seq(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let (first, step, last) = match args {
        [last] => (1, None, int(last)?),
        [first, last] => (int(first)?, None, int(last)?),
        [first, step, last] => (int(first)?, Some(int(step)?), int(last)?),
        _ => return Ok(Value::text("")),
    };
    let direction = if last < first { -1 } else { 1 };
    let numbers = sequence(context, first, last.saturating_add(direction), step.unwrap_or(direction))?;
    text::join(context, &mut list(&numbers)?.iter(), &Value::text(" "))
}
