//! Data for templates: services and nodes from the pushed routing, keys, variables and details of instances
//! looked up at the servers, secrets from Vault, and files of the task.

use super::checksums::triggers_render;
use super::layout::TaskLayout;
use super::tokens::VaultHandle;
use super::vault_secrets::{self, Secret};
use super::{RESTART_PATIENCE, TaskInputs};
use agent_core::cluster::client::{Lookup, LookupResult, ServerClient};
use agent_core::node::host_networks;
use agent_core::util::random::Jitter;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use model::node::consul_node::DATACENTER_KEY;
use model::{AllocId, Health, Instance, NodeId, NodeStatus, RoutedNode, RoutedService, RoutingSnapshot, namespace};
use ordered::CollectMap;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::pin::pin;
use std::time::Duration;
use template::{Content, Data, Dependency, Fetched, KeyValue, NodeEntry, Scope, ServiceEntry};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status};
use usertext::one_line;
use vault::{VaultAuth, VaultClient, VaultError};

const LOOKUP_WAIT: Duration = Duration::from_secs(60);
/// Average delay before a lookup is retried. Randomized, because all templates of a cluster may lose
/// their server at once.
const LOOKUP_RETRY: Duration = Duration::from_secs(5);
/// How often templates look for changes of the files that they read; consul-template's interval.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Largest file that is read for a template, or compared with its rendering.
pub const RENDERED_BYTES_MAX: u64 = 4 << 20;

const OLD_SERVERS: &str = "the servers' version does not provide this field; upgrade them";

/// Data sources for templates and artifacts. Clones share them.
#[derive(Clone)]
pub struct Sources {
    /// `None` until the servers have sent it.
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    /// `None` if there are no servers to ask.
    pub cluster: Option<ServerClient>,
    pub policy: artifact::Policy,
    /// The node's default for the `wait` of templates.
    pub template_wait: Option<(std::time::Duration, std::time::Duration)>,
    pub vault: Option<VaultClient>,
}

/// The data as one task may see it.
pub struct TemplateData {
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    /// The snapshot that the current rendering uses, so that it is consistent even if newer ones arrive.
    snapshot: Option<RoutingSnapshot>,
    cluster: Option<ServerClient>,
    /// How long the first lookup of a value may take.
    patience: Duration,
    vault: Option<VaultHandle>,
    alloc_id: AllocId,
    /// Namespace of services that are named without one.
    namespace: String,
    region: String,
    node_id: NodeId,
    datacenter: String,
    layout: TaskLayout,
    results: BTreeMap<Dependency, LookupState>,
    secrets: BTreeMap<Dependency, Secret>,
    /// Why reading a secret from Vault failed.
    secret_errors: BTreeMap<Dependency, String>,
    /// When those reads are retried.
    secret_retry_at: Instant,
    /// When the first of the secrets expires that have been replaced since the last rendering.
    replaced_expire_at: Option<Instant>,
    /// The routing data and files that the last rendering used. Metadata is listed too, but its values are in
    /// `results`.
    used: BTreeMap<Dependency, Fetched>,
}

struct LookupState {
    index: u64,
    fetched: Fetched,
    /// The answer to [`Dependency::Metadata`]. It comes from the same lookup, so that values and indexes match.
    metadata: Fetched,
    /// Why the lookup failed.
    error: Option<Status>,
}

impl LookupState {
    fn new(dependency: &Dependency, found: LookupResult) -> Self {
        Self {
            index: found.index,
            metadata: metadata(dependency, &found),
            fetched: content(dependency, found),
            error: None,
        }
    }
}

/// A blocking query for a newer version of a value.
struct BlockingQuery {
    dependency: Dependency,
    lookup: Lookup,
    index: u64,
    /// The current answer, if it can change without its index.
    seen: Option<Fetched>,
    cluster: ServerClient,
    jitter: Jitter,
}

