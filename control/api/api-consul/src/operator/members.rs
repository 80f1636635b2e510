//! The members of Consul's gossip pools, which do not exist here: the nodes stand for the LAN pool, and the servers of
//! all regions for the WAN pool.

use super::{OperatorRequest, consul_version, require_trusted_nodes};
use api_core::operator::raft;
use api_core::request::AppState;
use api_core::response::{ApiResult, HttpError, json_response};
use api_core::views::cluster::raft_stats;
use axum::extract::{Path, State};
use axum::response::IntoResponse;
use catalog::Catalog;
use cluster_state::{Command, Garbage, LeftNode, Retention, ServerRecord, Table};
use consul_api::AgentMember;
use futures::future::join_all;
use model::{Index, Node, NodeStatus};
use serde_json::json;
use server::{Mode, ServerState, clock};

pub(crate) async fn list(State(state): AppState, request: OperatorRequest) -> ApiResult {
    if request.options.get("segment").is_some_and(|segment| segment != "_all") && state.compatibility_mode() {
        return Err(HttpError::internal(
            "Network segments are not supported in this version of Consul; omit `segment`",
        ));
    }
    if request.options.is_set("wan") {
        return list_servers(&state, &request).await;
    }

    // As in Consul, this works without a leader.
    let has_leader = state.leader().is_some();
    let catalog =
        if has_leader { request.options.wait_for_tables(&state, &[Table::Nodes]).await? } else { state.snapshot() };

    // The nodes that have left are no longer in the table of nodes, and are listed after those that are.
    let is_wanted = |node: &Node| request.options.get("dc").is_none_or(|wanted| node.consul_datacenter() == wanted);
    let visible = catalog.nodes().iter_named().filter(|node| is_wanted(node) && request.can_read_node(&node.name));
    let mut members: Vec<_> = visible.map(|node| node_member(&state, &catalog, node)).collect();
    for node in catalog.nodes().left(clock::now()) {
        if request.options.get("dc").is_none_or(|wanted| node.datacenter == wanted) && request.can_read_node(&node.name)
        {
            members.push(left_member(&state, node));
        }
    }

    Ok(json_response(&state, &request.options, catalog.table_index(Table::Nodes), &members))
}

async fn list_servers(state: &ServerState, request: &OperatorRequest) -> ApiResult {
    let catalog = state.snapshot();
    let visible = catalog.cluster().servers().filter(|server| request.can_read_node(&server.name));
    let mut members = join_all(visible.map(|server| wan_member(state, server, &request.datacenter))).await;
    for route in state.regions().known() {
        let visible = route.region.servers.iter().filter(|server| request.can_read_node(&server.name));
        members.extend(visible.map(|server| remote_member(state, &route, server)));
    }
    Ok(json_response(state, &request.options, catalog.table_index(Table::Servers), &members))
}

/// What the servers contribute to `agent/self` of the node that asks.
pub(crate) async fn describe_caller(State(state): AppState, request: OperatorRequest) -> ApiResult {
    let node = request.node.ok_or_else(|| HttpError::not_found("the node has not registered yet"))?;
    let catalog = state.snapshot();
    let members = catalog.nodes().iter_named().count();
    let failed = catalog.nodes().iter_named().filter(|node| !node.status.is_reachable()).count();
    let server = server_of(&state, &catalog, &node);

    let mut stats = json!({
        "consul": {
            "known_servers": catalog.cluster().servers().count().to_string(),
            "known_datacenters": (catalog.regions().links().count() + 1).to_string(),
            "bootstrap": (server.is_some() && matches!(state.config().mode, Mode::Form { expect: 1, .. })).to_string(),
            "leader": server.is_some_and(|server| state.leader() == Some(server.id)).to_string(),
            "leader_addr": state.leader_address().map(|address| address.to_string()).unwrap_or_default(),
        },
        "serf_lan": {
            "members": members.to_string(),
            "failed": failed.to_string(),
            "left": catalog.nodes().left(clock::now()).count().to_string(),
            "encrypted": "true",
        },
    });

    // The request may have reached another server than the node's own.
    if server.is_some_and(|server| server.id == state.id()) {
        stats["raft"] = raft_stats(&state);
    } else if let Some(server) = server
        && let Some(hello) = state.membership().hello_of(server.id).await
    {
        let role = if state.leader().is_some_and(|leader| leader.0 == hello.id) { "Leader" } else { "Follower" };
        let mut raft = raft_stats(&state);
        raft["state"] = role.into();
        raft["applied_index"] = hello.applied.to_string().into();
        stats["raft"] = raft;
    }

    let reply = json!({ "Member": node_member(&state, &catalog, &node), "Stats": stats });
    Ok(json_response(&state, &request.options, Index::default(), &reply))
}

/// Removes the node that asks, whose agent is about to exit. A node that runs tasks stays, as these keep running.
pub(crate) async fn remove_caller(State(state): AppState, request: OperatorRequest) -> ApiResult {
    if let Some(node) = request.node.filter(|node| !node.runs_tasks()) {
        state.propose(Command::PurgeNode { node_id: node.id, evals: Vec::new() }).await?;
        list_as_left(&state, &node).await?;
    }
    Ok(().into_response())
}

