//! Intentions, which say which service may connect to which. Names and limits are Consul's.

use model::federation::caller::split_caller;
use model::ids::IntentionId;
use model::namespace::{DEFAULT, check_name, split};
use model::service::connect::ANY;
use model::service::region_policy::is_place_name;
use model::validation::{self, invalid};
use model::{Index, RoutedIntention, Timestamp, ValidationError};
use std::collections::BTreeMap;

const DESCRIPTION_BYTES_MAX: usize = 512;
/// Consul's limits on an intention's meta.
const META_PAIRS_MAX: usize = 64;
const META_KEY_BYTES_MAX: usize = 128;
const META_VALUE_BYTES_MAX: usize = 512;

/// Allows or denies connections between services. Each side is a [`model::namespace::key()`] or [`ANY`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intention {
    pub source: String,
    pub destination: String,
    pub allow: bool,
    pub description: String,
    /// `None` if it was last written below feature level 11.
    pub details: Option<IntentionDetails>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// What Consul's clients read back. The catalog sets the times, and keeps the id of an intention that is changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IntentionDetails {
    pub id: IntentionId,
    pub meta: BTreeMap<String, String>,
    /// Rules for HTTP requests, as JSON that the crate `mesh-config` reads; empty if there are none. Such an intention
    /// does not `allow`, so that whatever sees only connections denies.
    pub permissions: String,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IntentionChange {
    /// Adds an intention, or replaces the one between the same services.
    Set(Intention),
    /// Replaces the one between `source` and `destination`, perhaps by one between other services.
    Replace {
        source: String,
        destination: String,
        intention: Intention,
    },
    Delete {
        source: String,
        destination: String,
    },
}

impl From<&Intention> for RoutedIntention {
    fn from(intention: &Intention) -> Self {
        let source = intention.source.clone();
        let destination = intention.destination.clone();
        let permissions = intention.permissions().unwrap_or_default().to_owned();
        Self { source, destination, allow: intention.allow, permissions }
    }
}

impl Intention {
    pub fn check(&self) -> Result<(), ValidationError> {
        check_source(&self.source)
            .map_err(|reason| ValidationError::new(format!("source {:?}: {reason}", self.source)))?;
        check_endpoint(&self.destination)
            .map_err(|reason| ValidationError::new(format!("destination {:?}: {reason}", self.destination)))?;
        self.details.iter().try_for_each(|details| check_meta(&details.meta))?;
        match self.description.len() {
            ..=DESCRIPTION_BYTES_MAX => Ok(()),
            _ => invalid(format!("description exceeds {DESCRIPTION_BYTES_MAX} bytes")),
        }
    }

    /// The intention as an entry of [`model::ConnectRules`]: its source and destination, and whether it allows.
    pub fn rule(&self) -> ((String, String), bool) {
        ((self.source.clone(), self.destination.clone()), self.allow)
    }

    /// See [`IntentionDetails::permissions`].
    pub fn permissions(&self) -> Option<&str> {
        self.details.as_ref().map(|details| details.permissions.as_str()).filter(|json| !json.is_empty())
    }

    /// Consul's precedence: of the intentions that match, the one with the highest value applies.
    pub fn precedence(&self) -> u8 {
        match (split_caller(&self.source).1 == ANY, self.destination == ANY) {
            (false, false) => 9,
            (true, false) => 8,
            (false, true) => 6,
            (true, true) => 5,
        }
    }
}

fn check_meta(meta: &BTreeMap<String, String>) -> Result<(), ValidationError> {
    let fits =
        |(key, value): (&String, &String)| key.len() <= META_KEY_BYTES_MAX && value.len() <= META_VALUE_BYTES_MAX;
    if meta.len() <= META_PAIRS_MAX && meta.iter().all(fits) {
        return Ok(());
    }
    invalid(format!(
        "meta exceeds the limits: {META_PAIRS_MAX} keys, {META_KEY_BYTES_MAX} bytes for a key and \
         {META_VALUE_BYTES_MAX} for a value"
    ))
}

fn check_source(source: &str) -> Result<(), ValidationError> {
    match split_caller(source) {
        (Some(region), _) if !is_place_name(region) => invalid("must begin with the name of a region"),
        (_, key) => check_endpoint(key),
    }
}

fn check_endpoint(side: &str) -> Result<(), ValidationError> {
    if side == ANY {
        return Ok(());
    }
    let (namespace, name) = split(side);
    check_name(namespace)?;
    if namespace == DEFAULT && side.contains('@') {
        invalid("must omit the namespace `default`")
    } else {
        validation::service_name(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::ConnectRules;

    fn intention(source: &str, destination: &str, allow: bool) -> Intention {
        Intention {
            source: source.to_owned(),
            destination: destination.to_owned(),
            allow,
            description: String::new(),
            details: None,
            created_at_index: Index(0),
            modified_at_index: Index(0),
        }
    }

    #[test]
    fn the_most_specific_intention_wins() {
        let of = |all: &[Intention], default| ConnectRules::new(all.iter().map(Intention::rule), default);
        let all = [intention("*", "db", false), intention("web", "db", true), intention("web", "*", true)];
        let rules = of(&all, false);
        for (source, destination, expected) in
            [("web", "db", true), ("api", "db", false), ("web", "cache", true), ("api", "cache", false)]
        {
            assert_eq!(rules.allow(source, destination), expected, "{source} to {destination}");
        }
        assert!(!rules.allow("web@blue", "db"), "a service of another namespace is another service");
        assert!(of(&[], true).allow("web", "db") && !of(&[], false).allow("web", "db"));
        assert!(!of(&[intention("*", "*", false)], true).allow("web", "db"), "an intention beats the default");
        assert!(!ConnectRules::default().allow("web", "db"), "nothing is allowed before the rules are known");
    }
}
