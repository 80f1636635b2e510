//! The HTTP API: Nomad's routes and JSON. Handlers read a catalog snapshot or propose
//! a command. Routes that Nomad has but this server does not support return 501.

mod acl;
mod allocs;
mod answer;
mod authority;
mod autopilot;
mod body;
mod client;
pub(crate) mod consul;
mod entry;
mod evals;
mod event_rpc;
mod event_stream;
mod events;
mod identifiers;
mod job_actions;
mod jobs;
mod keyring;
mod metrics;
mod namespaces;
mod needs;
mod nodes;
mod offload;
mod one_time;
mod operator;
mod options;
mod page;
mod placement;
mod plan;
mod prefix;
mod quotas;
mod regions;
mod rollouts;
mod scaling;
mod scheduler;
mod search;
mod services;
mod snapshot;
mod statuses;
mod store;
mod submission;
mod system;
mod task_actions;
mod ui;
mod unbuilt;
mod variable_locks;
mod volumes;

pub(crate) use consul::template_fields as instance_details;

use crate::NodeApi;
use crate::auth::revocation::{REVOKED, is_revoked, when_revoked};
use crate::auth::task_identity::is_identity;
use crate::raft::replica::ServerState;
use answer::HttpError;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any, delete, get, post, put};
use axum::{Extension, Router};
use http_util::Revocation;
use model::{LinkId, NodeId};
pub(crate) use needs::check_for_node;
pub(crate) use one_time::OneTimeTokens;
use std::sync::Arc;
use tokio::sync::watch;
use tonic::codegen::Service;
pub use unbuilt::routes;

