//! Node capacity and usage, revocation, and giving up on nodes after a recovery.

use acl::{Capability, Kind, Permission, Verb};
use api_core::lookup::find_node;
use api_core::node_client::{forward_to_node, read_report};
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, blocking_query, json_response};
use axum::extract::Request;
use axum::extract::{Path, State};
use axum::http::header;
use catalog::Catalog;
use cluster_state::Table;
use model::alloc::resources;
use model::{Node, NodeId, NodeResources};
use nomad_api::replies;
use serde_json::{Value, json};
use server::auth::acl::Caller;
use std::sync::Arc;

/// The capacity and usage of each node, compact enough for an overview of thousands of nodes.
pub(crate) async fn capacity_list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Nodes, Table::Allocs], |catalog| {
        let is_visible = |node: &&Arc<Node>| {
            options.may(Permission::Resource { kind: Kind::Node, name: &node.name, verb: Verb::Read })
        };
        Ok(catalog.nodes().iter().filter(is_visible).map(|node| node_capacity(catalog, node)).collect::<Vec<_>>())
    })
    .await
}

fn node_capacity(catalog: &Catalog, node: &Node) -> Value {
    let live = || catalog.allocs().of_node(node.id).filter(|alloc| alloc.is_live());
    let used = live().fold(NodeResources::default(), |used, alloc| used.plus(resources::demand_of(alloc)));
    json!({
        "ID": node.id.to_string(),
        "Name": node.name,
        "Datacenter": node.datacenter,
        "NodePool": node.pool,
        "NodeClass": node.class,
        "MeshStatus": node.status.as_str(),
        "Drain": node.drain.is_some(),
        "SchedulingEligibility": node.eligibility.as_str(),
        "Allocations": live().count(),
        "CpuShares": node.resources.cpu_mhz,
        "CpuSharesUsed": used.cpu_mhz,
        "MemoryMB": node.resources.memory_mb,
        "MemoryMBUsed": used.memory_mb,
    })
}

/// Revokes a node's certificate. A node that was already purged can be revoked by its full id.
pub(crate) async fn revoke(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let found = find_node(&state.snapshot(), &id).map(|node| node.id);
    let id = found.or_else(|missing| id.parse().map_err(|_| missing))?;
    server::nodes::status::revoke(state.replica(), id).await?;
    Ok(json_response(
        &state,
        &options,
        state.snapshot().table_index(Table::Nodes),
        &replies::NodeBarResponse { node_id: id.to_string() },
    ))
}

/// After recovery from a snapshot, stops waiting for the nodes that have not rejoined, so that their allocations are
/// rescheduled.
pub(crate) async fn give_up(State(state): AppState, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let given_up = server::nodes::status::give_up_awaited(state.replica(), |_| true).await?;
    let ids: Vec<String> = given_up.iter().map(NodeId::to_string).collect();
    Ok(json_response(
        &state,
        &options,
        state.snapshot().table_index(Table::Nodes),
        &replies::NodesGiveUpResponse { node_ids: ids },
    ))
}

/// The resource usage of a node and of its allocations that the caller may read, in one request.
pub(crate) async fn usage(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    mut request: Request,
) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let node_id = find_node(&catalog, &id)?.id;

    // The response is parsed here, so it must not be compressed.
    request.headers_mut().remove(header::ACCEPT_ENCODING);
    let response = forward_to_node(&state, node_id, "/v1/client/usage", request).await?;
    if !response.status().is_success() {
        return Ok(response);
    }

    // The node reports all of its allocations, so those that the caller may not read are removed here.
    let mut usage = read_report(response).await?;
    if let Some(allocations) = usage["Allocations"].as_object_mut() {
        allocations.retain(|id, _| can_read_alloc(&catalog, &options.caller, id));
    }
    Ok(json_response(&state, &options, catalog.index(), &usage))
}

/// Allocations that the servers have already garbage collected are hidden from all callers.
fn can_read_alloc(catalog: &Catalog, caller: &Caller, alloc: &str) -> bool {
    alloc.parse().ok().and_then(|id| catalog.allocs().get(id)).is_some_and(|alloc| {
        caller.may(Permission::Namespace { namespace: alloc.job_id().namespace(), capability: Capability::ReadJob })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::{Allocation, ClientStatus, ExecConfig, Job, Task, TaskDriver, TaskGroup};
    use server::state::fixtures::{alloc, job_record, node};

    #[test]
    fn used_capacity_counts_only_live_allocations() {
        let task = Task::named("t", TaskDriver::Exec(ExecConfig::default()));
        let groups = vec![TaskGroup { tasks: vec![task], ..TaskGroup::named("g") }];
        let job = Arc::new(Job { groups, ..Job::named("web") });
        let node = node(1);
        let ended = Allocation { client: ClientStatus::Complete, ..alloc(2, &job, &node) };
        let catalog = Catalog::from_image(CatalogImage {
            nodes: vec![Arc::new(node.clone())],
            jobs: vec![Arc::new(job_record(vec![Arc::clone(&job)]))],
            allocs: vec![Arc::new(alloc(1, &job, &node)), Arc::new(ended)],
            ..CatalogImage::default()
        });
        let summary = node_capacity(&catalog, &node);
        let values = ["Allocations", "CpuShares", "CpuSharesUsed", "MemoryMBUsed"].map(|name| summary[name].as_u64());
        let one = resources::demand(&job.groups[0]);
        assert_eq!(values, [1, 4000, one.cpu_mhz, one.memory_mb].map(Some));
    }

    #[test]
    fn usage_is_visible_only_to_readers_of_the_job() {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") });
        let allocs = vec![Arc::new(alloc(1, &job, &node(1)))];
        let id = allocs[0].id.to_string();
        let catalog = Catalog::from_image(CatalogImage { allocs, ..CatalogImage::default() });
        let unrestricted = Caller::unrestricted();
        assert!(can_read_alloc(&catalog, &unrestricted, &id) && !can_read_alloc(&catalog, &Caller::anonymous(), &id));
        assert!(!can_read_alloc(&Catalog::default(), &unrestricted, &id));
    }
}
