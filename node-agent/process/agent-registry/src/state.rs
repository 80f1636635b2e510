//! The registered services and checks in memory. No I/O.
//!
//! The unit of change is an *owner*: a service with its checks, by the service's id, or the node with its own checks,
//! by the empty id. Only the owners that have changed are reported and stored, so a change costs the same however many
//! services there are.

use super::aliases::AliasHealth;
use super::definitions::Target;
use super::hostnames::HostName;
use super::records::{DefinedCheck, Record};
use super::request::{ALIAS, CheckSpec, initial_check};
use super::{RegistryError, RequestError, Subject, unknown};
use agent_core::checks::{CHECK_OUTPUT_BYTES_MAX, CheckResult, CheckTracker, NO_RESULT_YET, RunningCheck};
use agent_core::util::clock::now;
use consul_api::{CheckRegistration, NodeSummary, ServiceRegistration, Style};
use model::discovery::validation;
use model::{CheckState, Health, NodeCheck, NodeService, RegistrationSet, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The owner of the checks of the whole node.
pub const NODE: &str = "";
const CHECKS_MAX: usize = 4 * validation::NODE_SERVICES_MAX;
/// One less than the servers accept, to leave one for maintenance mode.
pub const NODE_CHECKS_MAX: usize = validation::NODE_CHECKS_MAX - 1;
pub const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
const SERVICE_ADDRESS_PREFIX: &str = "_service_address:";

#[derive(Default)]
pub struct State {
    style: Style,
    services: BTreeMap<String, RegisteredService>,
    /// Checks by their id, which is unique on the node.
    checks: BTreeMap<String, ActiveCheck>,
    /// Reason for the whole node's maintenance mode, if it is enabled.
    maintenance: Option<String>,
    checks_by_owner: CheckIndex,
    /// Alias checks, by the owner that they mirror.
    aliases_by_target: CheckIndex,
    /// Alias checks of other nodes, by that node.
    remote_aliases: CheckIndex,
    /// What the servers list for those nodes, or why they list nothing.
    aliased_nodes: BTreeMap<String, Result<NodeSummary, String>>,
    /// Stored records of services that configuration files defined, by id, until the files define them again.
    dormant: BTreeMap<String, Record>,
    /// The same for checks, with the ids of their owners.
    dormant_checks: BTreeMap<String, (String, DefinedCheck)>,
    /// The owners that may have changed since [`State::take_changes`].
    changed: BTreeSet<String>,
}

pub struct RegisteredService {
    pub request: ServiceRegistration,
    pub service: NodeService,
    /// Reason for maintenance mode, if it is enabled.
    pub maintenance: Option<String>,
    /// Set if the program gave a host name as its address.
    pub name: Option<HostName>,
    pub source: Source,
}

/// Where a service or check comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Api,
    /// A configuration file.
    Definition {
        is_admitted: bool,
    },
}

impl Source {
    pub fn is_reported(self) -> bool {
        self != Source::Definition { is_admitted: false }
    }
}

pub struct ActiveCheck {
    pub request: CheckRegistration,
    pub spec: CheckSpec,
    pub run: CheckTracker,
    /// Output of the latest result. Servers receive only the first output after a change of health:
    /// otherwise a page that contains the time would cause a write to the cluster with every probe.
    pub latest: String,
    /// `None` for an alias check.
    pub running: Option<RunningCheck>,
    pub source: Source,
    /// The node that an alias check mirrors, unless that is this one.
    pub remote_node: Option<String>,
}

/// Ids of checks, by an owner.
#[derive(Default)]
struct CheckIndex(BTreeMap<String, BTreeSet<String>>);

impl State {
    pub fn new(style: Style) -> Self {
        Self { style, ..Self::default() }
    }

    pub fn services(&self) -> &BTreeMap<String, RegisteredService> {
        &self.services
    }

    pub fn checks(&self) -> &BTreeMap<String, ActiveCheck> {
        &self.checks
    }

    pub fn maintenance(&self) -> Option<&String> {
        self.maintenance.as_ref()
    }

