//! Functions on lists. They return new lists.

use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{list, list_of, unsigned};
use crate::functions::collections::{contains_value, is_same};
use crate::functions::{CallResult, Cost, MANY, Table};
use std::collections::BTreeMap;
use std::slice::from_ref;

pub const TABLES: &[Table] = &[
    (
        Cost::Constant,
        &[
            ("list", 0, MANY, |_, args| list_of(args.to_vec())),
            ("first", 1, 1, |_, args| Ok(list(&args[0])?.first().cloned().unwrap_or(Value::Nil))),
            ("last", 1, 1, |_, args| Ok(list(&args[0])?.last().cloned().unwrap_or(Value::Nil))),
            ("slice", 1, 3, slice),
            ("has", 2, 2, |c, args| contains_value(c, list(&args[1])?, &args[0]).map(Value::Bool)),
        ],
    ),
    (
        Cost::Shallow,
        &[
            ("rest", 1, 1, |_, args| list_of(list(&args[0])?.get(1..).unwrap_or_default().to_vec())),
            ("initial", 1, 1, |_, args| {
                list_of(list(&args[0])?.split_last().map_or(Vec::new(), |(_, rest)| rest.to_vec()))
            }),
            ("append", 2, 2, |_, args| list_of([list(&args[0])?, &args[1..]].concat())),
            ("prepend", 2, 2, |_, args| list_of([&args[1..], list(&args[0])?].concat())),
            ("concat", 0, MANY, concat),
            ("reverse", 1, 1, |_, args| list_of(list(&args[0])?.iter().rev().cloned().collect())),
            ("compact", 1, 1, |_, args| {
                list_of(list(&args[0])?.iter().filter(|item| item.is_true()).cloned().collect())
            }),
            ("without", 1, MANY, without),
            ("chunk", 2, 2, chunk),
        ],
    ),
    (
        Cost::Scan,
        &[
            ("uniq", 1, 1, uniq),
            ("toStrings", 1, 1, |_, args| Ok(Value::texts(strings(&args[0])))),
            ("sortAlpha", 1, 1, |c, args| {
                let mut texts = strings(&args[0]);
                c.budget.step(texts.len() * 8)?;
                texts.sort_unstable();
                Ok(Value::texts(texts))
            }),
        ],
    ),
];

/// The items of a list without nil. Any other value is a list of itself.
pub fn items_of(value: &Value) -> impl Iterator<Item = &Value> {
    list(value).unwrap_or(from_ref(value)).iter().filter(|item| !matches!(item, Value::Nil))
}

fn strings(value: &Value) -> Vec<Vec<u8>> {
    items_of(value).map(Value::show_nested).collect()
}

fn concat(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let lists = args.iter().map(list).collect::<Result<Vec<_>, _>>()?;
    crate::eval::budget::check_value_size(lists.iter().map(|items| size_of_val(*items)).sum())?;
    list_of(lists.concat())
}

fn slice(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let items = list(&args[0])?;
    if items.is_empty() {
        return Ok(Value::Nil);
    }
    let from = args.get(1).map_or(Ok(0), unsigned)?;
    let to = args.get(2).map_or(Ok(items.len()), unsigned)?;
    let part =
        items.get(from..to).ok_or_else(|| EvalError(format!("index out of range: {from} to {to} of {}", items.len())));
    list_of(part?.to_vec())
}

fn without(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut kept = Vec::new();
    for item in list(&args[0])? {
        if !contains_value(context, &args[1..], item)? {
            kept.push(item.clone());
        }
    }
    list_of(kept)
}

fn chunk(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let size = unsigned(&args[0])?;
    let items = list(&args[1])?;
    if size == 0 {
        return Err(EvalError::new("the size of a chunk must be at least 1"));
    }
    context.budget.allocate(size_of_val(items) + items.len() / size * 128)?;
    list_of(items.chunks(size).map(|chunk| list_of(chunk.to_vec())).collect::<Result<_, _>>()?)
}

fn uniq(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    // Different values may look the same, such as 1 and "1".
    let mut kept = Vec::new();
    let mut by_text = BTreeMap::<Vec<u8>, Vec<&Value>>::new();
    for item in list(&args[0])? {
        let similar = by_text.entry(item.show_nested()).or_default();
        let extent = context.budget.traverse(from_ref(item))?;
        context.budget.step(20 + similar.len() * (extent.values + extent.text_bytes / 64))?;
        if !similar.iter().any(|known| is_same(known, item)) {
            similar.push(item);
            kept.push(item.clone());
        }
    }
    list_of(kept)
}
