//! Services that programs register with this agent through Consul's API, or that its configuration files define, their
//! checks, and the checks of the node.
//!
//! A change is sent to the servers at once, and acknowledged when it is on the disk.

mod aliases;
mod definitions;
mod hostnames;
mod migration;
mod recent;
mod records;
mod request;
mod sidecar;
mod state;
mod storage;

pub use definitions::{Admission, DefinitionError, validate_definitions};
pub use hostnames::{ResolvedRegistration, check_service_address};
pub use recent::RecentChanges;
pub use request::RequestError;

use agent_core::checks::{CheckPool, CheckResult, CheckTracker, FirstProbe, NO_RESULT_YET};
use agent_core::node::store::{Store, StoreError};
use agent_core::util::clock::now;
use axum::http::StatusCode;
use consul_api::{CheckRegistration, NodeSummary, ServiceRegistration, Style};
use futures::future::BoxFuture;
use http_util::HttpError;
use model::discovery::validation;
use model::{CheckState, Health, NodeId, NodeService, RegistrationSet, Registrations};
use parking_lot::{Mutex, MutexGuard};
use records::{Record, StoredCheck};
use request::{ALIAS, CheckSpec, initial_check, to_node_service, with_defaults};
use state::{
    ActiveCheck, NODE, NODE_MAINTENANCE, RegisteredService, SERVICE_MAINTENANCE_PREFIX, Source, State, node_maintenance,
};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use storage::Storage;
use tokio::sync::{Notify, mpsc, watch};
use usertext::one_line;

/// Interval for removing services that have been critical for too long.
const REAP_INTERVAL: Duration = Duration::from_secs(10);
const RESULTS_MAX: usize = 256;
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

