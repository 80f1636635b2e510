//! Keeps this node's ingress up to date with the routing. The ingress is a separate process. It answers health checks
//! from the agent's start, serves HTTP from the first HTTP route, and is adopted after a restart of the agent.
//!
//! ```text
//! servers ──> inputs ──> IngressState ──> supervisor ── updates ──> ingress
//!    │          ^              │             ^
//!    │          └─ routing_cache             │
//!    └──> asset_fetcher ──> Assets ──────────┘
//! ```

mod asset_fetcher;
mod assets;
mod inputs;
mod ports;
mod restarts;
mod routing_cache;
mod standby;
mod state;
mod supervisor;
mod tap;
#[cfg(test)]
mod tests;

use agent_core::cluster::client::ServerClient;
use agent_core::cluster::{AllocReports, SessionStatus};
use agent_core::datapath::DataPath;
use asset_fetcher::AssetFetcher;
use assets::Assets;
pub use assets::cache_path as saved_assets;
use daemon::{DaemonClient, DaemonDir};
pub use ingress::DAEMON;
use ingress::{
    CertificateStatus, GetReport, Options, Report, RouteStats, SpanReport, TakeTraffic, TapFilter, TrafficEntry,
};
pub use inputs::watch_overrides;
use inputs::{CacheFallback, ServerInputs};
use model::RoutingSnapshot;
use nomad_api::routes::{HttpRoute, RouteCertificate, RouteReport, RouteService};
use route_tags::tag::Excerpt;
use route_tags::{ServiceTags, Table, TagProblem, host_conflicts};
pub use routing_cache::{load_routing, path as saved_routing};
use standby::Standby;
use state::IngressState;
pub use state::{OwnNode, RouteOverrides};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use supervisor::Supervisor;
pub use tap::{Tap, TapError};
use tokio::sync::watch;
use tokio::task::JoinSet;
use usertext::one_line;

/// The ingress process's directory.
pub fn directory(data: &Path) -> PathBuf {
    data.join("ingress")
}

/// Handle to the node's ingress; clones share it.
#[derive(Clone)]
pub struct Ingress {
    /// `None` if the node's ingress is disabled.
    daemon: Option<IngressDaemon>,
    state: watch::Receiver<Option<IngressState>>,
    problem: watch::Receiver<Option<String>>,
    is_drained: watch::Receiver<Option<bool>>,
    assets: watch::Receiver<Assets>,
    data_path: Arc<dyn DataPath>,
}

/// Where the routes come from.
pub struct RouteSources<'a> {
    pub own: OwnNode,
    pub data_dir: &'a Path,
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    /// The same as the servers have sent it, for the disk.
    pub routing_to_save: watch::Receiver<Option<RoutingSnapshot>>,
    pub cluster: &'a ServerClient,
    pub link: watch::Receiver<SessionStatus>,
    pub data_path: Arc<dyn DataPath>,
    pub allocs: watch::Receiver<AllocReports>,
}

/// The daemon that the configuration asks for.
#[derive(Clone)]
struct IngressDaemon {
    dir: DaemonDir,
    options: Options,
}

impl IngressDaemon {
    fn client(&self) -> DaemonClient {
        ingress::client(self.dir.clone(), &self.options)
    }

    fn health_only_client(&self) -> DaemonClient {
        ingress::client(self.dir.clone(), &self.options.health_only())
    }

    /// The report of whichever ingress is running.
    async fn report(&self) -> Option<Report> {
        self.client().query(&GetReport).await
    }
}

