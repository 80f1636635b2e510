//! Keeps this node's HTTP ingress up to date with the routing. The ingress is a separate process. It is
//! started with the first HTTP route, receives only changes, and is found again after a restart of the
//! agent.

use crate::lookup::{ClusterData, Entries, Lookup};
use ingress::tag::Excerpt;
use ingress::{Offer, Overrides, TagProblem, disputed};
use model::{NodeId, RoutingSnapshot};
use proxy::{Change, Count, Counts, Keeper, KeeperError, Link, Report};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use wire::routes::{HttpRoute, RouteReport, RouteService};

const RETRY: Duration = Duration::from_secs(5);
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
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    overrides: watch::Receiver<Option<Arc<Overrides>>>,
    is_drained: watch::Receiver<Option<bool>>,
    trouble: Arc<Mutex<Option<String>>>,
    /// This node, if loopback is its only address.
    loopback_node: Option<NodeId>,
}

/// Starts to keep the ingress up to date. Without a `keeper`, the node's ingress is disabled.
pub fn start(
    keeper: Option<Keeper>,
    loopback_node: Option<NodeId>,
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    cluster: &ClusterData,
    work: &mut JoinSet<()>,
) -> Ingress {
    let (overrides_to, overrides) = watch::channel(None);
    let (drained, is_drained) = watch::channel(None);
    let ingress = Ingress { keeper, routing, overrides, is_drained, trouble: Arc::default(), loopback_node };
    work.spawn(ingress.clone().run());
    work.spawn(follow_overrides(cluster.clone(), overrides_to));
    work.spawn(follow_drain(cluster.clone(), drained));
    ingress
}

/// The inputs from which routes are derived.
#[derive(Clone, Default)]
struct Known {
    routing: RoutingSnapshot,
    overrides: Arc<Overrides>,
    is_drained: bool,
    loopback_node: Option<NodeId>,
}

impl Known {
    /// The HTTP routes of all services that have any.
    fn offers(&self) -> Vec<Offer> {
        let names: BTreeSet<&str> =
            self.routing.services.keys().map(String::as_str).chain(self.overrides.services()).collect();
        names.into_iter().filter_map(|name| self.offer(name)).collect()
    }

    fn offer(&self, name: &str) -> Option<Offer> {
        Offer::of(name, self.routing.services.get(name).map(|service| &**service), &self.overrides, self.loopback_node)
    }

    /// The changed offers, and the names of services that no longer have any. Only valid if the overrides
    /// are the same.
    fn changes_to(&self, newest: &Known) -> (Vec<Offer>, Vec<String>) {
        let (mut offers, mut gone) = (Vec::new(), Vec::new());
        for (old, new) in self.routing.services_changed(&newest.routing) {
            let Some(name) = new.or(old).map(|service| service.name.as_str()) else { continue };
            match (self.offer(name), newest.offer(name)) {
                (old, Some(new)) if old.as_ref() != Some(&new) => offers.push(new),
                (Some(_), None) => gone.push(name.to_owned()),
                _ => {}
            }
        }
        (offers, gone)
    }
}