impl TemplateData {
    pub fn new(sources: &Sources, inputs: &TaskInputs, layout: TaskLayout, vault: Option<VaultHandle>) -> Self {
        let stored = vault.iter().flat_map(|_| vault_secrets::load(&layout));
        Self {
            secrets: stored.map(|secret| (secret.dependency(), secret)).collect_map(),
            secret_errors: BTreeMap::new(),
            secret_retry_at: Instant::now(),
            replaced_expire_at: None,
            vault,
            routing: sources.routing.clone(),
            snapshot: None,
            cluster: sources.cluster.clone(),
            patience: if inputs.is_restart { RESTART_PATIENCE } else { LOOKUP_WAIT },
            alloc_id: inputs.alloc.id,
            namespace: inputs.alloc.job_id().namespace().to_owned(),
            region: inputs.alloc.job.region.clone(),
            node_id: inputs.node.id,
            datacenter: inputs.node.datacenter.clone(),
            layout,
            results: BTreeMap::new(),
            used: BTreeMap::new(),
        }
    }

    /// Fixes the routing snapshot for the next rendering.
    pub fn pin_routing(&mut self) {
        self.snapshot = self.routing.borrow().clone();
    }

    /// Looks up what is not known yet. Returns whether anything new arrived, so that the templates have to
    /// be rendered again.
    pub async fn look_up(&mut self, dependencies: &BTreeSet<Dependency>) -> bool {
        self.results.retain(|known, _| dependencies.contains(known));
        self.used = dependencies
            .iter()
            .filter(|dependency| {
                self.lookup(dependency).is_none() && !is_secret(dependency) && triggers_render(dependency)
            })
            .map(|dependency| (dependency.clone(), self.local_value(self.snapshot.as_ref(), dependency)))
            .collect_map();
        let mut any = self.read_secrets(dependencies).await;
        let Some(cluster) = self.cluster.clone() else { return any };
        // Each further lookup would wait for the same timeout.
        let mut outage: Option<Status> = None;
        for dependency in dependencies
            .iter()
            .filter(|dependency| !self.results.contains_key(*dependency))
            .cloned()
            .collect::<Vec<_>>()
        {
            let Some(lookup) = self.lookup(&dependency) else { continue };
            let answer = match &outage {
                Some(status) => Err(status.clone()),
                None => timeout(self.patience, cluster.look_up(&lookup, 0, Duration::ZERO))
                    .await
                    .unwrap_or_else(|_| Err(Status::deadline_exceeded("no server has answered"))),
            };
            outage = answer.as_ref().err().filter(|status| !is_refusal(status)).cloned();
            let known = match answer {
                Ok(found) => LookupState::new(&dependency, found),
                Err(status) => {
                    let reason = match (&lookup, status.code()) {
                        (Lookup::Service { .. }, Code::InvalidArgument) => OLD_SERVERS.to_owned(),
                        _ => status.message().to_owned(),
                    };
                    tracing::warn!(%dependency, error = reason, "failed to look up template data; will retry");
                    let error = Some(Status::new(status.code(), reason));
                    LookupState { index: 0, fetched: Fetched::Pending, metadata: Fetched::Pending, error }
                }
            };
            any |= known.fetched != Fetched::Pending;
            self.results.insert(dependency, known);
        }
        any
    }

    /// Reads the secrets that are not known yet. Returns whether there are new ones.
    async fn read_secrets(&mut self, dependencies: &BTreeSet<Dependency>) -> bool {
        let count = self.secrets.len();
        self.secrets.retain(|known, _| dependencies.contains(known));
        let has_dropped = self.secrets.len() < count;
        let is_due = Instant::now() >= self.secret_retry_at;
        self.secret_errors.retain(|dependency, _| !is_due && dependencies.contains(dependency));
        let is_known = |dependency: &Dependency| {
            self.secrets.contains_key(dependency) || self.secret_errors.contains_key(dependency)
        };
        let missing =
            dependencies.iter().filter(|dependency| is_secret(dependency) && !is_known(dependency)).cloned().collect();
        let any = self.read_from_vault(missing).await;
        if any || has_dropped {
            vault_secrets::store(&self.layout, self.secrets.values());
        }
        any
    }