/// Starts to keep the ingress up to date. Without `options` the node's ingress is disabled, and a running one is
/// stopped.
pub fn start(dir: DaemonDir, options: Option<&Options>, sources: RouteSources<'_>, tasks: &mut JoinSet<()>) -> Ingress {
    if options.is_none()
        && let Err(error) = DAEMON.remove(&dir.directory, Some(&dir.node))
    {
        tracing::warn!(error = one_line(&error), "failed to stop the ingress of an earlier agent");
    }
    let daemon = options.map(|options| IngressDaemon { dir, options: options.clone() });
    let RouteSources { own, data_dir, routing, routing_to_save, cluster, link, data_path, allocs } = sources;
    let (overrides_tx, overrides) = watch::channel(None);
    let (drained_tx, is_drained) = watch::channel(None);
    let (state_tx, state) = watch::channel(None);
    let (problem_tx, problem) = watch::channel(None);
    let (assets_tx, assets) = watch::channel(Assets::default());
    let (delivered_tx, delivered) = watch::channel(None);
    let fetcher = AssetFetcher {
        servers: cluster.clone(),
        link: link.clone(),
        path: saved_assets(data_dir),
        has_tls: options.is_some_and(|options| options.secure.is_some()),
        assets: assets_tx,
        delivered,
    };
    tasks.spawn(fetcher.run());
    let fallback = CacheFallback {
        path: routing_cache::path(data_dir),
        link: link.clone(),
        data_path: Arc::clone(&data_path),
        allocs,
    };
    tasks.spawn(inputs::watch_overrides(cluster.clone(), overrides_tx));
    tasks.spawn(inputs::watch_drain(cluster.clone(), drained_tx));
    let open_ports = data_path.watch_open_ports();
    let tcp_ports = options.map(|options| options.tcp_ports.as_slice().into()).unwrap_or_default();
    let has_tls = options.is_some_and(|options| options.secure.is_some());
    let from_servers =
        ServerInputs { routing, overrides, is_drained: is_drained.clone(), link, open_ports, tcp_ports, has_tls };
    tasks.spawn(inputs::publish_state(own, from_servers, fallback, state_tx));
    tasks.spawn(routing_cache::save_on_change(routing_cache::path(data_dir), state.clone(), routing_to_save));
    if let Some(daemon) = &daemon {
        tasks.spawn(Supervisor::new(daemon.clone(), problem_tx, delivered_tx).run(state.clone(), assets.clone()));
        let standby = Standby { daemon: daemon.clone(), state: state.clone(), data_path: Arc::clone(&data_path) };
        tasks.spawn(Arc::new(standby).run());
    }
    Ingress { daemon, state, problem, is_drained, assets, data_path }
}

impl Ingress {
    /// Why the ingress does not run as configured.
    pub fn watch_problem(&self) -> watch::Receiver<Option<String>> {
        self.problem.clone()
    }

    /// Whether the node is drained; `None` until the servers have said.
    pub fn watch_drain(&self) -> watch::Receiver<Option<bool>> {
        self.is_drained.clone()
    }

    /// Adds the ingress's routes to a report of the data path, and problems with tags that ask for HTTP
    /// routes.
    pub async fn add_to_report(&self, report: &mut RouteReport) {
        let state = self.state.borrow().clone();
        if report.generation == 0 {
            self.add_adopted(report, state.as_ref()).await;
        }
        report.notices.extend(self.problem.borrow().clone());
        report.notices.extend(self.assets.borrow().problem.clone());
        report.notices.extend(state.iter().flat_map(|state| state.overrides.parsed.problems.iter().cloned()));
        report.ingress = self.daemon.as_ref().map(|daemon| daemon.options.features()).unwrap_or_default();
        let daemon_report = self.report().await;
        let export_problem = daemon_report.spans.as_ref().and_then(|spans| spans.problem.as_ref());
        report.notices.extend(export_problem.map(|problem| format!("the ingress fails to export spans: {problem}")));
        let mut services = by_service(&daemon_report);
        report.certificates = daemon_report.tls.certificates.into_iter().map(route_certificate).collect();
        let all_tags = state.as_ref().map(IngressState::service_routes).unwrap_or_default();
        let mut conflicts = host_conflicts(&all_tags);
        for tags in &all_tags {
            let others = conflicts.remove(tags.service.as_str()).unwrap_or_default();
            services.entry(tags.service.clone()).or_default().problems = self.problems(tags, others);
        }
        for service in &mut report.services {
            if let Some(own) = services.remove(&service.name) {
                service.http = own.http;
                service.problems.extend(own.problems);
            }
        }
        report.services.extend(services.into_iter().map(|(name, own)| RouteService { name, ..own }));
    }

    /// Lists what the kernel still forwards for an earlier agent. Its maps have no names, so those come from the saved
    /// state.
    async fn add_adopted(&self, report: &mut RouteReport, state: Option<&IngressState>) {
        let saved = state.map(|state| state.routing.clone()).unwrap_or_default();
        let notice = "no server has sent routes since the agent started; these are the routes that the node had before";
        report.notices.push(notice.to_owned());
        match self.data_path.report_adopted(saved).await {
            Ok(adopted) => report.services = adopted.services,
            Err(error) => report.notices.push(format!("failed to read the kernel's routes: {}", one_line(&error))),
        }
    }

