//! Explains a decision: which rule makes it, and which of a token's policies have that rule.

use crate::capabilities::CAPABILITIES;
use crate::decision::Decision;
use crate::scope::Scope;
use crate::{Acl, Kind, Permission, Verb};
use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub reason: Reason,
    /// The deciding rule's type and label, such as `key_prefix "app/"`.
    pub rule: Option<String>,
    /// The positions of the policies in which that rule has the deciding effect.
    pub policies: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Management,
    AllowedByDefault,
    Granted,
    /// The rule says `deny`.
    Denied,
    /// The most specific rule grants only other things.
    NotGranted,
    NoRule,
}

/// An action that no rule can be about.
#[derive(Debug, PartialEq, Eq)]
pub struct UnknownAction(String);

impl Acl {
    /// Explains [`Acl::may`]. This ACL is the sum of `policies`.
    pub fn explain(&self, policies: &[Acl], permission: Permission<'_>) -> Explanation {
        let decision = self.decide(permission);
        let reason = decision.reason();
        let agrees = |policy: &Acl| decision.within(policy).is_some_and(|own| own.reason() == reason);
        let policies = policies.iter().enumerate().filter(|(_, policy)| agrees(policy)).map(|(at, _)| at).collect();
        Explanation { reason, rule: decision.rule(), policies }
    }
}

impl Reason {
    pub fn allows(self) -> bool {
        matches!(self, Self::Management | Self::AllowedByDefault | Self::Granted)
    }
}

impl<'a> Decision<'a> {
    fn reason(self) -> Reason {
        match self {
            Self::Management => Reason::Management,
            Self::AllowedByDefault => Reason::AllowedByDefault,
            Self::NoRule => Reason::NoRule,
            rule if rule.allows() => Reason::Granted,
            Self::Namespace(_, grant, _) if grant.is_denied() => Reason::Denied,
            Self::Resource(_, _, grant, _) if grant.is_denied() => Reason::Denied,
            Self::Namespace(..) | Self::Resource(..) => Reason::NotGranted,
        }
    }

    /// What the same rule decides in one policy, if that has it.
    fn within(self, policy: &'a Acl) -> Option<Self> {
        match self {
            Self::Management | Self::AllowedByDefault | Self::NoRule => None,
            Self::Namespace(scope, _, asked) => Some(Self::Namespace(scope, policy.namespaces.get(scope)?, asked)),
            Self::Resource(kind, scope, _, verb) => {
                Some(Self::Resource(kind, scope, policy.resources.get(&kind)?.get(scope)?, verb))
            }
        }
    }

    fn rule(self) -> Option<String> {
        Some(match self {
            Self::Management | Self::AllowedByDefault | Self::NoRule => return None,
            Self::Namespace(scope, ..) => labelled("namespace", scope),
            Self::Resource(Kind::Variable, Scope::Glob(key), ..) => {
                let (namespace, path) = key.split_once('\0')?;
                format!("namespace {namespace:?} {{ variables {{ path {path:?} }} }}")
            }
            Self::Resource(Kind::Intention, scope, ..) => format!("{} {{ intentions }}", labelled("service", scope)),
            Self::Resource(kind @ (Kind::Acl | Kind::Mesh | Kind::Operator | Kind::Plugin | Kind::Quota), ..) => {
                kind.as_str().to_owned()
            }
            // Nomad's `node { … }` and Consul's `node_prefix ""` are the same rule.
            Self::Resource(kind @ (Kind::Agent | Kind::Node), Scope::Prefix(prefix), ..) if prefix.is_empty() => {
                format!("{} (all names)", kind.as_str())
            }
            Self::Resource(kind, scope, ..) => labelled(kind.as_str(), scope),
        })
    }
}

fn labelled(keyword: &str, scope: &Scope) -> String {
    match scope {
        Scope::Exact(label) | Scope::Glob(label) => format!("{keyword} {label:?}"),
        Scope::Prefix(label) => format!("{keyword}_prefix {label:?}"),
    }
}

impl<'a> Permission<'a> {
    /// The permission for an action as errors name it: a namespace's capability such as `submit-job`, `KIND:VERB` for
    /// the resource `name`, or `management`.
    pub fn parse(action: &str, namespace: &'a str, name: &'a str) -> Result<Self, UnknownAction> {
        let Some((kind, verb)) = action.split_once(':') else {
            let permission = Self::parse_unnamed(action, namespace)?;
            let extra = || UnknownAction(format!("`{action}` takes no name; choose the namespace with -namespace"));
            return if name.is_empty() { Ok(permission) } else { Err(extra()) };
        };
        let kind = find("resource", kind, Kind::ALL, Kind::as_str)?;
        let verb = find("access", verb, Verb::ALL, Verb::as_str)?;
        Ok(match kind {
            Kind::Variable => Self::Variable { namespace, path: name, verb },
            Kind::Service => Self::Service { namespace, name, verb },
            kind => Self::Resource { kind, name, verb },
        })
    }

    fn parse_unnamed(action: &str, namespace: &'a str) -> Result<Self, UnknownAction> {
        let granted = CAPABILITIES.iter().find(|(keyword, _)| *keyword == action).map(|(_, granted)| *granted);
        // A keyword may imply others.
        let capability = match granted {
            Some([only]) => Some(*only),
            Some(several) => several.iter().copied().find(|one| one.as_str() == action),
            None if action == "management" => return Ok(Self::Management),
            None => None,
        };
        match capability {
            Some(capability) if namespace == "*" => Ok(Self::AnyNamespace { capability }),
            Some(capability) => Ok(Self::Namespace { namespace, capability }),
            None if granted.is_some() => {
                Err(UnknownAction(format!("no request needs `{action}`; ask for the capability that its error names")))
            }
            None => {
                let forms =
                    || "expected a capability such as `submit-job`, or RESOURCE:ACCESS such as `key:read`".into();
                let hint = crate::parse::suggest(action, CAPABILITIES).unwrap_or_else(forms);
                Err(UnknownAction(format!("unknown action `{action:.64}`: {hint}")))
            }
        }
    }
}