    /// Returns whether any of the secrets could be read.
    async fn read_from_vault(&mut self, missing: Vec<Dependency>) -> bool {
        let Some(access) = self.vault.as_mut().filter(|_| !missing.is_empty()) else { return false };
        let mut any = false;
        let mut outage = None;
        for dependency in missing {
            if let Some(reason) = &outage {
                // Each further request would wait for the same timeout.
                self.secret_errors.insert(dependency, String::clone(reason));
                continue;
            }
            let session = access.session.borrow().clone();
            match vault_secrets::read(&access.vault, &session, &dependency).await {
                Ok(secret) => {
                    any = true;
                    self.secrets.insert(dependency, secret);
                }
                Err(error) => {
                    let reason = one_line(&error);
                    tracing::warn!(%dependency, error = reason, "failed to read a secret from Vault; will retry");
                    outage = matches!(error, VaultError::Unreachable { .. }).then(|| reason.clone());
                    self.secret_errors.insert(dependency, reason);
                }
            }
        }
        if self.secret_errors.is_empty() {
            access.backoff.reset();
        } else {
            self.secret_retry_at = Instant::now() + access.backoff.next_delay();
        }
        any
    }

    /// Whether a value is missing only because no server answers.
    pub fn awaits_servers(&self, dependency: &Dependency) -> bool {
        match dependency {
            Dependency::Metadata(of) => self.awaits_servers(of),
            _ if self.lookup(dependency).is_some() => {
                let error = self.results.get(dependency).and_then(|known| known.error.as_ref());
                error.is_some_and(|status| !is_refusal(status))
            }
            _ => self.snapshot.is_none() && !is_secret(dependency),
        }
    }

    /// Describes a missing value: its name and, if known, the reason.
    pub fn describe_missing(&self, dependency: &Dependency) -> String {
        let error = self.results.get(dependency).and_then(|known| known.error.as_ref()).map(Status::message);
        match error.or_else(|| self.secret_errors.get(dependency).map(String::as_str)) {
            Some(reason) => format!("{dependency} ({reason})"),
            None => dependency.to_string(),
        }
    }

    pub fn layout(&self) -> &TaskLayout {
        &self.layout
    }

    /// Replaces `${…}` with the task's variables.
    pub fn interpolate(&self, text: &str) -> String {
        self.layout.interpolate(text)
    }

    fn lookup(&self, dependency: &Dependency) -> Option<Lookup> {
        match dependency {
            Dependency::Key(key) => Some(Lookup::Key { key: key.clone(), alloc_id: self.alloc_id }),
            Dependency::KeyPrefix(prefix) => {
                Some(Lookup::Keys { prefix: format!("{prefix}/"), alloc_id: self.alloc_id })
            }
            Dependency::Variable(path) => Some(Lookup::Variable { path: path.clone(), alloc_id: self.alloc_id }),
            Dependency::VariablePrefix(prefix) => {
                Some(Lookup::Variables { prefix: prefix.clone(), alloc_id: self.alloc_id })
            }
            Dependency::InstanceDetails { name, checks } => {
                Some(Lookup::Service { name: self.key_of(name).into_owned(), checks: *checks, alloc_id: self.alloc_id })
            }
            _ => None,
        }
    }

