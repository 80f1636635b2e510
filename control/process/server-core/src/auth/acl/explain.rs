//! Explains why a caller has a permission or lacks it, from the same rules that are enforced.

use super::rights::{Origin, Rules};
use super::{Caller, Callers, Principal};
use crate::auth::task_identity::TaskIdentity;
use acl::{Permission, Reason};
use catalog::Catalog;
use cluster_state::acl::consul::{ConsulToken, Grants, IdentityKind};
use model::Actor;
use model::acl::Api;

#[derive(Debug, PartialEq, Eq)]
pub struct AccessVerdict {
    pub actor: Actor,
    pub is_allowed: bool,
    pub reason: &'static str,
    pub rule: Option<String>,
    /// Where that rule comes from.
    pub sources: Vec<RuleSource>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct RuleSource {
    /// Such as `policy "ci"` or `service identity "web"`.
    pub policy: String,
    /// Whether the caller has it without a role.
    pub is_direct: bool,
    pub roles: Vec<String>,
}

impl Callers {
    pub fn explain(
        &self,
        catalog: &Catalog,
        api: Api,
        principal: Principal,
        permission: Permission<'_>,
    ) -> AccessVerdict {
        let rules = self.rules_of(catalog, self.mode_of(catalog, api), &principal);
        let caller = Caller { principal, rights: rules.to_acl() };
        let verdict = |is_allowed, reason| AccessVerdict {
            actor: caller.actor(),
            is_allowed,
            reason,
            rule: None,
            sources: Vec::new(),
        };

        // First come the cases that no rule decides, and that therefore name no rule or source.
        if !self.enforcement(catalog).is_enabled(api) && caller.task().is_none() {
            return verdict(true, "access control is off for this API");
        }
        if caller.check(catalog, crate::clock::now()).is_err() {
            return verdict(false, "the token has expired");
        }
        let is_allowed = caller.may(permission);
        let Ok(policies) = rules.parsed() else {
            return verdict(is_allowed, "a policy cannot be parsed, so no policy counts; see the server's log");
        };
        let explanation = caller.rights.explain(&policies, permission);
        if caller.task().is_some() && TaskIdentity::is_barred_from(permission) {
            return verdict(is_allowed, "no task may read the private keys of the ingress");
        }
        if is_allowed && !explanation.reason.allows() {
            return verdict(is_allowed, "every task may do this");
        }

        let sources = explanation.policies.iter().filter_map(|at| source_of(catalog, &caller.principal, &rules, *at));
        let sources = sources.collect();
        let reason = describe(explanation.reason, &caller.principal, permission);
        AccessVerdict { rule: explanation.rule, sources, ..verdict(is_allowed, reason) }
    }
}

fn describe(reason: Reason, principal: &Principal, permission: Permission<'_>) -> &'static str {
    match reason {
        Reason::Management if *principal == Principal::Root => "root on a server may do everything",
        Reason::Management => "a management token may do everything",
        Reason::AllowedByDefault => "no rule matches, and the default policy is allow",
        Reason::Granted => "a rule grants it",
        Reason::Denied => "the most specific rule denies it",
        Reason::NotGranted => "the most specific rule does not grant it, and only that rule counts",
        Reason::NoRule if permission == Permission::Management => "only a management token may do this",
        Reason::NoRule => "no rule grants it",
    }
}

fn source_of(catalog: &Catalog, principal: &Principal, rules: &Rules, position: usize) -> Option<RuleSource> {
    match rules.origins.get(position)? {
        Origin::NativeService => Some(direct_source("the job's native service".to_owned())),
        Origin::Policy(name) => {
            let policy = format!("policy {name:?}");
            let Principal::Token(token) = principal else { return Some(direct_source(policy)) };
            let mut roles = Vec::new();
            for id in &token.roles {
                if let Some(role) = catalog.acl().role(*id)
                    && role.policies.contains(name)
                {
                    roles.push(role.name.clone());
                }
            }
            Some(RuleSource { policy, is_direct: token.policies.contains(name), roles })
        }
        Origin::ConsulPolicy(id) => {
            let policy = format!("Consul policy {:?}", catalog.acl().consul_policy(*id)?.name);
            consul_source(catalog, principal, policy, |grants| grants.policies.contains(id))
        }
        Origin::Identity(identity) => {
            let policy = match &identity.kind {
                IdentityKind::Service => format!("service identity {:?}", identity.name),
                IdentityKind::Node => format!("node identity {:?}", identity.name),
                IdentityKind::Template(template) => format!("templated policy {template:?}"),
            };
            consul_source(catalog, principal, policy, |grants| grants.identities.contains(identity))
        }
    }
}

fn direct_source(policy: String) -> RuleSource {
    RuleSource { policy, is_direct: true, roles: Vec::new() }
}

fn consul_source(
    catalog: &Catalog,
    principal: &Principal,
    policy: String,
    has_it: impl Fn(&Grants) -> bool,
) -> Option<RuleSource> {
    let token = match principal {
        Principal::ConsulToken(token) => token,
        _ => catalog.acl().consul_token(ConsulToken::ANONYMOUS)?,
    };
    let roles = token.roles.iter().filter_map(|id| catalog.acl().consul_role(*id));
    let roles = roles.filter(|role| has_it(&role.grants)).map(|role| role.name.clone()).collect();
    Some(RuleSource { policy, is_direct: has_it(&token.grants), roles })
}