fn find<T: Copy>(what: &str, word: &str, all: &[T], name: fn(T) -> &'static str) -> Result<T, UnknownAction> {
    all.iter().copied().find(|one| name(*one) == word).ok_or_else(|| {
        let known: Vec<_> = all.iter().copied().map(name).collect();
        UnknownAction(format!("unknown {what} `{word:.64}`: expected one of {}", known.join(", ")))
    })
}

impl fmt::Display for UnknownAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UnknownAction {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Capability, parse_policy};

    const POLICIES: [&str; 14] = [
        r#"namespace "*" { policy = "write" }"#,
        r#"namespace "prod*" { policy = "read" }"#,
        r#"namespace "prod" { policy = "deny" }"#,
        r#"namespace "prod" { capabilities = ["submit-job"] }"#,
        "namespace \"*\" {\n variables {\n path \"app/*\" { capabilities = [\"read\"] }\n}\n}",
        "namespace \"prod\" {\n variables {\n path \"app/db\" { capabilities = [\"deny\"] }\n}\n}",
        r#"key_prefix "" { policy = "write" }"#,
        r#"key_prefix "app/" { policy = "read" }"#,
        r#"key_prefix "app/" { policy = "deny" }"#,
        r#"key "app/db" { policy = "write" }"#,
        r#"service_prefix "app" { policy = "read" }"#,
        r#"operator = "write""#,
        r#"mesh = "read""#,
        r#"node { policy = "read" }"#,
    ];

    fn permissions() -> Vec<Permission<'static>> {
        let mut all = vec![Permission::Management];
        for namespace in ["prod", "prod-eu", "dev"] {
            all.push(Permission::NamespaceAccess { namespace });
            for capability in [Capability::ReadJob, Capability::RegisterJob] {
                all.extend([Permission::Namespace { namespace, capability }, Permission::AnyNamespace { capability }]);
            }
        }
        for (name, verb) in
            ["", "app/", "app/db"].into_iter().flat_map(|name| [(name, Verb::Read), (name, Verb::Write)])
        {
            all.push(Permission::Variable { namespace: "prod", path: name, verb });
            all.push(Permission::Service { namespace: "prod", name, verb });
            for kind in [Kind::Key, Kind::Mesh, Kind::Node, Kind::Acl, Kind::Intention] {
                all.extend([Permission::Resource { kind, name, verb }, Permission::AnyResource { kind, verb }]);
                all.push(Permission::Prefix { kind, prefix: name, verb });
            }
        }
        all
    }

    fn sum(base: &Acl, policies: &[Acl]) -> Acl {
        let mut acl = base.clone();
        policies.iter().for_each(|policy| acl.add(policy.clone()));
        acl
    }

    /// For every token with up to three of the policies, and either default.
    #[test]
    fn an_explanation_agrees_with_enforcement_and_names_policies_that_decide_alone() {
        let parsed = POLICIES.map(|text| parse_policy(text).unwrap());
        let permissions = permissions();
        for chosen in (0..1_u32 << POLICIES.len()).filter(|bits| bits.count_ones() <= 3) {
            let policies: Vec<Acl> =
                (0..POLICIES.len()).filter(|at| (chosen >> at) & 1 == 1).map(|at| parsed[at].clone()).collect();
            for base in [Acl::default(), Acl::default().allowing_by_default()] {
                let acl = sum(&base, &policies);
                for permission in permissions.iter().copied() {
                    let Explanation { reason, rule, policies: named } = acl.explain(&policies, permission);
                    assert_eq!(reason.allows(), acl.may(permission), "{chosen:b} {permission}");
                    assert_eq!(rule.is_some(), !named.is_empty(), "{chosen:b} {permission}");
                    for at in named {
                        assert_eq!(
                            sum(&base, &policies[at..=at]).may(permission),
                            reason.allows(),
                            "{chosen:b} {permission}"
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn an_explanation_names_the_rule_as_a_policy_writes_it() {
        let policies = POLICIES.map(|text| parse_policy(text).unwrap());
        let acl = sum(&Acl::default(), &policies);
        for (action, namespace, name, reason, rule, policy) in [
            ("submit-job", "dev", "", Reason::Granted, r#"namespace "*""#, 0),
            ("submit-job", "prod-eu", "", Reason::NotGranted, r#"namespace "prod*""#, 1),
            ("submit-job", "prod", "", Reason::Denied, r#"namespace "prod""#, 2),
            ("variables:read", "dev", "app/db", Reason::Granted, r#"namespace "*" { variables { path "app/*" } }"#, 4),
            ("key:read", "", "app/x", Reason::Denied, r#"key_prefix "app/""#, 8),
            ("service:read", "dev", "web", Reason::Granted, r#"namespace "*""#, 0),
            ("intentions:write", "", "app", Reason::NotGranted, r#"service_prefix "app" { intentions }"#, 10),
            ("mesh:write", "", "", Reason::NotGranted, "mesh", 12),
        ] {
            let explained = acl.explain(&policies, Permission::parse(action, namespace, name).unwrap());
            assert_eq!(explained, Explanation { reason, rule: Some(rule.to_owned()), policies: vec![policy] });
        }
        let error = |action, name| Permission::parse(action, "dev", name).unwrap_err().to_string();
        assert!(error("submit-jbo", "").contains("did you mean `submit-job`"));
        assert!(error("submit-job", "web").contains("takes no name"));
        assert!(error("key:eat", "").contains("list, read, write, destroy"));
    }
}