/// Watches the overrides that operators write below `fabio/config`.
async fn follow_overrides(servers: ClusterData, overrides: watch::Sender<Option<Arc<Overrides>>>) {
    let tell = |found: Option<Entries>| {
        let mut entries = found.unwrap_or_default();
        entries
            .retain(|key, _| key.strip_prefix(OVERRIDES).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')));
        let texts: Vec<_> = entries.iter().map(|(key, text)| (key, String::from_utf8_lossy(text))).collect();
        let fresh = Some(Arc::new(Overrides::parse(texts.iter().map(|(key, text)| (key.as_str(), &**text)))));
        overrides.send_if_modified(|known| std::mem::replace(known, fresh.clone()) != fresh);
    };
    servers.follow(&Lookup::RouteOverrides, tell).await;
}

/// Watches whether this node is drained, so that the ingress can tell load balancers in front of it.
async fn follow_drain(servers: ClusterData, is_drained: watch::Sender<Option<bool>>) {
    let tell = |found: Option<Entries>| {
        let fresh = Some(found.is_some());
        is_drained.send_if_modified(|known| std::mem::replace(known, fresh) != fresh);
    };
    servers.follow(&Lookup::Drained, tell).await;
}

impl Ingress {
    fn known(&self) -> Option<Known> {
        let (routing, overrides) = (self.routing.borrow().clone()?, self.overrides.borrow().clone()?);
        let is_drained = (*self.is_drained.borrow())?;
        Some(Known { routing, overrides, is_drained, loopback_node: self.loopback_node })
    }

    /// Updates the ingress for as long as the agent runs; the process itself outlives the agent.
    async fn run(mut self) {
        let Some(keeper) = self.keeper.clone() else { return };
        let (mut link, mut held) = (None, Known::default());
        let mut told_at = Instant::now();
        loop {
            self.routing.mark_unchanged();
            self.overrides.mark_unchanged();
            self.is_drained.mark_unchanged();
            if let Some(newest) = self.known() {
                match tell(&keeper, &mut link, &held, &newest).await {
                    Ok(()) => {
                        (held, told_at) = (newest, Instant::now());
                        self.set_trouble(None);
                    }
                    Err(error) => {
                        let reason = kernel::one_line(&error);
                        tracing::warn!(reason, "HTTP routes are not served as they should be; trying again");
                        self.set_trouble(Some(reason));
                        (link, held) = (None, Known::default());
                        sleep(RETRY).await;
                        continue;
                    }
                }
            }
            tokio::select! {
                changed = self.routing.changed() => if changed.is_err() { return },
                changed = self.overrides.changed() => if changed.is_err() { return },
                changed = self.is_drained.changed() => if changed.is_err() { return },
                () = ended(&mut link) => {
                    tracing::warn!("the ingress has ended; starting another one");
                    (link, held) = (None, Known::default());
                    // Bounds the rate of restarts if it keeps failing.
                    if told_at.elapsed() < RETRY {
                        sleep(RETRY).await;
                    }
                }
            }
        }
    }

    fn set_trouble(&self, reason: Option<String>) {
        *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) = reason;
    }

    /// Adds the ingress's routes to a report of the data path, and problems with tags that ask for HTTP
    /// routes.
    pub async fn complete(&self, report: &mut RouteReport) {
        let trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone();
        report.notices.extend(trouble.map(|reason| format!("HTTP routes: {reason}")));
        let known = self.known().unwrap_or_default();
        report.notices.extend(known.overrides.problems.iter().cloned());
        let told = match &self.keeper {
            Some(keeper) => keeper.report().await.unwrap_or_default(),
            None => Report::default(),
        };
        let mut services = by_service(&told);
        let offers = known.offers();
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

/// Sends the changes to the ingress. A new process receives everything, and so does a running one when
/// the overrides have changed.
async fn tell(keeper: &Keeper, link: &mut Option<Link>, held: &Known, newest: &Known) -> Result<(), KeeperError> {
    let changes = (held.overrides == newest.overrides).then(|| held.changes_to(newest));
    let has_changed = held.is_drained != newest.is_drained
        || changes.as_ref().is_none_or(|(offers, gone)| !offers.is_empty() || !gone.is_empty());
    if !has_changed && (link.is_some() || !keeper.was_started()) {
        return Ok(());
    }
    let changes = changes.filter(|_| link.is_some());
    let is_whole = changes.is_none();
    let (offers, gone) = changes.unwrap_or_else(|| (newest.offers(), Vec::new()));
    if link.is_none() && offers.is_empty() && !keeper.was_started() {
        return Ok(());
    }
    let link = match link {
        Some(link) => link,
        None => link.insert(keeper.reach().await?),
    };
    let (generation, is_drained) = (newest.routing.generation.0, newest.is_drained);
    link.follow(&Change { generation, is_whole, offers, gone, is_drained }).await
}

async fn ended(link: &mut Option<Link>) {
    match link {
        Some(link) => link.ended().await,
        None => std::future::pending().await,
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
