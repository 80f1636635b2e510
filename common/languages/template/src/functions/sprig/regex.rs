//! Functions with regular expressions.

use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{int, list_of, string, text, texts};
use crate::functions::text::{regex_match, regex_replace};
use crate::functions::{CallResult, Cost, Table};
use std::ops::Range;

pub const TABLES: &[Table] = &[(
    Cost::Scan,
    &[
        ("regexMatch", 2, 2, regex_match),
        ("regexFind", 2, 2, |c, args| text(&string(&args[1])?[find(c, args, 1)?.pop().unwrap_or_default()])),
        ("regexFindAll", 3, 3, |c, args| {
            let whole = string(&args[1])?;
            let found = find(c, args, count_of(&args[2])?)?;
            list_of(texts(c, &mut found.into_iter().map(|range| &whole[range]))?)
        }),
        ("regexReplaceAll", 3, 3, |c, args| regex_replace(c, &args[0], string(&args[2])?, &args[1])),
        ("regexReplaceAllLiteral", 3, 3, |c, args| {
            regex_replace(c, &args[0], &string(&args[2])?.replace('$', "$$"), &args[1])
        }),
        ("regexSplit", 3, 3, split),
        ("regexQuoteMeta", 1, 1, |_, args| {
            let mut out = String::new();
            for c in string(&args[0])?.chars() {
                if matches!(c, '\\' | '.' | '+' | '*' | '?' | '(' | ')' | '|' | '[' | ']' | '{' | '}' | '^' | '$') {
                    out.push('\\');
                }
                out.push(c);
            }
            text(out)
        }),
    ],
)];

/// A negative count means all.
fn count_of(value: &Value) -> Result<usize, EvalError> {
    Ok(usize::try_from(int(value)?).unwrap_or(usize::MAX))
}

/// The matches of the first argument in the second.
fn find(context: &mut Context<'_>, args: &[Value], count_max: usize) -> Result<Vec<Range<usize>>, EvalError> {
    context.pattern(string(&args[0])?)?.find_all(string(&args[1])?, count_max, &mut context.budget)
}

/// Like Go's `Regexp.Split`: empty matches at either end separate nothing.
fn split(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let whole = string(&args[1])?;
    let count_max = count_of(&args[2])?;
    let found = find(context, args, count_max)?;
    let separators = found.iter().filter(|range| range.end > 0 && range.start < whole.len());
    let mut parts = Vec::new();
    let mut start = 0;
    for separator in separators.take(count_max.saturating_sub(1)) {
        parts.push(&whole[start..separator.start]);
        start = separator.end;
    }
    if count_max > 0 && (!whole.is_empty() || args[0].is_true()) {
        parts.push(&whole[start..]);
    }
    list_of(texts(context, &mut parts.into_iter())?)
}
