//! Conditions on a request's path, method, headers and query.

use super::path::{Readings, decode, normalize};
use super::{Pattern, Request};
use crate::error::{EntryError, each, require};
use serde::{Deserialize, Deserializer, Serialize};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// Holds if all its conditions do, so the default matches every request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HttpMatch {
    path_exact: Option<String>,
    path_prefix: Option<String>,
    path_regex: Option<Pattern>,
    case_insensitive: bool,
    methods: Vec<String>,
    header: Vec<ValueMatch<HeaderName>>,
    query_param: Vec<ValueMatch<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ValueMatch<Name: Default> {
    name: Name,
    present: bool,
    exact: Option<String>,
    prefix: Option<String>,
    suffix: Option<String>,
    contains: Option<String>,
    regex: Option<Pattern>,
    invert: bool,
    ignore_case: bool,
}

/// In lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
struct HeaderName(#[serde(deserialize_with = "lower_case")] String);

/// How to match a request that its receiver may read in several ways.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Certainty {
    /// In at least one reading: enough to deny.
    Possibly,
    /// In every reading: needed to allow.
    Certainly,
}

impl HttpMatch {
    /// Whether the request takes a route with these conditions.
    pub fn matches(&self, request: &impl Request) -> bool {
        self.matches_normalized(request, &normalize(request.path()))
    }

    pub(crate) fn matches_normalized(&self, request: &impl Request, path: &[u8]) -> bool {
        self.has_path(path) == Some(true)
            && self.has_method(request.method())
            && self.header.iter().all(|header| header.matches_joined(request))
            && self.query_param.iter().all(|parameter| parameter.matches_query(request.query()))
    }

    /// Whether a permission with these conditions applies to the request.
    pub(super) fn applies(&self, request: &impl Request, readings: &Readings<'_>, certainty: Certainty) -> bool {
        let has_path = match readings {
            Readings::Only(path) => certainty.holds([self.has_path(path)]),
            Readings::OneOf(paths) => certainty.holds(paths.iter().map(|path| self.has_path(path))),
            Readings::Unknown => certainty == Certainty::Possibly || self.has_every_path(),
        };
        has_path
            && self.has_method(request.method())
            && self.header.iter().all(|header| header.applies(request, certainty))
    }

    /// What `PrefixRewrite` replaces.
    pub(crate) fn literal_path(&self) -> Option<&str> {
        self.path_exact.as_deref().or(self.path_prefix.as_deref())
    }

    pub(crate) fn check(&self, at: &str) -> Result<(), EntryError> {
        let paths = count([self.path_exact.is_some(), self.path_prefix.is_some(), self.path_regex.is_some()]);
        require(paths <= 1, at, "should only contain at most one of PathExact, PathPrefix, or PathRegex")?;
        let reason = "does not apply to PathRegex; begin the expression with (?i)";
        require(!self.case_insensitive || self.path_regex.is_none(), &format!("{at}.CaseInsensitive"), reason)?;
        let mut seen = BTreeSet::new();
        each(&format!("{at}.Methods"), &self.methods, |at, method| {
            require(seen.insert(method), at, "is listed twice")
        })?;
        each(&format!("{at}.Header"), &self.header, |at, header| {
            header.check(&header.name.0, "Present, Exact, Prefix, Suffix, Contains, or Regex", at)
        })?;
        each(&format!("{at}.QueryParam"), &self.query_param, |at, parameter| {
            parameter.check(&parameter.name, "Present, Exact, or Regex", at)
        })
    }

    fn has_every_path(&self) -> bool {
        self.path_exact.is_none() && self.path_regex.is_none() && self.path_prefix.as_ref().is_none_or(|all| all == "/")
    }

    fn has_path(&self, path: &[u8]) -> Option<bool> {
        let Some(literal) = self.literal_path() else {
            return self.path_regex.as_ref().map_or(Some(true), |pattern| pattern.matches(path));
        };
        let literal = decode(literal.as_bytes());
        let compared = if self.path_exact.is_some() { Some(path) } else { path.get(..literal.len()) };
        Some(compared.is_some_and(|compared| equals(compared, &literal, self.case_insensitive)))
    }

    fn has_method(&self, method: &str) -> bool {
        self.methods.is_empty() || self.methods.iter().any(|listed| listed.eq_ignore_ascii_case(method))
    }
}

