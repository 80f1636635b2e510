//! Services that programs register with this agent through Consul's API, their checks, and the checks of the node.
//!
//! They are persisted across restarts of the agent. They are sent to the servers when they change, and again every
//! minute, in case the servers rejected or lost them.

mod hostnames;
mod request;

pub use hostnames::{ResolvedRegistration, check_service_address};
pub use request::RequestError;

use crate::checks::{CHECK_OUTPUT_BYTES_MAX, CheckPool, CheckResult, CheckTracker, RunningCheck};
use crate::node::store::{Store, StoreError};
use crate::util::clock::now;
use bpf_loader::one_line;
use consul_api::{CheckRegistration, ServiceRegistration, parse_status};
use hostnames::HostName;
use model::{CheckState, Health, NodeCheck, NodeId, NodeService, Registrations, Timestamp, validation};
use parking_lot::{Mutex, MutexGuard};
use request::{ALIAS, CheckSpec, initial_check, to_node_service, with_defaults};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};

/// Interval for removing services that have been critical for too long.
const REAP_INTERVAL: Duration = Duration::from_secs(10);
const RESULTS_MAX: usize = 256;
const CHECKS_MAX: usize = 4 * validation::NODE_SERVICES_MAX;
/// One less than the servers accept, to leave one for maintenance mode.
const NODE_CHECKS_MAX: usize = validation::NODE_CHECKS_MAX - 1;
const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";
const NODE_MAINTENANCE: &str = "_node_maintenance";
const SERVICE_ADDRESS_PREFIX: &str = "_service_address:";
/// The id under which this agent registers its own API.
const AGENT_SERVICE_ID: &str = "_nomad-client";

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error(transparent)]
    Invalid(#[from] RequestError),
    #[error("Unknown {what} ID \"{id}\". Ensure that the {what} ID is passed, not the {what} name.")]
    Unknown { what: &'static str, id: String },
    #[error("the change is in effect, but failed to persist and will not survive a restart of the agent")]
    Store(#[from] StoreError),
    #[error("persisting the change was interrupted")]
    Interrupted(#[from] tokio::task::JoinError),
}

/// What a check or a change is about: the name of a service, or `None` for the whole node.
pub type Subject = Option<String>;

type Results = mpsc::Receiver<Box<CheckResult>>;

/// Handle to the registered services. Cheap to clone; the checks run for as long as a clone exists.
#[derive(Clone)]
pub struct Registry {
    node_id: NodeId,
    /// The node's own name and address.
    name: String,
    address: IpAddr,
    store: Store,
    pool: CheckPool,
    results: (mpsc::Sender<Box<CheckResult>>, Arc<tokio::sync::Mutex<Results>>),
    state: Arc<Mutex<State>>,
    published: Arc<watch::Sender<Arc<Registrations>>>,
    /// The content on disk. Locked while writing, so that the newest state is written last.
    on_disk: Arc<tokio::sync::Mutex<Vec<u8>>>,
}

#[derive(Default)]
struct State {
    services: BTreeMap<String, RegisteredService>,
    /// Checks by their id, which is unique on the node.
    checks: BTreeMap<String, ActiveCheck>,
    /// Reason for the whole node's maintenance mode, if it is enabled.
    maintenance: Option<String>,
}

struct RegisteredService {
    request: ServiceRegistration,
    service: NodeService,
    /// Reason for maintenance mode, if it is enabled.
    maintenance: Option<String>,
    /// Set if the program gave a host name as its address.
    name: Option<HostName>,
}

struct ActiveCheck {
    request: CheckRegistration,
    spec: CheckSpec,
    run: CheckTracker,
    /// Output of the latest result. Servers receive only the first output after a change of health:
    /// otherwise a page that contains the time would cause a write to the cluster with every probe.
    latest: String,
    /// `None` for an alias check.
    running: Option<RunningCheck>,
}

/// Format on disk.
#[derive(Default, Serialize, Deserialize)]
struct PersistedState {
    services: Vec<(ServiceRegistration, Option<String>)>,
    checks: Vec<PersistedCheck>,
    /// The host names that services have as their addresses, by service id.
    #[serde(default)]
    names: BTreeMap<String, HostName>,
    #[serde(default)]
    maintenance: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct PersistedCheck {
    request: CheckRegistration,
    status: String,
    output: String,
    changed_at: u64,
}

impl Registry {
    /// Restores the services of an earlier agent. Must be called in a Tokio runtime.
    pub fn start(node_id: NodeId, name: &str, address: IpAddr, store: Store) -> Result<Self, StoreError> {
        let persisted = store.registrations()?.unwrap_or_default();
        let (sender, inbox) = mpsc::channel(RESULTS_MAX);
        let registry = Self {
            node_id,
            name: name.to_owned(),
            address,
            store,
            pool: CheckPool::start(),
            results: (sender, Arc::new(tokio::sync::Mutex::new(inbox))),
            state: Arc::default(),
            published: Arc::new(watch::channel(Arc::default()).0),
            on_disk: Arc::default(),
        };
        match serde_json::from_slice(&persisted) {
            Ok(persisted) => registry.restore(persisted),
            Err(_) if persisted.is_empty() => {}
            Err(error) => {
                tracing::warn!(%error, "failed to parse the persisted registrations; programs must register again")
            }
        }
        registry.broadcast();
        Ok(registry)
    }

    /// What to report to the servers.
    pub fn watch(&self) -> watch::Receiver<Arc<Registrations>> {
        self.published.subscribe()
    }

    /// All services and checks, with the latest output.
    pub fn all(&self) -> Registrations {
        let state = self.lock();
        let mut all = state.all();
        let Registrations { services, checks } = &mut all;
        for check in services.iter_mut().flat_map(|service| &mut service.checks).chain(checks) {
            if let Some(active) = state.checks.get(&check.id) {
                check.output.clone_from(&active.latest);
            }
        }
        all
    }

    /// Registers a service, replacing one with the same id. Existing checks that the request does
    /// not name are kept, unless `replace_checks` is set.
    pub async fn register(&self, resolved: ResolvedRegistration, replace_checks: bool) -> Result<(), RegistryError> {
        let ResolvedRegistration { request, mut name } = resolved;
        let (mut request, checks) = with_defaults(request)?;
        let checks = checks.into_iter().map(with_spec).collect::<Result<Vec<_>, _>>()?;
        checks.iter().try_for_each(|(check, _)| self.check_alias(check))?;
        {
            let mut state = self.lock();
            state.keep_address(&mut request, &mut name);
            let service = to_node_service(&request, self.node_id)?;
            let existing = state.services.get(&request.id);
            if existing.is_none() && state.services.len() >= validation::NODE_SERVICES_MAX {
                return Err(RequestError::Limit { what: "services", max: validation::NODE_SERVICES_MAX }.into());
            }
            let maintenance = existing.and_then(|existing| existing.maintenance.clone());
            state.check_limits(checks.iter().map(|(check, _)| check))?;
            let named: BTreeSet<String> = checks.iter().map(|(check, _)| check.id.clone()).collect();
            for (request, spec) in checks {
                self.insert_check(&mut state, request, spec, None);
            }
            if replace_checks {
                state.checks.retain(|id, check| check.request.service_id != request.id || named.contains(id));
            }
            state.services.insert(request.id.clone(), RegisteredService { request, service, maintenance, name });
        }
        self.publish().await
    }

    /// Registers this agent's API as `nomad-client`, as Nomad's clients do with Consul, if other machines can reach it
    /// at the node's address. Scrapers and proxies look for it.
    pub async fn register_agent(&self, http: Option<SocketAddr>) -> Result<(), RegistryError> {
        let is_registered = self.lock().services.contains_key(AGENT_SERVICE_ID);
        match http.filter(|http| http.ip().is_unspecified() || http.ip() == self.address) {
            Some(http) => {
                let request = ServiceRegistration {
                    id: AGENT_SERVICE_ID.to_owned(),
                    name: "nomad-client".to_owned(),
                    tags: vec!["http".to_owned()],
                    port: http.port(),
                    ..ServiceRegistration::default()
                };
                self.register(ResolvedRegistration { request, name: None }, true).await
            }
            None if is_registered => self.deregister(AGENT_SERVICE_ID).await,
            None => Ok(()),
        }
    }

    pub async fn deregister(&self, id: &str) -> Result<(), RegistryError> {
        self.lock().remove(id)?;
        self.publish().await
    }

    /// Registers a check for a service that exists on this node, or for the whole node.
    pub async fn register_check(&self, mut request: CheckRegistration) -> Result<(), RegistryError> {
        if request.id.is_empty() {
            request.id.clone_from(&request.name);
        }
        let (request, spec) = with_spec(request)?;
        self.check_alias(&request)?;
        if request.service_id.is_empty() {
            // One invalid check would make the servers reject all checks of the node.
            validation::node_check(&initial_check(&request, spec.kind)).map_err(RequestError::from)?;
        }
        {
            let mut state = self.lock();
            if !request.service_id.is_empty() {
                state.service(&request.service_id)?;
            }
            state.check_limits([&request])?;
            self.insert_check(&mut state, request, spec, None);
        }
        self.publish().await
    }

    pub async fn deregister_check(&self, id: &str) -> Result<(), RegistryError> {
        self.lock().checks.remove(id).ok_or_else(|| unknown("check", id))?;
        self.publish().await
    }

    /// Sets the status of a ttl check, as the program reports it.
    pub async fn set_check(&self, id: &str, health: Health, output: String) -> Result<(), RegistryError> {
        {
            let mut state = self.lock();
            let check = state.checks.get_mut(id).ok_or_else(|| unknown("check", id))?;
            if check.spec.kind != "ttl" {
                return Err(RequestError::NotTtl(id.to_owned()).into());
            }
            check.record_result(health, &output);
            check.running.iter().for_each(|running| running.set(health, output.clone()));
        }
        self.publish().await
    }

    /// Enables maintenance mode with a reason, or disables it with `None`. The service receives no traffic
    /// meanwhile.
    pub async fn set_service_maintenance(&self, id: &str, reason: Option<String>) -> Result<(), RegistryError> {
        self.lock().services.get_mut(id).ok_or_else(|| unknown("service", id))?.maintenance = reason;
        self.publish().await
    }

    /// As [`Registry::set_service_maintenance`], for everything on this node.
    pub async fn set_node_maintenance(&self, reason: Option<String>) -> Result<(), RegistryError> {
        // One invalid check would make the servers reject all checks of the node.
        let check = reason.as_deref().map(node_maintenance);
        check.iter().try_for_each(validation::node_check).map_err(RequestError::from)?;
        self.lock().maintenance = reason;
        self.publish().await
    }

    /// An alias check can only mirror checks of this node.
    fn check_alias(&self, request: &CheckRegistration) -> Result<(), RegistryError> {
        let node = &request.alias_node;
        if node.is_empty() || node.eq_ignore_ascii_case(&self.name) {
            Ok(())
        } else {
            Err(RequestError::RemoteAlias(node.clone()).into())
        }
    }

    /// Whether the service was registered with `EnableTagOverride`.
    pub fn enables_tag_override(&self, id: &str) -> bool {
        self.lock().services.get(id).is_some_and(|existing| existing.request.enable_tag_override)
    }

    /// Everything that the registration would affect: its own service, and whatever currently has its ids.
    pub fn affected_subjects(&self, request: &ServiceRegistration) -> Result<BTreeSet<Subject>, RegistryError> {
        let (request, checks) = with_defaults(request.clone())?;
        let state = self.lock();
        let of_checks = checks.iter().filter_map(|check| state.checks.get(&check.id));
        let of_checks = of_checks.filter_map(|check| state.subject(&check.request).ok());
        let existing = state.services.get(&request.id).map(|existing| Some(existing.service.service.clone()));
        Ok(of_checks.chain(existing).chain([Some(request.name.clone())]).collect())
    }

    /// The name of the service with this id.
    pub fn service_name(&self, id: &str) -> Result<String, RegistryError> {
        self.lock().service(id).map(|registered| registered.service.service.clone())
    }

    /// What the check with this id is about.
    pub fn subject_of_check(&self, id: &str) -> Result<Subject, RegistryError> {
        let state = self.lock();
        state.subject(&state.checks.get(id).ok_or_else(|| unknown("check", id))?.request)
    }

    fn insert_check(&self, table: &mut State, request: CheckRegistration, spec: CheckSpec, before: Option<CheckState>) {
        // Many programs register again whenever they start. As in Consul, they keep their health even if the check has
        // changed; otherwise they would lose their traffic until the next result.
        let existing =
            table.checks.get(&request.id).filter(|existing| existing.request.service_id == request.service_id);
        let state = before.or_else(|| existing.map(|existing| existing.run.state.clone()));
        let run = match state {
            // Nothing was checked while the agent was down, and a program that registers again may just be starting, so
            // the time for which the service has been critical starts again.
            Some(state) if state.health == Health::Critical => {
                CheckTracker::restore(CheckState { changed_at: now(), ..state })
            }
            Some(state) => CheckTracker::restore(state),
            None => CheckTracker::new(&spec.plan.check, true, now()),
        };
        // Multiples of the golden ratio spread any number of checks evenly.
        let stagger = (table.checks.len() as f64 * 0.618_034).fract();
        let (existing, results) = (run.state.health, self.results.0.clone());
        let watch = || self.pool.watch(spec.plan.clone(), existing, None, stagger, results);
        let running = (spec.kind != ALIAS).then(watch);
        let latest = run.state.output.clone();
        table.checks.insert(request.id.clone(), ActiveCheck { request, spec, run, latest, running });
    }

    /// Restores persisted services. Entries of a newer agent that this version does not understand are
    /// skipped and logged.
    fn restore(&self, persisted: PersistedState) {
        let mut table = self.lock();
        table.maintenance = persisted.maintenance;
        let mut names = persisted.names;
        for (request, maintenance) in persisted.services {
            let name = names.remove(&request.id);
            match to_node_service(&request, self.node_id) {
                Ok(service) => {
                    table
                        .services
                        .insert(request.id.clone(), RegisteredService { request, service, maintenance, name });
                }
                Err(error) => tracing::warn!(service = request.id, %error, "failed to restore a registered service"),
            }
        }
        for PersistedCheck { request, status, output, changed_at } in persisted.checks {
            if table.subject(&request).is_err() {
                continue;
            }
            let health = parse_status(&status).unwrap_or(Health::Critical);
            let state = CheckState { health, output, changed_at: Timestamp(changed_at) };
            let id = request.id.clone();
            match with_spec(request) {
                Ok((request, spec)) => self.insert_check(&mut table, request, spec, Some(state)),
                Err(error) => tracing::warn!(check = id, %error, "failed to restore a registered check"),
            }
        }
    }

    /// Processes check results for as long as the agent runs.
    pub async fn run(self) {
        let changed = Notify::new();
        tokio::join!(self.process_results(&changed), self.persist_changes(&changed));
    }

    /// Receives check results; never waits for the disk.
    async fn process_results(&self, changed: &Notify) {
        let mut results = self.results.1.lock().await;
        let mut ticks = tokio::time::interval(REAP_INTERVAL);
        loop {
            let has_changed = tokio::select! {
                Some(result) = results.recv() => self.lock().on_result(*result),
                _ = ticks.tick() => self.lock().reap_critical_services(now()),
            };
            if has_changed {
                self.broadcast();
                changed.notify_one();
            }
        }
    }

    async fn persist_changes(&self, changed: &Notify) {
        loop {
            changed.notified().await;
            if let Err(error) = self.persist().await {
                tracing::warn!(error = one_line(&error), "failed to persist registered services");
            }
        }
    }

    /// Sends the current state to the servers and persists it.
    async fn publish(&self) -> Result<(), RegistryError> {
        self.broadcast();
        self.persist().await
    }

    fn broadcast(&self) {
        // Keep the lock until the state is sent, so that the newest one is sent last.
        let mut state = self.lock();
        state.update_aliases();
        let all = state.all();
        self.published.send_if_modified(|published| {
            let has_changed = **published != all;
            *published = Arc::new(all);
            has_changed
        });
    }

    async fn persist(&self) -> Result<(), RegistryError> {
        let mut on_disk = self.on_disk.lock().await;
        let persisted = self.lock().serialize();
        if *on_disk != persisted {
            let (store, written) = (self.store.clone(), persisted.clone());
            let written = tokio::task::spawn_blocking(move || store.save_registrations(&written)).await;
            written??;
            *on_disk = persisted;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn with_spec(request: CheckRegistration) -> Result<(CheckRegistration, CheckSpec), RegistryError> {
    let spec = CheckSpec::new(&request)?;
    Ok((request, spec))
}

/// Maintenance mode of the whole node, as it is reported to the servers.
fn node_maintenance(reason: &str) -> NodeCheck {
    NodeCheck {
        id: NODE_MAINTENANCE.to_owned(),
        name: "Node Maintenance Mode".to_owned(),
        kind: "maintenance".to_owned(),
        notes: reason.to_owned(),
        health: Health::Critical,
        output: String::new(),
    }
}

fn unknown(what: &'static str, id: &str) -> RegistryError {
    RegistryError::Unknown { what, id: id.to_owned() }
}

impl State {
    fn service(&self, id: &str) -> Result<&RegisteredService, RegistryError> {
        self.services.get(id).ok_or_else(|| unknown("service", id))
    }

    fn subject(&self, check: &CheckRegistration) -> Result<Subject, RegistryError> {
        match check.service_id.as_str() {
            "" => Ok(None),
            id => self.service(id).map(|registered| Some(registered.service.service.clone())),
        }
    }

    /// Checks the limits before anything is changed.
    fn check_limits<'a>(&self, checks: impl IntoIterator<Item = &'a CheckRegistration>) -> Result<(), RegistryError> {
        let of_node = |request: &CheckRegistration| request.service_id.is_empty();
        let (mut new, mut new_of_node) = (0, 0);
        for check in checks {
            let existing = self.checks.get(&check.id);
            new += usize::from(existing.is_none());
            // A check of a service may become one of the node.
            new_of_node += usize::from(of_node(check) && !existing.is_some_and(|existing| of_node(&existing.request)));
        }
        let known_of_node = self.checks.values().filter(|check| of_node(&check.request)).count();
        if new_of_node > 0 && known_of_node + new_of_node > NODE_CHECKS_MAX {
            return Err(RequestError::Limit { what: "node-level checks", max: NODE_CHECKS_MAX }.into());
        }
        if self.checks.len() + new > CHECKS_MAX {
            return Err(RequestError::Limit { what: "checks", max: CHECKS_MAX }.into());
        }
        Ok(())
    }

    fn remove(&mut self, id: &str) -> Result<(), RegistryError> {
        self.services.remove(id).ok_or_else(|| unknown("service", id))?;
        self.checks.retain(|_, check| check.request.service_id != id);
        Ok(())
    }

    /// Applies a check result; returns whether the reported status has changed.
    fn on_result(&mut self, result: CheckResult) -> bool {
        let is_current_run =
            |check: &&mut ActiveCheck| check.running.as_ref().is_some_and(|running| running.run == result.run);
        let Some(check) = self.checks.get_mut(&result.id).filter(is_current_run) else { return false };
        let before = check.run.state.changed_at;
        check.record_result(result.outcome.health, &result.outcome.output);
        check.run.state.changed_at != before
    }

    /// Removes services that have been critical for longer than they allow. Returns whether there were any.
    fn reap_critical_services(&mut self, now: Timestamp) -> bool {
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
            let _ = self.remove(id);
        }
        !failed.is_empty()
    }

    /// Updates the alias checks from their targets. Aliases ignore other aliases, so they cannot form a cycle.
    fn update_aliases(&mut self) {
        let aliases: Vec<&ActiveCheck> = self.checks.values().filter(|check| check.is_alias()).collect();
        if aliases.is_empty() {
            return;
        }
        let worst = self.worst_by_service();
        let found =
            |check: &ActiveCheck| (check.request.id.clone(), alias_health(&check.request.alias_service, &worst));
        let found: Vec<_> = aliases.into_iter().map(found).collect();
        for (id, AliasHealth { health, output }) in found {
            self.checks.get_mut(&id).into_iter().for_each(|check| check.record_result(health, &output));
        }
    }

    /// The worst health of each service by its id, and of the whole node under the empty id.
    fn worst_by_service(&self) -> BTreeMap<String, AliasHealth> {
        let of_node = self.maintenance.as_ref().map(|reason| AliasHealth::failing("Node Maintenance Mode", reason));
        let of_service = |(id, service): (&String, &RegisteredService)| {
            let maintained = service.maintenance.as_ref();
            (
                id.clone(),
                maintained.map(|reason| AliasHealth::failing("Service Maintenance Mode", reason)).unwrap_or_default(),
            )
        };
        let mut worst: BTreeMap<String, AliasHealth> = self.services.iter().map(of_service).collect();
        worst.insert(String::new(), of_node.unwrap_or_default());
        for check in self.checks.values().filter(|check| !check.is_alias()) {
            let (request, state) = (&check.request, &check.run.state);
            if let Some(existing) = worst.get_mut(&request.service_id).filter(|existing| state.health > existing.health)
            {
                *existing = AliasHealth { health: state.health, ..AliasHealth::failing(&request.name, &state.output) };
            }
        }
        worst
    }

    fn all(&self) -> Registrations {
        let maintenance = self.maintenance.as_deref().map(node_maintenance).into_iter();
        let of_node = self.checks.values().filter(|check| check.request.service_id.is_empty());
        Registrations {
            services: self.services(),
            checks: maintenance.chain(of_node.map(ActiveCheck::to_node_check)).collect(),
        }
    }

    fn services(&self) -> Vec<NodeService> {
        let mut services: BTreeMap<&str, NodeService> =
            self.services.iter().map(|(id, registered)| (id.as_str(), registered.to_node_service())).collect();
        for check in self.checks.values() {
            if let Some(service) = services.get_mut(check.request.service_id.as_str()) {
                service.checks.push(check.to_node_check());
            }
        }
        services.into_values().collect()
    }

    fn serialize(&self) -> Vec<u8> {
        let services = self.services.values().map(|existing| (existing.request.clone(), existing.maintenance.clone()));
        let named = |(id, existing): (&String, &RegisteredService)| Some((id.clone(), existing.name.clone()?));
        let persisted = PersistedState {
            services: services.collect(),
            checks: self.checks.values().map(ActiveCheck::to_persisted).collect(),
            names: self.services.iter().filter_map(named).collect(),
            maintenance: self.maintenance.clone(),
        };
        serde_json::to_vec(&persisted).unwrap_or_default()
    }
}

impl RegisteredService {
    /// The service as reported to the servers, without its checks. Maintenance mode is reported as a
    /// critical check, and so is a host name without an address.
    fn to_node_service(&self) -> NodeService {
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
        let unresolved = unresolved.map(|reason| critical(SERVICE_ADDRESS_PREFIX, "Service Address", "", reason));
        NodeService { checks: maintenance.chain(unresolved).collect(), ..self.service.clone() }
    }
}

/// The health of an alias check's target. The passing output is Consul's.
struct AliasHealth {
    health: Health,
    output: String,
}

impl Default for AliasHealth {
    fn default() -> Self {
        Self { health: Health::Passing, output: "All checks passing.".to_owned() }
    }
}

impl AliasHealth {
    fn failing(check: &str, output: &str) -> Self {
        Self { health: Health::Critical, output: format!("check \"{check}\" is failing: {output}") }
    }
}

/// As in Consul, a service is no healthier than its node.
fn alias_health(service: &str, worst: &BTreeMap<String, AliasHealth>) -> AliasHealth {
    let Some(of_service) = worst.get(service) else {
        let output = format!("service {service} is not registered on this node");
        return AliasHealth { health: Health::Critical, output };
    };
    let found = worst.get("").filter(|of_node| of_node.health > of_service.health).unwrap_or(of_service);
    AliasHealth { health: found.health, output: found.output.clone() }
}

impl ActiveCheck {
    fn is_alias(&self) -> bool {
        self.spec.kind == ALIAS
    }

    fn record_result(&mut self, health: Health, output: &str) {
        self.run.on_result(&self.spec.plan.check, now(), health, output.to_owned());
        if self.run.state.health == health {
            self.latest = output[..output.floor_char_boundary(CHECK_OUTPUT_BYTES_MAX)].to_owned();
        }
    }

    fn to_node_check(&self) -> NodeCheck {
        let CheckState { health, output, .. } = self.run.state.clone();
        NodeCheck { health, output, ..initial_check(&self.request, self.spec.kind) }
    }

    fn to_persisted(&self) -> PersistedCheck {
        let CheckState { health, output, changed_at } = self.run.state.clone();
        PersistedCheck {
            request: self.request.clone(),
            status: health.as_str().to_owned(),
            output,
            changed_at: changed_at.0,
        }
    }
}

#[cfg(test)]
mod tests;
