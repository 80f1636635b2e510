//! Converts values to the types that keys expect, with the conversions that Nomad's users rely on.

use super::Reader;
use crate::eval::{EXACT_MAX, Value};
use hcl_edit::expr::Expression;
use std::collections::BTreeMap;
use std::time::Duration;

impl Reader<'_, '_, '_> {
    pub(super) fn value(&mut self, expression: &Expression) -> Option<Value> {
        self.scope.value(expression, self.source).filter(|value| *value != Value::Null)
    }

    /// Reads a string. Numbers and booleans are converted.
    pub(super) fn text(&mut self, expression: Option<&Expression>) -> Option<String> {
        let expression = expression?;
        let value = self.value(expression)?;
        let text = value.text();
        if text.is_none() {
            self.source.problem(expression, format!("must be a string, not {}", value.kind()));
        }
        text
    }

    /// Reads a string, of which an empty one counts as unset.
    pub(super) fn nonempty(&mut self, expression: Option<&Expression>) -> Option<String> {
        self.text(expression).filter(|text| !text.is_empty())
    }

    /// Reads a string whose value the servers need, so references to names, `meta` and `env` are resolved at once.
    pub(super) fn shared_text(&mut self, expression: Option<&Expression>) -> Option<String> {
        self.nonempty(expression).map(|text| self.shared.resolve(&text))
    }

    /// Reads a value that may be a reference to a number or a boolean in `meta` or `env`.
    pub(super) fn resolved(&self, value: &Value) -> Value {
        match value {
            Value::Text(text) => Value::Text(self.shared.resolve(text)),
            other => other.clone(),
        }
    }

    pub(super) fn texts(&mut self, expression: Option<&Expression>) -> Vec<String> {
        let Some(expression) = expression else { return Vec::new() };
        let Some(value) = self.value(expression) else { return Vec::new() };
        let texts = match &value {
            Value::List(items) => items.iter().map(Value::text).collect::<Option<Vec<_>>>(),
            _ => None,
        };
        texts.unwrap_or_else(|| {
            self.source.problem(
                expression,
                format!("must be a list of strings, such as [\"a\", \"b\"], not {}", value.kind()),
            );
            Vec::new()
        })
    }

    pub(super) fn text_map(&mut self, expression: &Expression) -> BTreeMap<String, String> {
        let Some(value) = self.value(expression) else { return BTreeMap::new() };
        let texts = match &value {
            Value::Map(fields) => fields.iter().map(|(key, value)| Some((key.clone(), value.text()?))).collect(),
            _ => None,
        };
        texts.unwrap_or_else(|| {
            self.source.problem(expression, format!("must be a map of strings, not {}", value.kind()));
            BTreeMap::new()
        })
    }

    /// Reads an integer within `min..=max`. Text such as "5" is converted.
    pub(super) fn number<T: TryFrom<u64>>(
        &mut self,
        expression: Option<&Expression>,
        min: u64,
        max: u64,
        default: T,
    ) -> T {
        let Some(expression) = expression else { return default };
        let Some(value) = self.value(expression).map(|value| self.resolved(&value)) else { return default };
        match exact_integer(&value).filter(|number| (min..=max).contains(number)).map(T::try_from) {
            Some(Ok(number)) => number,
            _ => {
                let actual = value.text().unwrap_or_else(|| value.kind().to_owned());
                let expected =
                    if max >= i64::MAX as u64 { format!("{min} or more") } else { format!("{min} to {max}") };
                self.source.problem(expression, format!("must be an integer, {expected}, not {actual}"));
                default
            }
        }
    }

    /// Reads a port number; -1 and 0 mean none.
    pub(super) fn port(&mut self, expression: Option<&Expression>) -> Option<u16> {
        let expression = expression?;
        let value = self.value(expression)?;
        if value.number().is_some_and(|number| number == 0.0 || number == -1.0) {
            return None;
        }
        Some(self.number(Some(expression), 1, 65_535, 1))
    }

    /// Reads a duration such as "30s", "1h30m" or "500ms".
    pub(super) fn duration(&mut self, expression: Option<&Expression>, default: Duration) -> Duration {
        let Some(expression) = expression else { return default };
        let Some(value) = self.value(expression) else { return default };
        let parsed = match &value {
            Value::Text(text) => usertext::scalar::go_duration(text).ok(),
            other => exact_integer(other).map(Duration::from_nanos),
        };
        if parsed.is_some_and(|time| !time.is_zero()) && !matches!(value, Value::Text(_)) {
            self.source.warn(expression, "a duration without a unit is in nanoseconds", "write it like \"30s\"");
        }
        parsed.unwrap_or_else(|| {
            let actual = value.text().map_or_else(|| value.kind().to_owned(), |text| format!("{text:?}"));
            self.source.problem(
                expression,
                format!("must be a duration with a unit, such as \"30s\" or \"1h30m\", not {actual}"),
            );
            default
        })
    }
}

fn exact_integer(value: &Value) -> Option<u64> {
    let number = value.number()?;
    (number.fract() == 0.0 && (0.0..=EXACT_MAX).contains(&number)).then_some(number as u64)
}
