//! Rules, looked up by the names that they apply to.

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
pub(crate) struct Scoped<T>(BTreeMap<Scope, Grant<T>>);

impl Scope {
    /// How closely the rule fits: the number of characters that match literally. `None` if it does not match.
    fn closeness(&self, name: &str) -> Option<usize> {
        match self {
            Scope::Exact(text) => (text == name).then_some(usize::MAX),
            Scope::Prefix(text) => name.starts_with(text.as_str()).then_some(text.len()),
            Scope::Glob(pattern) => match pattern.matches('*').count() {
                0 => (pattern == name).then_some(usize::MAX),
                stars => fits(pattern, name).then_some(pattern.len() - stars),
            },
        }
    }

    /// The literal start of all names that the rule matches.
    fn beginning(&self) -> &str {
        match self {
            Scope::Exact(text) | Scope::Prefix(text) => text,
            Scope::Glob(pattern) => pattern.split('*').next().unwrap_or_default(),
        }
    }
}

fn fits(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = name.strip_prefix(first) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        match rest.split_once(part) {
            Some((_, behind)) => rest = behind,
            None => return false,
        }
    }
    rest.ends_with(last)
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

    fn allows(&self, what: T) -> bool {
        !self.is_denied && self.allowed.contains(&what)
    }
}

impl<T> Default for Scoped<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord + Copy> Scoped<T> {
    pub fn add(&mut self, scope: Scope, grant: Grant<T>) {
        self.0.entry(scope).or_default().add(grant);
    }

    pub fn add_all(&mut self, other: Scoped<T>) {
        other.0.into_iter().for_each(|(scope, grant)| self.add(scope, grant));
    }

    /// Whether the closest rule for the name allows it. `None` if no rule matches the name.
    pub fn decide(&self, name: &str, what: T) -> Option<bool> {
        self.closest(name).map(|grant| grant.allows(what))
    }

    pub fn allows_something(&self, name: &str) -> bool {
        self.closest(name).is_some_and(|grant| !grant.is_denied && !grant.allowed.is_empty())
    }

    fn closest(&self, name: &str) -> Option<&Grant<T>> {
        let fitting = self.0.iter().filter_map(|(scope, grant)| Some((scope.closeness(name)?, grant)));
        fitting.max_by_key(|(closeness, grant)| (*closeness, grant.is_denied)).map(|(_, grant)| grant)
    }

    pub fn allows_any(&self, what: T) -> bool {
        self.0.values().any(|grant| grant.allows(what))
    }

    /// Whether everything below the prefix is allowed: by the closest rule that covers all of it, and by every
    /// rule for a part of it.
    pub fn allows_below(&self, prefix: &str, what: T) -> bool {
        let covering =
            self.0.iter().filter(|(scope, _)| matches!(scope, Scope::Prefix(text) if prefix.starts_with(text)));
        let closest = covering.max_by_key(|(scope, _)| scope.beginning().len());
        let mut within = self.0.iter().filter(|(scope, _)| scope.beginning().starts_with(prefix));
        closest.is_some_and(|(_, grant)| grant.allows(what)) && within.all(|(_, grant)| grant.allows(what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stars_stand_for_any_text() {
        for (pattern, name, fitting) in [
            ("*", "", true),
            ("prod-*", "prod-a", true),
            ("prod-*", "prod", false),
            ("*-api", "web-api", true),
            ("*-api", "web-apis", false),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-c-b", false),
            ("a*a", "a", false),
        ] {
            assert_eq!(fits(pattern, name), fitting, "{pattern} {name}");
        }
    }
}
