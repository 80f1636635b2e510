//! All routes that the agent handles itself. `docs/reference/agent-api.md` is generated from these tables, and the
//! servers' table has the permission that each of them needs.

use super::{
    ApiState, acl_tokens, client, consul, datapath, diagnostics, exec, fs, host_volumes, image_blobs, image_store,
    metrics, port_forward, status,
};
use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use consul::services;
use consul::{agent_info, membership};
use futures::future::BoxFuture;
use std::sync::Arc;

pub(super) struct Route {
    path: &'static str,
    handler: MethodRouter<ApiState>,
    #[cfg_attr(not(test), expect(dead_code, reason = "only the generator of the reference reads it"))]
    reference: (&'static str, &'static str),
}

/// Methods, with their names for the reference.
type Methods = (MethodFilter, &'static str);

const GET: Methods = (MethodFilter::GET, "GET");
const PUT: Methods = (MethodFilter::PUT, "PUT");
const POST: Methods = (MethodFilter::POST, "POST");
const WRITE: Methods = (MethodFilter::POST.or(MethodFilter::PUT), "POST, PUT");
const GET_OR_WRITE: Methods = (MethodFilter::GET.or(WRITE.0), "GET, POST, PUT");

fn route<T: 'static>(
    (filter, methods): Methods,
    path: &'static str,
    handler: impl Handler<T, ApiState, Future = BoxFuture<'static, Response>>,
    summary: &'static str,
) -> Route {
    let handler = BoxedHandler(Arc::new(move |request, agent| handler.clone().call(request, agent)));
    Route { path, handler: on(filter, handler), reference: (methods, summary) }
}

/// A handler whose type is erased, so that axum's services are compiled once instead of once for each route.
#[derive(Clone)]
struct BoxedHandler(Arc<dyn Fn(Request, ApiState) -> BoxFuture<'static, Response> + Send + Sync>);

impl Handler<(), ApiState> for BoxedHandler {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, agent: ApiState) -> Self::Future {
        (self.0)(request, agent)
    }
}

pub(super) fn router(tables: impl IntoIterator<Item = Vec<Route>>) -> Router<ApiState> {
    tables.into_iter().flatten().fold(Router::new(), |router, route| router.route(route.path, route.handler))
}

/// In `meshctl dev`, the server handles these paths.
pub(super) fn agent() -> Vec<Route> {
    vec![
        route(GET, "/v1/agent/self", status::agent_self, "The node's name, version and servers."),
        route(GET, "/v1/agent/servers", status::servers, "The servers' RPC addresses."),
        route(WRITE, "/v1/agent/servers", status::set_servers, "Replaces the configured servers with `?address`."),
        route(GET, "/v1/agent/health", status::health, "200 while there is a session with a server, else 500."),
        route(GET, "/v1/metrics", metrics::read, "Metrics as JSON, or as text with `?format=prometheus`."),
    ]
}

pub(super) fn data_path() -> Vec<Route> {
    vec![
        route(GET, "/v1/mesh/routes", datapath::routes, "Services, backends and counters in the BPF maps."),
        route(GET, "/v1/mesh/trace", datapath::trace, "The path that a packet would take."),
        route(GET, "/v1/mesh/flows", datapath::flows, "Tracked connections."),
        route(GET, "/v1/mesh/events", datapath::events, "A stream of packet events, one JSON object per line."),
        route(GET, "/v1/mesh/tap", datapath::tap::follow, "A stream of requests and flows, one JSON object per line."),
        route(GET, "/v1/mesh/unmatched", datapath::unmatched::list, "Recent calls that have matched nothing."),
        route(GET, "/v1/mesh/trace-url", datapath::trace_url::explain, "What the ingress would do with a request."),
    ]
}

