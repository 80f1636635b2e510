//! Intentions by destination and source.

use foldhash::HashMap;
use model::federation::caller::{deciding, split_caller};
use model::service::connect::ANY;

/// The more restrictive one is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IntentionVerdict {
    Allow,
    /// No intention allows it, and audit mode lets it through.
    WouldDeny,
    Deny,
}

#[derive(Debug, Default)]
pub struct Intentions {
    by_destination: HashMap<String, HashMap<String, bool>>,
    /// `None` until the agent has sent the intentions.
    default: Option<bool>,
}

impl Intentions {
    /// The rule from `*` to `*` is the cluster's default, and also an intention if there is one.
    pub fn new(rules: &[(String, String, bool)], has_wildcard_intention: bool) -> Self {
        let mut all = Self { default: (!rules.is_empty()).then_some(false), ..Self::default() };
        for (source, destination, allow) in rules {
            let is_default = source == ANY && destination == ANY;
            if is_default {
                all.default = Some(*allow);
            }
            if !is_default || has_wildcard_intention {
                all.by_destination.entry(destination.clone()).or_default().insert(source.clone(), *allow);
            }
        }
        all
    }

    pub fn are_known(&self) -> bool {
        self.default.is_some()
    }

    /// What the intention that decides says. An exact destination counts for more than an exact source.
    pub fn of(&self, source: &str, destination: &str) -> Option<bool> {
        if split_caller(source).0.is_some() {
            return deciding(source, destination, |from, to| self.between(from, to), |allows| *allows);
        }
        let mut candidates = [destination, ANY].into_iter().filter_map(|name| self.by_destination.get(name));
        candidates.find_map(|sources| sources.get(source).or_else(|| sources.get(ANY))).copied()
    }

    /// What the intention with exactly this source and destination says.
    pub fn between(&self, source: &str, destination: &str) -> Option<bool> {
        self.by_destination.get(destination)?.get(source).copied()
    }

    /// The identities that count for a caller of this destination.
    pub fn judged<'a, T: AsRef<str>>(&self, identities: &'a [T], destination: &str) -> &'a [T] {
        model::mesh::identity::judged(identities, destination, |from, to| self.between(from, to))
    }

    /// Nothing is allowed before the intentions are known.
    pub fn allows_unmatched(&self, enforce: bool) -> bool {
        self.default.is_some_and(|default| default || !enforce)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::ConnectRules;

    #[test]
    fn decisions_are_those_of_the_servers_for_all_combinations_of_rules() {
        let sides = [("web", "db"), (ANY, "db"), ("web", ANY), (ANY, ANY)];
        for combination in 0..3u32.pow(4) {
            let rule = |(place, (source, destination)): (u32, (&str, &str))| {
                let action = combination / 3u32.pow(place) % 3;
                (action > 0).then(|| (source.to_owned(), destination.to_owned(), action == 1))
            };
            let rules: Vec<_> = (0..).zip(sides).filter_map(rule).collect();
            let expected = ConnectRules::of(rules.iter().cloned().map(|(from, to, allow)| ((from, to), allow)));
            for has_wildcard_intention in [false, true] {
                let intentions = Intentions::new(&rules, has_wildcard_intention);
                let sources = ["web", "api", "eu/web"].into_iter();
                for (source, destination) in sources.flat_map(|source| [(source, "db"), (source, "cache")]) {
                    let found = intentions.of(source, destination).unwrap_or(intentions.allows_unmatched(true));
                    assert_eq!(found, expected.allow(source, destination), "{source} to {destination}: {rules:?}");
                }
            }
        }
    }

    #[test]
    fn the_default_denies_only_where_it_is_enforced() {
        let deny_all = [(ANY.to_owned(), ANY.to_owned(), false)];
        let by_default = Intentions::new(&deny_all, false);
        assert!(by_default.of("web", "db").is_none() && by_default.allows_unmatched(false));
        assert_eq!(Intentions::new(&deny_all, true).of("web", "db"), Some(false));
        assert!(!Intentions::new(&[], false).allows_unmatched(false));
    }
}
