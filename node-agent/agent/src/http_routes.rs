//! Keeps this node's ingress up to date with the routing. The ingress is a separate process. It answers health checks
//! from the agent's start, serves HTTP from the first HTTP route, and is found again after a restart of the agent.
//!
//! ```text
//! servers ──> inputs ──> Known ──> supervisor ── changes ──> ingress
//!               ^          │
//!               └─ saved <─┘
//! ```

mod inputs;
mod known;
mod restarts;
mod saved;
mod supervisor;
#[cfg(test)]
mod tests;

use crate::allocs::Reports;
use crate::datapath::DataPath;
use crate::lookup::ClusterData;
use crate::session::LinkStatus;
use ingress::tag::Excerpt;
use ingress::{Offer, TagProblem, disputed};
use inputs::{Fallback, FromServers};
use known::Known;
pub use known::OwnNode;
use model::RoutingSnapshot;
use proxy::{Count, Counts, Keeper, Report};
pub(crate) use saved::path as saved_routing;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use supervisor::Supervisor;
use tokio::sync::watch;
use tokio::task::JoinSet;
use wire::routes::{HttpRoute, RouteReport, RouteService};

/// Key-value prefix with operators' route overrides, as in fabio.
pub(crate) const OVERRIDES: &str = "fabio/config";

/// The ingress process's directory.
pub(crate) fn directory(data: &Path) -> PathBuf {
    data.join("ingress")
}

/// Handle to the node's ingress; clones share it.
#[derive(Clone)]
pub struct Ingress {
    /// `None` if the node's ingress is disabled.
    keeper: Option<Keeper>,
    known: watch::Receiver<Option<Known>>,
    trouble: watch::Receiver<Option<String>>,
    data_path: Arc<dyn DataPath>,
}

/// Where the routes come from.
pub struct RouteSources<'a> {
    pub own: OwnNode,
    pub data_dir: &'a Path,
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub cluster: &'a ClusterData,
    pub link: watch::Receiver<LinkStatus>,
    pub data_path: Arc<dyn DataPath>,
    pub allocs: watch::Receiver<Reports>,
}

/// Starts to keep the ingress up to date. Without a `keeper`, the node's ingress is disabled.
pub fn start(keeper: Option<Keeper>, sources: RouteSources<'_>, work: &mut JoinSet<()>) -> Ingress {
    let RouteSources { own, data_dir, routing, cluster, link, data_path, allocs } = sources;
    let (overrides_to, overrides) = watch::channel(None);
    let (drained_to, is_drained) = watch::channel(None);
    let (known_to, known) = watch::channel(None);
    let (trouble_to, trouble) = watch::channel(None);
    let fallback = Fallback { path: saved::path(data_dir), link, data_path: Arc::clone(&data_path), allocs };
    work.spawn(inputs::follow_overrides(cluster.clone(), overrides_to));
    work.spawn(inputs::follow_drain(cluster.clone(), drained_to));
    work.spawn(inputs::follow(own, FromServers { routing, overrides, is_drained }, fallback, known_to));
    work.spawn(saved::keep_saving(saved::path(data_dir), known.clone()));
    if let Some(keeper) = &keeper {
        work.spawn(Supervisor::new(keeper.clone(), trouble_to).run(known.clone()));
    }
    Ingress { keeper, known, trouble, data_path }
}

impl Ingress {
    /// Adds the ingress's routes to a report of the data path, and problems with tags that ask for HTTP
    /// routes.
    pub async fn complete(&self, report: &mut RouteReport) {
        let known = self.known.borrow().clone();
        if report.generation == 0 {
            self.add_adopted(report, known.as_ref()).await;
        }
        report.notices.extend(self.trouble.borrow().clone());
        report.notices.extend(known.iter().flat_map(|known| known.overrides.parsed.problems.iter().cloned()));
        let told = match &self.keeper {
            Some(keeper) => keeper.report().await.unwrap_or_default(),
            None => Report::default(),
        };
        let mut services = by_service(&told);
        let offers = known.as_ref().map(Known::offers).unwrap_or_default();
        let mut disputed = disputed(&offers);
        for offer in &offers {
            let others = disputed.remove(offer.service.as_str()).unwrap_or_default();
            services.entry(offer.service.clone()).or_default().problems = self.problems(offer, others);
        }
        for service in &mut report.services {
            if let Some(own) = services.remove(&service.name) {
                service.http = own.http;
                service.problems.extend(own.problems);
            }
        }
        report.services.extend(services.into_iter().map(|(name, own)| RouteService { name, ..own }));
    }

    /// Lists what the kernel still forwards for an earlier agent. Its maps have no names, so those come from the saved state.
    async fn add_adopted(&self, report: &mut RouteReport, known: Option<&Known>) {
        let saved = known.map(|known| known.routing.clone()).unwrap_or_default();
        let notice = "no server has sent routes since the agent started; these are the routes that the node had before";
        report.notices.push(notice.to_owned());
        match self.data_path.report_adopted(saved).await {
            Ok(adopted) => report.services = adopted.services,
            Err(reason) => report.notices.push(format!("failed to read the kernel's routes: {reason}")),
        }
    }

    /// Problems of a service's HTTP tags, in the same form as those of other tags.
    fn problems(&self, offer: &Offer, others: Vec<(Excerpt, TagProblem)>) -> Vec<String> {
        match &self.keeper {
            Some(keeper) => {
                let proxy::Options { secure, auth, tcp_ports, .. } = &keeper.options;
                let here = offer.problems_here(secure.is_some(), tcp_ports, |scheme| auth.contains_key(scheme));
                let problems = offer.problems().chain(here).chain(others);
                problems.map(|(tag, problem)| format!("tag `{tag}`: {problem}")).collect()
            }
            None => vec!["HTTP routes: this node has no ingress; see `ingress` in its configuration".to_owned()],
        }
    }

    pub async fn counts(&self) -> Counts {
        match &self.keeper {
            Some(keeper) => keeper.report().await.unwrap_or_default().counts,
            None => Counts::default(),
        }
    }
}

/// The ingress's routes by service, with no other fields filled in.
fn by_service(told: &Report) -> BTreeMap<String, RouteService> {
    let mut services: BTreeMap<String, RouteService> = BTreeMap::new();
    for entry in &told.routes {
        let routes = &mut services.entry(entry.service.clone()).or_default().http;
        if routes.last().is_none_or(|route| route.route != entry.src) {
            let count = told.counts.get(&entry.src).cloned().unwrap_or_default();
            routes.push(http_route(&entry.src, &count));
        }
        if let Some(route) = routes.last_mut().filter(|_| !entry.dst.is_empty()) {
            route.instances.insert(entry.dst.clone(), entry.weight);
        }
    }
    services
}

fn http_route(name: &str, count: &Count) -> HttpRoute {
    let requests = |classes: std::ops::Range<u16>| {
        count.requests.iter().filter(|(status, _)| classes.contains(status)).map(|(_, requests)| requests).sum()
    };
    HttpRoute {
        route: name.to_owned(),
        instances: BTreeMap::new(),
        requests: requests(0..1000),
        failures: requests(500..1000),
        seconds: count.seconds,
    }
}