pub(crate) fn router(member: Arc<ServerState>) -> Router {
    Router::new()
        .route("/v1/jobs", get(jobs::list).merge(write(jobs::register)))
        .route("/v1/jobs/statuses", get(statuses::list).merge(write(statuses::list)))
        .route("/v1/jobs/parse", write(jobs::parse))
        .route("/v1/validate/job", write(jobs::validate))
        .route("/v1/job/{id}", get(jobs::read).delete(jobs::deregister).merge(write(jobs::register_at)))
        .route("/v1/job/{id}/allocations", get(jobs::allocations))
        .route("/v1/job/{id}/evaluations", get(jobs::evaluations))
        .route("/v1/job/{id}/summary", get(jobs::summary))
        .route("/v1/job/{id}/versions", get(jobs::versions))
        .route("/v1/job/{id}/submission", get(submission::read))
        .route("/v1/job/{id}/services", get(services::of_job))
        .route("/v1/job/{id}/actions", get(task_actions::list))
        .route("/v1/job/{id}/action", get(task_actions::run))
        .route("/v1/job/{id}/plan", write(plan::plan))
        .route("/v1/job/{id}/scale", get(scaling::status).merge(write(scaling::scale)))
        .route("/v1/scaling/policies", get(scaling::policies))
        .route("/v1/scaling/policy/{id}", get(scaling::policy))
        .route("/v1/job/{id}/revert", write(job_actions::revert))
        .route("/v1/job/{id}/dispatch", write(job_actions::dispatch))
        .route("/v1/job/{id}/periodic/force", write(job_actions::force_periodic))
        .route("/v1/job/{id}/evaluate", write(job_actions::evaluate))
        .route("/v1/job/{id}/stable", write(job_actions::set_stable))
        .route("/v1/mesh/job/{id}/restart", write(job_actions::restart))
        .route("/v1/mesh/job/{id}/scores", get(placement::scores))
        .route("/v1/mesh/rebalance", get(placement::rebalance).merge(write(placement::rebalance_now)))
        .route("/v1/search", write(search::by_prefix))
        .route("/v1/search/fuzzy", write(search::by_part))
        .route("/v1/system/reconcile/summaries", write(system::summaries_are_right))
        .route("/v1/system/gc", write(system::collect_garbage))
        .route("/v1/job/{id}/deployments", get(rollouts::of_job))
        .route("/v1/job/{id}/deployment", get(rollouts::latest_of_job))
        .route("/v1/deployments", get(rollouts::list))
        .route("/v1/deployment/{id}", get(rollouts::read))
        .route("/v1/deployment/allocations/{id}", get(rollouts::allocations))
        .route("/v1/deployment/promote/{id}", write(rollouts::promote))
        .route("/v1/deployment/pause/{id}", write(rollouts::pause))
        .route("/v1/deployment/fail/{id}", write(rollouts::fail))
        .route("/v1/deployment/allocation-health/{id}", write(rollouts::set_health))
        .route("/v1/allocations", get(allocs::list))
        .route("/v1/allocation/{id}", get(allocs::read))
        .route("/v1/allocation/{id}/stop", write(allocs::stop))
        .route("/v1/allocation/{id}/checks", get(allocs::checks))
        .route("/v1/allocation/{id}/services", get(services::of_alloc))
        .route("/v1/client/allocation/{id}/checks", get(allocs::checks))
        .route("/v1/client/allocation/{id}/{*rest}", any(client::allocation))
        .route("/v1/client/stats", get(client::node))
        .route("/v1/client/routes", get(client::routes))
        .route("/v1/client/gc", get(client::node).merge(write(client::node)))
        .route("/v1/client/metadata", get(client::node).merge(write(client::node)))
        .route("/v1/client/fs/{verb}/{id}", get(client::files))
        .route("/v1/nodes", get(nodes::list))
        .route("/v1/node/{id}", get(nodes::read))
        .route("/v1/node/{id}/allocations", get(nodes::allocations))
        .route("/v1/node/{id}/evaluate", write(nodes::evaluate))
        .route("/v1/node/{id}/purge", write(nodes::purge))
        .route("/v1/mesh/node/{id}/bar", write(nodes::bar))
        .route("/v1/mesh/nodes", get(nodes::room))
        .route("/v1/mesh/nodes/give-up", write(nodes::give_up))
        .route("/v1/mesh/node/{id}/usage", get(client::usage))
        .route("/v1/node/{id}/drain", write(nodes::drain))
        .route("/v1/node/{id}/eligibility", write(nodes::eligibility))
        .route("/v1/evaluations", get(evals::list).delete(not_built))
        .route("/v1/evaluations/count", get(evals::count))
        .route("/v1/evaluation/{id}", get(evals::read))
        .route("/v1/evaluation/{id}/allocations", get(evals::allocations))
        .route("/v1/services", get(services::list))
        .route("/v1/service/{name}", get(services::read))
        .route("/v1/service/{name}/{id}", delete(consul::external_services::deregister))
        .route("/v1/mesh/service/{name}", write(consul::external_services::register))
        .merge(consul::checks())
        .route("/v1/status/leader", get(operator::leader))
        .route("/v1/status/peers", get(operator::peers))
        .route("/v1/regions", get(regions::names))
        .route("/v1/mesh/regions", get(regions::list).merge(write(regions::join)))
        .route("/v1/mesh/region/{name}", delete(regions::leave))
        .route("/v1/agent/self", get(operator::agent_self))
        .route("/v1/agent/members", get(operator::members))
        .route("/v1/agent/servers", get(operator::peers))
        .route("/v1/agent/schedulers", get(operator::schedulers))
        .route(
            "/v1/agent/schedulers/config",
            get(operator::scheduler_config).merge(write(operator::set_scheduler_config)),
        )
        .route("/v1/agent/force-leave", write(operator::force_leave))
        .route("/v1/agent/health", get(operator::health))
        .route("/v1/agent/monitor", get(client::monitor))
        .route("/v1/agent/host", get(client::host))
        .route("/v1/operator/raft/configuration", get(operator::raft_configuration))
        .route("/v1/operator/autopilot/configuration", get(autopilot::settings).merge(write(autopilot::set)))
        .route("/v1/operator/autopilot/health", get(autopilot::health))
        .route("/v1/operator/scheduler/configuration", get(scheduler::settings).merge(write(scheduler::set)))
        .route("/v1/node/pools", get(scheduler::pools).merge(write(scheduler::set_pool)))
        .route(
            "/v1/node/pool/{name}",
            get(scheduler::pool).merge(write(scheduler::set_pool)).delete(scheduler::delete_pool),
        )
        .route("/v1/node/pool/{name}/nodes", get(scheduler::nodes_of_pool))
        .route("/v1/node/pool/{name}/jobs", get(scheduler::jobs_of_pool))
        .route("/v1/event/stream", get(event_stream::open))
        .route("/meshctl.v1.Events/Follow", post(event_rpc::follow))
        .route("/v1/operator/snapshot", get(snapshot::save).merge(write(snapshot::restore)))
        .route("/v1/operator/ca", get(authority::status))
        .route("/v1/operator/ca/rotate", write(authority::rotate))
        .route("/v1/operator/ca/retire", write(authority::retire))
        .route("/v1/operator/keyring/keys", get(keyring::list))
        .route("/v1/operator/keyring/rotate", write(keyring::rotate))
        .route("/v1/operator/keyring/key/{id}", delete(keyring::remove))
        .route("/v1/operator/raft/peer", delete(operator::remove_peer))
        .route("/v1/operator/raft/transfer-leadership", write(operator::transfer_leadership))
        .merge(consul::kv_and_sessions())
        .route("/v1/vars", get(store::variables))
        .route("/v1/var/{*path}", get(store::variable).merge(write(store::set_variable)).delete(store::delete_variable))
        .route("/v1/volumes", get(volumes::list))
        .route("/v1/volume/csi/{id}", get(volumes::read).merge(write(volumes::register)).delete(volumes::deregister))
        .route("/v1/volume/csi/{id}/create", write(volumes::create))
        .route("/v1/volume/csi/{id}/delete", delete(volumes::delete))
        .route("/v1/volume/csi/{id}/detach", delete(volumes::detach))
        .route("/v1/plugins", get(volumes::plugins))
        .route("/v1/plugin/csi/{id}", get(volumes::plugin))
        .route("/v1/namespaces", get(namespaces::list))
        .route("/v1/namespace", write(namespaces::set))
        .route(
            "/v1/namespace/{name}",
            get(namespaces::read).merge(write(namespaces::set_named)).delete(namespaces::delete),
        )
        .merge(intentions())
        .route("/v1/quotas", get(quotas::list))
        .route("/v1/quota", write(quotas::set))
        .route("/v1/quota/{name}", get(quotas::read).merge(write(quotas::set_named)).delete(quotas::delete))
        .route("/v1/quota-usages", get(quotas::usages))
        .route("/v1/quota/usage/{name}", get(quotas::usage))
        .route("/v1/metrics", get(metrics::read))
        .route("/v1/mesh/tokens", write(operator::create_token))
        .route("/v1/acl/bootstrap", write(acl::bootstrap))
        .route("/v1/acl/tokens", get(acl::tokens))
        .route("/v1/acl/token", write(acl::create_token))
        .route("/v1/acl/token/self", get(acl::own_token))
        .route("/v1/acl/token/onetime", write(one_time::create))
        .route("/v1/acl/token/onetime/exchange", write(one_time::exchange))
        .route("/v1/acl/token/{accessor}", get(acl::token).merge(write(acl::edit_token)).delete(acl::delete_token))
        .route("/v1/acl/policies", get(acl::policies))
        .route("/v1/acl/policy/self", get(acl::policies))
        .route("/v1/acl/policy/{name}", get(acl::policy).merge(write(acl::set_policy)).delete(acl::delete_policy))
        .route("/v1/acl/roles", get(acl::list_roles))
        .route("/v1/acl/role", write(acl::create_role))
        .route("/v1/acl/role/{id}", get(acl::role).merge(write(acl::edit_role)).delete(acl::delete_role))
        .route("/v1/acl/role/name/{name}", get(acl::role_named))
        .route("/", get(ui::enter))
        .route("/ui", get(ui::enter))
        .route("/ui/", get(ui::file))
        .route("/ui/{*path}", get(ui::file))
        // What verifies the tokens of workloads. Others have to read it before they know anybody here.
        .route("/.well-known/jwks.json", get(keyring::published))
        .route("/.well-known/openid-configuration", get(keyring::discovery))
        .fallback(not_there)
        .method_not_allowed_fallback(wrong_method)
        .layer(from_fn_with_state(Arc::clone(&member), entry::enter))
        .with_state(member)
}