    pub fn service(&self, id: &str) -> Result<&RegisteredService, RegistryError> {
        self.services.get(id).ok_or_else(|| unknown("service", id))
    }

    pub fn checks_of(&self, owner: &str) -> impl Iterator<Item = &ActiveCheck> {
        self.checks_by_owner.get(owner).filter_map(|id| self.checks.get(id))
    }

    pub fn subject(&self, owner: &str) -> Result<Subject, RegistryError> {
        match owner {
            NODE => Ok(None),
            id => self.service(id).map(|registered| Some(registered.service.service.clone())),
        }
    }

    /// Checks the limits before anything is changed.
    pub fn check_limits<'a>(
        &self,
        checks: impl IntoIterator<Item = &'a CheckRegistration>,
    ) -> Result<(), RegistryError> {
        let of_node = |request: &CheckRegistration| request.service_id.is_empty();
        let mut new = 0;
        let mut new_of_node = 0;
        for check in checks {
            let existing = self.checks.get(&check.id);
            new += usize::from(existing.is_none());
            // A check of a service may become one of the node.
            new_of_node += usize::from(of_node(check) && !existing.is_some_and(|existing| of_node(&existing.request)));
        }
        let known_of_node = self.checks_by_owner.get(NODE).count();
        if new_of_node > 0 && known_of_node + new_of_node > NODE_CHECKS_MAX {
            return Err(RequestError::Limit { what: "node-level checks", max: NODE_CHECKS_MAX }.into());
        }
        if self.checks.len() + new > CHECKS_MAX {
            return Err(RequestError::Limit { what: "checks", max: CHECKS_MAX }.into());
        }
        Ok(())
    }

    pub fn insert_service(&mut self, service: RegisteredService) {
        self.changed.insert(service.request.id.clone());
        self.services.insert(service.request.id.clone(), service);
    }

    pub fn service_mut(&mut self, id: &str) -> Result<&mut RegisteredService, RegistryError> {
        let service = self.services.get_mut(id).ok_or_else(|| unknown("service", id))?;
        self.changed.insert(id.to_owned());
        Ok(service)
    }

    pub fn remove_service(&mut self, id: &str) -> Result<(), RegistryError> {
        self.services.remove(id).ok_or_else(|| unknown("service", id))?;
        self.changed.insert(id.to_owned());
        self.retain_checks(id, |_| false);
        let sidecar = super::sidecar::sidecar_of(id);
        if self.services.get(&sidecar).is_some_and(|found| found.request.locally_registered_as_sidecar) {
            self.remove_service(&sidecar)?;
        }
        Ok(())
    }

    pub fn set_maintenance(&mut self, reason: Option<String>) {
        self.changed.insert(NODE.to_owned());
        self.maintenance = reason;
    }

    /// Replaces a check with the same id, which may have another owner.
    pub fn insert_check(&mut self, check: ActiveCheck) {
        let CheckRegistration { id, service_id, alias_service, .. } = &check.request;
        self.remove_check(id);
        self.changed.insert(service_id.clone());
        self.checks_by_owner.insert(service_id, id);
        match &check.remote_node {
            Some(node) => self.remote_aliases.insert(node, id),
            None if check.is_alias() => self.aliases_by_target.insert(alias_service, id),
            None => {}
        }
        self.checks.insert(id.clone(), check);
    }

    pub fn check_mut(&mut self, id: &str) -> Result<&mut ActiveCheck, RegistryError> {
        let check = self.checks.get_mut(id).ok_or_else(|| unknown("check", id))?;
        self.changed.insert(check.request.service_id.clone());
        Ok(check)
    }

    pub fn remove_check(&mut self, id: &str) -> Option<ActiveCheck> {
        let check = self.checks.remove(id)?;
        self.changed.insert(check.request.service_id.clone());
        self.checks_by_owner.remove(&check.request.service_id, id);
        self.aliases_by_target.remove(&check.request.alias_service, id);
        if let Some(node) = &check.remote_node {
            self.remote_aliases.remove(node, id);
        }
        Some(check)
    }

    /// Removes the owner's checks whose ids `keep` rejects.
    pub fn retain_checks(&mut self, owner: &str, keep: impl Fn(&str) -> bool) {
        let others: Vec<String> = self.checks_by_owner.get(owner).filter(|id| !keep(id)).cloned().collect();
        others.iter().for_each(|id| drop(self.remove_check(id)));
    }

    /// Removes the services and checks of configuration files, except those with these ids.
    pub fn remove_definitions_except(&mut self, services: &BTreeSet<&str>, checks: &BTreeSet<&str>) {
        let is_gone = |id: &str, source: Source, kept: &BTreeSet<&str>| source != Source::Api && !kept.contains(id);
        let gone = self.checks.iter().filter(|(id, check)| is_gone(id, check.source, checks));
        let gone: Vec<String> = gone.map(|(id, _)| id.clone()).collect();
        gone.iter().for_each(|id| drop(self.remove_check(id)));
        let gone = self.services.iter().filter(|(id, service)| is_gone(id, service.source, services));
        let gone: Vec<String> = gone.map(|(id, _)| id.clone()).collect();
        gone.iter().for_each(|id| drop(self.remove_service(id)));
    }

    /// Has no effect if a registration through the API has replaced the definition.
    pub fn set_admitted(&mut self, target: &Target, is_admitted: bool) {
        let source = match target {
            Target::Service(id) => self.service_mut(id).map(|service| &mut service.source),
            Target::Check(id) => self.check_mut(id).map(|check| &mut check.source),
        };
        if let Ok(source @ Source::Definition { .. }) = source {
            *source = Source::Definition { is_admitted };
        }
    }

    pub fn keep_dormant(&mut self, id: String, record: Record) {
        self.dormant.insert(id, record);
    }

    pub fn keep_dormant_checks(&mut self, owner: &str, checks: Vec<DefinedCheck>) {
        self.dormant_checks.extend(checks.into_iter().map(|check| (check.id.clone(), (owner.to_owned(), check))));
    }

    pub fn take_dormant(&mut self, id: &str, name: &str) -> Option<Record> {
        self.dormant.remove(id).filter(|record| record.defined.as_ref().is_some_and(|defined| defined.name == name))
    }

    pub fn take_dormant_check(&mut self, request: &CheckRegistration) -> Option<CheckState> {
        let (owner, check) = self.dormant_checks.remove(&request.id)?;
        self.changed.insert(owner.clone());
        (owner == request.service_id).then(|| check.into_state())
    }

    /// Lets the records go that no definition has taken.
    pub fn forget_dormant(&mut self) {
        self.changed.extend(std::mem::take(&mut self.dormant).into_keys());
        self.changed.extend(std::mem::take(&mut self.dormant_checks).into_values().map(|(owner, _)| owner));
    }

    /// The other nodes that alias checks mirror.
    pub fn aliased_nodes(&self) -> impl Iterator<Item = &String> {
        self.remote_aliases.0.keys()
    }

    pub fn set_aliased_node(&mut self, name: &str, listed: Result<NodeSummary, String>) {
        self.aliased_nodes.insert(name.to_owned(), listed);
        self.aliased_nodes.retain(|name, _| self.remote_aliases.0.contains_key(name));
        let aliases = self.remote_aliases.get(name).filter_map(|id| self.checks.get(id));
        self.changed.extend(aliases.map(|alias| alias.request.service_id.clone()));
    }

    /// Applies a check result; returns whether the reported status has changed.
    pub fn on_result(&mut self, result: CheckResult) -> bool {
        let is_current_run =
            |check: &&mut ActiveCheck| check.running.as_ref().is_some_and(|running| running.run == result.run);
        let Some(check) = self.checks.get_mut(&result.id).filter(is_current_run) else { return false };
        let has_changed = check.record_result(result.outcome.health, &result.outcome.output);
        if has_changed {
            self.changed.insert(check.request.service_id.clone());
        }
        has_changed
    }

    /// Removes services that have been critical for longer than they allow. Returns whether there were any.
    pub fn reap_critical_services(&mut self, now: Timestamp) -> bool {
        let has_failed = |check: &&ActiveCheck| {
            let state = &check.run.state;
            let since = now.since(state.changed_at);
            state.health == Health::Critical && check.spec.deregister_after.is_some_and(|after| since >= after)
        };
        let failed = self.checks.values().filter(has_failed).map(|check| check.request.service_id.clone());
        // Checks of the whole node deregister no service.
        let failed: Vec<String> = failed.filter(|id| !id.is_empty()).collect();
        for id in &failed {
            tracing::info!(service = id, "deregistering a service that has been critical for too long");
            let _ = self.remove_service(id);
        }
        !failed.is_empty()
    }

    /// Brings the alias checks up to date, and returns the owners that may have changed since the last call.
    pub fn take_changes(&mut self) -> BTreeSet<String> {
        for id in self.affected_aliases() {
            let target = self.checks.get(&id).and_then(|alias| self.target_health(alias));
            if let Some((alias, AliasHealth { health, output })) = self.checks.get_mut(&id).zip(target)
                && alias.record_result(health, &output)
            {
                self.changed.insert(alias.request.service_id.clone());
            }
        }
        std::mem::take(&mut self.changed)
    }

    /// Updates the owner in `reported`; returns whether that has changed anything.
    pub fn report(&self, owner: &str, reported: &mut RegistrationSet) -> bool {
        if owner == NODE {
            let checks: Arc<[NodeCheck]> = self.node_checks(|check| check.source.is_reported()).into();
            return std::mem::replace(&mut reported.checks, Arc::clone(&checks)) != checks;
        }
        let service = self.services.get(owner).filter(|service| service.source.is_reported());
        match service.map(|service| Arc::new(self.with_checks(service, |check| check.source.is_reported()))) {
            Some(service) if reported.services.get(owner) == Some(&service) => false,
            Some(service) => {
                reported.services.insert(owner.to_owned(), service);
                true
            }
            None => reported.services.remove(owner).is_some(),
        }
    }

    /// The checks of the whole node that `is_wanted` selects, and its maintenance mode.
    pub fn node_checks(&self, is_wanted: fn(&&ActiveCheck) -> bool) -> Vec<NodeCheck> {
        let maintenance = self.maintenance.as_deref().map(node_maintenance).into_iter();
        maintenance.chain(self.checks_of(NODE).filter(is_wanted).map(ActiveCheck::to_node_check)).collect()
    }

    /// The service with the checks that `is_wanted` selects.
    pub fn with_checks(&self, registered: &RegisteredService, is_wanted: fn(&&ActiveCheck) -> bool) -> NodeService {
        let mut service = registered.to_node_service(self.style);
        service.checks.extend(self.checks_of(&service.id).filter(is_wanted).map(ActiveCheck::to_node_check));
        service
    }

    /// The aliases that may be new, or whose target has changed. The node's health is part of every local target's.
    fn affected_aliases(&self) -> BTreeSet<String> {
        let own = self.changed.iter().flat_map(|owner| self.checks_of(owner)).filter(|check| check.is_alias());
        let mirroring = self.changed.iter().flat_map(|owner| self.aliases_by_target.get(owner));
        let all_local = self.changed.contains(NODE).then(|| self.aliases_by_target.0.values().flatten());
        own.map(|check| &check.request.id).chain(mirroring).chain(all_local.into_iter().flatten()).cloned().collect()
    }

    /// `None` until the servers have answered about another node.
    fn target_health(&self, alias: &ActiveCheck) -> Option<AliasHealth> {
        let service = &alias.request.alias_service;
        let Some(node) = &alias.remote_node else { return Some(self.alias_health(service)) };
        Some(match self.aliased_nodes.get(node)? {
            Ok(listed) => AliasHealth::of_remote(listed, service),
            Err(reason) => AliasHealth::critical(reason.clone()),
        })
    }

    /// As in Consul, a service is no healthier than its node.
    fn alias_health(&self, target: &str) -> AliasHealth {
        let of_node = self.worst_of(NODE, "Node Maintenance Mode", self.maintenance());
        let of_service = match self.services.get(target) {
            Some(service) => self.worst_of(target, "Service Maintenance Mode", service.maintenance.as_ref()),
            None if target == NODE => return of_node,
            None => return AliasHealth::critical(format!("service {target} is not registered on this node")),
        };
        if of_node.health > of_service.health { of_node } else { of_service }
    }

    /// Aliases ignore other aliases, so they cannot form a cycle.
    fn worst_of(&self, owner: &str, maintenance_check: &str, maintenance: Option<&String>) -> AliasHealth {
        let mut worst = maintenance.map(|reason| AliasHealth::failing(maintenance_check, reason)).unwrap_or_default();
        for check in self.checks_of(owner).filter(|check| !check.is_alias()) {
            let CheckState { health, output, .. } = &check.run.state;
            if *health > worst.health {
                worst = AliasHealth { health: *health, ..AliasHealth::failing(&check.request.name, output) };
            }
        }
        worst
    }
}