/// Removes a failed node, and a failed server of the same name. As in Consul, live ones stay, and the node
/// is listed as a member that has left unless the request has `?prune`.
pub(crate) async fn force_leave(
    State(state): AppState,
    Path(name): Path<String>,
    request: OperatorRequest,
) -> ApiResult {
    require_trusted_nodes(&state)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();

    // Find what has this name. In the WAN pool, a server's name ends with its datacenter.
    let wan_name = name.strip_suffix(&format!(".{}", request.datacenter));
    let server =
        catalog.cluster().servers().find(|server| server.name == name || Some(server.name.as_str()) == wan_name);
    let node = catalog.nodes().named(&name);
    let has_left = catalog.nodes().left(clock::now()).any(|node| node.name == name);
    if server.is_none() && node.is_none() && !has_left {
        return Err(HttpError::internal(format!("agent: No node found with name '{name}'; see `consul members`")));
    }

    // Remove the server and the node, each only if it has failed.
    if let Some(server) = server {
        raft::remove_if_failed(&state, server).await?;
    }
    if let Some(node) = node.filter(|node| !matches!(node.status, NodeStatus::Ready | NodeStatus::Initializing)) {
        remove_failed_node(&state, node).await?;
        list_as_left(&state, node).await?;
    }

    // Pruning comes last, so that it also removes the record that was just written.
    if request.options.is_set("prune") {
        state.propose(Command::ForgetLeftNode { name }).await?;
    }
    Ok(().into_response())
}

async fn list_as_left(state: &ServerState, node: &Node) -> Result<(), HttpError> {
    state.propose(Command::RecordLeftNode(LeftNode::new(node, clock::now()))).await?;
    Ok(())
}

fn left_member(state: &ServerState, node: &LeftNode) -> AgentMember {
    let mut tags = AgentMember::tags(&node.datacenter, node.consul_id.clone(), 0, false);
    tags.insert("build".to_owned(), consul_version(state, "").to_owned());
    let member = AgentMember::new(node.name.clone(), node.address.to_string(), 0, tags, false);
    AgentMember { status: AgentMember::LEFT, ..member }
}

async fn remove_failed_node(state: &ServerState, node: &Node) -> Result<(), HttpError> {
    // Purging would remove a node whatever it runs. Garbage collection checks again whether the node can go.
    let command = if node.runs_tasks() {
        Command::CollectGarbage(Box::new(Garbage { nodes: vec![node.id], ..Garbage::none(Retention::NONE) }))
    } else {
        Command::PurgeNode { node_id: node.id, evals: Vec::new() }
    };
    state.propose(command).await?;

    // Garbage collection keeps a node without reporting an error, so look whether the node is gone.
    state.read_barrier().await?;
    match state.snapshot().nodes().get(node.id) {
        None => Ok(()),
        Some(_) => Err(HttpError::internal(format!(
            "failed to remove node `{}`: it may still run tasks; try again once it is down and its allocations \
             have been replaced",
            node.name
        ))),
    }
}

/// The server on a node's machine. Under Consul's name, both have the same name.
fn server_of<'a>(state: &ServerState, catalog: &'a Catalog, node: &Node) -> Option<&'a ServerRecord> {
    let is_here = |server: &&ServerRecord| server.rpc_address.ip() == node.address;
    let by_name = catalog.cluster().servers().find(|server| server.name == node.name);
    if state.compatibility_mode() {
        by_name
    } else {
        by_name.filter(is_here).or_else(|| catalog.cluster().servers().find(is_here))
    }
}

/// Clients compare a member's address and port with `/v1/status/leader`, to find out whether the leader is there.
fn node_member(state: &ServerState, catalog: &Catalog, node: &Node) -> AgentMember {
    let server = server_of(state, catalog, node);
    let port = server.map_or(0, |server| server.rpc_address.port());
    AgentMember::of_node(node, port, server.is_some() && state.compatibility_mode(), state.compatibility_mode())
}

/// As in Consul, the name ends with the datacenter.
async fn wan_member(state: &ServerState, server: &ServerRecord, datacenter: &str) -> AgentMember {
    let hello = state.membership().hello_of_any(server.id).await;
    let address = server.rpc_address;
    let is_alive = hello.is_some();
    let hello = hello.unwrap_or_default();
    let mut tags = AgentMember::tags(datacenter, server.id.to_string(), address.port(), true);
    let more = [
        ("build", consul_version(state, &hello.version).to_owned()),
        ("region", state.region().to_owned()),
        ("feature_level", hello.feature_level.to_string()),
    ];
    tags.extend(more.map(|(name, value)| (name.to_owned(), value)));
    AgentMember::new(format!("{}.{datacenter}", server.name), address.ip().to_string(), address.port(), tags, is_alive)
}

fn remote_member(state: &ServerState, route: &gossip::Route, server: &gossip::Server) -> AgentMember {
    let region = &route.region;
    let address = server.address;
    // The datacenter is unknown until the region's advertisement has been read.
    let datacenter = if server.datacenter.is_empty() { &region.name } else { &server.datacenter };
    let mut tags = AgentMember::tags(datacenter, format!("{}.{}", server.name, region.name), address.port(), true);
    tags.insert("build".to_owned(), consul_version(state, &region.version).to_owned());
    tags.insert("region".to_owned(), region.name.clone());
    let name = format!("{}.{datacenter}", server.name);
    AgentMember::new(name, address.ip().to_string(), address.port(), tags, route.is_alive(server))
}
