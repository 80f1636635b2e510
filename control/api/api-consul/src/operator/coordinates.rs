//! Network coordinates. Only the leader has those of nodes, so other servers ask it.

use super::{OperatorRequest, require_trusted_nodes};
use acl::{Kind, Permission, Verb};
use api_core::operator::forwarding;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::Json;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request, State};
use axum::response::IntoResponse;
use cluster_state::{ServerRecord, Table};
use futures::future::join_all;
use http_util::read_body;
use model::Index;
use serde::{Deserialize, Serialize};
use serde_json::json;
use server::ServerState;
use server::nodes::coordinates::Coordinate;
use std::collections::BTreeMap;
use std::time::Instant;

/// Where the leader answers other servers.
pub(crate) const LEADER_PATH: &str = "/v1/internal/coordinates";
const REPLY_BYTES_MAX: usize = 64 << 20;

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Entry {
    node: String,
    segment: String,
    coord: Coordinate,
}

/// What a server asks of the leader.
#[derive(Serialize, Deserialize)]
enum Query {
    All,
    Node(String),
    Update(String, Coordinate),
}

pub(crate) async fn nodes(State(state): AppState, request: OperatorRequest) -> ApiResult {
    let (index, entries) = read(&state, &request, Query::All).await?;
    Ok(json_response(&state, &request.options, index, &entries))
}

pub(crate) async fn node(State(state): AppState, Path(name): Path<String>, request: OperatorRequest) -> ApiResult {
    let (index, entries) = read(&state, &request, Query::Node(name.clone())).await?;
    if entries.is_empty() {
        return Err(HttpError::not_found(format!("node `{name}` has no coordinate; check that its agent is running")));
    }
    Ok(json_response(&state, &request.options, index, &entries))
}

pub(crate) async fn update(State(state): AppState, request: OperatorRequest, body: RequestBody) -> ApiResult {
    require_trusted_nodes(&state)?;
    let invalid = |error: HttpError| HttpError::bad_request(format!("Request decode failed: {}", error.text()));
    let Entry { node, coord, .. } = read_body(&body).map_err(invalid)?;
    if !coord.is_compatible() {
        return Err(HttpError::internal("incompatible coordinate: `Vec` must have 8 dimensions"));
    }

    request.options.require(Permission::Resource { kind: Kind::Node, name: &node, verb: Verb::Write })?;
    ask_leader(&state, Query::Update(node, coord)).await?;
    Ok(().into_response())
}

/// The servers, at their distances from this one.
pub(crate) async fn datacenters(State(state): AppState, request: OperatorRequest) -> ApiResult {
    let servers: Vec<ServerRecord> = state.snapshot().cluster().servers().cloned().collect();
    let entries: Vec<Entry> =
        join_all(servers.into_iter().map(|server| locate(&state, server))).await.into_iter().flatten().collect();
    let reply = json!([{ "Datacenter": request.datacenter, "AreaID": "wan", "Coordinates": entries }]);
    Ok(json_response(&state, &request.options, Index::default(), &reply))
}

async fn locate(state: &ServerState, server: ServerRecord) -> Option<Entry> {
    let began = Instant::now();
    state.membership().hello_of_any(server.id).await?;
    Some(Entry { node: server.name, segment: String::new(), coord: Coordinate::at_distance(began.elapsed()) })
}

/// Serves [`LEADER_PATH`].
pub(crate) async fn answer_server(State(state): AppState, body: RequestBody) -> ApiResult {
    Ok(Json(answer(&state, read_body(&body)?).await).into_response())
}

async fn read(state: &ServerState, request: &OperatorRequest, query: Query) -> Result<(Index, Vec<Entry>), HttpError> {
    let index = request.options.wait_for_tables(state, &[Table::Nodes]).await?.table_index(Table::Nodes);
    // All nodes are in the default segment.
    let found =
        if request.options.get("segment").is_some() { BTreeMap::new() } else { ask_leader(state, query).await? };
    let visible = found.into_iter().filter(|(name, _)| request.can_read_node(name));
    Ok((index, visible.map(|(node, coord)| Entry { node, segment: String::new(), coord }).collect()))
}

async fn ask_leader(state: &ServerState, query: Query) -> Result<BTreeMap<String, Coordinate>, HttpError> {
    let leader = forwarding::leader(state).await?;
    if leader == state.id() {
        return Ok(answer(state, query).await);
    }

    let failed = |error: &dyn std::fmt::Display| HttpError::internal(format!("failed to ask the leader: {error}"));
    let request =
        Request::post(LEADER_PATH).body(Body::from(json!(query).to_string())).map_err(|error| failed(&error))?;
    let body = forwarding::to_server(state, leader, request).await?.into_body();
    let body = to_bytes(body, REPLY_BYTES_MAX).await.map_err(|error| failed(&error))?;
    serde_json::from_slice(&body).map_err(|error| failed(&error))
}

async fn answer(state: &ServerState, query: Query) -> BTreeMap<String, Coordinate> {
    let coordinates = state.coordinates();
    let catalog = state.snapshot();
    match query {
        Query::All => coordinates.list(&catalog, |_| true).await,
        Query::Node(wanted) => coordinates.list(&catalog, |name| name == wanted).await,
        Query::Update(node, coordinate) => {
            coordinates.report(&catalog, node, coordinate);
            BTreeMap::new()
        }
    }
}
