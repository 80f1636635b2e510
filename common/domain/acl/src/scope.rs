//! Rule matching: exact names, prefixes and globs.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    Exact(String),
    Prefix(String),
    /// `*` stands for any text.
    Glob(String),
}

/// What one rule allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Grant<T> {
    allowed: BTreeSet<T>,
    is_denied: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RuleSet<T>(BTreeMap<Scope, Grant<T>>);

pub(crate) type Match<'a, T> = (&'a Scope, &'a Grant<T>);

impl Scope {
    /// The number of characters that match literally. `None` if the rule does not match.
    fn specificity(&self, name: &str) -> Option<usize> {
        match self {
            Scope::Exact(text) => (text == name).then_some(usize::MAX),
            Scope::Prefix(text) => name.starts_with(text.as_str()).then_some(text.len()),
            Scope::Glob(pattern) => match pattern.matches('*').count() {
                0 => (pattern == name).then_some(usize::MAX),
                stars => scalar::matches_glob(pattern, name).then_some(pattern.len() - stars),
            },
        }
    }

    /// The literal start of all names that the rule matches.
    fn literal_prefix(&self) -> &str {
        match self {
            Scope::Exact(text) | Scope::Prefix(text) => text,
            Scope::Glob(pattern) => pattern.split('*').next().unwrap_or_default(),
        }
    }
}

impl<T> Default for Grant<T> {
    fn default() -> Self {
        Self { allowed: BTreeSet::new(), is_denied: false }
    }
}

impl<T: Ord + Copy> Grant<T> {
    pub fn of(allowed: &[T]) -> Self {
        Self { allowed: allowed.iter().copied().collect(), is_denied: false }
    }

    pub fn denied() -> Self {
        Self { is_denied: true, ..Self::default() }
    }

    pub fn add(&mut self, other: Grant<T>) {
        self.allowed.extend(other.allowed);
        self.is_denied |= other.is_denied;
    }

    pub fn allows(&self, action: T) -> bool {
        !self.is_denied && self.allowed.contains(&action)
    }

    pub fn allows_something(&self) -> bool {
        !self.is_denied && !self.allowed.is_empty()
    }

    pub fn is_denied(&self) -> bool {
        self.is_denied
    }
}

impl<T> Default for RuleSet<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord + Copy> RuleSet<T> {
    pub fn add(&mut self, scope: Scope, grant: Grant<T>) {
        self.0.entry(scope).or_default().add(grant);
    }

    pub fn add_all(&mut self, other: RuleSet<T>) {
        for (scope, grant) in other.0 {
            self.add(scope, grant);
        }
    }

    pub fn get(&self, scope: &Scope) -> Option<&Grant<T>> {
        self.0.get(scope)
    }

    /// The rule that decides for the name.
    pub fn most_specific(&self, name: &str) -> Option<Match<'_, T>> {
        let matching = self.0.iter().filter_map(|rule| Some((rule.0.specificity(name)?, rule)));
        matching.max_by_key(|(specificity, (_, grant))| (*specificity, grant.is_denied)).map(|(_, rule)| rule)
    }

    pub fn any_allowing(&self, action: T) -> Option<Match<'_, T>> {
        self.0.iter().find(|(_, grant)| grant.allows(action))
    }

    /// The rule that decides for all names with this prefix: one for a part of them that does not allow the action, or
    /// else the most specific one that covers the whole prefix.
    pub fn deciding_below(&self, prefix: &str, action: T) -> Option<Match<'_, T>> {
        let covering =
            self.0.iter().filter(|(scope, _)| matches!(scope, Scope::Prefix(text) if prefix.starts_with(text)));
        let most_specific = covering.max_by_key(|(scope, _)| scope.literal_prefix().len());
        let mut within = self.0.iter().filter(|(scope, _)| scope.literal_prefix().starts_with(prefix));
        within.find(|(_, grant)| !grant.allows(action)).or(most_specific)
    }
}
