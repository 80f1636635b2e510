//! Intentions in the form that authorizes connections.

use crate::federation::caller::deciding;
use crate::mesh::identity::judged;
use crate::service::connect::ANY;
use std::collections::BTreeMap;

/// Authorizes connections. One that matches no rule is denied.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ConnectRules(BTreeMap<(String, String), bool>);

impl ConnectRules {
    /// `default` applies to connections that match no intention.
    pub fn new(rules: impl IntoIterator<Item = ((String, String), bool)>, default: bool) -> Self {
        let default_rule = ((ANY.to_owned(), ANY.to_owned()), default);
        Self(std::iter::once(default_rule).chain(rules).collect())
    }

    pub fn of(rules: impl IntoIterator<Item = ((String, String), bool)>) -> Self {
        Self(rules.into_iter().collect())
    }

    /// Source, destination, and whether the one may connect to the other.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str, bool)> {
        self.0.iter().map(|((source, destination), allow)| (source.as_str(), destination.as_str(), *allow))
    }

    /// The source and destination of the rule that keeps one service from connecting to another. `None` if it may.
    pub fn denying(&self, source: &str, destination: &str) -> Option<(&str, &str)> {
        let find = |from: &str, to: &str| self.0.get_key_value(&(from.to_owned(), to.to_owned()));
        match deciding(source, destination, find, |(_, allow)| **allow) {
            Some((_, true)) => None,
            Some(((from, to), false)) => Some((from, to)),
            None => Some((ANY, ANY)),
        }
    }

    /// The identities that count for a caller of this destination; see [`judged`].
    pub fn judged<'a, T: AsRef<str>>(&self, identities: &'a [T], destination: &str) -> &'a [T] {
        judged(identities, destination, |from, to| self.0.get(&(from.to_owned(), to.to_owned())).copied())
    }

    /// Whether a caller with these identities may connect.
    pub fn allow_caller<T: AsRef<str>>(&self, identities: &[T], destination: &str) -> bool {
        self.judged(identities, destination).iter().any(|source| self.allow(source.as_ref(), destination))
    }

    /// Whether one service may connect to another; see [`deciding`].
    pub fn allow(&self, source: &str, destination: &str) -> bool {
        let find = |from: &str, to: &str| self.0.get(&(from.to_owned(), to.to_owned())).copied();
        deciding(source, destination, find, |allow| *allow).unwrap_or(false)
    }
}
