//! Limits on the requests that nodes forward: the servers' `-node-api` and `-node-keys` settings, and revoked nodes.

use super::audit_trail::{self, Via};
use super::{authz, is_abortable};
use api_core::request::origin::FromLocalProcess;
use api_core::response::HttpError;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http_util::local_peer::LOCAL_PROCESS_PREFIX;
use http_util::{Revocation, Source};
use model::NodeId;
use server::auth::revocation::{REVOKED, is_revoked, when_revoked};
use server::auth::task_identity::is_identity;
use server::{NodeApi, NodePlace, ServerState};
use std::sync::Arc;
use tonic::codegen::Service;

pub(super) const NODE_KEYS_DISABLED: &str = "requests for keys, sessions, queries, events and registrations are not \
     allowed through nodes; start the servers with `-node-keys true`, or enable ACLs";

/// Marks a request that nodes may not forward. It is refused once it is routed, so that the audit log knows its route.
#[derive(Clone, Copy)]
pub(super) struct Denied(pub &'static str);

/// Serves the requests that nodes may forward. A task may make other requests through its own node, limited to what its
/// identity allows, even while ACLs are disabled.
pub(crate) async fn serve_if_allowed(
    State((state, mut api)): State<(Arc<ServerState>, Router)>,
    request: Request,
) -> Response {
    let (mut parts, body) = request.into_parts();
    if let Some(hint) = denial_for_nodes(&state, &parts.method, parts.uri.path()) {
        if let Some(token) = http_util::take_token(&mut parts).filter(|token| is_identity(token)) {
            http_util::set_token(&mut parts, &token);
            parts.extensions.insert(authz::AsTask);
        } else {
            parts.extensions.insert(Denied(hint));
        }
    }
    let Ok(response) = api.call(Request::from_parts(parts, body)).await;
    response
}

/// Why nodes may not forward this request; `None` if they may.
pub(super) fn denial_for_nodes(state: &ServerState, method: &Method, path: &str) -> Option<&'static str> {
    if requires_node_keys(path) {
        (!state.node_keys()).then_some(NODE_KEYS_DISABLED)
    } else {
        denial_by_setting(state.node_api(), method, path)
    }
}

/// Whether nodes may forward the path only with `-node-keys`: keys, sessions, queries, events and catalog writes.
pub(super) fn requires_node_keys(path: &str) -> bool {
    ["/v1/txn", "/v1/catalog/register", "/v1/catalog/deregister", "/v1/query"].contains(&path)
        || ["/v1/kv/", "/v1/session/", "/v1/query/", "/v1/event/fire/"].iter().any(|area| path.starts_with(area))
}

/// Why this setting denies the request, and which one would allow it.
fn denial_by_setting(node_api: NodeApi, method: &Method, path: &str) -> Option<&'static str> {
    match node_api {
        NodeApi::Everything => None,
        NodeApi::Read if is_readable_by_nodes(method, path) => None,
        NodeApi::Read => Some("the API is read-only through nodes; run this on a server"),
        NodeApi::Nothing if path.starts_with("/.well-known/") => None,
        NodeApi::Nothing if is_readable_by_nodes(method, path) => Some(
            "this request is not allowed through nodes; run it on a server, or start the servers with \
             `-node-api read`",
        ),
        NodeApi::Nothing => Some(
            "this request is not allowed through nodes; run it on a server, or start the servers with \
             `-node-api everything`",
        ),
    }
}

/// Rejects requests from a revoked node. Its connections may stay open, so each request is checked. A read in progress
/// is aborted on revocation. A write is not, because it may be the request that revokes the node.
pub(crate) async fn admit(
    State((state, node_id, place)): State<(Arc<ServerState>, NodeId, NodePlace)>,
    mut request: Request,
    next: Next,
) -> Response {
    let rejection = || HttpError::forbidden(REVOKED).into_response();
    Source::adopt_forwarded(&mut request);
    request.extensions_mut().insert(Via::Node(node_id));
    if is_revoked(&state.snapshot(), node_id) {
        return audit_trail::refuse(&state, request, HttpError::forbidden(REVOKED));
    }
    mark_local_process(&mut request, place);
    if !is_abortable(request.method(), request.uri().path()) {
        return next.run(request).await;
    }
    Revocation::new(when_revoked(Arc::clone(state.replica()), node_id))
        .run(request, next)
        .await
        .unwrap_or_else(rejection)
}

/// Removes the prefix with which an agent marks its caller as a local process. It counts only from the machine
/// of a server.
fn mark_local_process(request: &mut Request, place: NodePlace) {
    let target = request.uri().path_and_query().and_then(|target| target.as_str().strip_prefix(LOCAL_PROCESS_PREFIX));
    let Some(uri) = target.and_then(|target| target.parse().ok()) else { return };
    *request.uri_mut() = uri;
    if place == NodePlace::ServerMachine {
        request.extensions_mut().insert(FromLocalProcess);
    }
}

/// Whether nodes may read the path. Paths with secrets are excluded, because an attacker may control a
/// node.
fn is_readable_by_nodes(method: &Method, path: &str) -> bool {
    let restricted = [
        "/v1/var",
        "/v1/operator/snapshot",
        "/v1/client/fs",
        "/v1/client/allocation",
        // A GET that deletes.
        "/v1/client/gc",
        "/v1/mesh/tokens",
        "/v1/mesh/audit",
        // The requests that other nodes serve.
        "/v1/mesh/cluster/tap",
        "/v1/mesh/consul",
        "/v1/acl",
    ];
    // Runs a program in a task.
    let is_action =
        path.strip_prefix("/v1/job/").and_then(|rest| rest.split_once('/')).is_some_and(|(_, of)| of == "action");
    *method == Method::GET && !is_action && !restricted.iter().any(|prefix| path.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_cannot_read_paths_with_secrets() {
        for path in ["/v1/jobs", "/v1/job/web", "/v1/nodes", "/v1/allocations", "/v1/client/stats"] {
            assert!(is_readable_by_nodes(&Method::GET, path), "{path}");
            assert!(!is_readable_by_nodes(&Method::PUT, path), "{path}");
        }
        let tap = "/v1/mesh/cluster/tap";
        for path in
            ["/v1/vars", "/v1/var/nomad/jobs", "/v1/client/allocation/x/exec", "/v1/client/gc", "/v1/job/x/action", tap]
        {
            assert!(!is_readable_by_nodes(&Method::GET, path), "{path}");
        }
    }

    #[test]
    fn only_the_agent_of_a_servers_machine_can_mark_a_caller_as_local() {
        for (target, place, is_marked) in [
            ("/local/consul/v1/acl/bootstrap?pretty", NodePlace::ServerMachine, true),
            ("/local/consul/v1/acl/bootstrap?pretty", NodePlace::Elsewhere, false),
            ("/consul/v1/acl/bootstrap?pretty", NodePlace::ServerMachine, false),
        ] {
            let mut request = Request::put(target).body(axum::body::Body::empty()).unwrap();
            mark_local_process(&mut request, place);
            assert_eq!(request.uri(), "/consul/v1/acl/bootstrap?pretty");
            assert_eq!(request.extensions().get::<FromLocalProcess>().is_some(), is_marked, "{target} {place:?}");
        }
    }

    #[test]
    fn denial_names_the_setting_that_allows_the_request() {
        for (method, setting) in [(Method::GET, "`-node-api read`"), (Method::PUT, "`-node-api everything`")] {
            let hint = denial_by_setting(NodeApi::Nothing, &method, "/v1/jobs").expect("denied");
            assert!(hint.ends_with(setting), "{method}: {hint}");
        }
    }
}