/// Consul's routes for intentions, which are in both APIs.
fn intentions() -> Router<Arc<ServerState>> {
    let exact = get(consul::intentions::read).merge(write(consul::intentions::set)).delete(consul::intentions::delete);
    Router::new()
        .route("/v1/connect/intentions", get(consul::intentions::list))
        .route("/v1/connect/intentions/check", get(consul::intentions::check))
        .route("/v1/connect/intentions/exact", exact)
}

/// A handler for PUT and POST, because Nomad's clients use either for writes.
fn write<H, T>(handler: H) -> MethodRouter<Arc<ServerState>>
where
    H: Handler<T, Arc<ServerState>>,
    T: 'static,
{
    put(handler.clone()).post(handler)
}

/// The routes for requests that nodes and other regions pass on. Consul's API has a prefix there, because some of its paths
/// mean something else in Nomad's. All requests share the routes, which take far more time and memory than an answer.
#[derive(Clone)]
pub(crate) struct PassedOn {
    member: Arc<ServerState>,
    by_nodes: Router,
    by_regions: Router,
}

impl PassedOn {
    pub fn new(member: &Arc<ServerState>) -> Self {
        let all = router(Arc::clone(member));
        let nomads = Router::new().fallback(for_node).with_state((Arc::clone(member), all.clone()));
        Self {
            member: Arc::clone(member),
            by_nodes: nomads.nest(needs::CONSULS, consul::for_nodes(Arc::clone(member))),
            by_regions: all.nest(needs::CONSULS, consul::for_regions(Arc::clone(member))),
        }
    }

