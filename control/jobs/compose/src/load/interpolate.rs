//! Replaces `$NAME` and `${NAME:-default}` with its relatives.

use crate::node::{Node, Value};
use crate::problem::{Position, Problem, Result};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) type Environment = BTreeMap<String, String>;

const DEPTH_MAX: usize = 32;
const INSERTED_BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(super) struct Interpolator {
    pub warnings: BTreeSet<Problem>,
    /// The bytes of all values that have been inserted.
    inserted: usize,
}

impl Interpolator {
    pub fn tree(&mut self, node: &mut Node, environment: &Environment) -> Result<()> {
        if let Value::Text(text) = &mut node.value {
            let before = self.inserted;
            *text = self.text(text, &[environment], &node.at)?;
            node.is_private = self.inserted > before;
        }
        node.children_mut().into_iter().try_for_each(|child| self.tree(child, environment))
    }

    /// The first of the scopes that has a name decides.
    pub fn text(&mut self, text: &str, scopes: &[&Environment], at: &Position) -> Result<String> {
        let mut out = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            out.push_str(before);
            let expression;
            (expression, rest) = match after.strip_prefix('{') {
                Some(braced) => split_at_closing_brace(braced).ok_or_else(|| invalid(at))?,
                None => split_name(after),
            };
            if rest.len() == after.len() {
                out.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
            } else {
                out.push_str(&self.expression(expression, scopes, at)?);
            }
        }
        Ok(out + rest)
    }

    fn expression(&mut self, expression: &str, scopes: &[&Environment], at: &Position) -> Result<String> {
        let (name, modifier) = split_name(expression);
        if name.is_empty() || modifier == ":" {
            return Err(invalid(at));
        }
        let found = scopes.iter().find_map(|scope| scope.get(name));
        // After a colon, an empty value counts as none.
        let value = found.filter(|value| !value.is_empty() || !modifier.starts_with(':'));
        let mut argument = modifier.strip_prefix(':').unwrap_or(modifier).chars();
        match (argument.next(), value) {
            (None | Some('-' | '?'), Some(value)) => {
                self.inserted += value.len();
                if self.inserted > INSERTED_BYTES_MAX {
                    return Err(at.problem("the variables expand to more than 16 MiB"));
                }
                Ok(value.clone())
            }
            (None, None) => {
                self.warnings.insert(at.problem(format!("the variable {name} is not set, and counts as empty")));
                Ok(String::new())
            }
            (Some('-'), None) | (Some('+'), Some(_)) => self.text(argument.as_str(), scopes, at),
            (Some('+'), None) => Ok(String::new()),
            (Some('?'), None) => {
                let reason = Some(argument.as_str()).filter(|reason| !reason.is_empty()).unwrap_or("set it in .env");
                Err(at.problem(format!("the required variable {name} has no value: {reason}")))
            }
            (Some(_), _) => Err(invalid(at)),
        }
    }
}

fn split_name(text: &str) -> (&str, &str) {
    let is_in_name = |(index, byte): &(usize, u8)| {
        byte.is_ascii_alphabetic() || *byte == b'_' || (byte.is_ascii_digit() && *index > 0)
    };
    text.split_at(text.bytes().enumerate().take_while(is_in_name).count())
}

fn split_at_closing_brace(text: &str) -> Option<(&str, &str)> {
    let mut depth = 0;
    for (index, byte) in text.bytes().enumerate() {
        match byte {
            b'{' if depth == DEPTH_MAX => return None,
            b'{' => depth += 1,
            b'}' if depth == 0 => return Some((&text[..index], &text[index + 1..])),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

fn invalid(at: &Position) -> Problem {
    at.problem("invalid interpolation: expected ${NAME} or ${NAME:-default}; write `$$` for a dollar sign")
}
