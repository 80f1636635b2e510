//! `/v1/mesh/cluster/try`: makes each step of a call for real, and stops at the first that fails.
//!
//! ```text
//! target ──► entry: name, listener, route ──► Plan ──► policy ──► calls: path, connection, TLS, answer ──► verdict
//! ```
//!
//! Nodes make the calls. Their addresses come from the routing, and only from services that the token may read.

mod calls;
mod entry;
mod ingress;
mod policy;
mod target;
mod verdict;

use super::metrics::Measured;
use super::report::{self, Selection, Sources};
use super::{read_json, send_to_node};
use crate::traffic::access::{job_permission, service_permission};
use acl::{Capability, Kind, Permission, Verb};
use api_core::lookup::find_node;
use api_core::request::body::RequestBody;
use api_core::request::identifiers::{Name, NamespaceName};
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::request::{AppState, offload};
use api_core::response::{ApiResult, HttpError, json_response};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use catalog::Catalog;
use http_util::read_body;
use model::{Allocation, ClientStatus, Node, NodeStatus, RoutingSnapshot, namespace};
use nomad_api::routes::attempt::{
    Attempt, AttemptRequest, NodeSettings, PROBE_PATH, Probe, ProbeAction, Step, StepStatus,
};
use nomad_api::routes::cluster::{ClusterRoutes, Service};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use server::ServerState;
use server::auth::connect::rules;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use target::Target;

/// The nodes at which a call enters, and the instances that are called.
const NODES_MAX: usize = 6;
const INSTANCES_MAX: usize = 6;
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
const TRAFFIC_WINDOW: Duration = Duration::from_secs(60);

struct Tracer<'a> {
    state: &'a ServerState,
    catalog: &'a Catalog,
    options: &'a QueryOptions,
    request: &'a AttemptRequest,
    target: Target,
    /// These three have only what the token may read.
    namespaces: BTreeSet<String>,
    routing: RoutingSnapshot,
    report: ClusterRoutes,
    caller: Option<&'a Allocation>,
    /// Never empty.
    nodes: Vec<(&'a Node, NodeSettings)>,
    steps: Mutex<Vec<Step>>,
}

/// Why a trace ends early.
enum Stop {
    /// The step's name, and the cause with the setting to change.
    Failed(&'static str, String),
    /// There is nothing more to try.
    Done,
    Error(HttpError),
}

impl From<HttpError> for Stop {
    fn from(error: HttpError) -> Self {
        Self::Error(error)
    }
}

pub(crate) async fn run(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: AttemptRequest = read_body(&body)?;
    let target = Target::parse(&request.target, &request.headers).map_err(HttpError::bad_request)?;
    let catalog = options.wait_for_tables(&state, &[]).await?;

    // Find out who calls, and what the token may reach.
    let named = request.node.as_deref().map(|name| find_node(&catalog, name)).transpose()?.map(|node| node.id);
    let named = named.and_then(|id| catalog.nodes().get(id)).map(AsRef::as_ref);
    if let Some(Node { name, .. }) = named {
        options.require(Permission::Resource { kind: Kind::Node, name, verb: Verb::Read })?;
    }
    let caller = request.from.as_deref().map(|from| find_caller(&catalog, &options, from, named)).transpose()?;
    let all = catalog.namespaces().all();
    let names = all.iter().map(|one| one.name.clone());
    let namespaces: BTreeSet<String> = names.filter(|name| options.may(job_permission(name))).collect();
    let mut routing = catalog.routing();
    for key in routing.services.keys().cloned().collect::<Vec<_>>() {
        if !namespaces.contains(namespace::split(&key).0) || !options.may(service_permission(&key)) {
            routing.services.remove(&key);
        }
    }

    let of_caller = caller.and_then(|alloc| catalog.nodes().get(alloc.node_id)).map(AsRef::as_ref);
    let of_target = ready_nodes(&catalog).find(|node| Some(node.address) == target.address());
    let nodes = match of_caller.or(named).or(of_target) {
        Some(node) => vec![node],
        None => ready_nodes(&catalog).take(NODES_MAX).collect(),
    };
    let tracer = Tracer {
        state: &state,
        catalog: &catalog,
        request: &request,
        target,
        options: &options,
        namespaces,
        routing,
        report: report_for(&state, &options).await?,
        caller,
        nodes: with_settings(&state, nodes, request.client).await?,
        steps: Mutex::default(),
    };
    match Box::pin(tracer.run()).await {
        Ok(()) | Err(Stop::Done) => {}
        Err(Stop::Failed(step, cause)) => tracer.add(step, StepStatus::Failed, cause),
        Err(Stop::Error(error)) => return Err(error),
    }
    Ok(json_response(&state, &options, catalog.index(), &Attempt { steps: tracer.steps.into_inner() }))
}

impl Tracer<'_> {
    async fn run(&self) -> Result<(), Stop> {
        let mut plan = self.find_entry().await?;
        self.check_policy(&mut plan)?;
        self.make_calls(&plan).await
    }

    fn passed(&self, step: &str, text: String) {
        self.add(step, StepStatus::Ok, text);
    }

