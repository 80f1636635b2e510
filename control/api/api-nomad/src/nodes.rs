//! Nodes: list, read, drain, eligibility, evaluate and purge.

use crate::allocations::AllocViews;
use crate::errors::{invalid, or_none, refused, rejected};
use acl::{Capability, Kind, Permission, Verb};
use api_core::lookup::find_node;
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::{QueryOptions, max_index};
use api_core::response::{
    ApiResult, HttpError, WithQueryMeta, apply_filter, blocking_query, blocking_query_on, blocking_query_record,
    json_response,
};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, Evaluation, Garbage, Retention, Table};
use http_util::Filter;
use model::{Allocation, Drain, Eligibility, Index, Node, NodeId, Timestamp};
use serde_json::json;
use server::ServerState;
use server::clock;
use server::state::evals;
use server::state::watch::Topic;
use std::sync::Arc;
use std::time::Duration;

pub(crate) async fn list(State(state): AppState, mut options: QueryOptions) -> ApiResult {
    // Take the filter, so that it is applied to whole nodes and not to the rendered stubs.
    let filter = options.filter.take();
    blocking_query(&state, &options, &[Table::Nodes], |catalog| {
        let nodes = catalog.nodes().iter().filter(|node| options.matches_prefix(&node.id.to_string()));
        node_stubs(catalog, &options, filter.as_ref(), nodes)
    })
    .await
}

/// List stubs of the nodes that the caller may read. As in Nomad, a filter applies to all fields of a node.
pub(crate) fn node_stubs<'a>(
    catalog: &Catalog,
    options: &QueryOptions,
    filter: Option<&Filter>,
    nodes: impl Iterator<Item = &'a Arc<Node>>,
) -> Result<Vec<nomad_api::NodeListStub>, HttpError> {
    let is_visible = |node: &&Arc<Node>| {
        node.runs_tasks() && options.may(Permission::Resource { kind: Kind::Node, name: &node.name, verb: Verb::Read })
    };
    let nodes =
        apply_filter(filter, nodes.filter(is_visible), |node| to_node(catalog, node, options.compatibility_mode))?;
    Ok(nodes.into_iter().map(|node| node_stub(catalog, options, node)).collect())
}

fn node_stub(catalog: &Catalog, options: &QueryOptions, node: &Node) -> nomad_api::NodeListStub {
    let mut stub = nomad_api::NodeListStub::from(node).with_reason(catalog.nodes().status_reason(node.id));
    if options.compatibility_mode {
        stub.describe_as_nomad(node);
    }
    let stub = if options.is_true("resources") { stub.with_resources(node) } else { stub };
    if options.is_true("os") { stub.with_os(node) } else { stub }
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query_record(&state, &options, &id, find_client, |catalog, node| {
        to_node(catalog, node, options.compatibility_mode)
    })
    .await
}

pub(crate) fn to_node(catalog: &Catalog, node: &Node, is_compatible: bool) -> nomad_api::Node {
    let mut converted = nomad_api::Node::from(node).with_reason(catalog.nodes().status_reason(node.id));
    if is_compatible {
        converted.describe_as_nomad();
    }
    converted
}

