//! Collects the rules that apply to a caller on one API.

use super::Principal;
use acl::{Acl, PolicyTemplate};
use catalog::Catalog;
use cluster_state::acl::consul::{ConsulPolicy, ConsulToken, Grants, Identity, IdentityKind};
use cluster_state::acl::{AclPolicy, AclToken};
use model::acl::ConsulAclMode;
use model::ids::PolicyId;
use std::collections::BTreeSet;

/// The texts of a caller's policies.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Rules {
    pub is_management: bool,
    /// Policies of which every rule counts.
    pub whole: Vec<String>,
    /// Policies of which only the rules in Consul's language count.
    pub consul: Vec<String>,
    pub allows_by_default: bool,
    /// For DNS: the policies hide only what they deny.
    pub hides_only_denied: bool,
    /// Where each of `whole` and then of `consul` comes from.
    pub(super) origins: Vec<Origin>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Policy(String),
    ConsulPolicy(PolicyId),
    Identity(Identity),
    NativeService,
}

impl Rules {
    pub(super) fn on_nomad_api(catalog: &Catalog, principal: &Principal) -> Self {
        let policies: Vec<&AclPolicy> = match principal {
            Principal::Unrestricted | Principal::Root => return Self::management(),
            Principal::Token(token) if token.is_management => return Self::management(),
            Principal::Token(token) => policies_named(catalog, policies_of(catalog, token)),
            Principal::Task(task) => task.policies(catalog).collect(),
            Principal::Anonymous => policies_named(catalog, [AclPolicy::ANONYMOUS].into()),
            Principal::ConsulToken(_) => Vec::new(),
        };
        let mut rules = Self::default();
        for policy in policies {
            rules.origins.push(Origin::Policy(policy.name.clone()));
            rules.whole.push(policy.rules.clone());
        }
        rules
    }

    pub(super) fn on_consul_api(
        catalog: &Catalog,
        principal: &Principal,
        mode: ConsulAclMode,
        datacenter: &str,
    ) -> Self {
        let mut rules = Self::on_nomad_api(catalog, principal);
        if mode != ConsulAclMode::Shared {
            rules.consul = std::mem::take(&mut rules.whole);
        }
        // Consul's API lists an instance only for those who may also read its node.
        if matches!(principal, Principal::Task(task) if !crate::auth::leaf::native_services(catalog, task).is_empty()) {
            rules.add(Origin::NativeService, "node_prefix \"\" { policy = \"read\" }".to_owned());
        }
        rules.allows_by_default = mode == ConsulAclMode::Allow;
        let token = match principal {
            Principal::ConsulToken(token) => Some(token),
            Principal::Anonymous => catalog.acl().consul_token(ConsulToken::ANONYMOUS),
            _ => None,
        };
        if let Some(token) = token {
            rules.add_consul_token(catalog, token, datacenter);
        }
        rules
    }

    fn management() -> Self {
        Self { is_management: true, ..Self::default() }
    }

    fn add_consul_token(&mut self, catalog: &Catalog, token: &ConsulToken, datacenter: &str) {
        let ids: BTreeSet<_> = grants_of(catalog, token).flat_map(|grants| &grants.policies).copied().collect();
        // Beside another policy, a `deny` in that one would win.
        self.is_management = ids.iter().eq([&ConsulPolicy::GLOBAL_MANAGEMENT]);
        for id in ids {
            if let Some(policy) = catalog.acl().consul_policy(id)
                && applies_in(&policy.datacenters, datacenter)
            {
                self.add(Origin::ConsulPolicy(policy.id), policy.rules.clone());
            }
        }

        let identities: BTreeSet<_> = grants_of(catalog, token).flat_map(|grants| &grants.identities).collect();
        for identity in identities {
            if applies_in(&identity.datacenters, datacenter)
                && let Some(rules) = identity_rules(identity)
            {
                self.add(Origin::Identity(identity.clone()), rules);
            }
        }
    }

    fn add(&mut self, origin: Origin, consul_rules: String) {
        self.origins.push(origin);
        self.consul.push(consul_rules);
    }

    /// Each policy by itself, in the order of `origins`.
    pub(super) fn parsed(&self) -> Result<Vec<Acl>, config::ConfigError> {
        let whole = self.whole.iter().map(|text| acl::parse_policy(text));
        whole.chain(self.consul.iter().map(|text| acl::parse_consul_rules(text))).collect()
    }

    /// Rules are validated before they are stored, so one that cannot be read comes from a newer release. It may deny
    /// something, so nothing at all is allowed then.
    pub(super) fn to_acl(&self) -> Acl {
        if self.is_management {
            return Acl::all();
        }
        let mut rights = if self.allows_by_default { Acl::default().allowing_by_default() } else { Acl::default() };
        match self.parsed() {
            Ok(parts) => {
                for part in parts {
                    rights.add(part);
                }
            }
            Err(error) => {
                tracing::error!(%error, "failed to parse an ACL policy; its tokens are denied everything");
                return Acl::default();
            }
        }
        rights
    }
}

/// The policies of a token: its own and those of its roles.
pub fn policies_of<'a>(catalog: &'a Catalog, token: &'a AclToken) -> BTreeSet<&'a str> {
    let roles = token.roles.iter().filter_map(|id| catalog.acl().role(*id));
    token.policies.iter().chain(roles.flat_map(|role| &role.policies)).map(String::as_str).collect()
}

/// What one of Consul's tokens grants itself, and through its roles.
pub fn grants_of<'a>(catalog: &'a Catalog, token: &'a ConsulToken) -> impl Iterator<Item = &'a Grants> {
    let roles = token.roles.iter().filter_map(|id| catalog.acl().consul_role(*id));
    [&token.grants].into_iter().chain(roles.map(|role| &role.grants))
}

/// The rules that an identity stands for; `None` if its template or name is invalid.
pub fn identity_rules(identity: &Identity) -> Option<String> {
    let template = match &identity.kind {
        IdentityKind::Service => PolicyTemplate::SERVICE,
        IdentityKind::Node => PolicyTemplate::NODE,
        IdentityKind::Template(name) => PolicyTemplate::named(name)?,
    };
    template.render(&identity.name)
}

fn applies_in(datacenters: &[String], datacenter: &str) -> bool {
    datacenters.is_empty() || datacenters.iter().any(|one| one == datacenter)
}

fn policies_named<'a>(catalog: &'a Catalog, names: BTreeSet<&str>) -> Vec<&'a AclPolicy> {
    names.into_iter().filter_map(|name| catalog.acl().policy(name)).map(AsRef::as_ref).collect()
}
