//! Reads `.env` and the files of `env_file`. No message quotes them, because they hold secrets.

use super::interpolate::{Environment, Interpolator};
use crate::problem::{Position, Result};

/// Adds the file's variables to `values`. In references, `outer` has precedence over them.
pub(super) fn parse(
    file: &str,
    text: &str,
    outer: &Environment,
    values: &mut Environment,
    interpolator: &mut Interpolator,
) -> Result<()> {
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let at = Position::new(file, number);
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t'])).unwrap_or(line);
        let (name, written) = match line.split_once(['=', ':']) {
            Some((name, rest)) => (name, Some(rest.trim_start())),
            None => (line, None),
        };
        let name = name.trim();
        if name.is_empty() || !name.chars().all(|letter| letter.is_alphanumeric() || "_.-[]".contains(letter)) {
            return Err(at.problem("invalid line: expected NAME=VALUE, or a comment that begins with `#`"));
        }
        let Some(written) = written else {
            if let Some(value) = outer.get(name) {
                values.insert(name.to_owned(), value.clone());
            }
            continue;
        };
        let template = match written.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let following = lines.by_ref().map(|(line, _)| line);
                unquote(quote, std::iter::once(&written[1..]).chain(following)).map_err(|reason| at.problem(reason))?
            }
            _ => written.split(" #").next().unwrap_or_default().trim_end().to_owned(),
        };
        let value = interpolator.text(&template, &[outer, values], &at)?;
        values.insert(name.to_owned(), value);
    }
    Ok(())
}

/// The format `raw`, which has no quotes or references.
pub(super) fn parse_raw(text: &str, outer: &Environment, values: &mut Environment) {
    for line in text.lines().map(str::trim_start).filter(|line| !line.starts_with('#')) {
        if let Some((name, value)) = line.split_once('=') {
            values.insert(name.to_owned(), value.to_owned());
        } else if let Some(value) = outer.get(line) {
            values.insert(line.to_owned(), value.clone());
        }
    }
}

/// Takes lines up to the closing quote. In the result, a literal dollar sign is doubled.
fn unquote<'a>(quote: char, lines: impl Iterator<Item = &'a str>) -> Result<String, &'static str> {
    let mut out = String::new();
    for line in lines {
        let mut letters = line.chars();
        while let Some(letter) = letters.next() {
            if letter == quote {
                let rest = letters.as_str().trim_start();
                if !rest.is_empty() && !rest.starts_with('#') {
                    return Err("text follows the closing quote; put a backslash before a quote within a value");
                }
                return Ok(if quote == '\'' { out.replace('$', "$$") } else { out });
            }
            if letter != '\\' {
                out.push(letter);
                continue;
            }
            match (quote, letters.next()) {
                (_, Some(escaped)) if escaped == quote => out.push(quote),
                ('"', Some('$')) => out.push_str("$$"),
                ('"', Some(escaped)) if let Some(index) = "abfnrtv\\".find(escaped) => {
                    out.push(char::from(b"\x07\x08\x0c\n\r\t\x0b\\"[index]));
                }
                (_, other) => out.extend(['\\'].into_iter().chain(other)),
            }
        }
        out.push('\n');
    }
    Err("the value has no closing quote")
}