pub(crate) async fn allocations(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    // With only a prefix of the id, wait for the whole table.
    let topic = id.parse().map_or(Topic::Table(Table::Allocs), |id| Topic::AllocsOf(NodeId(id)));
    // The index covers removals too, because an allocation that is gone has no index that could rise.
    let index = |catalog: &Catalog| {
        let Ok(node) = find_node(catalog, &id) else { return max_index(catalog, &[Table::Allocs]) };
        let allocs = catalog.allocs().of_node(node.id).map(|alloc| alloc.modified_at_index);
        allocs.fold(node.created_at_index.max(catalog.removals().of_node(node.id)), Index::max)
    };

    blocking_query_on(&state, &options, vec![topic], index, |catalog| {
        let may_read = |alloc: &&Arc<Allocation>| {
            options
                .may(Permission::Namespace { namespace: alloc.job_id().namespace(), capability: Capability::ReadJob })
        };
        let node = or_none(&options, find_node(catalog, &id))?;
        let allocs = node.into_iter().flat_map(|node| catalog.allocs().of_node(node.id)).filter(may_read);
        let views = AllocViews::new(catalog, options.compatibility_mode);
        Ok(allocs.map(|alloc| views.full(alloc)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn drain(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::NodeDrainRequest = read_body(&body)?;
    let drain = request.drain_spec.map(|spec| to_drain(&spec, clock::now()));
    // `MarkEligible` applies only when a drain is canceled. A draining node is always ineligible.
    let eligible = drain.is_none() && request.mark_eligible;
    let trigger = if drain.is_some() { EvalTrigger::NodeDrain } else { EvalTrigger::NodeUpdate };
    let eligibility = if eligible { Eligibility::Eligible } else { Eligibility::Ineligible };
    let meta = request.meta.unwrap_or_default();
    let command = |node_id, evals| Command::SetNodeDrain { node_id, drain, eligibility, meta, evals };
    change_node(&state, &options, &id, trigger, command).await
}

fn to_drain(spec: &nomad_api::DrainSpec, now: Timestamp) -> Drain {
    let deadline = match spec.deadline {
        0 => Timestamp::NEVER,
        // A negative length forces the drain: its deadline is now.
        length => now.plus(u64::try_from(length).map_or(Duration::ZERO, Duration::from_nanos)),
    };
    Drain { started_at: now, deadline, ignore_system: spec.ignore_system_jobs }
}

pub(crate) async fn eligibility(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::NodeEligibilityRequest = read_body(&body)?;
    let eligibility = match request.eligibility.as_str() {
        "eligible" => Eligibility::Eligible,
        "ineligible" => Eligibility::Ineligible,
        other => {
            let text = format!("invalid scheduling eligibility {other:?}: expected eligible or ineligible");
            return Err(invalid(&options, text));
        }
    };
    let command = |node_id, evals| Command::SetNodeEligibility { node_id, eligibility, evals };
    change_node(&state, &options, &id, EvalTrigger::NodeUpdate, command).await
}

/// Evaluates all jobs with allocations on the node.
pub(crate) async fn evaluate(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    change_node(&state, &options, &id, EvalTrigger::NodeUpdate, |_, evals| Command::UpsertEvals(evals)).await
}

/// Removes a node that is down and empty, or in compatibility mode any node. If its agent runs, it registers again.
pub(crate) async fn purge(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    if options.compatibility_mode {
        let command = |node_id, evals| Command::PurgeNode { node_id, evals };
        return change_node(&state, &options, &id, EvalTrigger::NodeUpdate, command).await;
    }

    // Offer the node to garbage collection, which removes it only if it is down and empty.
    state.read_barrier().await?;
    let id = find_node(&state.snapshot(), &id)?.id;
    let garbage = Garbage { nodes: vec![id], ..Garbage::none(Retention::NONE) };
    let index = state.propose(Command::CollectGarbage(Box::new(garbage))).await?.index;

    // The command succeeds even if it has left the node in place, so look at the result.
    state.read_barrier().await?;
    if let Some(node) = state.snapshot().nodes().get(id) {
        let text = format!(
            "cannot purge node: it is {} or still has allocations; only a node that is down and empty can be \
             purged",
            node.status.as_str()
        );
        return Err(HttpError::bad_request(text));
    }
    Ok(json_response(&state, &options, index, &json!({ "EvalIDs": [], "NodeModifyIndex": index.0, "Index": index.0 })))
}

async fn change_node(
    state: &ServerState,
    options: &QueryOptions,
    id: &str,
    trigger: EvalTrigger,
    command: impl FnOnce(NodeId, Vec<Evaluation>) -> Command,
) -> ApiResult {
    state.read_barrier().await?;
    let (command, eval_ids) = {
        let catalog = state.snapshot();
        let node = find_node(&catalog, id).map_err(|error| rejected(options, error))?;
        let evals = evals::for_node(&catalog, node.id, trigger);
        let eval_ids: Vec<String> = evals.iter().map(|eval| eval.id.to_string()).collect();
        (command(node.id, evals), eval_ids)
    };
    let index = state.propose(command).await.map_err(|error| refused(options, error))?.index;
    let response = json!({ "EvalIDs": eval_ids, "EvalCreateIndex": index.0, "NodeModifyIndex": index.0 });
    Ok(json_response(state, options, index, &WithQueryMeta::new(state, options, index, response)))
}

/// [`find_node`] among the nodes that run tasks, which are Nomad's clients.
pub(crate) fn find_client<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Node>, HttpError> {
    let node = find_node(catalog, id)?;
    if node.runs_tasks() { Ok(node) } else { Err(HttpError::not_found("node not found: it serves only Consul's API")) }
}
