//! Finds what decides about a permission. Enforcement asks only whether that allows it; an explanation also names it.

use crate::scope::{Grant, Match, Scope};
use crate::{Acl, Capability, Kind, Permission, Verb, variable_key};

#[derive(Clone, Copy)]
pub(crate) enum Decision<'a> {
    Management,
    AllowedByDefault,
    NoRule,
    /// A namespace's rule, asked for this capability, or for any.
    Namespace(&'a Scope, &'a Grant<Capability>, Option<Capability>),
    Resource(Kind, &'a Scope, &'a Grant<Verb>, Verb),
}

impl Decision<'_> {
    pub fn allows(self) -> bool {
        match self {
            Self::Management | Self::AllowedByDefault => true,
            Self::NoRule => false,
            Self::Namespace(_, grant, Some(capability)) => grant.allows(capability),
            Self::Namespace(_, grant, None) => grant.allows_something(),
            Self::Resource(_, _, grant, verb) => grant.allows(verb),
        }
    }

    pub fn is_denial(self) -> bool {
        match self {
            Self::Management | Self::AllowedByDefault | Self::NoRule => false,
            Self::Namespace(_, grant, _) => grant.is_denied(),
            Self::Resource(_, _, grant, _) => grant.is_denied(),
        }
    }
}

impl Acl {
    pub(crate) fn decide(&self, permission: Permission<'_>) -> Decision<'_> {
        if self.is_management {
            return Decision::Management;
        }
        let decision = match permission {
            Permission::Namespace { namespace, capability } => {
                by_namespace(self.namespaces.most_specific(namespace), Some(capability))
            }
            Permission::AnyNamespace { capability } => {
                by_namespace(self.namespaces.any_allowing(capability), Some(capability))
            }
            Permission::NamespaceAccess { namespace } => by_namespace(self.namespaces.most_specific(namespace), None),
            Permission::Resource { kind, name, verb } => self.decide_resource(kind, name, verb),
            Permission::AnyResource { kind, verb } => {
                let rule = self.resources.get(&kind).and_then(|rules| rules.any_allowing(verb));
                by_resource(kind, rule, verb).or_else(|| self.by_default(kind))
            }
            Permission::Prefix { kind, prefix, verb } => {
                let rule = self.resources.get(&kind).and_then(|rules| rules.deciding_below(prefix, verb));
                by_resource(kind, rule, verb).or_else(|| self.by_default(kind))
            }
            Permission::Variable { namespace, path, verb } => {
                self.decide_resource(Kind::Variable, &variable_key(namespace, path), verb)
            }
            Permission::Service { namespace, name, verb } => self
                .decide_resource(Kind::Service, name, verb)
                .or_else(|| Some(self.decide(job_permission(namespace, verb)))),
            Permission::Management => None,
        };
        decision.unwrap_or(Decision::NoRule)
    }

    fn decide_resource(&self, kind: Kind, name: &str, verb: Verb) -> Option<Decision<'_>> {
        let rule = self.resources.get(&kind).and_then(|rules| rules.most_specific(name));
        by_resource(kind, rule, verb).or_else(|| match kind {
            // As in Consul, where `mesh` was split off from `operator`.
            Kind::Mesh => self.decide_resource(Kind::Operator, name, verb),
            _ => self.by_default(kind),
        })
    }

    fn by_default(&self, kind: Kind) -> Option<Decision<'static>> {
        (self.allows_by_default && kind != Kind::Acl).then_some(Decision::AllowedByDefault)
    }
}

fn by_namespace(rule: Option<Match<'_, Capability>>, capability: Option<Capability>) -> Option<Decision<'_>> {
    rule.map(|(scope, grant)| Decision::Namespace(scope, grant, capability))
}

fn by_resource(kind: Kind, rule: Option<Match<'_, Verb>>, verb: Verb) -> Option<Decision<'_>> {
    rule.map(|(scope, grant)| Decision::Resource(kind, scope, grant, verb))
}

fn job_permission(namespace: &str, verb: Verb) -> Permission<'_> {
    let capability = match verb {
        Verb::List | Verb::Read => Capability::ReadJob,
        Verb::Write | Verb::Destroy => Capability::DeleteService,
    };
    Permission::Namespace { namespace, capability }
}