    /// Waits until any of the used data changes. Can be canceled without losing anything.
    pub async fn changed(&mut self) {
        'all: loop {
            let lookups = self.blocking_queries();
            let waits = !lookups.is_empty();
            let mut secret = pin!(next_secret(self.vault.clone(), self.secrets.values().cloned().collect()));
            let mut again = pin!(sleep_if(!self.secret_errors.is_empty(), self.secret_retry_at));
            let mut session = self.vault.as_ref().map(|access| access.session.clone());
            let uses_files = self.used.keys().any(|dependency| matches!(dependency, Dependency::File(_)));
            // The lookups continue while unrelated routing changes arrive; otherwise thousands of templates would
            // query the servers again each time.
            let mut change = pin!(first_change(lookups));
            let (dependency, known) = loop {
                tokio::select! {
                    changed = self.routing.changed() => {
                        if changed.is_err() {
                            // The session has ended, and the agent is about to.
                            return pending().await;
                        }
                        if self.routing_differs() {
                            return;
                        }
                    }
                    () = sleep_if(uses_files, Instant::now() + FILE_POLL_INTERVAL) => {
                        if self.read_files() {
                            return;
                        }
                    }
                    Some(change) = &mut change, if waits => break change,
                    fresh = &mut secret => {
                        let is_new = self.renew_secret(fresh);
                        if is_new {
                            return;
                        }
                        continue 'all;
                    }
                    // Retry the secrets that could not be read.
                    () = &mut again => return,
                    () = token_replaced(&mut session) => {
                        // The old token's leases have ended with it.
                        let has_leases = self.secrets.values().any(|secret| secret.expires_in().is_some());
                        self.on_secret_replaced(has_leases.then_some(Duration::ZERO));
                        self.secrets.clear();
                        self.secret_errors.clear();
                        self.vault.iter_mut().for_each(|access| access.session.mark_unchanged());
                        return;
                    }
                }
            };
            let uses_metadata = self.used.contains_key(&Dependency::Metadata(Box::new(dependency.clone())));
            let differs =
                |old: &LookupState| old.fetched != known.fetched || uses_metadata && old.metadata != known.metadata;
            let is_new = self.results.get(&dependency).is_none_or(differs);
            self.results.insert(dependency, known);
            if is_new {
                return;
            }
        }
    }

    /// Returns whether the templates see a difference.
    fn renew_secret(&mut self, fresh: Secret) -> bool {
        let dependency = fresh.dependency();
        let is_new = self.secrets.get(&dependency).is_none_or(|old| old.fetched() != fresh.fetched());
        if let Some(old) = self.secrets.insert(dependency, fresh).filter(|_| is_new) {
            self.on_secret_replaced(old.expires_in());
        }
        vault_secrets::store(&self.layout, self.secrets.values());
        is_new
    }

    fn on_secret_replaced(&mut self, expires_in: Option<Duration>) {
        let expires_at = expires_in.map(|time| Instant::now() + time);
        self.replaced_expire_at = self.replaced_expire_at.into_iter().chain(expires_at).min();
    }

    /// How long the task can go on with the secrets that have been replaced. `None` if none of them expires.
    pub fn replaced_secrets_expire_in(&self) -> Option<Duration> {
        self.replaced_expire_at.map(|time| time.saturating_duration_since(Instant::now()))
    }

    pub fn forget_replaced_secrets(&mut self) {
        self.replaced_expire_at = None;
    }

    /// Reads the used files again. Returns whether one has changed since the last time.
    fn read_files(&mut self) -> bool {
        let mut is_new = false;
        for (dependency, used) in &mut self.used {
            if let Dependency::File(path) = dependency {
                let fresh = read_file(&self.layout, path);
                is_new |= fresh != *used;
                *used = fresh;
            }
        }
        is_new
    }

    fn routing_differs(&self) -> bool {
        let newest = self.routing.borrow();
        self.used.iter().any(|(dependency, used)| self.local_value(newest.as_ref(), dependency) != *used)
    }

    /// Blocking queries for all known values, each waiting for a newer version.
    fn blocking_queries(&self) -> Vec<BlockingQuery> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let queries = (0..).zip(&self.results).filter_map(|(position, (dependency, known))| {
            let lookup = self.lookup(dependency)?;
            let jitter = Jitter::seeded(position).fork(self.alloc_id.0.as_u128());
            // A changed tagged address leaves the service's index as it is.
            let seen = matches!(lookup, Lookup::Service { .. }).then(|| known.fetched.clone());
            Some(BlockingQuery {
                dependency: dependency.clone(),
                lookup,
                index: known.index,
                seen,
                cluster: cluster.clone(),
                jitter,
            })
        });
        queries.collect()
    }

    /// The key of a service: `web` is in the job's own namespace, `web.dev.ns` in the namespace `dev`, as
    /// in DNS.
    fn key_of<'n>(&self, name: &'n str) -> Cow<'n, str> {
        let elsewhere = name.strip_suffix(".ns").and_then(|name| name.rsplit_once('.'));
        elsewhere.map_or_else(|| namespace::key(&self.namespace, name), |(name, other)| namespace::key(other, name))
    }

    fn local_value(&self, routing: Option<&RoutingSnapshot>, dependency: &Dependency) -> Fetched {
        let routing = match (dependency, routing) {
            // These are read when they are used, whether or not routing has arrived.
            (Dependency::File(path), _) => return read_file(&self.layout, path),
            (Dependency::Addresses, _) => return Fetched::Found(Content::Addresses(host_networks::for_templates())),
            (Dependency::Scope, _) => {
                let scope = Scope { namespace: self.namespace.clone(), region: self.region.clone() };
                return Fetched::Found(Content::Scope(scope));
            }
            (_, None) => return Fetched::Pending,
            (_, Some(routing)) => routing,
        };
        match dependency {
            Dependency::Service { name, any } => {
                services(routing, &self.key_of(name), *any, |instance| Some(advertised(instance)))
            }
            Dependency::Connect { name, any } => services(routing, &self.key_of(name), *any, |instance| {
                Some((instance.address.to_string(), instance.mesh_port()?))
            }),
            Dependency::Imported { name, any, place } => imported(routing, &self.key_of(name), *any, place),
            Dependency::Services => service_names(routing, &self.namespace, None),
            Dependency::ServicesIn { namespace, datacenter } => {
                service_names(routing, namespace, datacenter.as_deref())
            }
            Dependency::Datacenters => {
                let own = routing.nodes.get(self.node_id);
                let mut names = BTreeSet::from([own.map_or(self.datacenter.as_str(), |node| node.consul_datacenter())]);
                names.extend(routing.nodes.iter().map(|node| node.consul_datacenter()));
                Fetched::Found(Content::Datacenters(names.into_iter().map(str::to_owned).collect()))
            }
            Dependency::NodeServices(id) => node_services(routing, &self.namespace, id),
            Dependency::Nodes => Fetched::Found(Content::Nodes(routing.named_nodes().map(node_entry).collect())),
            Dependency::Node(name) => {
                let mut nodes = routing.nodes.iter();
                let found = match name {
                    // A node that is down has the name only if no other one has it.
                    Some(name) => {
                        nodes.filter(|node| node.name == *name).min_by_key(|node| node.status == NodeStatus::Down)
                    }
                    None => nodes.find(|node| node.id == self.node_id),
                };
                found.map_or(Fetched::Absent, |node| Fetched::Found(Content::Nodes(vec![node_entry(node)])))
            }
            Dependency::File(_)
            | Dependency::Addresses
            | Dependency::Scope
            | Dependency::Key(_)
            | Dependency::KeyPrefix(_)
            | Dependency::Variable(_)
            | Dependency::VariablePrefix(_)
            | Dependency::InstanceDetails { .. }
            | Dependency::Metadata(_)
            | Dependency::Secret { .. }
            | Dependency::EmptyWrite(_)
            | Dependency::Secrets(_) => Fetched::Pending,
        }
    }
}

