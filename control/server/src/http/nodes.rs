//! Nodes: list and read, and the operator's actions drain, eligibility, purge and bar.

use super::allocs::whole;
use super::answer::{Answer, HttpError, json, matching, newest, show, show_by, show_row};
use super::body::Whole;
use super::options::Options;
use super::prefix;
use crate::clock;
use crate::raft::replica::ServerState;
use crate::state::evals;
use crate::state::watch::Topic;
use acl::{Ask, Capability, Kind, Verb};
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::{Filter, read_body};
use model::{
    Allocation, Command, Drain, Eligibility, EvalTrigger, Evaluation, Garbage, Index, Node, NodeId, NodeResources,
    Retention, Table, Timestamp, scheduling::capacity,
};
use serde_json::{Value, json as json_value};
use std::sync::Arc;
use std::time::Duration;

type Shared = State<Arc<ServerState>>;

pub(super) async fn list(State(member): Shared, mut options: Options) -> Answer {
    let filter = options.filter.take();
    show(&member, &options, &[Table::Nodes], |catalog| {
        let nodes = catalog.nodes().filter(|node| options.admits(&node.id.to_string()));
        node_stubs(catalog, &options, filter.as_ref(), nodes)
    })
    .await
}

/// The nodes that the caller may see, as shown in lists. As in Nomad, a filter applies to all fields of a node.
pub(super) fn node_stubs<'a>(
    catalog: &Catalog,
    options: &Options,
    filter: Option<&Filter>,
    nodes: impl Iterator<Item = &'a Arc<Node>>,
) -> Result<Vec<nomad_api::NodeListStub>, HttpError> {
    let may_see = |node: &&Arc<Node>| options.may(Ask::Thing { kind: Kind::Node, name: &node.name, verb: Verb::Read });
    let stub = |node: &Arc<Node>| {
        let stub = nomad_api::NodeListStub::from(node.as_ref()).described(catalog.node_reason(node.id));
        let stub = if options.is_true("resources") { stub.with_resources(node) } else { stub };
        if options.is_true("os") { stub.with_os(node) } else { stub }
    };
    Ok(matching(filter, nodes.filter(may_see), |node| whole_node(catalog, node))?.into_iter().map(stub).collect())
}

pub(super) async fn read(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show_row(&member, &options, &id, find_node, whole_node).await
}

/// What each node has for allocations, and how much of it they take: little enough for overviews of thousands of nodes.
pub(super) async fn room(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Nodes, Table::Allocs], |catalog| {
        let may_see =
            |node: &&Arc<Node>| options.may(Ask::Thing { kind: Kind::Node, name: &node.name, verb: Verb::Read });
        Ok(catalog.nodes().filter(may_see).map(|node| room_of(catalog, node)).collect::<Vec<_>>())
    })
    .await
}