    fn doubt(&self, step: &str, text: String) {
        self.add(step, StepStatus::Doubtful, text);
    }

    fn add(&self, step: &str, status: StepStatus, text: String) {
        self.steps.lock().push(Step { name: step.to_owned(), status, text });
    }

    fn reported(&self, key: &str) -> Option<&Service> {
        self.report.services.iter().find(|service| namespace::split(key) == (&service.namespace, &service.name))
    }
}

/// A running allocation of the service or job with this name.
fn find_caller<'a>(
    catalog: &'a Catalog,
    options: &QueryOptions,
    from: &str,
    node: Option<&Node>,
) -> Result<&'a Allocation, HttpError> {
    let key = key_of(from, options)?;
    let (namespace, name) = namespace::split(&key);
    options.require(Permission::Namespace { namespace, capability: Capability::AllocExec })?;
    let of_service =
        catalog.services().instances_of(&key).filter_map(|instance| catalog.allocs().get(instance.alloc_id));
    let jobs = catalog.jobs().iter().filter(|job| job.id.namespace() == namespace && job.id.name() == name);
    let of_job = jobs.flat_map(|job| catalog.allocs().of_job(&job.id));
    let can_call = |alloc: &&Allocation| {
        alloc.client == ClientStatus::Running
            && alloc.job_id().namespace() == namespace
            && node.is_none_or(|node| node.id == alloc.node_id)
    };
    of_service.chain(of_job).map(AsRef::as_ref).find(can_call).ok_or_else(|| {
        let place = node.map(|node| format!(" on {}", node.name)).unwrap_or_default();
        HttpError::bad_request(format!("no service or job `{key}` runs{place}; see `meshctl job status`"))
    })
}

/// Reads `NAME` or `NAME@NAMESPACE`.
fn key_of(text: &str, options: &QueryOptions) -> Result<String, HttpError> {
    let own = Some(options.namespace()).filter(|name| *name != ALL_NAMESPACES).unwrap_or(namespace::DEFAULT);
    let (name, namespace) = text.split_once('@').unwrap_or((text, own));
    Ok(NamespaceName::parse(namespace)?.key(&Name::try_from(name.to_owned())?))
}

fn ready_nodes(catalog: &Catalog) -> impl Iterator<Item = &Node> {
    catalog
        .nodes()
        .iter()
        .map(AsRef::as_ref)
        .filter(|node: &&Node| node.status == NodeStatus::Ready && node.runs_tasks())
}

async fn report_for(state: &ServerState, options: &QueryOptions) -> Result<ClusterRoutes, HttpError> {
    let catalog = state.snapshot();
    let caller = Arc::clone(&options.caller);
    let view = state.traffic().view();
    let intentions = rules(state.callers(), &catalog);
    let build = offload::ROUTES.run(move || {
        let measured = &Measured::read(&view, TRAFFIC_WINDOW);
        let may = &|permission: Permission<'_>| caller.may(permission);
        let sources = Sources { catalog: &catalog, measured, intentions: &intentions, may, now: server::clock::now() };
        report::build(&sources, &catalog.routing(), &catalog.route_overrides(|_| true), &Selection::default())
    });
    build.await
}

/// Leaves out the nodes that do not answer, unless that is all.
async fn with_settings<'a>(
    state: &ServerState,
    nodes: Vec<&'a Node>,
    client: Option<std::net::IpAddr>,
) -> Result<Vec<(&'a Node, NodeSettings)>, HttpError> {
    let answers =
        futures::future::join_all(nodes.iter().map(|node| probe(state, node, None, ProbeAction::Settings { client })))
            .await;
    let mut failure = HttpError::new(StatusCode::CONFLICT, "no node is ready; see `meshctl node status`");
    let mut answered = Vec::new();
    for (node, answer) in nodes.into_iter().zip(answers) {
        match answer {
            Ok(settings) => answered.push((node, settings)),
            Err(error) => failure = error,
        }
    }
    answered.sort_by_key(|(node, _)| &node.name);
    if answered.is_empty() { Err(failure) } else { Ok(answered) }
}

async fn probe<T: DeserializeOwned>(
    state: &ServerState,
    node: &Node,
    alloc: Option<&Allocation>,
    action: ProbeAction,
) -> Result<T, HttpError> {
    let body = serde_json::json!(Probe { alloc: alloc.map(|alloc| alloc.id.to_string()), action }).to_string();
    let request = Request::post(PROBE_PATH).header("content-type", "application/json").body(Body::from(body));
    let request = request.map_err(|error| HttpError::bad_request(error.to_string()))?;
    let ask = async { read_json(send_to_node(state, node.id, request).await?).await };
    let reason = match tokio::time::timeout(PROBE_TIMEOUT, ask).await {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(error)) => error.text().to_string(),
        Err(_) => "its agent does not answer".to_owned(),
    };
    tracing::info!(node = node.name, reason, "failed to try a step of a call");
    Err(HttpError::new(StatusCode::CONFLICT, format!("failed to try a step on {}: {reason}", node.name)))
}
