//! Functions on maps. As in Go, `set`, `unset` and the merges modify their first argument.

use crate::eval::context::{Context, EvalError};
use crate::eval::value::{Entries, Value};
use crate::functions::args::{list_of, map, string, texts};
use crate::functions::collections::{Conflict, merge};
use crate::functions::{CallResult, Cost, MANY, Table};

pub const TABLES: &[Table] = &[
    (
        Cost::Constant,
        &[
            ("dict", 0, MANY, dict),
            ("get", 2, 2, |_, args| Ok(map(&args[0])?.get(string(&args[1])?).unwrap_or_else(|| Value::text("")))),
            ("hasKey", 2, 2, |_, args| Ok(Value::Bool(map(&args[0])?.get(string(&args[1])?).is_some()))),
            ("set", 3, 3, set),
            ("unset", 2, 2, set),
            ("pick", 1, MANY, pick),
            ("pluck", 1, MANY, pluck),
            ("dig", 3, MANY, dig),
            ("merge", 1, MANY, |c, args| merge(c, args, Conflict::Keep)),
            ("mergeOverwrite", 1, MANY, |c, args| merge(c, args, Conflict::Overwrite)),
        ],
    ),
    (
        Cost::Shallow,
        &[
            ("keys", 0, MANY, keys),
            ("values", 1, 1, |_, args| list_of(map(&args[0])?.entries().values().cloned().collect())),
            ("omit", 1, MANY, omit),
        ],
    ),
];

fn dict(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut entries = Entries::new();
    for pair in args.chunks(2) {
        context.budget.traverse(&pair[..1])?;
        let key = Value::text(pair[0].show_nested());
        context.budget.allocate(key.new_bytes() + 64)?;
        entries.insert(string(&key)?.to_owned(), pair.get(1).cloned().unwrap_or_else(|| Value::text("")));
    }
    Ok(Value::map(entries)?)
}

/// Sets an entry, or removes it if there is no third argument.
fn set(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    context.set_entry(map(&args[0])?, string(&args[1])?, args.get(2).cloned())?;
    Ok(args[0].clone())
}

fn keys(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut all = Vec::new();
    for arg in args {
        all.extend(texts(context, &mut map(arg)?.entries().keys().map(String::as_str))?);
    }
    list_of(all)
}

fn pick(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let source = map(&args[0])?;
    let mut entries = Entries::new();
    context.budget.step(args.len() * 6)?;
    for key in &args[1..] {
        let key = string(key)?;
        entries.extend(source.get(key).map(|value| (key.to_owned(), value)));
    }
    Ok(Value::map(entries)?)
}

fn omit(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut entries = (*map(&args[0])?.entries()).clone();
    context.budget.step(args.len() * 4)?;
    for key in &args[1..] {
        entries.remove(string(key)?);
    }
    Ok(Value::map(entries)?)
}

/// The values of one key in several maps.
fn pluck(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let key = string(&args[0])?;
    context.budget.step(args.len() * (3 + key.len() / 16))?;
    let found = args[1..].iter().map(|arg| Ok(map(arg)?.get(key))).collect::<Result<Vec<_>, EvalError>>()?;
    list_of(found.into_iter().flatten().collect())
}

/// `dig "a" "b" default map`.
fn dig(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let (keys, rest) = args.split_at(args.len() - 2);
    let mut value = rest[1].clone();
    context.budget.step(keys.len() * 3)?;
    for key in keys {
        let Some(inner) = map(&value)?.get(string(key)?) else { return Ok(rest[0].clone()) };
        value = inner;
    }
    Ok(value)
}
