//! Functions on environment variables. They read the task's, never the agent's.

use crate::eval::budget::check_value_size;
use crate::eval::context::Context;
use crate::eval::value::Value;
use crate::functions::args::{string, text};
use crate::functions::{CallResult, Cost, Table};

pub const TABLES: &[Table] = &[
    (Cost::Constant, &[("env", 1, 1, |c, args| text(variable(c, string(&args[0])?)))]),
    (Cost::Scan, &[("expandenv", 1, 1, expand)]),
];

fn variable<'c>(context: &'c Context<'_>, name: &str) -> &'c str {
    context.inputs.env.get(name).map_or("", String::as_str)
}

/// Replaces `$NAME` and `${NAME}`; unset variables are empty.
fn expand(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let mut rest = string(&args[0])?;
    let mut expanded = String::new();
    while let Some((before, after)) = rest.split_once('$') {
        let (name, after) = split_name(after);
        expanded.extend([before, name.map_or("$", |name| variable(context, name))]);
        check_value_size(expanded.len())?;
        rest = after;
    }
    text(expanded + rest)
}

/// Splits what follows a `$` into a name and the rest, by the rules of Go's `os.Expand`. `None`: the `$` is plain text.
fn split_name(text: &str) -> (Option<&str>, &str) {
    if let Some(inner) = text.strip_prefix('{') {
        // The search ends at the next `$`, so that the time stays linear.
        return match inner.find(['}', '$']) {
            Some(end) if inner[end..].starts_with('}') => (Some(&inner[..end]), &inner[end + 1..]),
            _ => (Some(""), inner),
        };
    }
    let is_special = text.starts_with(|c: char| c.is_ascii_digit() || "*#$@!?-".contains(c));
    let length =
        if is_special { 1 } else { text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len()) };
    let (name, rest) = text.split_at(length);
    if name.is_empty() { (None, rest) } else { (Some(name), rest) }
}
