//! consul-template's functions on text.

use super::args::{bytes, list, list_of, string, text, texts, unsigned};
use super::{CallResult, Cost, Table};
use crate::eval::budget::check_value_size;
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use std::collections::{BTreeMap, BTreeSet};

pub const TABLES: &[Table] = &[
    (
        Cost::Constant,
        &[
            ("env", 1, 1, |c, args| Ok(env(c, &args[0])?.unwrap_or_else(|| Value::text("")))),
            ("envOrDefault", 2, 2, |c, args| Ok(env(c, &args[0])?.unwrap_or_else(|| args[1].clone()))),
            ("mustEnv", 1, 1, must_env),
            ("trimPrefix", 2, 2, trim_prefix),
            ("trimSuffix", 2, 2, trim_suffix),
        ],
    ),
    (Cost::Deep, &[("join", 2, 2, |c, args| join(c, &mut list(&args[1])?.iter(), &args[0]))]),
    (
        Cost::Stream,
        &[
            ("trimSpace", 1, 1, |_, args| text(string(&args[0])?.trim())),
            ("replaceAll", 3, 3, replace),
            ("indent", 2, 2, indent),
        ],
    ),
    (
        Cost::Scan,
        &[
            ("toLower", 1, 1, |_, args| text(string(&args[0])?.chars().map(lower).collect::<String>())),
            ("toUpper", 1, 1, |_, args| text(string(&args[0])?.chars().map(upper).collect::<String>())),
            ("toTitle", 1, 1, |_, args| text(title(string(&args[0])?))),
            ("trim", 2, 2, trim),
            ("regexMatch", 2, 2, regex_match),
            ("regexReplaceAll", 3, 3, |c, args| regex_replace(c, &args[0], string(&args[1])?, &args[2])),
            ("split", 2, 2, |c, args| match string(&args[1])?.trim() {
                "" => list_of(Vec::new()),
                whole => list_of(split(c, whole, string(&args[0])?, usize::MAX)?),
            }),
            ("splitToMap", 3, 3, split_to_map),
        ],
    ),
];

fn env(context: &Context<'_>, name: &Value) -> Result<Option<Value>, EvalError> {
    Ok(context.inputs.env.get(string(name)?).map(Value::text))
}

fn must_env(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let name = string(&args[0])?;
    let value = env(context, &args[0])?.filter(Value::is_true);
    value.ok_or_else(|| {
        EvalError(format!("{name:?} is empty or not in the task's environment; set it in the env block"))
    })
}

/// Go maps one character to one, so `ß` stays.
pub fn upper(c: char) -> char {
    let mut mapped = c.to_uppercase();
    if mapped.len() == 1 { mapped.next().unwrap_or(c) } else { c }
}

pub fn lower(c: char) -> char {
    c.to_lowercase().next().unwrap_or(c)
}

/// Capitalizes the first letter of every word. As in Unicode's word boundaries, a single `'`, `.` or `:` ends none.
fn title(whole: &str) -> String {
    let mut is_in_word = false;
    let mut follows_joiner = false;
    let convert = |c: char| {
        let converted = if is_in_word { c } else { upper(c) };
        let is_joiner = matches!(c, '\'' | '’' | '.' | ':' | '·');
        let continues = c.is_numeric() || c == '_' || (is_joiner && !follows_joiner);
        (is_in_word, follows_joiner) = (c.is_alphabetic() || (is_in_word && continues), is_joiner);
        converted
    };
    whole.chars().map(convert).collect()
}

pub fn trim(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut set = BTreeSet::new();
    set.extend(string(&args[0])?.chars());
    text(string(&args[1])?.trim_matches(|c| set.contains(&c)))
}

pub fn trim_prefix(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let whole = bytes(&args[1])?;
    text(whole.strip_prefix(bytes(&args[0])?).unwrap_or(whole))
}

pub fn trim_suffix(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let whole = bytes(&args[1])?;
    text(whole.strip_suffix(bytes(&args[0])?).unwrap_or(whole))
}

pub fn replace(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let from = string(&args[0])?;
    let to = string(&args[1])?;
    let whole = string(&args[2])?;
    let count = whole.matches(from).count();
    context.budget.step(count)?;
    check_value_size((whole.len() - count * from.len()).saturating_add(count.saturating_mul(to.len())))?;
    text(whole.replace(from, to))
}

pub fn regex_match(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    context.pattern(string(&args[0])?)?.is_match(string(&args[1])?, &mut context.budget).map(Value::Bool)
}

pub fn regex_replace(context: &mut Context<'_>, pattern: &Value, replacement: &str, whole: &Value) -> CallResult {
    text(context.pattern(string(pattern)?)?.replace_all(string(whole)?, replacement, &mut context.budget)?)
}

/// Like Go's `strings.SplitN`: an empty separator splits into characters.
pub fn split(
    context: &mut Context<'_>,
    whole: &str,
    separator: &str,
    count_max: usize,
) -> Result<Vec<Value>, EvalError> {
    if separator.is_empty() {
        let mut parts = whole.splitn(count_max.saturating_add(1), "").filter(|part| !part.is_empty());
        return texts(context, &mut parts);
    }
    texts(context, &mut whole.splitn(count_max, separator))
}

/// `splitToMap "," "=" "a=1,b=2"`. Parts without the second separator are left out, as in consul-template.
fn split_to_map(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let between = string(&args[0])?;
    let inside = string(&args[1])?;
    let whole = string(&args[2])?.trim();
    let mut entries = BTreeMap::new();
    for part in split(context, whole, between, usize::MAX)?.iter().filter(|_| !whole.is_empty()) {
        context.budget.step(10 + inside.len() / 4)?;
        entries.extend(string(part)?.split_once(inside).map(|(key, value)| (key.to_owned(), value.to_owned())));
    }
    Ok(Value::text_map(&entries))
}

/// Joins the items as `print` shows them; nil is empty.
pub fn join(context: &mut Context<'_>, items: &mut dyn Iterator<Item = &Value>, separator: &Value) -> CallResult {
    let mut out = Vec::new();
    let separator = bytes(separator)?;
    for (index, item) in items.enumerate() {
        context.budget.step(1)?;
        out.extend_from_slice(if index > 0 { separator } else { b"" });
        if !matches!(item, Value::Nil) {
            crate::eval::format::show(&mut out, item);
        }
        check_value_size(out.len())?;
    }
    text(out)
}

/// Indents every line that is not empty.
fn indent(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let spaces = unsigned(&args[0])?;
    let mut out = Vec::new();
    for line in bytes(&args[1])?.split_inclusive(|byte| *byte == b'\n') {
        context.budget.step(1)?;
        if line != b"\n" {
            check_value_size(out.len().saturating_add(spaces))?;
            out.resize(out.len() + spaces, b' ');
        }
        out.extend_from_slice(line);
    }
    text(out)
}
