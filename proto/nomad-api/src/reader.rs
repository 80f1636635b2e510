//! Validation of request bodies: collects every problem with the path of its field, instead of stopping at the first.

use crate::job::UnknownFields;
use model::ValidationError;
use serde_json::{Value, json};
use std::fmt;
use std::time::Duration;
use thiserror::Error;

/// The problems of an invalid namespace or quota, displayed one per line.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{}", problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct ValidationErrors {
    pub problems: Vec<JobProblem>,
}

/// A problem with the field at `path`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobProblem {
    /// Nomad supports the field, but this version does not.
    Unsupported {
        path: String,
    },
    Missing {
        path: String,
    },
    Invalid {
        path: String,
        reason: String,
    },
}

impl JobProblem {
    pub fn path(&self) -> &str {
        let (Self::Unsupported { path } | Self::Missing { path } | Self::Invalid { path, .. }) = self;
        path
    }
}

impl fmt::Display for JobProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JobProblem::Unsupported { path } => write!(f, "{path} is not supported yet; remove it"),
            JobProblem::Missing { path } => write!(f, "{path} is required"),
            JobProblem::Invalid { path, reason } => write!(f, "{path}: {reason}"),
        }
    }
}

/// A value of the model, which is valid only if there are no problems.
pub struct Conversion<T> {
    pub value: T,
    pub problems: Vec<JobProblem>,
    pub warnings: Vec<JobWarning>,
}

/// The field at `path` has no effect, or another one than it suggests.
pub struct JobWarning {
    pub path: String,
    pub message: String,
    pub hint: &'static str,
}

#[derive(Default)]
pub(crate) struct Reader {
    pub(crate) problems: Vec<JobProblem>,
    warnings: Vec<JobWarning>,
    /// Port labels that services of the current group refer to, by path. They are checked once the whole group is
    /// converted.
    pub(crate) named_ports: Vec<(String, String)>,
    /// The regular expressions of constraints and affinities so far.
    pub(crate) patterns: std::collections::BTreeSet<String>,
}

impl Reader {
    pub(crate) fn finish<T>(self, value: T) -> Result<T, ValidationErrors> {
        if self.problems.is_empty() { Ok(value) } else { Err(ValidationErrors { problems: self.problems }) }
    }

    pub(crate) fn convert<T>(read: impl FnOnce(&mut Self) -> T) -> Conversion<T> {
        let mut reader = Self::default();
        let value = read(&mut reader);
        Conversion { value, problems: reader.problems, warnings: reader.warnings }
    }

    pub(crate) fn warn(&mut self, path: &str, message: String, hint: &'static str) {
        self.warnings.push(JobWarning { path: path.to_owned(), message, hint });
    }

    pub(crate) fn unsupported(&mut self, path: String) {
        self.problems.push(JobProblem::Unsupported { path });
    }

    pub(crate) fn missing(&mut self, path: String) {
        self.problems.push(JobProblem::Missing { path });
    }

    pub(crate) fn invalid(&mut self, path: &str, reason: impl Into<String>) {
        self.problems.push(JobProblem::Invalid { path: path.to_owned(), reason: reason.into() });
    }

    pub(crate) fn rule(&mut self, path: &str, outcome: Result<(), ValidationError>) {
        if let Err(reason) = outcome {
            self.invalid(path, reason);
        }
    }

    pub(crate) fn reject_unsupported(&mut self, path: &str, names: &[&str], others: &UnknownFields) {
        for name in names {
            let mut matching = others.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
            if matching.any(|(_, value)| !is_default(value, &client_default(name)) && !is_for_consul(name, value)) {
                self.unsupported(format!("{path}.{name}"));
            }
        }
    }

    pub(crate) fn text(&mut self, value: Option<String>, path: &str) -> String {
        match value {
            Some(text) if !text.is_empty() => text,
            _ => {
                self.missing(path.to_owned());
                String::new()
            }
        }
    }