impl CheckIndex {
    fn get(&self, owner: &str) -> impl Iterator<Item = &String> + use<'_> {
        self.0.get(owner).into_iter().flatten()
    }

    fn insert(&mut self, owner: &str, id: &str) {
        self.0.entry(owner.to_owned()).or_default().insert(id.to_owned());
    }

    fn remove(&mut self, owner: &str, id: &str) {
        if self.0.get_mut(owner).is_some_and(|ids| ids.remove(id) && ids.is_empty()) {
            self.0.remove(owner);
        }
    }
}

/// Maintenance mode of the whole node, as it is reported to the servers.
pub fn node_maintenance(reason: &str) -> NodeCheck {
    NodeCheck {
        id: NODE_MAINTENANCE.to_owned(),
        name: "Node Maintenance Mode".to_owned(),
        kind: "maintenance".to_owned(),
        notes: reason.to_owned(),
        health: Health::Critical,
        output: String::new(),
    }
}

impl RegisteredService {
    /// The service as reported to the servers, without its checks. Maintenance mode is reported as a
    /// critical check, and so is a host name without an address. In Consul's style, that is listed by its name instead,
    /// and not routed.
    fn to_node_service(&self, style: Style) -> NodeService {
        let critical = |prefix: &str, name: &str, kind: &str, notes: &str| NodeCheck {
            id: format!("{prefix}{}", self.service.id),
            name: name.to_owned(),
            kind: kind.to_owned(),
            notes: notes.to_owned(),
            health: Health::Critical,
            output: String::new(),
        };
        let maintenance = self
            .maintenance
            .iter()
            .map(|reason| critical(SERVICE_MAINTENANCE_PREFIX, "Service Maintenance Mode", "maintenance", reason));
        let unresolved = self.name.iter().filter_map(|name| name.error.as_ref());
        if style == Style::Consul && unresolved.clone().next().is_some() {
            let address = Some(Ipv4Addr::UNSPECIFIED.into());
            return NodeService { address, checks: maintenance.collect(), ..self.service.clone() };
        }
        let unresolved = unresolved.map(|reason| critical(SERVICE_ADDRESS_PREFIX, "Service Address", "", reason));
        NodeService { checks: maintenance.chain(unresolved).collect(), ..self.service.clone() }
    }
}

impl ActiveCheck {
    fn is_alias(&self) -> bool {
        self.spec.kind == ALIAS
    }

    /// Returns whether the reported status has changed.
    pub fn record_result(&mut self, health: Health, output: &str) -> bool {
        let before = (self.run.state.health, self.run.state.changed_at);
        self.run.on_result(&self.spec.plan.check, now(), health, output.to_owned());
        if self.run.state.health == health {
            self.latest = output[..output.floor_char_boundary(CHECK_OUTPUT_BYTES_MAX)].to_owned();
        }
        (self.run.state.health, self.run.state.changed_at) != before
    }

    fn to_node_check(&self) -> NodeCheck {
        let CheckState { health, output, .. } = self.run.state.clone();
        let output = if output == NO_RESULT_YET { String::new() } else { output };
        NodeCheck { health, output, ..initial_check(&self.request, self.spec.kind) }
    }
}
