//! Nomad's `client/` routes, which only a node's agent can answer. Any server forwards them.

use super::allocs::find_alloc;
use super::answer::{Answer, HttpError, json};
use super::body;
use super::nodes::find_node;
use super::options::Options;
use crate::auth::acl::Caller;
use crate::raft::replica::ServerState;
use acl::{Ask, Capability};
use axum::body::to_bytes;
use axum::extract::{Path, Request, State};
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use catalog::Catalog;
use model::{Index, NodeId, namespace};
use serde_json::Value;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Some thousand allocations take a megabyte or two.
const REPORT_BYTES_MAX: usize = 64 << 20;

/// Requests about an allocation: restart, signal, statistics and exec.
pub(super) async fn allocation(
    State(member): Shared,
    Path((id, _)): Path<(String, String)>,
    options: Options,
    request: Request,
) -> Answer {
    let (node_id, id) = place_of(&member, &options, &id).await?;
    let path = with_part(request.uri().path(), 4, &id);
    pass(&member, node_id, &path, request).await
}

/// Files and logs of an allocation.
pub(super) async fn files(
    State(member): Shared,
    Path((_, id)): Path<(String, String)>,
    options: Options,
    request: Request,
) -> Answer {
    let (node_id, id) = place_of(&member, &options, &id).await?;
    let path = with_part(request.uri().path(), 5, &id);
    pass(&member, node_id, &path, request).await
}

/// Requests about a node as a whole, which is specified by `node_id`.
pub(super) async fn node(State(member): Shared, options: Options, request: Request) -> Answer {
    let (asked, request) = match options.get("node_id") {
        Some(asked) => (Some(asked.to_owned()), request),
        None => named_in_body(&member, request).await?,
    };
    let catalog = options.settle(&member, &[]).await?;
    let node_id = match asked {
        Some(asked) => find_node(&catalog, &asked)?.id,
        None => only_node(&catalog)?,
    };
    let path = request.uri().path().to_owned();
    pass(&member, node_id, &path, request).await
}

/// What a node and the allocations there use that the caller may see: one question instead of one for each.
pub(super) async fn usage(
    State(member): Shared,
    Path(id): Path<String>,
    options: Options,
    mut request: Request,
) -> Answer {
    let catalog = options.settle(&member, &[]).await?;
    let node_id = find_node(&catalog, &id)?.id;
    // The answer is read here, so it must not be compressed.
    request.headers_mut().remove(header::ACCEPT_ENCODING);
    let answer = pass(&member, node_id, "/v1/client/usage", request).await?;
    if !answer.status().is_success() {
        return Ok(answer);
    }
    let mut used = read_report(answer).await?;
    if let Some(allocations) = used["Allocations"].as_object_mut() {
        allocations.retain(|id, _| may_see(&catalog, &options.caller, id));
    }
    Ok(json(&member, &options, catalog.index(), &used))
}

/// A node's routes, without the ids of allocations that the caller may not read.
pub(super) async fn routes(State(member): Shared, options: Options, mut request: Request) -> Answer {
    let caller = Arc::clone(&options.caller);
    request.headers_mut().remove(header::ACCEPT_ENCODING);
    let is_head = request.method() == Method::HEAD;
    let answer = node(State(member), options, request).await?;
    if is_head || !answer.status().is_success() {
        return Ok(answer);
    }
    let mut report = read_report(answer).await?;
    hide_alloc_ids(&mut report, &caller);
    Ok(axum::Json(report).into_response())
}

fn hide_alloc_ids(report: &mut Value, caller: &Caller) {
    for service in items(report, "services") {
        let (namespace, _) = namespace::split(service["name"].as_str().unwrap_or_default());
        if !caller.may(Ask::In { namespace, capability: Capability::ReadJob }) {
            items(service, "backends").filter_map(|backend| backend.get_mut("alloc_id")).for_each(|id| *id = "".into());
        }
    }
}

fn items<'a>(object: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

async fn read_report(answer: Response) -> Result<Value, HttpError> {
    let unreadable = |error: &dyn std::fmt::Display| HttpError::internal(format!("the node's answer: {error}"));
    let body = to_bytes(answer.into_body(), REPORT_BYTES_MAX).await.map_err(|error| unreadable(&error))?;
    serde_json::from_slice(&body).map_err(|error| unreadable(&error))
}

/// Nodes may still know allocations that the servers have forgotten. Nobody sees these here.
fn may_see(catalog: &Catalog, caller: &Caller, alloc: &str) -> bool {
    alloc.parse().ok().and_then(|id| catalog.alloc(id)).is_some_and(|alloc| {
        caller.may(Ask::In { namespace: alloc.job_id().namespace(), capability: Capability::ReadJob })
    })
}

/// Streams the log of a node's agent or of this server.
pub(super) async fn monitor(State(member): Shared, options: Options, request: Request) -> Answer {
    if options.get("node_id").is_some_and(|id| !id.is_empty()) {
        return node(State(member), options, request).await;
    }
    check_server(&member, &options)?;
    http_util::monitor::monitor(options.get("log_level"), options.is_true("plain"))
}