    /// Problems of a service's HTTP tags, in the same form as those of other tags.
    fn problems(&self, tags: &ServiceTags, others: Vec<(Excerpt, TagProblem)>) -> Vec<String> {
        match &self.daemon {
            Some(daemon) => {
                let Options { secure, tcp_ports, .. } = &daemon.options;
                let here =
                    tags.node_problems(secure.is_some(), tcp_ports, |scheme| daemon.options.has_auth_scheme(scheme));
                let problems = tags.problems().chain(here).chain(others);
                problems.map(|(tag, problem)| format!("tag `{tag}`: {problem}")).collect()
            }
            None => vec!["HTTP routes: this node has no ingress; see `ingress` in its configuration".to_owned()],
        }
    }

    /// Leaves out the routes that lead to a service of one of these namespaces.
    pub async fn metric_families(&self, hidden_namespaces: &BTreeSet<String>) -> Vec<metrics::Family> {
        let mut report = self.report().await;
        if !hidden_namespaces.is_empty() {
            let is_hidden = |service: &str| hidden_namespaces.contains(model::namespace::split(service).0);
            for entry in report.routes.iter().filter(|entry| is_hidden(&entry.service)) {
                report.counts.remove(&entry.src);
            }
        }
        let spans = report.spans.as_ref().map(SpanReport::metric_families).unwrap_or_default();
        [ingress::metric_families(&report.counts), report.tls.metric_families(), spans].concat()
    }

    /// The traffic since the previous call. Empty if the ingress is disabled or down.
    pub async fn take_traffic(&self) -> Vec<TrafficEntry> {
        let Some(daemon) = &self.daemon else { return Vec::new() };
        daemon.client().query(&TakeTraffic).await.unwrap_or_default()
    }

    pub async fn open_requests(&self) -> ingress::open_requests::OpenRequests {
        let Some(daemon) = &self.daemon else { return Vec::new() };
        daemon.client().query(&ingress::ListOpenRequests).await.unwrap_or_default()
    }

    /// Who waits for a service that is scaled to zero.
    pub async fn waiting(&self) -> Vec<ingress::waiting::Waiter> {
        let Some(daemon) = &self.daemon else { return Vec::new() };
        daemon.client().query(&ingress::ListWaiting).await.unwrap_or_default()
    }

    /// Follows finished requests until the result is dropped.
    pub fn tap(&self, filter: TapFilter) -> Tap {
        Tap::start(self.daemon.as_ref().map(IngressDaemon::client), filter)
    }

    /// The routing table as the ingress has it; `None` until there is a routing.
    pub fn table(&self) -> Option<Table> {
        let state = self.state.borrow().clone()?;
        let matcher = self.daemon.as_ref().map(|daemon| daemon.options.matcher).unwrap_or_default();
        Some(Table::of(matcher, state.service_routes()))
    }

    async fn report(&self) -> Report {
        match &self.daemon {
            Some(daemon) => daemon.report().await.unwrap_or_default(),
            None => Report::default(),
        }
    }
}

fn route_certificate(status: CertificateStatus) -> RouteCertificate {
    let CertificateStatus { source, namespace, name, hosts, expires_at, problems } = status;
    RouteCertificate { source, namespace, name, hosts, expires_at, problems }
}

/// The ingress's routes by service, with no other fields filled in.
fn by_service(daemon_report: &Report) -> BTreeMap<String, RouteService> {
    let mut services: BTreeMap<String, RouteService> = BTreeMap::new();
    for entry in &daemon_report.routes {
        let routes = &mut services.entry(entry.service.clone()).or_default().http;
        if routes.last().is_none_or(|route| route.route != entry.src) {
            let count = daemon_report.counts.get(&entry.src).cloned().unwrap_or_default();
            routes.push(http_route(&entry.src, &count));
        }
        if let Some(route) = routes.last_mut().filter(|_| !entry.dst.is_empty()) {
            *route.instances.entry(entry.dst.clone()).or_default() += entry.weight;
            if !entry.opts.is_empty() {
                route.options.entry(entry.opts.clone()).or_default().push(entry.dst.clone());
            }
        }
    }
    services
}

fn http_route(name: &str, count: &RouteStats) -> HttpRoute {
    let requests = |classes: std::ops::Range<u16>| {
        count.requests.iter().filter(|(status, _)| classes.contains(status)).map(|(_, requests)| requests).sum()
    };
    HttpRoute {
        route: name.to_owned(),
        instances: BTreeMap::new(),
        options: BTreeMap::new(),
        requests: requests(0..1000),
        failures: requests(500..1000),
        seconds: count.seconds,
    }
}
