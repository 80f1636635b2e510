//! Functions on text. As in sprig, positions and lengths count bytes.

use super::lists::items_of;
use crate::eval::budget::check_value_size;
use crate::eval::context::{Context, EvalError};
use crate::eval::format;
use crate::eval::value::Value;
use crate::functions::args::{bytes, int, list_of, string, text};
use crate::functions::text::{join, replace, split, trim, trim_prefix, trim_suffix};
use crate::functions::{CallResult, Cost, MANY, Table};

pub const TABLES: &[Table] = &[
    (
        Cost::Constant,
        &[
            ("hello", 0, 0, |_, _| text("Hello!")),
            ("trimPrefix", 2, 2, trim_prefix),
            ("trimSuffix", 2, 2, trim_suffix),
            ("hasPrefix", 2, 2, |_, args| Ok(Value::Bool(bytes(&args[1])?.starts_with(bytes(&args[0])?)))),
            ("hasSuffix", 2, 2, |_, args| Ok(Value::Bool(bytes(&args[1])?.ends_with(bytes(&args[0])?)))),
            ("repeat", 2, 2, repeat),
            ("substr", 3, 3, |_, args| substr(int(&args[0])?, int(&args[1])?, bytes(&args[2])?)),
            ("trunc", 2, 2, |_, args| trunc(int(&args[0])?, bytes(&args[1])?)),
            ("abbrev", 2, 2, |_, args| text(abbreviate(bytes(&args[1])?, 0, int(&args[0])?))),
            ("abbrevboth", 3, 3, |_, args| text(abbreviate(bytes(&args[2])?, int(&args[0])?, int(&args[1])?))),
            ("plural", 3, 3, |_, args| Ok(args[usize::from(int(&args[2])? != 1)].clone())),
        ],
    ),
    (
        Cost::Deep,
        &[
            ("toString", 1, 1, |_, args| text(args[0].show_nested())),
            ("cat", 0, MANY, |_, args| each(args, |shown| shown)),
            ("squote", 0, MANY, |_, args| each(args, |shown| [b"'", &shown[..], b"'"].concat())),
            ("join", 2, 2, |c, args| join(c, &mut items_of(&args[1]), &args[0])),
        ],
    ),
    (
        Cost::Scan,
        &[
            ("quote", 0, MANY, |_, args| each(args, |shown| format::quote(&shown, false).into_bytes())),
            ("trim", 1, 1, |_, args| text(string(&args[0])?.trim())),
            ("trimAll", 2, 2, trim),
            ("nospace", 1, 1, |_, args| text(string(&args[0])?.split_whitespace().collect::<String>())),
            ("initials", 1, 1, |_, args| {
                text(string(&args[0])?.split_whitespace().filter_map(|word| word.chars().next()).collect::<String>())
            }),
            ("contains", 2, 2, |_, args| Ok(Value::Bool(string(&args[1])?.contains(string(&args[0])?)))),
            ("replace", 3, 3, replace),
            ("indent", 2, 2, |_, args| indent(args, b"")),
            ("nindent", 2, 2, |_, args| indent(args, b"\n")),
            ("splitList", 2, 2, |c, args| list_of(split(c, string(&args[1])?, string(&args[0])?, usize::MAX)?)),
            ("split", 2, 2, |c, args| split_to_map(c, &args[0], -1, &args[1])),
            ("splitn", 3, 3, |c, args| split_to_map(c, &args[0], int(&args[1])?, &args[2])),
            ("wrap", 2, 2, |_, args| wrap(bytes(&args[1])?, int(&args[0])?, b"\n", LongWords::Keep)),
            ("wrapWith", 3, 3, |_, args| wrap(bytes(&args[2])?, int(&args[0])?, bytes(&args[1])?, LongWords::Break)),
        ],
    ),
];

