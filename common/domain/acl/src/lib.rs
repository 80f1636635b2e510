//! Access control: parses policies in Nomad's and Consul's languages into an [`Acl`], and decides whether it grants a
//! [`Permission`].
//!
//! ```text
//! rules (HCL, JSON) ──parse_policy──> Acl ──add, per policy of a token──> Acl ──may(Permission)──> bool
//! ```
//!
//! If several rules match a name, only the most specific one applies. If several policies contain the same rule, their
//! permissions are merged, and a deny wins.

mod capabilities;
mod decision;
mod explain;
mod parse;
mod scope;
mod templates;
#[cfg(test)]
mod tests;

pub use capabilities::{Capability, Kind, Verb};
pub use explain::{Explanation, Reason, UnknownAction};
pub use parse::{parse_consul_policy, parse_consul_rules, parse_policy};
pub use templates::PolicyTemplate;

use scope::{Grant, RuleSet, Scope};
use std::collections::BTreeMap;
use std::fmt;

/// The merged policies of a token. The default allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acl {
    is_management: bool,
    /// Consul's `default_policy = "allow"`.
    allows_by_default: bool,
    namespaces: RuleSet<Capability>,
    resources: BTreeMap<Kind, RuleSet<Verb>>,
}

/// A permission that a request requires, to be checked against an [`Acl`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    /// The capability in this namespace.
    Namespace {
        namespace: &'a str,
        capability: Capability,
    },
    /// The capability in at least one namespace.
    AnyNamespace {
        capability: Capability,
    },
    /// Any capability in the namespace.
    NamespaceAccess {
        namespace: &'a str,
    },
    /// One resource, or all resources of the kind if `name` is empty.
    Resource {
        kind: Kind,
        name: &'a str,
        verb: Verb,
    },
    /// At least one resource of the kind.
    AnyResource {
        kind: Kind,
        verb: Verb,
    },
    /// Every resource whose name starts with the prefix.
    Prefix {
        kind: Kind,
        prefix: &'a str,
        verb: Verb,
    },
    Variable {
        namespace: &'a str,
        path: &'a str,
        verb: Verb,
    },
    /// If no rule matches the service's name, the capability to read or submit the namespace's jobs decides.
    Service {
        namespace: &'a str,
        name: &'a str,
        verb: Verb,
    },
    /// Reserved for management tokens.
    Management,
}

impl Acl {
    /// The ACL of a management token.
    pub fn all() -> Self {
        Self { is_management: true, ..Self::default() }
    }

    /// Allows every resource that no rule matches, except for ACLs themselves.
    #[must_use]
    pub fn allowing_by_default(self) -> Self {
        Self { allows_by_default: true, ..self }
    }

    /// Merges another policy into this ACL. What either allows is allowed, unless one of them denies it.
    pub fn add(&mut self, other: Acl) {
        self.is_management |= other.is_management;
        self.namespaces.add_all(other.namespaces);
        for (kind, rules) in other.resources {
            self.resources.entry(kind).or_default().add_all(rules);
        }
    }

    pub fn may(&self, permission: Permission<'_>) -> bool {
        self.decide(permission).allows()
    }

    /// Whether a rule with the policy `deny` decides. A permission that is merely not granted is not denied.
    pub fn denies(&self, permission: Permission<'_>) -> bool {
        self.decide(permission).is_denial()
    }

    fn allow(&mut self, kind: Kind, scope: Scope, grant: Grant<Verb>) {
        self.resources.entry(kind).or_default().add(scope, grant);
    }
}

/// Joins namespace and path into one name, so that one pattern can match both.
fn variable_key(namespace: &str, path: &str) -> String {
    format!("{namespace}\0{path}")
}

impl fmt::Display for Permission<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Permission::Namespace { namespace, capability } => {
                write!(f, "'{}' in namespace {namespace:?}", capability.as_str())
            }
            Permission::AnyNamespace { capability } => write!(f, "'{}' in some namespace", capability.as_str()),
            Permission::NamespaceAccess { namespace } => write!(f, "a capability in namespace {namespace:?}"),
            Permission::Resource { kind, name: "", verb } | Permission::AnyResource { kind, verb } => {
                write!(f, "'{}:{}'", kind.as_str(), verb.as_str())
            }
            Permission::Resource { kind, name, verb } => write!(f, "'{}:{}' on {name:?}", kind.as_str(), verb.as_str()),
            Permission::Prefix { kind, prefix, verb } => {
                write!(f, "'{}:{}' on prefix {prefix:?}", kind.as_str(), verb.as_str())
            }
            Permission::Variable { namespace, path, verb } => {
                write!(f, "'variables:{}' on {path:?} in namespace {namespace:?}", verb.as_str())
            }
            Permission::Service { name, verb, .. } => write!(f, "'service:{}' on {name:?}", verb.as_str()),
            Permission::Management => f.write_str("'management'"),
        }
    }
}
