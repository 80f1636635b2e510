//! A compact encoding for new placements in plans. Nothing has happened to them yet, so most fields have
//! known values, and values that neighbours share are written once.

use crate::convert::scalar::{UuidType, time};
use crate::convert::{ConvertError, ConvertErrorKind, Result, ToPb, all, list, optional, shared_list, uuid};
use crate::pb;
use model::{AllocId, Allocation, ClientStatus, DesiredStatus, EvalId, Index, Job, NodeId};
use std::sync::Arc;
use uuid::Uuid;

/// Encodes the placements. `None` if one of them has a field that this form cannot express.
pub(crate) fn to_compact(
    eval_id: EvalId,
    placements: &[Allocation],
) -> Option<(Vec<pb::Job>, Vec<pb::CompactAllocations>)> {
    if !placements.iter().all(|alloc| is_compactable(alloc, eval_id)) {
        return None;
    }
    let mut jobs: Vec<&Arc<Job>> = Vec::new();
    let runs = placements.chunk_by(share_run).map(|run| {
        let known = jobs.iter().position(|job| Arc::ptr_eq(job, &run[0].job));
        let job = known.unwrap_or_else(|| {
            jobs.push(&run[0].job);
            jobs.len() - 1
        });
        to_run(u32::try_from(job).unwrap_or(u32::MAX), run)
    });
    let runs = runs.collect();
    Some((jobs.into_iter().map(|job| job.to_pb()).collect(), runs))
}

pub(crate) fn from_compact(
    jobs: Vec<pb::Job>,
    runs: Vec<pb::CompactAllocations>,
    eval_id: EvalId,
) -> Result<Vec<Allocation>> {
    let jobs = shared_list(jobs, "jobs")?;
    let mut placements = Vec::with_capacity(runs.iter().map(|run| run.slots.len()).sum());
    runs.into_iter().try_for_each(|run| read_run(run, &jobs, eval_id, &mut placements))?;
    Ok(placements)
}

/// Destructures every field, so that the compiler asks for a decision about each new one.
fn is_compactable(alloc: &Allocation, eval: EvalId) -> bool {
    let Allocation {
        id: _,
        node_id: _,
        job: _,
        group: _,
        slot: _,
        ports: _,
        grants: _,
        previous: _,
        reschedules: _,
        deployment: _,
        metrics: _,
        eval_id,
        node_name,
        desired,
        desired_description,
        no_shutdown_delay,
        restart_permit,
        has_unconfirmed_update,
        preparation,
        has_served,
        client,
        client_description,
        task_states,
        address,
        checks,
        created_at,
        modified_at,
        created_at_index,
        modified_at_index,
    } = alloc;
    let has_no_text = [node_name, desired_description, client_description].into_iter().all(String::is_empty);
    has_no_text
        && !no_shutdown_delay
        && restart_permit.is_none()
        && !has_unconfirmed_update
        && preparation.is_none()
        && !has_served
        && (*eval_id, *desired, *client) == (eval, DesiredStatus::Run, ClientStatus::Pending)
        && (task_states.is_empty() && checks.is_empty() && address.is_none() && created_at == modified_at)
        && (*created_at_index, *modified_at_index) == (Index(0), Index(0))
}

fn share_run(a: &Allocation, b: &Allocation) -> bool {
    let address = |alloc: &Allocation| alloc.metrics.as_ref().map(Arc::as_ptr);
    Arc::ptr_eq(&a.job, &b.job)
        && address(a) == address(b)
        && (&a.group, &a.deployment, a.created_at) == (&b.group, &b.deployment, b.created_at)
}

fn to_run(job: u32, run: &[Allocation]) -> pb::CompactAllocations {
    let details = (0..).zip(run).filter(|(_, alloc)| has_details(alloc));
    pb::CompactAllocations {
        job,
        group: run[0].group.clone(),
        deployment: run[0].deployment.as_ref().map(ToPb::to_pb),
        created_at: run[0].created_at.0,
        ids: run.iter().flat_map(|alloc| *alloc.id.0.as_bytes()).collect(),
        nodes: run.iter().flat_map(|alloc| *alloc.node_id.0.as_bytes()).collect(),
        slots: run.iter().map(|alloc| alloc.slot).collect(),
        details: details.map(|(position, alloc)| to_details(position, alloc)).collect(),
        metrics: run[0].metrics.as_deref().map(ToPb::to_pb),
    }
}

fn has_details(alloc: &Allocation) -> bool {
    !alloc.ports.is_empty() || alloc.previous.is_some() || alloc.reschedules > 0 || alloc.grants.is_some()
}

fn to_details(position: u32, alloc: &Allocation) -> pb::AllocationDetails {
    pb::AllocationDetails {
        position,
        ports: all(&alloc.ports),
        previous: alloc.previous.map(|id| crate::convert::to_uuid(id.0)),
        reschedules: alloc.reschedules,
        grants: alloc.grants.as_deref().map(ToPb::to_pb),
    }
}

fn read_run(run: pb::CompactAllocations, jobs: &[Arc<Job>], eval_id: EvalId, into: &mut Vec<Allocation>) -> Result<()> {
    let job = jobs
        .get(run.job as usize)
        .ok_or_else(|| ConvertError::new("compact.job", ConvertErrorKind::Dangling(run.job)))?;
    let ids = ids_of::<AllocId>(&run.ids, run.slots.len(), "compact.ids")?;
    let nodes = ids_of::<NodeId>(&run.nodes, run.slots.len(), "compact.nodes")?;
    let deployment = optional(run.deployment, "compact.deployment")?;
    let metrics = optional(run.metrics, "compact.metrics")?.map(Arc::new);
    let first = into.len();
    let created_at = time(run.created_at);
    into.extend(ids.zip(nodes).zip(run.slots).map(|((id, node_id), slot)| Allocation {
        slot,
        deployment: deployment.clone(),
        metrics: metrics.clone(),
        ..Allocation::pending(id, eval_id, node_id, Arc::clone(job), &run.group, created_at)
    }));
    for details in run.details {
        let alloc = into.get_mut(first.saturating_add(details.position as usize));
        let dangling = || ConvertError::new("compact.details", ConvertErrorKind::Dangling(details.position));
        let alloc = alloc.ok_or_else(dangling)?;
        alloc.ports = list(details.ports, "compact.ports")?;
        alloc.previous = details.previous.map(|id| uuid(&id, "compact.previous")).transpose()?;
        alloc.reschedules = details.reschedules;
        alloc.grants = optional(details.grants, "compact.grants")?.map(Box::new);
    }
    Ok(())
}

fn ids_of<'a, T: UuidType>(bytes: &'a [u8], count: usize, field: &str) -> Result<impl Iterator<Item = T> + use<'a, T>> {
    match bytes.as_chunks::<16>() {
        (ids, []) if ids.len() == count => Ok(ids.iter().map(|id| T::from_uuid(Uuid::from_bytes(*id)))),
        _ => Err(ConvertError::new(field, ConvertErrorKind::Length(bytes.len()))),
    }
}