    /// What answers the requests that come through this node.
    pub fn by_node(&self, through: NodeId) -> Router {
        let unless_barred = from_fn_with_state((Arc::clone(&self.member), through), refuse_barred);
        Router::new()
            .fallback_service(self.by_nodes.clone())
            .layer((unless_barred, Extension(consul::sessions::ForwardedBy(through))))
    }

    /// What answers the requests that come over this link.
    pub fn by_region(&self, link: LinkId) -> Router {
        let while_linked = from_fn_with_state((Arc::clone(&self.member), link), regions::while_linked);
        Router::new().fallback_service(self.by_regions.clone()).layer(while_linked)
    }
}

/// Answers what nodes may ask for. Tasks may ask for more through their own node, but only for what their identity
/// allows, also while access control is off.
async fn for_node(
    State((member, mut all)): State<(Arc<ServerState>, Router)>,
    request: Request,
) -> Result<Response, HttpError> {
    let (mut parts, body) = request.into_parts();
    if let Some(hint) = closed_to_nodes(&member, &parts.method, parts.uri.path()) {
        let token = http_util::take_token(&mut parts).filter(|token| is_identity(token));
        let token = token.ok_or_else(|| HttpError::forbidden(hint))?;
        http_util::set_token(&mut parts, &token);
        parts.extensions.insert(needs::AsTask);
    }
    let Ok(response) = all.call(Request::from_parts(parts, body)).await;
    Ok(response)
}

/// Why nodes may not ask for this; `None` if they may.
fn closed_to_nodes(member: &ServerState, method: &Method, path: &str) -> Option<&'static str> {
    match consul::requires_node_keys(path) {
        true => (!member.node_keys).then_some(consul::NODE_KEYS_DISABLED),
        false => closed_by(member.node_api, method, path),
    }
}