/// Also served through the servers' tunnel.
pub(super) fn nomad_client() -> Vec<Route> {
    vec![
        route(WRITE, "/v1/client/allocation/{id}/restart", client::restart, "Restarts one or all tasks."),
        route(
            WRITE,
            "/v1/client/allocation/{id}/queue-restart",
            client::queue_restart,
            "Restarts tasks when the job's limits allow it.",
        ),
        route(WRITE, "/v1/client/allocation/{id}/signal", client::signal, "Sends a signal to one or all tasks."),
        route(GET, "/v1/client/allocation/{id}/stats", client::stats, "Resource usage of the tasks."),
        route(
            GET_OR_WRITE,
            "/v1/client/allocation/{id}/gc",
            client::collect_garbage,
            "Deletes a terminal allocation's files.",
        ),
        route(WRITE, "/v1/client/allocation/{id}/check/{service}/{check}", client::set_check, "Updates a TTL check."),
        route(GET, "/v1/client/allocation/{id}/exec", exec::open, "Runs a command in a task, over a websocket."),
        route(GET, "/v1/client/allocation/{id}/exec-as", exec::open_as, "The same with `user`, `dir` and `env`."),
        route(GET, "/v1/client/allocation/{id}/port-forward", port_forward::open, "Connects to `port`, likewise."),
        route(GET, "/v1/client/stats", client::host_stats, "CPU, memory and disk usage of the node."),
        route(GET, "/v1/client/routes", datapath::routes, "The same as `/v1/mesh/routes`."),
        route(GET, "/v1/client/addresses", datapath::addresses, "The addresses of pools, as this node sees them."),
        route(GET, "/v1/client/trace", datapath::trace, "The same as `/v1/mesh/trace`."),
        route(GET, "/v1/client/flows", datapath::flows, "The same as `/v1/mesh/flows`."),
        route(GET, "/v1/client/events", datapath::events, "The same as `/v1/mesh/events`."),
        route(GET, "/v1/agent/monitor", diagnostics::monitor, "Streams the agent's log at `?log_level`."),
        route(GET, "/v1/agent/host", diagnostics::host, "Kernel, addresses, disks and environment."),
        route(GET, "/v1/agent/pprof/{profile}", diagnostics::profile, "CPU time or number of the agent's threads."),
        route(GET_OR_WRITE, "/v1/client/gc", client::collect_all, "Deletes the files of all terminal allocations."),
        route(GET, "/v1/client/images", image_store::list, "The images of the built-in container runtime."),
        route(WRITE, "/v1/client/images/pull", image_store::pull, "Pulls `Image` with the node's credentials."),
        route(WRITE, "/v1/client/images/prune", image_store::prune, "Removes the images that no task uses."),
        route(GET, "/v1/client/metadata", client::metadata, "The node's static and dynamic metadata."),
        route(WRITE, "/v1/client/metadata", client::change_metadata, "Sets dynamic metadata; `null` removes a key."),
        route(GET, "/v1/client/fs/ls/{id}", fs::list, "Lists the allocation's directory `?path`."),
        route(GET, "/v1/client/fs/stat/{id}", fs::stat, "Size, mode and modification time of `?path`."),
        route(GET, "/v1/client/fs/cat/{id}", fs::cat, "The file `?path`."),
        route(GET, "/v1/client/fs/readat/{id}", fs::read_at, "`?limit` bytes of the file `?path`, from `?offset`."),
        route(GET, "/v1/client/fs/stream/{id}", fs::stream, "Streams the file `?path` as it grows."),
        route(
            GET,
            "/v1/client/fs/logs/{id}",
            fs::logs,
            "The stdout or stderr (`?type`) of `?task`. `?until_end` ends `?follow` with the allocation, and \
             `?resume=FILE.OFFSET` continues after a frame. Without `?plain`, a quiet stream gets an empty frame \
             every 10 s.",
        ),
    ]
}

pub(super) fn tunnel_only() -> Vec<Route> {
    vec![
        route(POST, model::alloc::preparation::PATH, client::prepare, "Fetches what an allocation will need."),
        route(POST, "/v1/client/csi/{plugin}", client::control_volumes, "Calls a CSI controller plugin."),
        route(POST, "/v1/client/host-volume/{id}/put", host_volumes::put, "Creates or registers a host volume."),
        route(POST, "/v1/client/host-volume/{id}/delete", host_volumes::delete, "Deletes a host volume."),
        route(
            POST,
            nomad_api::volume_calls::PATH,
            host_volumes::call,
            "Measures, backs up, restores or moves host volumes.",
        ),
        route(POST, "/v1/client/image-digest", image_store::resolve, "The digest that an image's tag has."),
        route(POST, "/v1/client/image-blobs", image_blobs::call, "Lists and removes the blobs of pushed images."),
        route(GET, "/v1/client/image-blobs/{namespace}/{id}", image_blobs::read, "Reads such a blob."),
        route(PUT, "/v1/client/image-blobs/{namespace}/{id}/{limit}", image_blobs::write, "Stores such a blob."),
        route(GET, "/v1/client/allocation/{id}/snapshot", fs::snapshot, "The ephemeral disk as tar, for migration."),
        route(GET, "/v1/client/usage", client::usage, "Resource usage of the node and of all its allocations."),
        route(GET, "/v1/client/tap", datapath::tap::follow, "The same as `/v1/mesh/tap`."),
        route(GET, "/v1/client/unmatched", datapath::unmatched::list, "The same as `/v1/mesh/unmatched`."),
        route(POST, nomad_api::routes::attempt::PROBE_PATH, datapath::probe::run, "One step of `route trace -try`."),
        route(GET, "/v1/client/trace-url", datapath::trace_url::explain, "The same as `/v1/mesh/trace-url`."),
    ]
}

