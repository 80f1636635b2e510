//! Drains that a node starts itself before its machine goes away. A node can only shorten an operator's drain, and
//! becomes eligible again only if its own drain made it ineligible.

use cluster_state::{Command, DynamicVolume, EvalTrigger};
use model::{Drain, Eligibility, Node, NodeId, Timestamp};
use server_core::clock;
use server_core::raft::Replica;
use server_core::state::evals;
use server_storage::volume_moves::TERMINATION_KEY;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use wire::pb;

/// The key in a drain's metadata under which it has the agent's id for it.
const ID: &str = "self_drain_id";
const MESSAGE_CHARS_MAX: usize = 200;
const NAMES_MAX: usize = 10;
/// Agents repeat their request with the time that is left, so the deadline varies by the delays of the network.
const DEADLINE_SLACK: Duration = Duration::from_secs(2);

pub(crate) async fn drain(
    replica: &Replica,
    node_id: NodeId,
    request: pb::SelfDrainRequest,
) -> Result<pb::SelfDrainReply, Status> {
    replica.read_barrier().await?;
    let catalog = replica.snapshot();
    let now = clock::now();
    let Some(node) = catalog.nodes().get(node_id) else { return Ok(pb::SelfDrainReply { remaining_allocs: 0 }) };

    let deadline = request.deadline_ms.map_or(Timestamp::NEVER, |ms| now.plus(Duration::from_millis(ms)));
    let wanted = Drain { started_at: now, deadline, ignore_system: request.ignore_system_jobs };
    let remaining = |catalog: &catalog::Catalog| {
        // Until the deadline, other nodes may still be fetching the disks of allocations that have ended.
        let is_in_time = deadline == Timestamp::NEVER || now < deadline;
        let allocs = catalog.allocs().of_node(node_id);
        allocs
            .filter(|alloc| {
                (alloc.is_live() && wanted.moves(alloc)) || (is_in_time && catalog.has_disk_to_migrate(alloc))
            })
            .count() as u64
    };

    // Agents repeat their request, so a command is proposed only if it changes the drain.
    let is_marked = node.last_drain.as_ref().is_some_and(|drain| drain.meta.contains_key(TERMINATION_KEY));
    let has_volumes = catalog.volumes().host_volumes_on(node_id).next().is_some();
    let to_mark = (request.is_termination && has_volumes && !is_marked).then(|| node.drain.unwrap_or(wanted));
    if let Some(drain) = next_drain(node, wanted, remaining(&catalog)).or(to_mark) {
        tracing::info!(node = node.name, "node started a self-drain");
        let evals = evals::for_node(&catalog, node_id, EvalTrigger::NodeDrain);
        let drain = Some(drain);
        let eligibility = Eligibility::Ineligible;
        let mut meta = meta(node, &request);
        if request.is_termination && (node.drain.is_none() || to_mark.is_some()) {
            let of_active = node.last_drain.iter().filter(|_| node.drain.is_some());
            meta.extend(of_active.flat_map(|drain| drain.meta.clone()));
            meta.insert(TERMINATION_KEY.to_owned(), "true".to_owned());
        }
        replica
            .propose(Command::SetNodeDrain { node_id, drain, eligibility, meta, evals })
            .await
            .map_err(unavailable)?;
    }

    // Counted again, because the node got allocations until it was ineligible.
    Ok(pb::SelfDrainReply { remaining_allocs: remaining(&replica.snapshot()) })
}

/// The volumes that would be lost with the node's machine.
pub(crate) async fn only_copies(replica: &Replica, node_id: NodeId) -> Result<pb::OnlyCopiesReply, Status> {
    replica.read_barrier().await?;
    let catalog = replica.snapshot();
    let is_shared = |name: &str| {
        let share = catalog.nodes().get(node_id).and_then(|own| own.share_of(name));
        share.is_some() && catalog.nodes().iter().any(|other| other.id != node_id && other.share_of(name) == share)
    };
    // A volume that has just moved is safe only once its new node has taken it into service.
    let is_leaving = |volume: &&Arc<DynamicVolume>| {
        volume.relocation.current.is_some() && volume.relocation.old_copies.iter().any(|copy| copy.node_id == node_id)
    };
    let dynamic = catalog.volumes().host_volumes().filter(|volume| volume.node_id == node_id || is_leaving(volume));
    let claims =
        catalog.volumes().sticky_claims().filter(|claim| claim.node_id == node_id && claim.volume_id.is_none());
    let names: BTreeSet<&String> =
        dynamic.map(|volume| &volume.spec.name).chain(claims.map(|claim| &claim.volume)).collect();
    let volumes = names.into_iter().filter(|name| !is_shared(name)).take(NAMES_MAX).cloned().collect();
    Ok(pb::OnlyCopiesReply { volumes })
}

