//! Converts values to the types that keys expect, with the conversions that Nomad's users rely on.
//! `None` stands for `null`, or for a problem that has been reported.

use super::{Object, Reader};
use crate::eval::{EXACT_MAX, Value};
use hcl_edit::expr::Expression;
use hcl_edit::structure::{Attribute, Block, Structure};
use std::collections::BTreeMap;

impl Reader<'_, '_, '_> {
    pub(super) fn value(&mut self, expression: &Expression) -> Option<Value> {
        let value = self.scope.value(expression, self.source);
        self.failed_expressions += usize::from(value.is_none());
        value.filter(|value| *value != Value::Null)
    }

    /// Reads a string. Numbers and booleans are converted.
    pub(super) fn text(&mut self, expression: Option<&Expression>) -> Option<String> {
        let expression = expression?;
        let value = self.value(expression)?;
        self.expect(value.text(), expression, "a string", value.kind())
    }

    /// Reads a string whose value the servers need, so references to names, `meta` and `env` are resolved at once.
    pub(super) fn shared_text(&mut self, expression: &Expression) -> Option<String> {
        self.text(Some(expression)).map(|text| self.enclosing.shared.resolve(&text))
    }

    /// Reads a value that may be a reference to a number or a boolean in `meta` or `env`.
    fn resolved(&self, value: &Value) -> Value {
        match value {
            Value::Text(text) => Value::Text(self.enclosing.shared.resolve(text)),
            other => other.clone(),
        }
    }

    pub(super) fn flag(&mut self, expression: &Expression) -> Option<bool> {
        let text = self.shared_text(expression).filter(|text| !text.is_empty())?;
        let flag = text.to_ascii_lowercase().parse().ok();
        self.expect(flag, expression, "true or false", &format!("{text:?}"))
    }

    pub(super) fn texts(&mut self, expression: &Expression) -> Option<Vec<String>> {
        let value = self.value(expression)?;
        let texts = if let Value::List(items) = &value { items.iter().map(Value::text).collect() } else { None };
        self.expect(texts, expression, "a list of strings, such as [\"a\", \"b\"]", value.kind())
    }

    pub(super) fn text_map(&mut self, expression: &Expression) -> Option<BTreeMap<String, String>> {
        let value = self.value(expression)?;
        let texts = match &value {
            Value::Map(fields) => fields.iter().map(|(key, value)| Some((key.clone(), value.text()?))).collect(),
            _ => None,
        };
        self.expect(texts, expression, "a map of strings", value.kind())
    }

    /// Reads a block of `key = "value"`.
    pub(super) fn strings_of(&mut self, block: &Block) -> BTreeMap<String, String> {
        let mut texts = BTreeMap::new();
        for structure in &block.body {
            match structure {
                Structure::Attribute(Attribute { key, value, .. }) => {
                    texts.extend(self.text(Some(value)).map(|text| (key.as_str().to_owned(), text)));
                }
                Structure::Block(inner) => {
                    self.source.problem(
                        &inner.ident,
                        format!("`{}` may contain only `key = \"value\"`", block.ident.as_str()),
                    );
                }
            }
        }
        texts
    }

    /// Reads `header = { Name = ["value"] }`. A single value needs no list.
    pub(super) fn header_map(&mut self, expression: &Expression) -> Option<BTreeMap<String, Vec<String>>> {
        let value = self.value(expression)?;
        self.expect(headers_of(&value), expression, "a map of lists of strings", value.kind())
    }

    /// Reads a `config` that is written with `=`.
    pub(super) fn opaque_map(&mut self, expression: &Expression) -> Option<Object> {
        let value = self.value(expression)?;
        self.expect(
            crate::functions::to_json(&value).as_object().cloned(),
            expression,
            "a map or a block",
            value.kind(),
        )
    }

    /// Reads an integer, which may be negative. Text such as "5" is converted.
    pub(super) fn integer(&mut self, expression: &Expression) -> Option<i64> {
        let value = self.value(expression).map(|value| self.resolved(&value))?;
        self.expect(exact_integer(&value), expression, "an integer", &shown(&value))
    }

    /// Reads an integer within `min..=max`.
    pub(super) fn number<T: TryFrom<i64>>(&mut self, at: Option<&Expression>, min: i64, max: i64, default: T) -> T {
        let Some((at, number)) = at.and_then(|at| Some((at, self.integer(at)?))) else { return default };
        let within = T::try_from(number).ok().filter(|_| (min..=max).contains(&number));
        self.expect(within, at, &format!("an integer, {min} to {max}"), &number.to_string()).unwrap_or(default)
    }

    /// Reads a duration such as "30s", "1h30m" or "500ms".
    pub(super) fn nanoseconds(&mut self, expression: &Expression) -> Option<i64> {
        let value = self.value(expression)?;
        let nanos = match &value {
            Value::Text(text) => {
                usertext::scalar::go_duration(text).ok().map(|time| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
            }
            other => exact_integer(other).filter(|nanos| *nanos >= 0),
        };
        if nanos > Some(0) && !matches!(value, Value::Text(_)) {
            self.source.warn(expression, "a duration without a unit is in nanoseconds", "write it like \"30s\"");
        }
        self.expect(nanos, expression, "a duration with a unit, such as \"30s\" or \"1h30m\"", &shown(&value))
    }

    fn expect<T>(&mut self, converted: Option<T>, at: &Expression, expected: &str, actual: &str) -> Option<T> {
        if converted.is_none() {
            self.source.problem(at, format!("must be {expected}, not {actual}"));
        }
        converted
    }
}

fn shown(value: &Value) -> String {
    value.text().map_or_else(|| value.kind().to_owned(), |text| format!("{text:?}"))
}

fn exact_integer(value: &Value) -> Option<i64> {
    let number = value.number()?;
    (number.fract() == 0.0 && number.abs() <= EXACT_MAX).then_some(number as i64)
}

fn headers_of(value: &Value) -> Option<BTreeMap<String, Vec<String>>> {
    let Value::Map(fields) = value else { return None };
    let mut headers = BTreeMap::new();
    for (name, value) in fields {
        let texts = match value {
            Value::List(items) => items.iter().map(Value::text).collect::<Option<_>>()?,
            single => vec![single.text()?],
        };
        headers.insert(name.clone(), texts);
    }
    Some(headers)
}