/// Converts all arguments except nil, and joins them with spaces.
fn each(args: &[Value], convert: fn(Vec<u8>) -> Vec<u8>) -> CallResult {
    let given = args.iter().filter(|arg| !matches!(arg, Value::Nil));
    text(given.map(|arg| convert(arg.show_nested())).collect::<Vec<_>>().join(&b' '))
}

fn repeat(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let count = usize::try_from(int(&args[0])?).unwrap_or(0);
    let whole = bytes(&args[1])?;
    check_value_size(whole.len().saturating_mul(count))?;
    text(whole.repeat(count))
}

fn substr(from: i64, to: i64, whole: &[u8]) -> CallResult {
    let end = usize::try_from(to).unwrap_or(whole.len()).min(whole.len());
    text(&whole[usize::try_from(from).unwrap_or(0).min(end)..end])
}

/// The first `count` bytes, or the last ones if `count` is negative.
fn trunc(count: i64, whole: &[u8]) -> CallResult {
    let length = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX).min(whole.len());
    text(if count < 0 { &whole[whole.len() - length..] } else { &whole[..length] })
}

/// Shortens the text to `width` with `...` for what is left out, so that the byte at `offset` is still visible.
fn abbreviate(whole: &[u8], offset: i64, width: i64) -> Vec<u8> {
    let [offset, width] = [offset, width].map(|number| usize::try_from(number).unwrap_or(0));
    if width < 4 || (offset > 0 && width < 7) || whole.len() <= width {
        return whole.to_vec();
    }
    let offset = offset.min(whole.len() - (width - 3));
    match offset {
        ..=4 => [&whole[..width - 3], b"..."].concat(),
        _ if offset + width - 3 < whole.len() => [b"...", &whole[offset..offset + width - 6], b"..."].concat(),
        _ => [b"...", &whole[offset..]].concat(),
    }
}

/// Indents every line, also empty ones.
fn indent(args: &[Value], before: &[u8]) -> CallResult {
    let spaces = usize::try_from(int(&args[0])?).unwrap_or(0);
    let mut out = before.to_vec();
    for line in bytes(&args[1])?.split(|byte| *byte == b'\n') {
        check_value_size(out.len().saturating_add(spaces))?;
        out.resize(out.len() + spaces, b' ');
        out.extend_from_slice(line);
        out.push(b'\n');
    }
    out.pop();
    text(out)
}

/// The parts under the keys `_0`, `_1` and so on. A negative count means all.
fn split_to_map(context: &mut Context<'_>, separator: &Value, count: i64, whole: &Value) -> CallResult {
    let parts = split(context, string(whole)?, string(separator)?, usize::try_from(count).unwrap_or(usize::MAX))?;
    context.budget.step(parts.len() * 16)?;
    let entries = parts.iter().enumerate().map(|(index, part)| Ok((format!("_{index}"), string(part)?.to_owned())));
    Ok(Value::text_map(&entries.collect::<Result<_, EvalError>>()?))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LongWords {
    Keep,
    Break,
}

/// Breaks lines at spaces.
fn wrap(mut rest: &[u8], width: i64, line_break: &[u8], long_words: LongWords) -> CallResult {
    let width = usize::try_from(width).unwrap_or(0).max(1);
    let line_break = if line_break.is_empty() { b"\n" } else { line_break };
    let is_space = |byte: &u8| *byte == b' ';
    let mut out = Vec::new();
    while rest.len() > width {
        if is_space(&rest[0]) {
            rest = &rest[1..];
            continue;
        }
        let (end, next) = match rest[..=width].iter().rposition(is_space) {
            Some(space) => (space, space + 1),
            None if long_words == LongWords::Break => (width, width),
            None => match rest.iter().position(is_space) {
                Some(space) => (space, space + 1),
                None => break,
            },
        };
        out.extend_from_slice(&rest[..end]);
        out.extend_from_slice(line_break);
        check_value_size(out.len())?;
        rest = &rest[next..];
    }
    text([&out, rest].concat())
}