/// Why this setting closes the path to nodes, and which one would open it.
fn closed_by(node_api: NodeApi, method: &Method, path: &str) -> Option<&'static str> {
    match node_api {
        NodeApi::Everything => None,
        NodeApi::Read if may_be_read(method, path) => None,
        NodeApi::Read => Some("through nodes the servers may only be looked at; run this on a server"),
        NodeApi::Nothing if path.starts_with("/.well-known/") => None,
        NodeApi::Nothing if may_be_read(method, path) => Some(
            "the servers take no such requests through nodes; run this on a server, or start the servers with \
             `-node-api read`",
        ),
        NodeApi::Nothing => Some(
            "the servers take no such requests through nodes; run this on a server, or start the servers with \
             `-node-api everything`",
        ),
    }
}

/// Refuses requests from a barred node. Its connections may stay open, so each request is checked. A
/// read in progress is aborted when the node is barred. A write is not, because it may be the very
/// request that bars the node.
async fn refuse_barred(
    State((member, through)): State<(Arc<ServerState>, NodeId)>,
    request: Request,
    next: Next,
) -> Response {
    let refused = || HttpError::forbidden(REVOKED).into_response();
    if is_revoked(&member.snapshot(), through) {
        return refused();
    }
    if !may_be_broken_off(request.method(), request.uri().path()) {
        return next.run(request).await;
    }
    Revocation::new(when_revoked(member, through)).run(request, next).await.unwrap_or_else(refused)
}

/// Whether a request ends with the caller's right to it. Only reads do: a write completes, even if it deletes its own token.
fn may_be_broken_off(method: &Method, path: &str) -> bool {
    *method == Method::GET || path == event_rpc::FOLLOW
}

/// Whether nodes may read the path. Paths with secrets are excluded, because an attacker may control a
/// node.
fn may_be_read(method: &Method, path: &str) -> bool {
    let closed = [
        "/v1/var",
        "/v1/operator/snapshot",
        "/v1/client/fs",
        "/v1/client/allocation",
        // A GET that deletes.
        "/v1/client/gc",
        "/v1/mesh/tokens",
        "/v1/acl",
    ];
    // Runs a program in a task.
    let is_action =
        path.strip_prefix("/v1/job/").and_then(|rest| rest.split_once('/')).is_some_and(|(_, of)| of == "action");
    *method == Method::GET && !is_action && !closed.iter().any(|prefix| path.starts_with(prefix))
}

/// Serves until `stop` is set or dropped.
pub(crate) async fn serve(member: Arc<ServerState>, listener: http_util::Listener, stop: watch::Receiver<bool>) {
    tokio::select! {
        () = listener.serve(router(Arc::clone(&member)), Arc::clone(&member.clients)) => {}
        // Requests in progress are aborted, because blocking queries would delay the stop by minutes.
        () = crate::rpc::until(stop) => {}
    }
}

async fn not_there(method: Method, uri: Uri) -> HttpError {
    unbuilt::not_there(&unbuilt::NOMADS, &method, uri.path())
}

/// Handler for unsupported routes whose paths would otherwise match another route.
async fn not_built(method: Method, uri: Uri) -> HttpError {
    unbuilt::refusal(&method, uri.path())
}

async fn wrong_method(method: Method, uri: Uri) -> HttpError {
    HttpError::new(StatusCode::METHOD_NOT_ALLOWED, format!("Invalid method: {method} is not for {}", uri.path()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_read_what_is_no_secret() {
        for path in ["/v1/jobs", "/v1/job/web", "/v1/nodes", "/v1/allocations", "/v1/client/stats"] {
            assert!(may_be_read(&Method::GET, path), "{path}");
            assert!(!may_be_read(&Method::PUT, path), "{path}");
        }
        for path in
            ["/v1/vars", "/v1/var/nomad/jobs", "/v1/client/allocation/x/exec", "/v1/client/gc", "/v1/job/x/action"]
        {
            assert!(!may_be_read(&Method::GET, path), "{path}");
        }
    }

    #[test]
    fn a_node_is_told_the_setting_that_would_help() {
        for (method, setting) in [(Method::GET, "`-node-api read`"), (Method::PUT, "`-node-api everything`")] {
            let hint = closed_by(NodeApi::Nothing, &method, "/v1/jobs").expect("it is closed");
            assert!(hint.ends_with(setting), "{method}: {hint}");
        }
    }
}
