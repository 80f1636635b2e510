//! Auth methods and binding rules of both APIs, and the logins that add tokens.

use super::Acl;
use crate::ApplyContext;
use crate::refusals::invalid;
use cluster_state::Refusal;
use cluster_state::acl::consul::ConsulAclChange;
use cluster_state::acl::replication::ReplicatedKey;
use cluster_state::acl::sso::{AuthMethod, BindingRule, Login, LoginToken, Revision, SsoChange, SsoRecords, UsedFlow};
use imbl::{OrdMap, OrdSet};
use model::acl::Api;
use model::ids::BindingRuleId;
use model::{AccessorId, Index};
use std::sync::Arc;
use std::time::Duration;

const METHODS_MAX: usize = 256;
const RULES_MAX: usize = 1 << 12;
const USED_FLOWS_MAX: usize = 1 << 16;
/// How long after its expiry a flow is still remembered. The margin allows for skew between the clocks of
/// the servers that stamp log entries.
const USED_FLOW_RETENTION: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Default)]
pub(super) struct SsoTables {
    methods: OrdMap<(Api, String), Arc<AuthMethod>>,
    rules: OrdMap<BindingRuleId, Arc<BindingRule>>,
    /// Ordered by expiry, earliest first.
    used_flows: OrdSet<UsedFlow>,
}

impl Acl {
    pub fn auth_method(&self, api: Api, name: &str) -> Option<&Arc<AuthMethod>> {
        self.sso.methods.get(&(api, name.to_owned()))
    }

    pub fn auth_methods(&self, api: Api) -> impl Iterator<Item = &Arc<AuthMethod>> {
        self.sso.methods.values().filter(move |method| method.api == api)
    }

    pub fn binding_rule(&self, api: Api, id: BindingRuleId) -> Option<&Arc<BindingRule>> {
        self.sso.rules.get(&id).filter(|rule| rule.api == api)
    }

    pub fn binding_rules(&self, api: Api) -> impl Iterator<Item = &Arc<BindingRule>> {
        self.sso.rules.values().filter(move |rule| rule.api == api)
    }

    /// Whether an OIDC flow has already yielded a token.
    pub fn is_flow_used(&self, flow: &UsedFlow) -> bool {
        self.sso.used_flows.contains(flow)
    }

    pub(super) fn change_sso(&mut self, at: ApplyContext, change: &SsoChange) -> Result<(), Refusal> {
        match change {
            SsoChange::SetMethod(method) => self.set_auth_method(at, method),
            SsoChange::DeleteMethod { api, name } => self.delete_auth_method(at, *api, name),
            SsoChange::SetRule(rule) => self.set_binding_rule(at, rule),
            SsoChange::DeleteRule(id) => {
                self.sso.rules.remove(id);
                Ok(())
            }
        }
    }

    pub(super) fn log_in(
        &mut self,
        at: ApplyContext,
        flow: Option<&UsedFlow>,
        token: &LoginToken,
    ) -> Result<(), Refusal> {
        let (api, login) = match token {
            LoginToken::Nomad(token) => (Api::Nomad, &token.login),
            LoginToken::Consul(token) => (Api::Consul, &token.login),
        };
        let method = login.as_ref().map_or("", |login| login.auth_method.as_str());
        self.require_auth_method(api, method)?;

        // Each OIDC flow yields one token, so a flow is remembered until it has expired.
        let mut used_flows = self.sso.used_flows.clone();
        while used_flows.get_min().is_some_and(|oldest| oldest.expires_at.plus(USED_FLOW_RETENTION) < at.time) {
            used_flows.remove_min();
        }
        if let Some(flow) = flow {
            let was_used = used_flows.insert(*flow).is_some();
            if was_used {
                return Err(invalid(method, "the state has already been used; sign in again"));
            }
        }
        if used_flows.len() > USED_FLOWS_MAX {
            return Err(invalid(method, "too many recent logins; try again in a few minutes"));
        }

        match token {
            LoginToken::Nomad(token) => self.add_token(at, token)?,
            LoginToken::Consul(token) => self.add_consul_token(at, token)?,
        }
        self.sso.used_flows = used_flows;
        Ok(())
    }

    fn require_auth_method(&self, api: Api, name: &str) -> Result<(), Refusal> {
        match self.auth_method(api, name) {
            Some(_) => Ok(()),
            None => Err(invalid(name, "auth method not found; create it first")),
        }
    }