impl From<RegistryError> for HttpError {
    fn from(error: RegistryError) -> Self {
        let status = match error {
            RegistryError::Invalid(_) => StatusCode::BAD_REQUEST,
            RegistryError::Unknown { .. } => StatusCode::NOT_FOUND,
            RegistryError::Store(_) | RegistryError::Interrupted(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        HttpError::new(status, one_line(&error))
    }
}

/// What a check or a change is about: the name of a service, or `None` for the whole node.
pub type Subject = Option<String>;

type Results = mpsc::Receiver<Box<CheckResult>>;

/// Handle to the registered services. Cheap to clone; the checks run for as long as a clone exists.
#[derive(Clone)]
pub struct Registry {
    node_id: NodeId,
    /// The node's own name and address.
    name: Arc<str>,
    address: IpAddr,
    style: Style,
    storage: Arc<Storage>,
    pool: CheckPool,
    results: (mpsc::Sender<Box<CheckResult>>, Arc<tokio::sync::Mutex<Results>>),
    state: Arc<Mutex<State>>,
    published: Arc<watch::Sender<RegistrationSet>>,
    recent: Arc<RecentChanges>,
    /// Wakes the task that persists changes for which no request waits.
    unsaved: Arc<Notify>,
    /// Wakes the task that resolves host names.
    unresolved: Arc<Notify>,
    admissions: Arc<watch::Sender<Arc<[Admission]>>>,
    aliased_nodes: Arc<watch::Sender<Vec<String>>>,
}

impl Registry {
    /// Restores the services of an earlier agent. Must be called in a Tokio runtime.
    pub fn start(node_id: NodeId, name: &str, address: IpAddr, style: Style, store: Store) -> Result<Self, StoreError> {
        migration::run(&store)?;
        let stored = store.registrations()?;
        let records: Vec<Record> = stored.values().filter_map(|bytes| parsed(serde_json::from_slice(bytes))).collect();
        let (sender, inbox) = mpsc::channel(RESULTS_MAX);
        let registry = Self {
            node_id,
            name: name.into(),
            address,
            style,
            storage: Arc::new(Storage::new(store, stored)),
            pool: CheckPool::start(),
            results: (sender, Arc::new(tokio::sync::Mutex::new(inbox))),
            state: Arc::new(Mutex::new(State::new(style))),
            published: Arc::default(),
            recent: Arc::default(),
            unsaved: Arc::default(),
            unresolved: Arc::default(),
            admissions: Arc::default(),
            aliased_nodes: Arc::default(),
        };
        records.into_iter().for_each(|record| registry.restore(record));
        registry.broadcast();
        Ok(registry)
    }

    /// What to report to the servers.
    pub fn watch(&self) -> watch::Receiver<RegistrationSet> {
        self.published.subscribe()
    }

    pub fn recent_changes(&self) -> Arc<RecentChanges> {
        Arc::clone(&self.recent)
    }

    /// The checks of the node and the services that `is_wanted` selects, with the latest output.
    pub fn select(&self, is_wanted: impl Fn(&NodeService) -> bool) -> Registrations {
        let state = self.lock();
        let wanted = state.services().values().filter(|registered| is_wanted(&registered.service));
        let mut services: Vec<NodeService> = wanted.map(|registered| state.with_checks(registered, |_| true)).collect();
        let mut checks = state.node_checks(|_| true);
        for check in services.iter_mut().flat_map(|service| &mut service.checks).chain(&mut checks) {
            if let Some(active) = state.checks().get(&check.id).filter(|active| active.latest != NO_RESULT_YET) {
                check.output.clone_from(&active.latest);
            }
        }
        Registrations { services, checks }
    }

    /// Registers a service, replacing one with the same id. Existing checks that the request does
    /// not name are kept, unless `replace_checks` is set.
    pub async fn register(&self, resolved: ResolvedRegistration, replace_checks: bool) -> Result<(), RegistryError> {
        let (request, mut name, given) = resolved.into_parts();
        if self.style == Style::Consul && request.weights.is_some_and(|weights| weights.passing == 0) {
            return Err(RequestError::ZeroWeight.into());
        }
        let (mut request, checks) = with_defaults(request)?;
        let checks = checks.into_iter().map(with_spec).collect::<Result<Vec<_>, _>>()?;
        {
            let mut state = self.lock();
            state.keep_address(&mut request, &mut name);
            let service = to_node_service(&request, &given, self.node_id)?;
            let existing = state.services().get(&request.id);
            if existing.is_none() && state.services().len() >= validation::NODE_SERVICES_MAX {
                return Err(RequestError::Limit { what: "services", max: validation::NODE_SERVICES_MAX }.into());
            }
            let maintenance = existing.and_then(|existing| existing.maintenance.clone());
            state.check_limits(checks.iter().map(|(check, _)| check))?;
            let named: BTreeSet<String> = checks.iter().map(|(check, _)| check.id.clone()).collect();
            checks.into_iter().for_each(|check| self.insert_check(&mut state, check, None, Source::Api));
            if replace_checks {
                state.retain_checks(&request.id, |id| named.contains(id));
            }
            state.insert_service(RegisteredService { request, service, maintenance, name, source: Source::Api });
        }
        self.publish().await
    }

    /// Registers this agent's API as `nomad-client`, as Nomad's clients do with Consul, if other machines can reach it
    /// at the node's address. Scrapers and proxies look for it.
    pub async fn register_agent(&self, http: Option<SocketAddr>) -> Result<(), RegistryError> {
        let is_registered = self.lock().services().contains_key(AGENT_SERVICE_ID);
        match http.filter(|http| http.ip().is_unspecified() || http.ip() == self.address) {
            Some(http) => {
                let request = ServiceRegistration {
                    id: AGENT_SERVICE_ID.to_owned(),
                    name: "nomad-client".to_owned(),
                    tags: vec!["http".to_owned()],
                    port: http.port(),
                    ..ServiceRegistration::default()
                };
                self.register(self.without_resolving(request), true).await
            }
            None if is_registered => self.deregister(AGENT_SERVICE_ID).await,
            None => Ok(()),
        }
    }

    pub async fn deregister(&self, id: &str) -> Result<(), RegistryError> {
        self.lock().remove_service(id)?;
        self.publish().await
    }

    /// Registers a check for a service that exists on this node, or for the whole node.
    pub async fn register_check(&self, mut request: CheckRegistration) -> Result<(), RegistryError> {
        if request.id.is_empty() {
            request.id.clone_from(&request.name);
        }
        if request.id.is_empty() {
            return Err(RequestError::NoName("check").into());
        }
        let (request, spec) = with_spec(request)?;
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
            self.insert_check(&mut state, (request, spec), None, Source::Api);
        }
        self.publish().await
    }

    /// As in Consul, removing the check that stands for maintenance mode ends that.
    pub async fn deregister_check(&self, id: &str) -> Result<(), RegistryError> {
        {
            let mut state = self.lock();
            match (state.remove_check(id), maintained_owner(&state, id)) {
                (Some(_), _) => {}
                (None, Some(NODE)) => state.set_maintenance(None),
                (None, Some(service)) => state.service_mut(service)?.maintenance = None,
                (None, None) => return Err(unknown("check", id)),
            }
        }
        self.publish().await
    }

    /// Sets the status of a ttl check, as the program reports it.
    pub async fn set_check(&self, id: &str, health: Health, output: String) -> Result<(), RegistryError> {
        {
            let mut state = self.lock();
            let check = state.check_mut(id)?;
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
        self.lock().service_mut(id)?.maintenance = reason;
        self.publish().await
    }

    /// As [`Registry::set_service_maintenance`], for everything on this node.
    pub async fn set_node_maintenance(&self, reason: Option<String>) -> Result<(), RegistryError> {
        // One invalid check would make the servers reject all checks of the node.
        let check = reason.as_deref().map(node_maintenance);
        check.iter().try_for_each(validation::node_check).map_err(RequestError::from)?;
        self.lock().set_maintenance(reason);
        self.publish().await
    }

    /// The other nodes that alias checks mirror.
    pub fn aliased_nodes(&self) -> watch::Receiver<Vec<String>> {
        self.aliased_nodes.subscribe()
    }

    /// Updates the alias checks of another node from what the servers list for it.
    pub fn set_aliased_node(&self, name: &str, listed: Result<NodeSummary, String>) {
        self.lock().set_aliased_node(name, listed);
        self.broadcast();
        self.unsaved.notify_one();
    }

    /// The interval and timeout of a check as they were given.
    pub fn check_times(&self, id: &str) -> (String, String) {
        let times = |check: &ActiveCheck| (check.request.interval.clone(), check.request.timeout.clone());
        self.lock().checks().get(id).map(times).unwrap_or_default()
    }

    /// Everything that the registration would affect: its own service, and whatever currently has its ids.
    pub fn affected_subjects(&self, request: &ServiceRegistration) -> Result<BTreeSet<Subject>, RegistryError> {
        let (request, checks) = with_defaults(request.clone())?;
        let state = self.lock();
        let of_checks = checks.iter().filter_map(|check| state.checks().get(&check.id));
        let of_checks = of_checks.filter_map(|check| state.subject(&check.request.service_id).ok());
        let existing = state.services().get(&request.id).map(|existing| Some(existing.service.service.clone()));
        Ok(of_checks
            .chain(existing)
            .chain([Some(request.name.clone())])
            .chain(request.extras().proxied_service().map(Some))
            .collect())
    }

    /// The service and, if it asks for one, its sidecar. That is validated here, before the service is registered.
    pub fn with_sidecar(&self, mut request: ServiceRegistration) -> Result<Vec<ServiceRegistration>, RegistryError> {
        let state = self.lock();
        let port_of = |id: &str| Some(state.services().get(id)?.service.port);
        let is_used = |port| state.services().values().any(|registered| registered.service.port == port);
        let Some(sidecar) = sidecar::split(&mut request, port_of, is_used)? else { return Ok(vec![request]) };
        // The address may be a host name, which is resolved later.
        let (service, checks) = with_defaults(ServiceRegistration { address: String::new(), ..sidecar.clone() })?;
        to_node_service(&service, "", self.node_id)?;
        checks.iter().try_for_each(|check| CheckSpec::new(check).map(drop))?;
        Ok(vec![request, sidecar])
    }

    /// The name of the service with this id.
    pub fn service_name(&self, id: &str) -> Result<String, RegistryError> {
        self.lock().service(id).map(|registered| registered.service.service.clone())
    }

    /// What the check with this id is about.
    pub fn subject_of_check(&self, id: &str) -> Result<Subject, RegistryError> {
        let state = self.lock();
        let owner =
            state.checks().get(id).map(|check| check.request.service_id.as_str()).or(maintained_owner(&state, id));
        state.subject(owner.ok_or_else(|| unknown("check", id))?)
    }

    fn insert_check(
        &self,
        table: &mut State,
        (request, spec): (CheckRegistration, CheckSpec),
        before: Option<CheckState>,
        source: Source,
    ) {
        // Many programs register again whenever they start. As in Consul, they keep their health even if the check has
        // changed; otherwise they would lose their traffic until the next result.
        let existing =
            table.checks().get(&request.id).filter(|existing| existing.request.service_id == request.service_id);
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
        let stagger = (table.checks().len() as f64 * 0.618_034).fract();
        let existing = run.state.health;
        let results = self.results.0.clone();
        let watch = || self.pool.watch(spec.plan.clone(), existing, None, FirstProbe::Staggered(stagger), results);
        let running = (spec.kind != ALIAS).then(watch);
        let latest = run.state.output.clone();
        let is_remote =
            |node: &&String| spec.kind == ALIAS && !node.is_empty() && !node.eq_ignore_ascii_case(&self.name);
        let remote_node = Some(&request.alias_node).filter(is_remote).cloned();
        table.insert_check(ActiveCheck { request, spec, run, latest, running, source, remote_node });
    }

    /// Restores a service or the node. Entries of a newer agent that this version does not understand are skipped and
    /// logged.
    fn restore(&self, mut record: Record) {
        let mut table = self.lock();
        let defined_id = record.defined.as_ref().map(|defined| defined.id.clone());
        let owner =
            defined_id.clone().or(record.service.as_ref().map(|service| service.id.clone())).unwrap_or_default();
        table.keep_dormant_checks(&owner, std::mem::take(&mut record.defined_checks));
        if let Some(id) = defined_id {
            return table.keep_dormant(id, record);
        }
        let Record { service, name, maintenance, checks, given_address, .. } = record;
        let Some(request) = service else {
            table.set_maintenance(maintenance);
            return self.restore_checks(&mut table, checks);
        };
        let given = given_address.or(name.as_ref().map(|host| host.name.clone())).unwrap_or(request.address.clone());
        match to_node_service(&request, &given, self.node_id) {
            Ok(service) => {
                table.insert_service(RegisteredService { request, service, maintenance, name, source: Source::Api });
                self.restore_checks(&mut table, checks);
            }
            Err(error) => tracing::warn!(service = request.id, %error, "failed to restore a registered service"),
        }
    }

    fn restore_checks(&self, table: &mut State, checks: Vec<StoredCheck>) {
        for StoredCheck { request, status, output, changed_at } in checks {
            let id = request.id.clone();
            let state = records::check_state(&status, output, changed_at);
            match with_spec(request) {
                Ok(check) => self.insert_check(table, check, Some(state), Source::Api),
                Err(error) => tracing::warn!(check = id, %error, "failed to restore a registered check"),
            }
        }
    }

    /// Processes check results for as long as the agent runs.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.process_results(), self.persist_changes());
        })
    }

    /// Receives check results; never waits for the disk.
    async fn process_results(&self) {
        let mut results = self.results.1.lock().await;
        let mut ticks = tokio::time::interval(REAP_INTERVAL);
        loop {
            let has_changed = tokio::select! {
                Some(result) = results.recv() => self.lock().on_result(*result),
                _ = ticks.tick() => self.lock().reap_critical_services(now()),
            };
            if has_changed {
                self.broadcast();
                self.unsaved.notify_one();
            }
        }
    }

    async fn persist_changes(&self) {
        loop {
            self.unsaved.notified().await;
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
        let owners = state.take_changes();
        self.published.send_if_modified(|published| {
            let mut has_changed = false;
            for owner in &owners {
                let before = published.services.get(owner).cloned();
                if state.report(owner, published) {
                    has_changed = true;
                    self.record_change(before.as_deref(), published.services.get(owner).map(AsRef::as_ref));
                }
            }
            has_changed
        });
        self.storage.mark(owners);
        if !state.aliased_nodes().eq(self.aliased_nodes.borrow().iter()) {
            self.aliased_nodes.send_replace(state.aliased_nodes().cloned().collect());
        }
    }

    /// Without a service before and after, the change is one of the node.
    fn record_change(&self, before: Option<&NodeService>, after: Option<&NodeService>) {
        let [before, after] = [before, after].map(|service| service.map(|service| service.service.as_str()));
        self.recent.record(after.or(before));
        if before.is_some() && after.is_some() && before != after {
            self.recent.record(before);
        }
    }

    async fn persist(&self) -> Result<(), RegistryError> {
        self.storage.flush(&self.state).await
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// The owner in maintenance mode for which the check with this id stands.
fn maintained_owner<'a>(state: &State, id: &'a str) -> Option<&'a str> {
    if id == NODE_MAINTENANCE {
        return state.maintenance().map(|_| NODE);
    }
    let is_maintained = |id: &&str| state.services().get(*id).is_some_and(|service| service.maintenance.is_some());
    id.strip_prefix(SERVICE_MAINTENANCE_PREFIX).filter(is_maintained)
}

fn with_spec(request: CheckRegistration) -> Result<(CheckRegistration, CheckSpec), RegistryError> {
    let spec = CheckSpec::new(&request)?;
    Ok((request, spec))
}

fn parsed<T>(result: Result<T, serde_json::Error>) -> Option<T> {
    result
        .inspect_err(
            |error| tracing::warn!(%error, "failed to parse stored registrations; their programs must register again"),
        )
        .ok()
}

fn unknown(what: &'static str, id: &str) -> RegistryError {
    RegistryError::Unknown { what, id: id.to_owned() }
}

#[cfg(test)]
mod tests;
