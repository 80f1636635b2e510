//! The caller's side: leads each request through its service's discovery chain.

use crate::http::affinity;
use crate::http::request::{RequestView, edit_request, edit_response, set_path};
use crate::http::table::{Destination, Routes, Source, Tuning};
use crate::tables::Tables;
use http_codec::{Headers, RequestHead};
use ingress::Strategy;
use ingress::embed::{Decision, EditHeaders, Policy, Rejection, Router};
use mesh_config::HeaderModifiers;
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const UNKNOWN_SERVICE: Rejection = Rejection { status: 503, text: "no healthy instance for this service\n" };
pub const NO_ROUTE: Rejection = Rejection { status: 404, text: "no route\n" };

/// Routes the requests of one connection to one service, each by the newest table.
pub struct ChainRouter {
    service: Arc<str>,
    source: Source,
    tables: RefCell<watch::Receiver<Arc<Tables>>>,
    /// The service's chain and routes, from the last table that had the service.
    resolved: RefCell<Option<(Arc<Destination>, Routes)>>,
    /// Whether the service is gone, or does not speak HTTP any more.
    is_obsolete: Cell<bool>,
}

impl ChainRouter {
    pub fn new(service: Arc<str>, source: Source, mut tables: watch::Receiver<Arc<Tables>>) -> Self {
        tables.mark_changed();
        let router = Self {
            service,
            source,
            tables: RefCell::new(tables),
            resolved: RefCell::default(),
            is_obsolete: Cell::new(false),
        };
        // The tables may not have the service any more when the first request arrives.
        router.refresh();
        router
    }

    pub fn service(&self) -> &str {
        &self.service
    }

    /// Looks the service up again if there are new tables. A request otherwise pays only for this check.
    fn refresh(&self) {
        let mut tables = self.tables.borrow_mut();
        if !tables.has_changed().unwrap_or(self.resolved.borrow().is_none()) {
            return;
        }
        let tables = Arc::clone(&tables.borrow_and_update());
        let table = &tables.http;
        let Source { identity, options, .. } = &self.source;
        let destination = table.destination(identity, &self.service, options);
        self.is_obsolete.set(destination.is_none());
        if let Some(destination) = destination {
            let tuning = Tuning::new(&table.entries.upstream(identity, &self.service), &self.source);
            self.resolved.replace(Some((Arc::clone(destination), destination.routes(tuning))));
        }
    }
}

impl Router for ChainRouter {
    fn route(&self, request: &mut RequestHead, random: u64) -> Result<Decision, Rejection> {
        self.refresh();
        let resolved = self.resolved.borrow();
        let (destination, routes) = resolved.as_ref().ok_or(UNKNOWN_SERVICE)?;

        // Follow the chain: the service router picks a route, its splitter a target, and the target has the instances.
        let chain = &destination.service.chain;
        let (position, route) = chain.route(&RequestView(request)).ok_or(NO_ROUTE)?;
        let split = route.pick(random as u32);
        let instances = &routes[split.target];
        let balancer = &chain.targets[split.target].load_balancer;

        // Edit the request. The route's edits come last, so that they take precedence over the split's.
        if let Some(path) = route.rewrite(request.path()) {
            set_path(request, path);
        }
        edit_request(&split.request_headers, &mut request.headers);
        edit_request(&route.request_headers, &mut request.headers);

        let policy = Policy {
            strategy: strategy(&balancer.policy),
            preferred: affinity::choose(&balancer.hash_on, request, self.source.address, &instances.targets),
            timeout: time_limit(route.request_timeout, self.source.options.request_timeout_ms),
            idle_timeout: time_limit(route.idle_timeout, self.source.options.idle_timeout_ms),
            retry: destination.retries[position].clone(),
            edit_response: response_editor([&split.response_headers, &route.response_headers]),
        };
        Ok(Decision { route: Arc::clone(instances), policy })
    }

    fn is_obsolete(&self) -> bool {
        self.refresh();
        self.is_obsolete.get()
    }
}

/// The route's setting takes precedence over the job's. A limit of zero means that there is none.
fn time_limit(of_route: Option<Duration>, of_job_ms: Option<u64>) -> Option<Duration> {
    of_route.or(of_job_ms.map(Duration::from_millis)).filter(|limit| !limit.is_zero())
}

/// Returns `None` if there is nothing to edit, so that most requests allocate nothing here.
fn response_editor(edits: [&HeaderModifiers; 2]) -> Option<EditHeaders> {
    if edits.iter().all(|edits| edits.is_empty()) {
        return None;
    }
    let edits = edits.map(Clone::clone);
    Some(Box::new(move |headers: &mut Headers| {
        for edits in &edits {
            edit_response(edits, headers);
        }
    }))
}

fn strategy(policy: &mesh_config::Policy) -> Strategy {
    use mesh_config::Policy::{Default, LeastRequest, Maglev, Random, RingHash, RoundRobin};
    match policy {
        Default | RoundRobin => Strategy::RoundRobin,
        LeastRequest => Strategy::Least,
        // A hash policy sets the preferred instance, so this strategy only serves requests without a hash key.
        Random | RingHash | Maglev => Strategy::Random,
    }
}