    fn set_auth_method(&mut self, at: ApplyContext, method: &AuthMethod) -> Result<(), Refusal> {
        let existing = self.auth_method(method.api, &method.name).map(|existing| existing.revision);
        if existing.is_none() && self.sso.methods.len() >= METHODS_MAX {
            return Err(invalid(&method.name, "reached the limit of 256 auth methods; delete some first"));
        }
        let other_default = self.auth_methods(method.api).find(|other| other.is_default && other.name != method.name);
        if let Some(other) = other_default.filter(|_| method.is_default) {
            let reason = format!("default ACL auth method already exists: {}; update that one first", other.name);
            return Err(invalid(&method.name, &reason));
        }
        let method = AuthMethod { revision: revised(at, existing), ..method.clone() };
        self.sso.methods.insert((method.api, method.name.clone()), Arc::new(method));
        Ok(())
    }

    /// Deletes the method with its binding rules and the tokens that it issued. Tokens that were copied from another
    /// region stay, because that region's method issued them.
    fn delete_auth_method(&mut self, at: ApplyContext, api: Api, name: &str) -> Result<(), Refusal> {
        if self.auth_method(api, name).is_none() {
            return Ok(());
        }

        let is_issued = |login: Option<&Login>| login.is_some_and(|login| login.auth_method == name);
        match api {
            Api::Nomad => {
                let issued = self.tokens().filter(|token| is_issued(token.login.as_deref()));
                let ids = issued.map(|token| token.accessor);
                let own: Vec<AccessorId> = ids.filter(|id| !self.is_replicated(&ReplicatedKey::Token(*id))).collect();
                for accessor in own {
                    self.remove_token(accessor);
                }
            }
            Api::Consul => {
                let issued = self.consul_tokens().filter(|token| is_issued(token.login.as_deref()));
                let ids = issued.map(|token| token.accessor);
                let own = ids.filter(|id| !self.is_replicated(&ReplicatedKey::ConsulToken(*id)));
                let revoke = ConsulAclChange::DeleteTokens(own.collect());
                self.change_consul(at, &revoke)?;
            }
        }

        let rules = self.binding_rules(api).filter(|rule| rule.auth_method == name);
        let rule_ids: Vec<BindingRuleId> = rules.map(|rule| rule.id).collect();
        for id in rule_ids {
            self.sso.rules.remove(&id);
        }
        self.sso.methods.remove(&(api, name.to_owned()));
        Ok(())
    }

    fn set_binding_rule(&mut self, at: ApplyContext, rule: &BindingRule) -> Result<(), Refusal> {
        self.require_auth_method(rule.api, &rule.auth_method)?;
        let existing = self.sso.rules.get(&rule.id).map(|existing| existing.revision);
        if existing.is_none() && self.sso.rules.len() >= RULES_MAX {
            return Err(invalid(&rule.auth_method, "reached the limit of 4096 binding rules; delete some first"));
        }
        self.sso.rules.insert(rule.id, Arc::new(BindingRule { revision: revised(at, existing), ..rule.clone() }));
        Ok(())
    }
}

impl SsoTables {
    pub(super) fn records(&self) -> SsoRecords {
        SsoRecords {
            methods: self.methods.values().map(|method| AuthMethod::clone(method)).collect(),
            rules: self.rules.values().map(|rule| BindingRule::clone(rule)).collect(),
            used_flows: self.used_flows.iter().copied().collect(),
        }
    }

    pub(super) fn from_records(records: SsoRecords) -> Self {
        Self {
            methods: records.methods.into_iter().map(|one| ((one.api, one.name.clone()), Arc::new(one))).collect(),
            rules: records.rules.into_iter().map(|rule| (rule.id, Arc::new(rule))).collect(),
            used_flows: records.used_flows.into_iter().collect(),
        }
    }
}

fn revised(at: ApplyContext, existing: Option<Revision>) -> Revision {
    let (created_at, created_at_index) =
        existing.map_or((at.time, at.index), |existing| (existing.created_at, existing.created_at_index));
    Revision { created_at, created_at_index, modified_at: at.time, modified_at_index: at.index }
}

/// Adjusts the indices of restored records, so that none is later than the restore.
pub(super) fn rebase_indexes(at: Index, records: &mut SsoRecords) {
    let methods = records.methods.iter_mut().map(|method| &mut method.revision);
    for revision in methods.chain(records.rules.iter_mut().map(|rule| &mut rule.revision)) {
        revision.created_at_index = at.min(revision.created_at_index);
        revision.modified_at_index = at;
    }
}