/// Describes the machine of a node's agent or of this server.
pub(super) async fn host(State(member): Shared, options: Options, request: Request) -> Answer {
    if options.get("node_id").is_some_and(|id| !id.is_empty()) {
        return node(State(member), options, request).await;
    }
    check_server(&member, &options)?;
    let described = tokio::task::spawn_blocking(http_util::host::describe).await;
    let described = described.map_err(|error| HttpError::internal(error.to_string()))?;
    let answer = serde_json::json!({ "AgentID": member.id.to_string(), "HostData": described });
    Ok(json(&member, &options, Index::default(), &answer))
}

/// Refuses a request for another server.
fn check_server(member: &ServerState, options: &Options) -> Result<(), HttpError> {
    match options.get("server_id").unwrap_or_default() {
        "" => Ok(()),
        id if id == member.id.to_string() || id == member.name => Ok(()),
        "leader" if member.is_leader() => Ok(()),
        other => Err(HttpError::not_implemented(format!("server_id: ask server `{other}` itself, at its own address"))),
    }
}

/// The default node, if there is only one.
fn only_node(catalog: &Catalog) -> Result<NodeId, HttpError> {
    let mut nodes = catalog.nodes();
    match (nodes.next(), nodes.next()) {
        (Some(only), None) => Ok(only.id),
        _ => Err(HttpError::bad_request("node_id: say which node; `/v1/nodes` lists them")),
    }
}

/// The node named in the request's body, where Nomad's clients put it.
async fn named_in_body(member: &ServerState, request: Request) -> Result<(Option<String>, Request), HttpError> {
    let (head, body) = request.into_parts();
    let body = body::read(body, member.request_bytes_max).await?;
    let value: Value = serde_json::from_slice(&body).unwrap_or_default();
    let named = value["NodeID"].as_str().filter(|id| !id.is_empty()).map(str::to_owned);
    Ok((named, Request::from_parts(head, body.into())))
}

/// The node and the full id of an allocation.
async fn place_of(member: &ServerState, options: &Options, id: &str) -> Result<(NodeId, String), HttpError> {
    let catalog = options.settle(member, &[]).await?;
    let alloc = find_alloc(&catalog, id)?;
    Ok((alloc.node_id, alloc.id.to_string()))
}

/// Replaces the id prefix in a path by the full id. Everything else stays escaped as it was.
fn with_part(path: &str, at: usize, id: &str) -> String {
    let parts: Vec<&str> =
        path.split('/').enumerate().map(|(index, part)| if index == at { id } else { part }).collect();
    parts.join("/")
}

pub(super) async fn pass(member: &ServerState, node_id: NodeId, path: &str, mut request: Request) -> Answer {
    let offered = request.headers_mut().remove(header::SEC_WEBSOCKET_PROTOCOL);
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let target = PathAndQuery::try_from(format!("{path}{query}"));
    *request.uri_mut() = Uri::from(target.map_err(|error| HttpError::bad_request(error.to_string()))?);
    let mut response = http_util::forward(member.open_tunnel(node_id).await?, request).await?;
    // Agents know nothing of protocols, but browsers close a websocket that agrees to none of those that they offer.
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && let Some(protocol) = offered.and_then(|offered| first_of(&offered))
    {
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(response)
}

fn first_of(offered: &HeaderValue) -> Option<HeaderValue> {
    HeaderValue::from_str(offered.to_str().ok()?.split(',').next()?.trim()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::acl::Callers;
    use crate::state::fixtures::{alloc, node};
    use model::{CatalogImage, Job, TaskGroup};

    #[test]
    fn only_the_id_of_a_path_is_replaced() {
        assert_eq!(
            with_part("/v1/client/allocation/ab/check/a%20b/c", 4, "abcd"),
            "/v1/client/allocation/abcd/check/a%20b/c"
        );
        assert_eq!(with_part("/v1/client/fs/ls/ab", 5, "abcd"), "/v1/client/fs/ls/abcd");
    }

    #[test]
    fn who_may_not_read_a_job_does_not_see_what_it_uses() {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") });
        let allocs = vec![Arc::new(alloc(1, &job, &node(1)))];
        let id = allocs[0].id.to_string();
        let catalog = Catalog::from_image(CatalogImage { allocs, ..CatalogImage::default() });
        let everybody = Callers::new(false, None).find(&catalog, None).expect("anybody");
        assert!(may_see(&catalog, &everybody, &id) && !may_see(&catalog, &Caller::anonymous(), &id));
        assert!(!may_see(&Catalog::default(), &everybody, &id));
    }

    #[test]
    fn one_of_the_offered_protocols_is_agreed_to() {
        let first = |offered| first_of(&HeaderValue::from_static(offered));
        assert_eq!(first("meshctl, other"), Some(HeaderValue::from_static("meshctl")));
    }

    #[test]
    fn routes_show_allocation_ids_only_to_readers_of_the_namespace() {
        let report = |id| serde_json::json!({ "services": [{ "name": "web@prod", "backends": [{ "alloc_id": id }] }] });
        let everybody = Callers::new(false, None).find(&Catalog::default(), None).expect("anybody");
        for (caller, id) in [(&*everybody, "a1"), (&Caller::anonymous(), "")] {
            let mut shown = report("a1");
            hide_alloc_ids(&mut shown, caller);
            assert_eq!(shown, report(id));
        }
    }
}