impl Data for TemplateData {
    fn fetch(&self, dependency: &Dependency) -> Fetched {
        match (self.lookup(dependency), &self.cluster) {
            (Some(_), Some(_)) => self.results.get(dependency).map_or(Fetched::Pending, |known| known.fetched.clone()),
            (Some(_), None) => Fetched::Refused("this agent has no servers".to_owned()),
            (None, _) => match dependency {
                Dependency::Metadata(of) => {
                    self.results.get(of).map_or(Fetched::Pending, |known| known.metadata.clone())
                }
                dependency if is_secret(dependency) && self.vault.is_none() => {
                    Fetched::Refused("the task has no access to Vault; add a `vault` block to it".to_owned())
                }
                dependency if is_secret(dependency) => {
                    self.secrets.get(dependency).map_or(Fetched::Pending, Secret::fetched)
                }
                dependency => self.local_value(self.snapshot.as_ref(), dependency),
            },
        }
    }
}

/// Reads a file for a template: only from the task's own and the allocation's shared directories.
fn read_file(layout: &TaskLayout, path: &str) -> Fetched {
    match layout.resolve_readable(path).map(|path| path.read(RENDERED_BYTES_MAX)) {
        Err(error) => Fetched::Refused(error.to_string()),
        Ok(Err(error)) => Fetched::Refused(one_line(&error)),
        Ok(Ok(None)) => Fetched::Absent,
        Ok(Ok(Some(bytes))) => Fetched::Found(Content::Bytes(bytes)),
    }
}

/// Whether a server has answered, and will not give the value.
pub(super) fn is_refusal(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument | Code::OutOfRange)
}

fn is_secret(dependency: &Dependency) -> bool {
    matches!(dependency, Dependency::Secret { .. } | Dependency::EmptyWrite(_) | Dependency::Secrets(_))
}

/// The first secret that was renewed or read again.
async fn next_secret(access: Option<VaultHandle>, secrets: Vec<Secret>) -> Secret {
    let Some(access) = access else { return pending().await };
    let mut all: FuturesUnordered<_> = secrets.into_iter().map(|secret| secret.next(access.clone())).collect();
    match all.next().await {
        Some(secret) => secret,
        None => pending().await,
    }
}

