//! The scratch map, in which a template keeps values across scopes.

use super::args::{list_of, map, string, text};
use super::{CallResult, Cost, Table};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::{Entries, Scratch, Value};

pub const TABLES: &[Table] = &[(Cost::Constant, &[("scratch", 0, 0, |c, _| Ok(c.scratch.clone()))])];

const METHODS: [&str; 7] = ["Get", "Key", "Set", "SetX", "MapSet", "MapSetX", "MapValues"];

pub fn call(context: &mut Context<'_>, scratch: &Scratch, method: &str, args: &[Value]) -> CallResult {
    if !METHODS.contains(&method) {
        return Err(EvalError(format!("scratch has no method {method}; it has {}", METHODS.join(", "))));
    }
    let wrong_count = || EvalError(format!("scratch.{method} does not take {} arguments", args.len()));
    let (key, rest) = args.split_first().ok_or_else(wrong_count)?;
    let key = string(key)?;
    context.budget.step(4)?;
    let stored = scratch.with(|values| values.get(key).cloned());
    match (method, rest, stored) {
        ("Key", [], stored) => Ok(Value::Bool(stored.is_some())),
        ("Get", [], stored) => Ok(stored.unwrap_or(Value::Nil)),
        ("SetX", [_], Some(_)) => text(""),
        ("Set" | "SetX", [value], _) => {
            store(context, scratch, key, value.clone())?;
            text("")
        }
        ("MapSet" | "MapSetX", [field, value], stored) => {
            let target = match stored {
                Some(stored) => stored,
                None => store(context, scratch, key, Value::map(Entries::new())?)?,
            };
            let target = map(&target)?;
            let field = string(field)?;
            if method == "MapSet" || target.get(field).is_none() {
                context.set_entry(target, field, Some(value.clone()))?;
            }
            text("")
        }
        ("MapValues", [], None) => list_of(Vec::new()),
        ("MapValues", [], Some(stored)) => {
            let entries = map(&stored)?.entries();
            context.budget.allocate(entries.len() * 48)?;
            list_of(entries.values().cloned().collect())
        }
        _ => Err(wrong_count()),
    }
}

fn store(context: &mut Context<'_>, scratch: &Scratch, key: &str, value: Value) -> CallResult {
    value.check_storable()?;
    context.budget.allocate(key.len() + 96)?;
    scratch.with(|values| values.insert(key.to_owned(), value.clone()));
    Ok(value)
}
