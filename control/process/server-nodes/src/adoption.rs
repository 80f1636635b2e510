//! Proposes what a node of a lost cluster brings with it, and releases the jobs that wait for a user because of it.

use catalog::Catalog;
use cluster_state::{Adoption, Command, EvalTrigger, Evaluation, RecoveryHold};
use model::{DesiredStatus, Job, JobId, NodeId, NodeRecords};
use server_core::auth::revocation::is_revoked;
use server_core::raft::{ProposeError, Replica};
use server_core::state::evals;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Takes over what is newer than the restored snapshot. The node's events say what that was.
pub(super) async fn adopt(
    replica: &Replica,
    node_id: NodeId,
    records: &NodeRecords,
    lacks_allocs: bool,
) -> Result<(), ProposeError> {
    let catalog = replica.snapshot();
    let Some(mut adoption) = catalog.adoption_from(node_id, records) else { return Ok(()) };
    if lacks_allocs {
        adoption.ended.clear();
    }
    adoption.nodes.retain(|node| !is_revoked(&catalog, node.id));
    tracing::info!(
        node = %node_id,
        changed_allocs = adoption.allocs.len(),
        ended_allocs = adoption.ended.len(),
        "taking over what the node has and the snapshot lacks"
    );

    let mut parts = vec![adoption];
    while let Some(mut part) = parts.pop() {
        let command = Command::Adopt { evals: evals_for(&catalog, &part), adoption: Box::new(part.clone()) };
        match replica.propose(command).await {
            Ok(_) => {}
            Err(error @ ProposeError::TooLarge { .. }) => {
                let rest = part.split_off().ok_or(error)?;
                parts.extend([rest, part]);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn evals_for(catalog: &Catalog, adoption: &Adoption) -> Vec<Evaluation> {
    let ended = adoption.ended.iter().filter_map(|id| catalog.allocs().get(*id)).map(AsRef::as_ref);
    let jobs: BTreeMap<&JobId, &Job> =
        adoption.allocs.iter().chain(ended).map(|alloc| (alloc.job_id(), &*alloc.job)).collect();
    jobs.into_values().map(|job| evals::for_job(job, EvalTrigger::NodeUpdate)).collect()
}

/// The jobs that are not scheduled until a user submits them.
pub fn awaiting_user(catalog: &Catalog) -> Vec<Arc<Job>> {
    let waits = |job: &&Arc<Job>| !job.stopped && catalog.recovery_hold(&job.id) == Some(RecoveryHold::AwaitsUser);
    catalog.jobs().iter().filter(waits).cloned().collect()
}

/// The commands that submit the job as it is. If it runs well, it also becomes the version that updates revert to: its
/// deployment is lost.
pub fn accept_commands(catalog: &Catalog, job: &Job) -> Vec<Command> {
    let mut commands = vec![Command::RegisterJob {
        job: Box::new(job.clone()),
        eval: evals::for_job(job, EvalTrigger::JobRegister),
        enforce_index: catalog.jobs().indices(&job.id).map(|indices| indices.job_modified),
    }];
    let mut running = catalog
        .allocs()
        .of_job(&job.id)
        .filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run)
        .peekable();
    if running.peek().is_some() && running.all(|alloc| alloc.is_healthy() && alloc.job.version == job.version) {
        commands.push(Command::MarkStable { job_id: job.id.clone(), version: job.version, stable: true });
    }
    commands
}