async fn sleep_if(waits: bool, until: Instant) {
    if waits { sleep_until(until).await } else { pending().await }
}

/// Waits for another Vault token.
async fn token_replaced(session: &mut Option<watch::Receiver<VaultAuth>>) {
    let Some(session) = session else { return pending().await };
    if session.changed().await.is_err() {
        pending().await
    }
}

/// The first answer to any of the queries.
async fn first_change(lookups: Vec<BlockingQuery>) -> Option<(Dependency, LookupState)> {
    let poll = |BlockingQuery { dependency, lookup, index, seen, cluster, mut jitter }| async move {
        loop {
            let pause = LOOKUP_RETRY.mul_f64(0.5 + jitter.fraction());
            let wait = if index == 0 { Duration::ZERO } else { LOOKUP_WAIT };
            match cluster.look_up(&lookup, index, wait).await {
                Ok(found) if found.index != index => {
                    let known = LookupState::new(&dependency, found);
                    return (dependency, known);
                }
                Ok(_) if wait.is_zero() => sleep(pause).await,
                Ok(found) if seen.is_some() => {
                    let known = LookupState::new(&dependency, found);
                    if seen.as_ref() != Some(&known.fetched) {
                        return (dependency, known);
                    }
                }
                Ok(_) => {}
                Err(status) => {
                    tracing::debug!(%dependency, error = status.message(), "failed to look up template data; will retry");
                    sleep(pause).await;
                }
            }
        }
    };
    let mut dependencies: FuturesUnordered<_> = lookups.into_iter().map(poll).collect();
    dependencies.next().await
}

fn content(dependency: &Dependency, found: LookupResult) -> Fetched {
    let Some(entries) = found.entries else { return Fetched::Absent };
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    let content = match dependency {
        Dependency::VariablePrefix(_) => Content::Paths(entries.into_keys().collect()),
        Dependency::Variable(_) => {
            Content::Items(entries.into_iter().map(|(key, value)| (key, text(value))).collect_map())
        }
        Dependency::InstanceDetails { .. } => {
            let parsed = entries.into_iter().map(|(id, json)| serde_json::from_slice(&json).map(|json| (id, json)));
            match parsed.try_collect_map() {
                Ok(details) => Content::InstanceDetails(details),
                Err(error) => return Fetched::Refused(format!("invalid response from a server: {error}")),
            }
        }
        _ => Content::Keys(entries.into_iter().map(|(path, value)| KeyValue { path, value }).collect()),
    };
    Fetched::Found(content)
}

/// The metadata of keys or variables, by path.
fn metadata(dependency: &Dependency, found: &LookupResult) -> Fetched {
    if found.metadata.len() < found.entries.as_ref().map_or(0, BTreeMap::len) {
        return Fetched::Refused(OLD_SERVERS.to_owned());
    }
    Fetched::Found(Content::Metadata(match dependency {
        // The entries are its items.
        Dependency::Variable(path) => {
            found.metadata.values().take(1).map(|one| (path.clone(), one.clone())).collect_map()
        }
        _ => found.metadata.clone(),
    }))
}

/// The registered instances on a node, of the services in a namespace.
fn node_services(routing: &RoutingSnapshot, namespace: &str, node_id: &str) -> Fetched {
    let Ok(node_id) = node_id.parse().map(NodeId) else { return Fetched::Absent };
    let services = routing.services.values().filter(|service| namespace::split(&service.name).0 == namespace);
    let instances =
        services.flat_map(|service| &service.instances).filter(|one| one.node_id == node_id && !one.draining);
    Fetched::Found(Content::Services(instances.map(|one| service_entry(routing, one, advertised(one))).collect()))
}

/// The services of a namespace that have instances, in one datacenter or any, with the tags of those.
fn service_names(routing: &RoutingSnapshot, namespace: &str, datacenter: Option<&str>) -> Fetched {
    let entry = |service: &RoutedService| {
        let (its_namespace, name) = namespace::split(&service.name);
        let instances = service
            .instances
            .iter()
            .filter(|one| datacenter.is_none_or(|wanted| consul_datacenter(routing, one) == wanted));
        let standby = service.standby();
        if its_namespace != namespace || (instances.clone().next().is_none() && standby.is_none()) {
            return None;
        }
        let declared = standby.into_iter().flat_map(|standby| &standby.tags);
        let tags: BTreeSet<&String> = instances.flat_map(|instance| &instance.tags).chain(declared).collect();
        Some((name.to_owned(), tags.into_iter().cloned().collect()))
    };
    Fetched::Found(Content::ServiceNames(routing.services.values().filter_map(|service| entry(service)).collect_map()))
}

