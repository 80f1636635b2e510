//! The HTTP services that all workers share, and the engine's routes to their instances.

use crate::http::protocol::{HttpService, HttpUpdate};
use crate::protocol::{Changes, ProxyOptions};
use ingress::embed::Retry;
use mesh_config::{ConfigEntries, Protocol, UpstreamSettings};
use parking_lot::Mutex;
use route_tags::{Ejection, Filters, Instance, RouteNode, Rules, Upstream};
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// Consul's defaults.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const FAILURES_MAX: u32 = 5;
const EJECTION_TIME: Duration = Duration::from_secs(30);
/// The share of a target's requests that may be retries.
const RETRY_BUDGET_PERCENT: u8 = 20;

/// Cheap to clone.
#[derive(Clone, Default)]
pub struct Table {
    pub entries: ConfigEntries,
    pub services: imbl::HashMap<String, Arc<Destination>>,
    pub mesh_policy: u64,
}

pub struct Destination {
    pub service: HttpService,
    /// For each of the chain's routes.
    pub retries: Vec<Option<Arc<Retry>>>,
    /// Made when a caller first needs them.
    routes: Mutex<HashMap<Tuning, Routes>>,
}

/// For each of a chain's targets: the route to its instances or, if it has none, to those that it fails over to.
pub type Routes = Arc<[Arc<RouteNode>]>;

/// Who calls, as far as that matters for routing.
#[derive(Clone)]
pub struct Source {
    pub identity: Arc<str>,
    /// For the hash policy `SourceIP`.
    pub address: IpAddr,
    /// The port of its original destination, if that is a VIP.
    pub vip_port: Option<u16>,
    pub datacenter: Option<String>,
    pub options: ProxyOptions,
}

/// What a caller can change about the way to a destination.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tuning {
    protocol: Option<Protocol>,
    datacenter: Option<String>,
    vip_port: Option<u16>,
    connect_timeout: Option<Duration>,
    /// 0: instances are never ejected.
    failures_max: u32,
    ejection_time: Duration,
}

impl Table {
    pub fn apply(&mut self, update: HttpUpdate) {
        let HttpUpdate { entries, services: Changes { replace, entries: services }, mesh_policy } = update;
        self.mesh_policy = mesh_policy.unwrap_or(self.mesh_policy);
        if let Some(entries) = entries {
            self.entries = entries;
        }
        if replace {
            self.services.clear();
        }
        for (name, service) in services {
            match service {
                Some(service) => self.services.insert(name, Arc::new(Destination::new(service))),
                None => self.services.remove(&name),
            };
        }
    }

    /// The update that leads from any table to this one.
    pub fn export(&self) -> HttpUpdate {
        let services =
            self.services.iter().map(|(name, destination)| (name.clone(), Some(destination.service.clone())));
        HttpUpdate {
            entries: Some(self.entries.clone()),
            services: Changes { replace: true, entries: services.collect() },
            mesh_policy: Some(self.mesh_policy),
        }
    }

    /// The protocol that the service declares, if that is HTTP.
    pub fn protocol(&self, service: &str) -> Option<Protocol> {
        let service = &self.services.get(service)?.service;
        service.is_declared.then_some(service.chain.protocol)
    }

    /// The service, if this caller speaks HTTP to it.
    pub fn destination(&self, source: &str, service: &str, options: &ProxyOptions) -> Option<&Arc<Destination>> {
        let destination = self.services.get(service)?;
        let own = protocol_of(options).or_else(|| self.entries.upstream(source, service).protocol);
        own.map_or(destination.service.is_declared, Protocol::is_http).then_some(destination)
    }

    /// The names of all routes, and the addresses of all instances.
    pub fn contents(&self) -> (HashSet<&str>, HashSet<SocketAddr>) {
        let services = || self.services.values().map(|destination| &destination.service);
        let routes = services().flat_map(|service| &service.chain.targets).map(|target| target.id.as_str());
        let instances = services().flat_map(|service| service.instances.iter().flatten());
        (routes.collect(), instances.map(|instance| instance.address).collect())
    }
}

/// The protocol that a job declares.
pub fn protocol_of(options: &ProxyOptions) -> Option<Protocol> {
    options.protocol.as_ref()?.parse().ok()
}

