//! Lists and maps.

use super::args::{field, int, list, list_of, map, string};
use super::{CallResult, Cost, Table};
use crate::eval::budget::exceeded;
use crate::eval::context::{Context, EvalError};
use crate::eval::value::{DEPTH_MAX, Map, Value};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::sync::Arc;

const SEQUENCE_LENGTH_MAX: i64 = 100_000;

pub const TABLES: &[Table] = &[(
    Cost::Constant,
    &[
        ("loop", 1, 2, count_up),
        ("contains", 2, 2, |c, args| contains(c, &args[1], &args[0]).map(Value::Bool)),
        ("in", 2, 2, |c, args| contains(c, &args[0], &args[1]).map(Value::Bool)),
        ("containsAll", 2, 2, |c, args| Ok(Value::Bool(count(c, args)? == list(&args[0])?.len()))),
        ("containsAny", 2, 2, |c, args| Ok(Value::Bool(count(c, args)? > 0))),
        ("containsNone", 2, 2, |c, args| Ok(Value::Bool(count(c, args)? == 0))),
        ("containsNotAll", 2, 2, |c, args| Ok(Value::Bool(count(c, args)? < list(&args[0])?.len()))),
        ("explode", 1, 1, explode),
        ("explodeMap", 1, 1, explode_map),
        ("mergeMap", 2, 2, |c, args| merge(c, args, Conflict::Keep)),
        ("mergeMapWithOverride", 2, 2, |c, args| merge(c, args, Conflict::Overwrite)),
    ],
)];

/// What a merge does with a key that both maps have, unless both values are maps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Conflict {
    /// Keeps the target's value, unless it is empty.
    Keep,
    Overwrite,
}

/// `loop n` counts from 0, `loop a b` from `a`. The upper limit is excluded. The numbers may be text.
fn count_up(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let bound = |arg: &Value| match string(arg) {
        Ok("") => Ok(0),
        Ok(text) => text.parse().map_err(|_| EvalError(format!("invalid bound {text:?}: expected an integer"))),
        Err(_) => int(arg),
    };
    let from = if args.len() == 2 { bound(&args[0])? } else { 0 };
    sequence(context, from, bound(&args[args.len() - 1])?, 1)
}

/// The numbers from `from` up or down to `to`, which is excluded.
pub fn sequence(context: &mut Context<'_>, from: i64, to: i64, step: i64) -> CallResult {
    let span = i128::from(to) - i128::from(from);
    let from = i128::from(from);
    let step = i128::from(step);
    let count = (span + step - step.signum()).checked_div(step).unwrap_or(0).max(0);
    if count > SEQUENCE_LENGTH_MAX.into() {
        return Err(exceeded(&format!("{SEQUENCE_LENGTH_MAX} numbers in a sequence")));
    }
    context.budget.step(count as usize)?;
    list_of((0..count).map(|index| Value::Int((from + index * step) as i64)).collect())
}

fn contains(context: &mut Context<'_>, whole: &Value, part: &Value) -> Result<bool, EvalError> {
    match whole.plain() {
        Value::Text(text) => {
            let part = string(part)?;
            context.budget.step(1 + (text.len() + part.len()) / 8)?;
            Ok(String::from_utf8_lossy(text).contains(part))
        }
        Value::Map(map) => {
            let key = string(part)?;
            context.budget.step(3 + key.len() / 16)?;
            Ok(map.get(key).is_some())
        }
        whole => contains_value(context, list(whole)?, part),
    }
}

pub fn contains_value(context: &mut Context<'_>, items: &[Value], wanted: &Value) -> Result<bool, EvalError> {
    // No comparison visits more than there is in `wanted`.
    let extent = context.budget.traverse(std::slice::from_ref(wanted))?;
    context.budget.step(items.len().saturating_mul(extent.values + extent.text_bytes / 64))?;
    Ok(items.iter().any(|item| is_same(item, wanted)))
}

