//! The leader's duty that has nodes prepare replacements, and records the results. A new leader asks again.

use super::tunnels::Tunnels;
use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, Evaluation};
use model::alloc::preparation::{PATH, PreparationState, Replacement};
use model::{AllocId, AllocatedPort, Allocation, Node};
use server_core::raft::Replica;
use server_core::state::evals;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

/// Downloads have their own limits, which are shorter by default.
const TIMEOUT: Duration = Duration::from_secs(3600);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A node that is in service has failed if it refuses so many calls.
const CALLS_MAX: u32 = 60;
/// The catalog may change thousands of times in a second.
const PAUSE: Duration = Duration::from_millis(20);

pub async fn run(replica: Arc<Replica>, tunnels: Arc<Tunnels>) {
    let mut changes = replica.catalog().clone();
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<AllocId, (Replacement, AbortHandle)>::new();
    loop {
        // Ending a call also ends the node's downloads.
        let catalog = changes.borrow_and_update().clone();
        let unwanted = running.extract_if(.., |id, (target, _)| {
            catalog.allocs().get(*id).and_then(|alloc| alloc.pending_replacement()) != Some(target)
        });
        for (_, (_, task)) in unwanted {
            task.abort();
        }
        running.retain(|_, (_, task)| !task.is_finished());

        for alloc in catalog.allocs().preparing() {
            if let Some(target) = alloc.pending_replacement()
                && !running.contains_key(&alloc.id)
            {
                let work = prepare(Arc::clone(&replica), Arc::clone(&tunnels), Arc::clone(alloc), target.clone());
                running.insert(alloc.id, (target.clone(), tasks.spawn(work)));
            }
        }
        drop(catalog);

        sleep(PAUSE).await;
        tokio::select! {
            Ok(()) = changes.changed() => {}
            Some(_) = tasks.join_next() => {}
            else => return,
        }
    }
}

async fn prepare(replica: Arc<Replica>, tunnels: Arc<Tunnels>, old: Arc<Allocation>, target: Replacement) {
    let draft = draft(&replica.snapshot(), &old, &target);
    let (state, error) = match draft {
        None => (PreparationState::Abandoned, String::new()),
        Some(draft) => tokio::select! {
            result = ask(&tunnels, &draft) => match result {
                Ok(()) => (PreparationState::Ready, String::new()),
                Err(error) => (PreparationState::Failed, error),
            },
            () = until_out_of_service(&replica, &target) => (PreparationState::Abandoned, String::new()),
            () = sleep(TIMEOUT) => (PreparationState::Failed, "timed out after an hour".to_owned()),
        },
    };
    if state == PreparationState::Failed {
        tracing::warn!(alloc = %old.id, node = %target.node_id, error, "failed to prepare a replacement");
    }

    let evals = vec![follow_up(&replica.snapshot(), &old, &target, state)];
    if let Err(error) = replica.propose(Command::SetPreparation { alloc_id: old.id, target, state, error, evals }).await
    {
        tracing::info!(%error, "failed to record the preparation of a replacement; will retry");
        sleep(RETRY_INTERVAL).await;
    }
}

async fn ask(tunnels: &Tunnels, draft: &Allocation) -> Result<(), String> {
    let mut last_error = String::new();
    for _ in 0..CALLS_MAX {
        match tunnels.exchange(draft.node_id, PATH, wire::allocation::encode(draft)).await {
            Ok(answer) => return serde_json::from_slice(&answer).map_err(|error| error.to_string())?,
            Err(error) => error.text().clone_into(&mut last_error),
        }
        tracing::debug!(node = %draft.node_id, error = last_error, "failed to ask a node to prepare; will retry");
        sleep(RETRY_INTERVAL).await;
    }
    Err(last_error)
}

async fn until_out_of_service(replica: &Replica, target: &Replacement) {
    let is_usable = |node: &Arc<Node>| node.is_schedulable() && node.prepares();
    while replica.snapshot().nodes().get(target.node_id).is_some_and(is_usable) {
        sleep(RETRY_INTERVAL).await;
    }
}

/// The replacement as far as it is known. It has the old allocation's ID, by which the node asks for images and variables.
fn draft(catalog: &Catalog, old: &Allocation, target: &Replacement) -> Option<Allocation> {
    let mut versions = catalog.jobs().versions(old.job_id()).iter().chain([&old.job]);
    let job = versions.find(|job| job.version == target.job_version)?;
    let requests = job.group(&target.group)?.network.iter().flat_map(|network| &network.ports);
    let mut draft =
        Allocation::pending(old.id, old.eval_id, target.node_id, Arc::clone(job), &target.group, old.modified_at);
    draft.slot = old.slot;
    draft.previous = Some(old.id);
    for (placeholder, request) in (20_000..u16::MAX).zip(requests) {
        let host_port = request.static_port.unwrap_or(placeholder);
        let to = request.to.unwrap_or(host_port);
        draft.ports.push(AllocatedPort { label: request.label.clone(), host_port, to, address: None });
    }
    Some(draft)
}

fn follow_up(catalog: &Catalog, old: &Allocation, target: &Replacement, state: PreparationState) -> Evaluation {
    let is_draining = catalog.nodes().get(old.node_id).is_some_and(|node| node.drain.is_some());
    let mut eval =
        evals::for_job(&old.job, if is_draining { EvalTrigger::NodeDrain } else { EvalTrigger::DeploymentWatcher });
    if state == PreparationState::Ready && target.is_rebalancing {
        eval.rebalance_allocs.push(old.id);
    }
    eval
}