fn room_of(catalog: &Catalog, node: &Node) -> Value {
    let live = || catalog.allocs_of_node(node.id).filter(|alloc| alloc.is_live());
    let used = live().fold(NodeResources::default(), |used, alloc| used.plus(capacity::demand_of(alloc)));
    json_value!({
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

fn whole_node(catalog: &Catalog, node: &Node) -> nomad_api::Node {
    nomad_api::Node::from(node).described(catalog.node_reason(node.id))
}

pub(super) async fn allocations(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    let topic = id.parse().map_or(Topic::Table(Table::Allocs), |id| Topic::AllocsOf(NodeId(id)));
    let index = |catalog: &Catalog| {
        let Ok(node) = find_node(catalog, &id) else { return newest(catalog, &[Table::Allocs]) };
        let allocs = catalog.allocs_of_node(node.id).map(|alloc| alloc.modified_at_index);
        allocs.fold(node.created_at_index.max(catalog.removed_from_node(node.id)), Index::max)
    };
    show_by(&member, &options, vec![topic], index, |catalog| {
        let may_read = |alloc: &&Arc<Allocation>| {
            options.may(Ask::In { namespace: alloc.job_id().namespace(), capability: Capability::ReadJob })
        };
        let allocs = catalog.allocs_of_node(find_node(catalog, &id)?.id).filter(may_read);
        Ok(allocs.map(|alloc| whole(catalog, alloc)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn drain(State(member): Shared, Path(id): Path<String>, options: Options, body: Whole) -> Answer {
    let request: nomad_api::NodeDrainRequest = read_body(&body)?;
    let drain = request.drain_spec.map(|spec| drain_of(&spec, clock::now()));
    let eligible = drain.is_none() && request.mark_eligible;
    let eligibility = if eligible { Eligibility::Eligible } else { Eligibility::Ineligible };
    let meta = request.meta.unwrap_or_default();
    let command = |node_id, evals| Command::SetNodeDrain { node_id, drain, eligibility, meta, evals };
    change_node(&member, &options, &id, command).await
}

fn drain_of(spec: &nomad_api::DrainSpec, now: Timestamp) -> Drain {
    let deadline = match spec.deadline {
        0 => Timestamp::NEVER,
        length => now.plus(u64::try_from(length).map_or(Duration::ZERO, Duration::from_nanos)),
    };
    Drain { started_at: now, deadline, ignore_system: spec.ignore_system_jobs }
}

pub(super) async fn eligibility(
    State(member): Shared,
    Path(id): Path<String>,
    options: Options,
    body: Whole,
) -> Answer {
    let request: nomad_api::NodeEligibilityRequest = read_body(&body)?;
    let eligibility = match request.eligibility.as_str() {
        "eligible" => Eligibility::Eligible,
        "ineligible" => Eligibility::Ineligible,
        other => return Err(HttpError::bad_request(format!("invalid scheduling eligibility {other:?}"))),
    };
    change_node(&member, &options, &id, |node_id, evals| Command::SetNodeEligibility { node_id, eligibility, evals })
        .await
}

/// Evaluates all jobs with allocations on the node.
pub(super) async fn evaluate(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    change_node(&member, &options, &id, |_, evals| Command::UpsertEvals(evals)).await
}

/// Removes a node that is down and empty. If it returns, it registers again.
pub(super) async fn purge(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    member.read_barrier().await?;
    let id = find_node(&member.snapshot(), &id)?.id;
    let garbage = Garbage { nodes: vec![id], ..Garbage::none(Retention::NONE) };
    let index = member.propose(Command::CollectGarbage(Box::new(garbage))).await?.index;
    member.read_barrier().await?;
    if let Some(node) = member.snapshot().node(id) {
        let text = format!(
            "the node is {} or something still runs on it: only one that is down and empty can be purged",
            node.status.as_str()
        );
        return Err(HttpError::bad_request(text));
    }
    Ok(json(&member, &options, index, &json_value!({ "EvalIDs": [], "NodeModifyIndex": index.0, "Index": index.0 })))
}

/// Bars a node, which invalidates its certificate. A node that was already removed can be barred by
/// its full id.
pub(super) async fn bar(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    member.read_barrier().await?;
    let known = find_node(&member.snapshot(), &id).map(|node| node.id);
    let id = known.or_else(|missing| id.parse().map_err(|_| missing))?;
    crate::auth::revocation::revoke(&member, id).await?;
    Ok(json(&member, &options, member.snapshot().table_index(Table::Nodes), &json_value!({ "NodeID": id.to_string() })))
}

/// Replaces the work of all nodes of a lost cluster that have not joined this one.
pub(super) async fn give_up(State(member): Shared, options: Options) -> Answer {
    member.read_barrier().await?;
    let given_up = crate::nodes::status::give_up_awaited(&member, |_| true).await?;
    let ids: Vec<String> = given_up.iter().map(NodeId::to_string).collect();
    Ok(json(&member, &options, member.snapshot().table_index(Table::Nodes), &json_value!({ "NodeIDs": ids })))
}

async fn change_node(
    member: &ServerState,
    options: &Options,
    id: &str,
    command: impl FnOnce(NodeId, Vec<Evaluation>) -> Command,
) -> Answer {
    member.read_barrier().await?;
    let (command, eval_ids) = {
        let catalog = member.snapshot();
        let node = find_node(&catalog, id)?;
        let evals = evals::for_node(&catalog, node.id, EvalTrigger::NodeDrain);
        let eval_ids: Vec<String> = evals.iter().map(|eval| eval.id.to_string()).collect();
        (command(node.id, evals), eval_ids)
    };
    let index = member.propose(command).await?.index;
    let answer =
        json_value!({ "EvalIDs": eval_ids, "EvalCreateIndex": index.0, "NodeModifyIndex": index.0, "Index": index.0 });
    Ok(json(member, options, index, &answer))
}

pub(super) fn find_node<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Node>, HttpError> {
    prefix::find(id, "node", |id| catalog.node(NodeId(id)), catalog.nodes(), |node| node.id.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{alloc, job_record, node};
    use model::{CatalogImage, ClientStatus, ExecConfig, Job, Task, TaskDriver, TaskGroup};

    #[test]
    fn a_node_has_no_room_for_what_still_runs_there() {
        let task = Task::named("t", TaskDriver::Exec(ExecConfig::default()));
        let groups = vec![TaskGroup { tasks: vec![task], ..TaskGroup::named("g") }];
        let (job, node) = (Arc::new(Job { groups, ..Job::named("web") }), node(1));
        let ended = Allocation { client: ClientStatus::Complete, ..alloc(2, &job, &node) };
        let catalog = Catalog::from_image(CatalogImage {
            nodes: vec![Arc::new(node.clone())],
            jobs: vec![Arc::new(job_record(vec![Arc::clone(&job)]))],
            allocs: vec![Arc::new(alloc(1, &job, &node)), Arc::new(ended)],
            ..CatalogImage::default()
        });
        let room = room_of(&catalog, &node);
        let figures = ["Allocations", "CpuShares", "CpuSharesUsed", "MemoryMBUsed"].map(|name| room[name].as_u64());
        let one = capacity::demand(&job.groups[0]);
        assert_eq!(figures, [1, 4000, one.cpu_mhz, one.memory_mb].map(Some));
    }
}