/// Deep equality. `right` must have been traversed, see `Budget::traverse`.
pub fn is_same(left: &Value, right: &Value) -> bool {
    match (left.plain(), right.plain()) {
        (Value::Nil, Value::Nil) => true,
        (Value::Bool(left), Value::Bool(right)) => left == right,
        (Value::Int(left), Value::Int(right)) => left == right,
        (Value::Float(left), Value::Float(right)) => left == right,
        (Value::Text(left), Value::Text(right)) => left == right,
        (Value::List(left), Value::List(right)) => {
            left.items().len() == right.items().len()
                && left.items().iter().zip(right.items()).all(|(left, right)| is_same(left, right))
        }
        (Value::Map(left), Value::Map(right)) => {
            let left = left.entries();
            let right = right.entries();
            left.len() == right.len() && left.iter().zip(right.iter()).all(|(a, b)| a.0 == b.0 && is_same(a.1, b.1))
        }
        (Value::Record(left), Value::Record(right)) => {
            (left.name, left.fields.len()) == (right.name, right.fields.len())
                && left.fields.iter().zip(&right.fields).all(|(a, b)| a.0 == b.0 && is_same(&a.1, &b.1))
        }
        _ => false,
    }
}

/// Number of elements of the first list that the second one contains.
fn count(context: &mut Context<'_>, args: &[Value]) -> Result<usize, EvalError> {
    let mut found = 0;
    for item in list(&args[0])? {
        context.budget.step(1)?;
        found += usize::from(contains(context, &args[1], item)?);
    }
    Ok(found)
}

/// Merges the other maps into the first one, which is modified and returned.
pub fn merge(context: &mut Context<'_>, args: &[Value], conflict: Conflict) -> CallResult {
    let target = if matches!(args[0], Value::Nil) { Value::map(BTreeMap::new())? } else { args[0].clone() };
    for source in args[1..].iter().filter(|source| !matches!(source, Value::Nil)) {
        merge_into(context, map(&target)?, map(source)?, conflict, 0)?;
    }
    Ok(target)
}

fn merge_into(
    context: &mut Context<'_>,
    target: &Arc<Map>,
    source: &Map,
    conflict: Conflict,
    depth: u16,
) -> Result<(), EvalError> {
    if depth > DEPTH_MAX {
        return Err(exceeded(&format!("{DEPTH_MAX} levels of nesting in a value; does a map contain itself?")));
    }
    for (key, new) in source.entries().iter() {
        context.budget.step(4 + key.len() / 16)?;
        match (target.get(key), new) {
            (Some(Value::Map(old)), Value::Map(new)) => merge_into(context, &old, new, conflict, depth + 1)?,
            (_, Value::Nil) if conflict == Conflict::Keep => {}
            (Some(old), _) if conflict == Conflict::Keep && old.is_true() => {}
            _ => context.set_entry(target, key, Some(new.clone()))?,
        }
    }
    Ok(())
}

/// Converts the result of `ls` or `tree` to nested maps, splitting the keys at slashes.
fn explode(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut root = Tree::default();
    for pair in list(&args[0])? {
        root.put(context, string(field(pair, "Key")?)?, field(pair, "Value")?.clone())?;
    }
    root.value()
}

fn explode_map(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut root = Tree::default();
    for (key, value) in map(&args[0])?.entries().iter() {
        root.put(context, key, value.clone())?;
    }
    root.value()
}

#[derive(Default)]
struct Tree {
    branches: BTreeMap<String, Tree>,
    leaf: Option<Value>,
}

impl Tree {
    fn put(&mut self, context: &mut Context<'_>, key: &str, value: Value) -> Result<(), EvalError> {
        context.budget.step(8 + key.len() / 4)?;
        let mut place = self;
        let parts: Vec<&str> = key.split('/').filter(|part| !part.is_empty()).collect();
        if parts.len() > 64 {
            return Err(EvalError::new("a key has more than 64 parts"));
        }
        for part in parts {
            if place.leaf.is_some() {
                return Err(EvalError::new(format!("{key:?} is both a value and a prefix of others")));
            }
            // A first branch allocates the nodes of two trees.
            context.budget.allocate(part.len() + if place.branches.is_empty() { 1536 } else { 128 })?;
            place = place.branches.entry(part.to_owned()).or_default();
        }
        if !place.branches.is_empty() {
            return Err(EvalError::new(format!("{key:?} is both a value and a prefix of others")));
        }
        place.leaf = Some(value);
        Ok(())
    }

    fn value(self) -> CallResult {
        if let Some(leaf) = self.leaf {
            return Ok(leaf);
        }
        let entries: Result<BTreeMap<String, Value>, EvalError> =
            self.branches.into_iter().map(|(name, tree)| Ok((name, tree.value()?))).try_collect_map();
        Ok(Value::map(entries?)?)
    }
}