impl<Name: Default> ValueMatch<Name> {
    fn check(&self, name: &str, tests: &str, at: &str) -> Result<(), EntryError> {
        require(!name.is_empty(), &format!("{at}.Name"), "is required")?;
        let literals = [&self.exact, &self.prefix, &self.suffix, &self.contains].into_iter().flatten().count();
        let all = literals + count([self.present, self.regex.is_some()]);
        require(all == 1, at, &format!("should contain exactly one of {tests}"))?;
        let reason = "applies only to Exact, Prefix, Suffix and Contains";
        require(!self.ignore_case || literals == 1, &format!("{at}.IgnoreCase"), reason)
    }

    /// For a value that the request has. `None` if that cannot be told.
    fn accepts(&self, value: &[u8]) -> Option<bool> {
        let is = |part: Option<&[u8]>, wanted: &str| {
            part.is_some_and(|part| equals(part, wanted.as_bytes(), self.ignore_case))
        };
        let holds = if let Some(exact) = &self.exact {
            is(Some(value), exact)
        } else if let Some(prefix) = &self.prefix {
            is(value.get(..prefix.len()), prefix)
        } else if let Some(suffix) = &self.suffix {
            is(value.get(value.len().saturating_sub(suffix.len())..), suffix)
        } else if let Some(part) = &self.contains {
            value.windows(part.len().max(1)).any(|window| is(Some(window), part))
        } else {
            self.regex.as_ref().map_or(Some(true), |pattern| pattern.matches(value))?
        };
        Some(holds != self.invert)
    }
}

impl ValueMatch<HeaderName> {
    /// As in Envoy: a repeated header is one list, and a missing one matches nothing but an inverted `Present`.
    fn matches_joined(&self, request: &impl Request) -> bool {
        let joined = self.values(request).map(Cow::Borrowed).reduce(|mut list, next| {
            list.to_mut().extend(b",".iter().chain(&*next));
            list
        });
        joined.map_or(self.present && self.invert, |list| self.accepts(&list) == Some(true))
    }

    /// Of a repeated header, programs take the first value, the last one or the list.
    fn applies(&self, request: &impl Request, certainty: Certainty) -> bool {
        match self.values(request).count() {
            // Leaving a header out must not get a request past "deny unless it is …".
            0 => self.invert && (self.present || certainty == Certainty::Possibly),
            1 => certainty.holds(self.values(request).map(|value| self.accepts(value))),
            _ => {
                let single = self.values(request).map(|value| self.accepts(value));
                certainty.holds(single.chain([Some(self.matches_joined(request))]))
            }
        }
    }

    fn values<'a>(&'a self, request: &'a impl Request) -> impl Iterator<Item = &'a [u8]> {
        let (method, name) = match self.name.0.as_str() {
            ":method" => (Some(request.method().as_bytes()), None),
            ":authority" => (None, Some("host")),
            name => (None, Some(name)),
        };
        method.into_iter().chain(name.into_iter().flat_map(|name| request.header_values(name)))
    }
}

impl ValueMatch<String> {
    /// The first parameter of that name counts.
    fn matches_query(&self, query: &str) -> bool {
        let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let found = pairs.find(|(name, _)| decode(name.as_bytes()) == self.name.as_bytes());
        found.is_some_and(|(_, value)| self.accepts(&decode(value.as_bytes())) == Some(true))
    }
}

impl Certainty {
    /// Takes the outcome for each reading; `None` if it is unknown.
    fn holds(self, outcomes: impl IntoIterator<Item = Option<bool>>) -> bool {
        match self {
            Self::Possibly => outcomes.into_iter().any(|outcome| outcome != Some(false)),
            Self::Certainly => outcomes.into_iter().all(|outcome| outcome == Some(true)),
        }
    }
}

fn equals(left: &[u8], right: &[u8], ignore_case: bool) -> bool {
    if ignore_case { left.eq_ignore_ascii_case(right) } else { left == right }
}

fn count<const N: usize>(flags: [bool; N]) -> usize {
    flags.into_iter().filter(|is_set| *is_set).count()
}

fn lower_case<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    String::deserialize(deserializer).map(|name| name.to_ascii_lowercase())
}