/// The instances of a service for which `address_of` has an address.
fn services(
    routing: &RoutingSnapshot,
    name: &str,
    any: bool,
    address_of: fn(&Instance) -> Option<(String, u16)>,
) -> Fetched {
    let of_servers = || {
        let datacenter = routing.nodes.first().map_or("", |node| node.consul_datacenter());
        dns::server_services(routing, datacenter).into_iter().find(|service| service.name == name)
    };
    let Some(service) = routing.services.get(name).cloned().or_else(of_servers) else { return Fetched::Absent };

    // The virtual address stays the same when the service sleeps and wakes, so its callers are not restarted each time.
    if let Some(node) = routing.nodes.iter().find(|node| node.has_data_path()) {
        let entry = |one: &Instance| Some(service_entry(routing, one, address_of(one)?));
        let placeholders: Vec<ServiceEntry> =
            service.placeholders(node.consul_datacenter()).iter().filter_map(entry).collect();
        if !placeholders.is_empty() {
            return Fetched::Found(Content::Services(placeholders));
        }
    }

    let used =
        service.instances.iter().filter(|instance| any || instance.health == Health::Passing && !instance.draining);
    let entries = used.filter_map(|instance| Some(service_entry(routing, instance, address_of(instance)?)));
    Fetched::Found(Content::Services(entries.collect()))
}

/// The instances of another region's service, at their virtual addresses in this one.
fn imported(routing: &RoutingSnapshot, name: &str, any: bool, place: &str) -> Fetched {
    let federation = &routing.federation;
    if federation.regions.is_empty() {
        return Fetched::Absent;
    }
    let instances =
        federation.target_named(name, place).map(|target| federation.instances(&target)).unwrap_or_default();
    let used = instances.iter().filter(|instance| any || instance.health == Health::Passing);
    Fetched::Found(Content::Services(used.map(|one| service_entry(routing, one, advertised(one))).collect()))
}

/// Queries name datacenters as Consul does.
fn consul_datacenter<'a>(routing: &'a RoutingSnapshot, instance: &'a Instance) -> &'a str {
    let node = routing.nodes.get(instance.node_id);
    let renamed = node.and_then(|node| node.meta.get(DATACENTER_KEY));
    renamed.unwrap_or(&instance.datacenter)
}

/// The advertised host name or IP address, and the port.
fn advertised(instance: &Instance) -> (String, u16) {
    (instance.advertised_text(), instance.advertised_addr().port())
}

fn service_entry(routing: &RoutingSnapshot, instance: &Instance, (address, port): (String, u16)) -> ServiceEntry {
    let node = routing.nodes.get(instance.node_id);
    ServiceEntry {
        id: instance.id(),
        name: instance.service_name().to_owned(),
        address,
        port,
        tags: instance.tags.clone(),
        meta: instance.meta.clone(),
        status: match instance.health {
            _ if instance.draining => "maintenance",
            Health::Passing => "passing",
            Health::Warning => "warning",
            Health::Critical => "critical",
        }
        .to_owned(),
        node: instance.node_name.clone(),
        node_address: node.map(|node| node.address.to_string()).unwrap_or_default(),
        node_meta: node.map(|node| consul_api::Node::meta_of(&node.meta, false)).unwrap_or_default(),
        node_id: instance.node_id.to_string(),
        datacenter: consul_datacenter(routing, instance).to_owned(),
        alloc_id: instance.alloc_id.to_string(),
        job_id: instance.job_id.name().to_owned(),
    }
}

fn node_entry(node: &RoutedNode) -> NodeEntry {
    NodeEntry {
        id: node.id.to_string(),
        name: node.name.clone(),
        address: node.address.to_string(),
        datacenter: node.consul_datacenter().to_owned(),
        meta: consul_api::Node::meta_of(&node.meta, false),
    }
}