    /// An integer within `min..=max`, or the default if it is absent.
    pub(crate) fn number<T: TryFrom<i64>>(
        &mut self,
        value: Option<i64>,
        default: T,
        min: i64,
        max: i64,
        path: &str,
    ) -> T {
        let Some(value) = value else { return default };
        match T::try_from(value) {
            Ok(number) if (min..=max).contains(&value) => number,
            _ => {
                let range = if max == i64::MAX { format!("{min} or more") } else { format!("{min} to {max}") };
                self.invalid(path, format!("{value} is out of range: expected {range}"));
                default
            }
        }
    }

    pub(crate) fn duration(&mut self, value: Option<i64>, default: Duration, path: &str) -> Duration {
        let Some(value) = value else { return default };
        u64::try_from(value).map(Duration::from_nanos).unwrap_or_else(|_| {
            self.invalid(path, "duration must not be negative");
            default
        })
    }

    /// `path_of` gives the path of the name at a position.
    pub(crate) fn unique<'a>(&mut self, names: impl Iterator<Item = &'a str>, path_of: impl Fn(usize) -> String) {
        let mut seen = std::collections::BTreeSet::new();
        if let Some((at, name)) = names.enumerate().find(|(_, name)| !seen.insert(*name)) {
            self.invalid(&path_of(at), format!("duplicate name {name:?}"));
        }
    }

    /// The value with this name, in any case. `None` if the text is absent, empty or invalid.
    pub(crate) fn choice<T: Copy>(
        &mut self,
        text: Option<&str>,
        known: &[T],
        name: fn(T) -> &'static str,
        path: &str,
    ) -> Option<T> {
        let text = text.filter(|text| !text.is_empty())?;
        let found = known.iter().copied().find(|value| name(*value).eq_ignore_ascii_case(text));
        if found.is_none() {
            let names: Vec<String> = known.iter().map(|value| format!("{:?}", name(*value))).collect();
            self.invalid(path, format!("invalid value {text:?}: expected {}", names.join(" or ")));
        }
        found
    }

    /// As [`Self::choice`], among words.
    pub(crate) fn word(&mut self, text: Option<&str>, known: &[&'static str], path: &str) -> Option<&'static str> {
        self.choice(text, known, |word| word, path)
    }

    /// The name of a signal in its usual spelling. `None` if the text is absent, empty or invalid.
    pub(crate) fn signal(&mut self, text: Option<&str>, path: &str) -> Option<String> {
        let text = text.filter(|text| !text.is_empty())?;
        let name = job_validation::signal(text).map_err(|reason| self.invalid(path, format!("{text:?} {reason}")));
        name.ok().map(str::to_owned)
    }
}

/// The end of a message about an unknown name; empty if no known one is similar.
pub(crate) fn suggestion<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> String {
    usertext::nearest(name, known).map(|similar| format!("; did you mean `{similar}`?")).unwrap_or_default()
}

/// The value that Nomad's clients and servers fill in for a block that the user omitted. It counts as absent.
fn client_default(name: &str) -> Value {
    match name {
        "Consul" => json!({ "Cluster": "default", "Namespace": "default", "Partition": "default" }),
        "Cluster" => json!("default"),
        _ => Value::Null,
    }
}

/// Whether the value is a service's identity for Consul. Nomad's servers add those, and they have no effect here.
fn is_for_consul(name: &str, value: &Value) -> bool {
    name == "Identity" && value["Name"].as_str().is_some_and(|name| name.starts_with("consul-service_"))
}

/// Whether a value is equivalent to omitting the field.
pub(crate) fn is_default(value: &Value, default: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Array(items) => items.is_empty(),
        // In a block with known defaults, `0` and `false` are values like any other.
        Value::Object(fields) => fields.iter().all(|(name, field)| match default.get(name) {
            Some(default) => field.is_null() || field == "" || field == default,
            None => is_default(field, &Value::Null),
        }),
        Value::Number(number) => number.as_f64() == Some(0.0) || value == default,
        Value::String(text) => text.is_empty() || value == default,
        Value::Bool(true) => value == default,
    }
}

pub(crate) fn or_default(value: Option<String>, default: &str) -> String {
    value.filter(|text| !text.is_empty()).unwrap_or_else(|| default.to_owned())
}
