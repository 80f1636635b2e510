//! Access control: reads policies in Nomad's and Consul's languages into rights, and decides whether rights
//! allow a request.
//!
//! ```text
//! rules (HCL, JSON) ──read──> Rights ──add, over a token's policies──> Rights ──may(Ask)──> yes or no
//! ```
//!
//! If several rules match a name, only the closest one counts. If several policies contain the same rule,
//! their permissions add up, unless one of them denies.

mod read;
mod scope;
#[cfg(test)]
mod tests;
mod words;

pub use read::read;
pub use words::{Capability, Kind, Verb};

use scope::{Grant, Scope, Scoped};
use std::collections::BTreeMap;
use std::fmt;

/// What the holder of a token may do. By default, nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    is_management: bool,
    namespaces: Scoped<Capability>,
    things: BTreeMap<Kind, Scoped<Verb>>,
}

/// A request to be checked against [`Rights`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask<'a> {
    In {
        namespace: &'a str,
        capability: Capability,
    },
    /// In at least one namespace.
    Somewhere {
        capability: Capability,
    },
    /// Anything at all in the namespace.
    Inside {
        namespace: &'a str,
    },
    /// `name` is empty for requests that concern all things of the kind.
    Thing {
        kind: Kind,
        name: &'a str,
        verb: Verb,
    },
    /// At least one thing of the kind.
    Any {
        kind: Kind,
        verb: Verb,
    },
    /// Every thing whose name starts with the prefix.
    Below {
        kind: Kind,
        prefix: &'a str,
        verb: Verb,
    },
    Variable {
        namespace: &'a str,
        path: &'a str,
        verb: Verb,
    },
    /// If no rule matches the service's name, the right to read or change the namespace's jobs decides.
    Service {
        namespace: &'a str,
        name: &'a str,
        verb: Verb,
    },
    /// Reserved for management tokens.
    Management,
}

impl Rights {
    /// The rights of a management token.
    pub fn all() -> Self {
        Self { is_management: true, ..Self::default() }
    }

    /// Adds another policy's rights. What either allows is allowed, unless one of them denies it.
    pub fn add(&mut self, other: Rights) {
        self.is_management |= other.is_management;
        self.namespaces.add_all(other.namespaces);
        for (kind, scoped) in other.things {
            self.things.entry(kind).or_default().add_all(scoped);
        }
    }

    pub fn may(&self, ask: Ask<'_>) -> bool {
        self.is_management
            || match ask {
                Ask::In { namespace, capability } => self.namespaces.decide(namespace, capability) == Some(true),
                Ask::Somewhere { capability } => self.namespaces.allows_any(capability),
                Ask::Inside { namespace } => self.namespaces.allows_something(namespace),
                Ask::Thing { kind, name, verb } => self.decide(kind, name, verb) == Some(true),
                Ask::Any { kind, verb } => self.things.get(&kind).is_some_and(|scoped| scoped.allows_any(verb)),
                Ask::Below { kind, prefix, verb } => {
                    self.things.get(&kind).is_some_and(|scoped| scoped.allows_below(prefix, verb))
                }
                Ask::Variable { namespace, path, verb } => {
                    self.decide(Kind::Variable, &variable(namespace, path), verb) == Some(true)
                }
                Ask::Service { namespace, name, verb } => {
                    self.decide(Kind::Service, name, verb).unwrap_or_else(|| self.may(of_jobs(namespace, verb)))
                }
                Ask::Management => false,
            }
    }

    fn decide(&self, kind: Kind, name: &str, verb: Verb) -> Option<bool> {
        self.things.get(&kind)?.decide(name, verb)
    }

    fn allow(&mut self, kind: Kind, scope: Scope, grant: Grant<Verb>) {
        self.things.entry(kind).or_default().add(scope, grant);
    }
}

/// Joins namespace and path into one name, so that one pattern can match both.
fn variable(namespace: &str, path: &str) -> String {
    format!("{namespace}\0{path}")
}

fn of_jobs(namespace: &str, verb: Verb) -> Ask<'_> {
    let capability = match verb {
        Verb::List | Verb::Read => Capability::ReadJob,
        Verb::Write | Verb::Destroy => Capability::DeleteService,
    };
    Ask::In { namespace, capability }
}

impl fmt::Display for Ask<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ask::In { namespace, capability } => write!(f, "'{}' in namespace {namespace:?}", capability.as_str()),
            Ask::Somewhere { capability } => write!(f, "'{}' in some namespace", capability.as_str()),
            Ask::Inside { namespace } => write!(f, "a capability in namespace {namespace:?}"),
            Ask::Thing { kind, name: "", verb } | Ask::Any { kind, verb } => {
                write!(f, "'{}:{}'", kind.as_str(), verb.as_str())
            }
            Ask::Thing { kind, name, verb } => write!(f, "'{}:{}' on {name:?}", kind.as_str(), verb.as_str()),
            Ask::Below { kind, prefix, verb } => {
                write!(f, "'{}:{}' on everything below {prefix:?}", kind.as_str(), verb.as_str())
            }
            Ask::Variable { namespace, path, verb } => {
                write!(f, "'variables:{}' on {path:?} in namespace {namespace:?}", verb.as_str())
            }
            Ask::Service { name, verb, .. } => write!(f, "'service:{}' on {name:?}", verb.as_str()),
            Ask::Management => f.write_str("'management'"),
        }
    }
}