impl Tuning {
    /// The job's options override the caller's `service-defaults`.
    pub fn new(upstream: &UpstreamSettings, source: &Source) -> Self {
        let detection = &upstream.outlier_detection;
        let options = &source.options;
        let failures_max =
            options.max_failures.or(detection.max_failures).filter(|max| *max > 0).unwrap_or(FAILURES_MAX);
        Self {
            protocol: protocol_of(options).or(upstream.protocol),
            datacenter: source.datacenter.clone(),
            vip_port: source.vip_port,
            connect_timeout: options.connect_timeout_ms.map(Duration::from_millis).or(upstream.connect_timeout),
            failures_max: if detection.enforcing_percent == Some(0) { 0 } else { failures_max },
            ejection_time: detection.base_ejection_time.unwrap_or(EJECTION_TIME),
        }
    }
}

impl Destination {
    fn new(service: HttpService) -> Self {
        let retries = service.chain.routes.iter().map(|route| retry(&route.retry)).collect();
        Self { service, retries, routes: Mutex::default() }
    }

    pub fn routes(&self, tuning: Tuning) -> Routes {
        let targets = 0..self.service.chain.targets.len();
        let mut routes = self.routes.lock();
        let build = |tuning: &Tuning| targets.map(|target| Arc::new(self.route(target, tuning))).collect();
        Arc::clone(routes.entry(tuning).or_insert_with_key(build))
    }

    fn route(&self, wanted: usize, tuning: &Tuning) -> RouteNode {
        let chain = &self.service.chain;
        let candidates = std::iter::once(&wanted).chain(&chain.targets[wanted].failover);
        let mut candidates = candidates.map(|position| (*position, self.instances(*position, tuning)));
        let (position, instances) =
            candidates.find(|(_, instances)| !instances.is_empty()).unwrap_or((wanted, Vec::new()));
        let target = &chain.targets[position];
        let connect_timeout = tuning.connect_timeout.or(target.connect_timeout).filter(|limit| !limit.is_zero());
        let ejection = Ejection { after: tuning.failures_max, duration: tuning.ejection_time };
        let filters = Filters {
            dial_timeout: Some(connect_timeout.unwrap_or(CONNECT_TIMEOUT)),
            retry_budget: Some(RETRY_BUDGET_PERCENT),
            ejection: (ejection.after > 0).then_some(ejection),
            ..Filters::default()
        };
        let is_http2 = matches!(tuning.protocol.unwrap_or(chain.protocol), Protocol::Http2 | Protocol::Grpc);
        let rules = Rules {
            upstream: if is_http2 { Upstream::Grpc } else { Upstream::Http },
            // Two services at one address have different intentions, so they must not share connections.
            server_name: Some(target.service.clone()),
            filters: Some(Arc::new(filters)),
            ..Rules::default()
        };
        RouteNode::to_service(&target.id, &target.service, rules, instances)
    }

    /// A datacenter that an entry names overrides the caller's. The VIP's port matters only if the target has it.
    fn instances(&self, target: usize, tuning: &Tuning) -> Vec<Instance> {
        let datacenter = tuning.datacenter.as_ref().filter(|_| self.service.chain.targets[target].datacenter.is_none());
        let all = self.service.instances.get(target).map_or(&[][..], Vec::as_slice);
        let port = tuning.vip_port.filter(|port| all.iter().any(|instance| instance.vip_port == Some(*port)));
        let instances = all.iter().filter(|instance| {
            instance.weight > 0
                && datacenter.map_or(!instance.named_only, |wanted| instance.datacenter == *wanted)
                && (port.is_none() || instance.vip_port == port)
        });
        instances.map(|instance| Instance { address: instance.address, weight: instance.weight }).collect()
    }
}

fn retry(retry: &mesh_config::Retry) -> Option<Arc<Retry>> {
    (retry.attempts > 0).then(|| {
        Arc::new(Retry {
            retries: retry.attempts,
            on_connect_failure: retry.on_connect_failure,
            on_reset: retry.on_reset,
            on_statuses: retry.on_statuses.clone(),
            on_grpc_statuses: retry.on_grpc_statuses.clone(),
        })
    })
}