pub(super) fn consul_agent() -> Vec<Route> {
    vec![
        route(GET, "/v1/agent/self", agent_info::agent_self, "The node as a Consul agent."),
        route(GET, "/v1/agent/monitor", agent_info::monitor, "Streams the agent's log at `?loglevel`."),
        route(PUT, "/v1/agent/join/{address}", membership::join, "Joins the cluster of the server at the address."),
        route(PUT, "/v1/agent/leave", membership::leave, "Leaves the cluster and ends the process."),
        route(GET, "/v1/agent/version", consul::version, "The version of meshctl."),
        route(GET, "/v1/agent/host", consul::host, "CPU, memory and disks of the node."),
        route(PUT, "/v1/agent/reload", consul::reload, "Reloads the configuration files, as SIGHUP does."),
        route(GET, "/v1/agent/metrics", metrics::read, "The same as `/v1/metrics` of Nomad's API."),
        route(PUT, "/v1/agent/token/{kind}", acl_tokens::set, "Sets the default, DNS or recovery token."),
        route(GET, consul::LEAF_PATH, consul::leaf_cache::read, "A service's certificate and key. Takes `?index`."),
        route(GET, "/v1/agent/services", services::list, "The node's services by id. Supports `?filter`."),
        route(GET, "/v1/agent/service/{id}", services::read, "One service. With `?hash`, blocks until it changes."),
        route(GET, "/v1/agent/checks", services::list_checks, "The node's checks by id. Supports `?filter`."),
        route(GET, "/v1/agent/health/service/id/{id}", services::health_by_id, "The health of one instance."),
        route(GET, "/v1/agent/health/service/name/{name}", services::health_by_name, "The health of a service here."),
        route(PUT, "/v1/agent/service/register", services::register, "Registers a service with its checks."),
        route(PUT, "/v1/agent/service/deregister/{id}", services::deregister, "Removes a service and its checks."),
        route(PUT, "/v1/agent/service/maintenance/{id}", services::maintenance, "Maintenance mode of a service."),
        route(PUT, "/v1/agent/maintenance", services::node_maintenance, "Maintenance mode of the node."),
        route(PUT, "/v1/agent/check/register", services::register_check, "Registers a check."),
        route(PUT, "/v1/agent/check/deregister/{id}", services::deregister_check, "Removes a check."),
        route(PUT, "/v1/agent/check/pass/{id}", services::pass, "Sets a TTL check to passing."),
        route(PUT, "/v1/agent/check/warn/{id}", services::warn, "Sets a TTL check to warning."),
        route(PUT, "/v1/agent/check/fail/{id}", services::fail, "Sets a TTL check to critical."),
        route(PUT, "/v1/agent/check/update/{id}", services::update, "Sets the status and output of a TTL check."),
    ]
}

/// Routes of the servers whose `?stale` and `?cached` reads the agent answers, with their summaries.
pub(super) const CONSUL_SERVICE_READS: [(&str, &str); 2] = [
    ("/v1/health/service/{name}", "With `?stale` or `?cached`: a service's instances with their checks."),
    ("/v1/catalog/service/{name}", "With `?stale` or `?cached`: a service's instances."),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reference::check_page;

    fn table(routes: impl IntoIterator<Item = Vec<Route>>) -> String {
        let row = |Route { path, reference: (methods, summary), .. }| format!("| {methods} | `{path}` | {summary} |\n");
        let rows: String = routes.into_iter().flatten().map(row).collect();
        format!("| methods | path | description |\n|---|---|---|\n{rows}")
    }

    #[test]
    fn the_reference_is_up_to_date() {
        let reads = CONSUL_SERVICE_READS.map(|(path, summary)| route(GET, path, || async {}, summary));
        let nomad = table([agent(), data_path(), nomad_client()]);
        let consul = table([consul_agent(), reads.into()]);
        let page = format!(
            "# HTTP API of an agent\n\n\
             The routes that an agent handles itself. It forwards other requests to the servers, and also those for\n\
             another node (`?node_id`) or for an allocation that it does not have.\n\n\
             ## Nomad's API\n\nOn the HTTP port (4646 by default), and on each task's `secrets/api.sock`.\n\n{nomad}\n\
             ## Consul's API\n\nOn the Consul port (8500 by default).\n\n{consul}\n\
             ## Internal\n\nOnly servers can reach these, through the agent's tunnel.\n\n{}",
            table([tunnel_only()])
        );
        check_page("agent-api.md", &page);
    }
}