pub(crate) async fn end(replica: &Replica, node_id: NodeId, id: u64) -> Result<(), Status> {
    replica.read_barrier().await?;
    let catalog = replica.snapshot();
    if !catalog.nodes().get(node_id).is_some_and(|node| node.eligibility == Eligibility::Ineligible && is_own(node, id))
    {
        return Ok(());
    }

    let evals = evals::for_node(&catalog, node_id, EvalTrigger::NodeDrain);
    let eligibility = Eligibility::Eligible;
    let meta = BTreeMap::new();
    let command = Command::SetNodeDrain { node_id, drain: None, eligibility, meta, evals };
    replica.propose(command).await.map(drop).map_err(unavailable)
}

/// The drain to set, if the node's state does not satisfy the request yet.
fn next_drain(node: &Node, wanted: Drain, remaining_allocs: u64) -> Option<Drain> {
    let Some(active) = node.drain else {
        // A node that is ineligible and empty is drained already, so a repeated request starts no second drain.
        return (node.eligibility == Eligibility::Eligible || remaining_allocs > 0).then_some(wanted);
    };

    // An active drain may get an earlier deadline, or come to include system jobs, but never the opposite.
    let is_sooner = wanted.deadline != Timestamp::NEVER
        && (active.deadline == Timestamp::NEVER || wanted.deadline.plus(DEADLINE_SLACK) < active.deadline);
    let next = Drain {
        started_at: active.started_at,
        deadline: if is_sooner { wanted.deadline } else { active.deadline },
        ignore_system: active.ignore_system && wanted.ignore_system,
    };
    (next != active).then_some(next)
}

fn meta(node: &Node, request: &pb::SelfDrainRequest) -> BTreeMap<String, String> {
    if node.drain.is_some() {
        // The active drain keeps its own.
        return BTreeMap::new();
    }

    let mut meta = BTreeMap::from([("message".to_owned(), request.message.chars().take(MESSAGE_CHARS_MAX).collect())]);
    // The id lets `end` make the node eligible again, so it is left out if an operator has made the node ineligible.
    if node.eligibility == Eligibility::Eligible || is_own(node, request.id) {
        meta.insert(ID.to_owned(), request.id.to_string());
    }
    meta
}

fn is_own(node: &Node, id: u64) -> bool {
    node.last_drain.as_ref().is_some_and(|drain| drain.meta.get(ID) == Some(&id.to_string()))
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use server_core::state::fixtures::node;

    fn until(seconds: u64) -> Drain {
        Drain { started_at: Timestamp(1), deadline: Timestamp::from_secs(seconds), ignore_system: false }
    }

    #[test]
    fn a_node_can_only_hasten_an_active_drain() {
        let draining = |drain| Node { drain: Some(drain), eligibility: Eligibility::Ineligible, ..node(1) };
        assert_eq!(next_drain(&draining(until(100)), until(50), 1), Some(until(50)));
        assert_eq!(next_drain(&draining(until(0)), until(50), 1), Some(until(50)), "0 means unlimited");
        for later in [until(99), until(200), until(0), Drain { ignore_system: true, ..until(100) }] {
            assert_eq!(next_drain(&draining(until(100)), later, 1), None, "{later:?}");
        }
    }

    #[test]
    fn a_repeated_request_starts_no_second_drain() {
        let drained = Node { eligibility: Eligibility::Ineligible, ..node(1) };
        assert_eq!(next_drain(&node(1), until(50), 0), Some(until(50)));
        assert_eq!(next_drain(&drained, until(50), 0), None);
        assert_eq!(next_drain(&drained, until(50), 1), Some(until(50)));
    }

    #[test]
    fn a_node_that_an_operator_made_ineligible_stays_so() {
        let request = pb::SelfDrainRequest { id: 7, ..Default::default() };
        assert_eq!(meta(&node(1), &request)[ID], "7");
        assert!(!meta(&Node { eligibility: Eligibility::Ineligible, ..node(1) }, &request).contains_key(ID));
    }
}
