//! Decides whether a volume can move to a node, which node to choose, and when its users may be stopped.

use catalog::Catalog;
use cluster_state::{DynamicVolume, EvalTrigger, Evaluation, MoveMember, MoveStep};
use model::alloc::preparation::Replacement;
use model::node::volume_backup::store_attribute;
use model::{
    Allocation, DeploymentStatus, DesiredStatus, Job, JobId, Node, NodeId, OfferedVolume, TaskGroup, Timestamp,
    VOLUME_MOVING,
};
use scheduler::{ClusterState, ClusterView, Disruption, Gate};
use server_core::state::evals;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Why the volume, with those that it is used with, cannot move to this node or, if it is lost, be recovered there.
pub fn check_target(catalog: &Catalog, volume: &DynamicVolume, to: NodeId) -> Result<(), String> {
    let together = catalog.volumes_used_with(volume);
    for member in &together {
        let checked = if catalog.is_volume_lost(volume) {
            catalog.check_recovery(member, to)
        } else {
            catalog.check_move(member, to)
        };
        checked.map_err(|refusal| refusal.to_string())?;
        check_nodes(catalog, member, &together, to)?;
    }
    Ok(())
}

/// The first step of a move that [`check_target`] allows.
pub fn first_step(catalog: &Catalog, volume: &DynamicVolume, to: NodeId, rate: u64, is_for_drain: bool) -> MoveStep {
    let members: Vec<_> =
        catalog.volumes_used_with(volume).iter().map(|one| MoveMember { id: one.id, backup: None }).collect();
    if members.len() == 1 {
        MoveStep::Begin { to, rate, is_for_drain }
    } else {
        MoveStep::BeginTogether { to, rate, is_for_drain, members }
    }
}

/// Whether the jobs that wait for a volume which does not exist yet could run on its node.
pub fn suits_dependents(catalog: &Catalog, volume: &DynamicVolume) -> bool {
    let Some(node) = catalog.nodes().get(volume.node_id) else { return false };
    let state = state_with(catalog, node, &[volume]);
    catalog.dependents_of(volume).into_iter().all(|user| check_user(catalog, &state, &[volume], user, node).is_ok())
}

/// Of the nodes that suit the volume and its users, the one with the fewest volumes. A node to which the latest move has
/// failed comes last.
pub fn choose_target(catalog: &Catalog, volume: &DynamicVolume) -> Result<NodeId, String> {
    let together = catalog.volumes_used_with(volume);
    let mut candidates: Vec<&Arc<Node>> = Vec::new();
    for node in catalog.nodes().iter() {
        if node.id == volume.node_id || !node.is_schedulable() || node.pool != volume.spec.node_pool {
            continue;
        }
        let mut constraints = together.iter().flat_map(|one| &one.spec.constraints);
        // A volume that is on a spot instance has been asked for there.
        let is_on_spot = catalog.nodes().get(volume.node_id).is_some_and(|own| own.is_spot());
        if constraints.all(|constraint| scheduler::satisfies(node, constraint))
            && (is_on_spot || together.iter().all(|one| one.spec.may_be_placed_on(node)))
        {
            candidates.push(node);
        }
    }
    let failed_to = volume.relocation.failure.as_ref().map(|failure| failure.to);
    candidates.sort_by_key(|node| (Some(node.id) == failed_to, node.inventory.dynamic_volumes.len(), node.id));

    let mut first_reason = None;
    for node in candidates {
        match check_target(catalog, volume, node.id) {
            Ok(()) => return Ok(node.id),
            Err(reason) => first_reason = first_reason.or(Some(reason)),
        }
    }
    Err(first_reason
        .unwrap_or_else(|| "no other eligible node meets the volume's node pool and constraints".to_owned()))
}

/// The conditions that can change while the volume is copied.
pub(super) fn check_nodes(
    catalog: &Catalog,
    volume: &DynamicVolume,
    together: &[&DynamicVolume],
    to: NodeId,
) -> Result<(), String> {
    let target = existing_node(catalog, to)?;
    let is_lost = catalog.is_volume_lost(volume);
    if !target.is_schedulable() {
        return Err(format!("node {:?} takes no allocations; see `meshctl node status {}`", target.name, target.name));
    }
    if let Some(policy) = &volume.spec.backup
        && !target.attributes.contains_key(&store_attribute(&policy.store))
    {
        return Err(format!(
            "node {:?} has no backup store {:?}; add it to its configuration",
            target.name, policy.store
        ));
    }

    // Try the users one after the other, on the new node as it would be.
    let mut state = state_with(catalog, target, together);
    if is_lost {
        for user in catalog.dependents_of(volume) {
            check_user(catalog, &state, together, user, target)?;
        }
        return Ok(());
    }
    for alloc in running_users(catalog, volume) {
        let Some(group) = alloc.task_group() else { continue };
        if alloc.job.kind == model::JobKind::Sysbatch {
            let job = alloc.job_id().name();
            return Err(format!(
                "sysbatch job {job:?} would not start again on another node; wait for its end, or stop it"
            ));
        }
        if !alloc.job.kind.is_system() && !is_tied(catalog, alloc, &volume.spec.name) {
            let job = alloc.job_id().name();
            return Err(format!(
                "job {job:?} would start on another node's volume of the same name, because it has no claim on this one; set \
                 `sticky = true` in its `volume` block"
            ));
        }
        let next = next_version(catalog, alloc);
        check_user(catalog, &state, together, (next, next.group(&alloc.group).unwrap_or(group), alloc.slot), target)?;
        state.change_alloc(None, Some(&Arc::new(Allocation { node_id: to, ..Allocation::clone(alloc) })));
    }

    // An instance that is scaled away or asleep comes back to its volume.
    for claim in catalog.volumes().sticky_claims().filter(|claim| claim.volume_id == Some(volume.id)) {
        let is_checked = running_users(catalog, volume)
            .any(|alloc| *alloc.job_id() == claim.job_id || alloc.job.parent.as_ref() == Some(&claim.job_id));
        if !is_checked
            && let Some(job) = catalog.jobs().get(&claim.job_id)
            && !job.stopped
            && let Some(group) = job.group(&claim.group)
            && catalog.binding_claims(job, group, claim.slot).contains(&claim.as_ref())
        {
            check_user(catalog, &state, together, (job, group, claim.slot), target)?;
        }
    }

    // So does the next run of a periodic or parameterized job, unless it has other volumes of this name.
    let name = &volume.spec.name;
    if catalog.nodes().iter().any(|node| node.id != volume.node_id && node.inventory.volume_path(name).is_some()) {
        return Ok(());
    }
    for job in catalog.jobs().iter() {
        if !job.is_template() || job.stopped || job.id.namespace() != volume.namespace {
            continue;
        }
        for group in &job.groups {
            if group.host_volumes().any(|request| request.source_of(0) == *name) {
                check_user(catalog, &state, together, (job, group, 0), target)?;
            }
        }
    }
    Ok(())
}

fn existing_node(catalog: &Catalog, id: NodeId) -> Result<&Arc<Node>, String> {
    catalog.nodes().get(id).ok_or_else(|| format!("node {} has left the cluster", id.short()))
}

/// The node as it would be with these volumes.
fn state_with(catalog: &Catalog, node: &Node, volumes: &[&DynamicVolume]) -> ClusterState {
    let mut with_volumes = node.clone();
    with_volumes
        .inventory
        .dynamic_volumes
        .extend(volumes.iter().map(|volume| (volume.spec.name.clone(), offer_of(volume))));
    let allocs = catalog.allocs().of_node(node.id).filter(|alloc| alloc.is_live());
    ClusterState::of(catalog.index(), [&Arc::new(with_volumes)], allocs).with_volumes(catalog.volumes().csi_volumes())
}

fn check_user(
    catalog: &Catalog,
    state: &ClusterState,
    together: &[&DynamicVolume],
    (version, group, slot): (&Arc<Job>, &TaskGroup, u32),
    target: &Node,
) -> Result<(), String> {
    let job = version.id.name();
    let claims = catalog.binding_claims(version, group, slot);
    if let Some(other) = claims.iter().find(|claim| {
        together.iter().all(|one| one.spec.name != claim.volume) && !catalog.has_claimed_data(claim, target)
    }) {
        return Err(format!(
            "job {job:?} also has its data in volume {:?}, which cannot move with this one; to go on without that \
             data, run `meshctl volume claim delete {:.8}`",
            other.volume,
            other.id.to_string()
        ));
    }
    let allocs = catalog.allocs().of_job(&version.id).map(AsRef::as_ref).collect();
    let view = ClusterView::new(state, catalog.jobs().versions(&version.id), allocs, None);
    let reasons = scheduler::why_not_on(&view, version, group, slot, target.id);
    if reasons.is_empty() {
        return Ok(());
    }
    Err(format!(
        "job {job:?} could not run on node {:?} ({}); choose another node, or stop the job",
        target.name,
        reasons.join("; ")
    ))
}

/// Whether the allocation's successor can only use this very volume.
pub fn is_tied(catalog: &Catalog, alloc: &Allocation, name: &str) -> bool {
    let mut requests = alloc.task_group().into_iter().flat_map(TaskGroup::host_volumes);
    let Some(request) = requests.find(|request| request.source_of(alloc.slot) == name) else { return false };
    let has_another = |node: &Arc<Node>| {
        node.id != alloc.node_id && node.inventory.check_mount(name, alloc.job_id().namespace(), request).is_ok()
    };
    let group = alloc.task_group().into_iter();
    let mut claims = group.flat_map(|group| catalog.binding_claims(&alloc.job, group, alloc.slot));
    let claim = claims.find(|claim| claim.volume == name);
    let may_serve = |node: &&Arc<Node>| claim.is_none_or(|claim| catalog.has_claimed_data(claim, node));
    !catalog.nodes().iter().filter(may_serve).any(has_another)
}

/// Whether the limits of the users' jobs allow stopping them now. At a drain's deadline, the scheduler stops them in any
/// case.
pub(super) fn may_stop_users(catalog: &Catalog, volume: &DynamicVolume, now: Timestamp) -> bool {
    running_users(catalog, volume).all(|alloc| {
        let Some(job) = catalog.jobs().get(alloc.job_id()) else { return true };
        let allocs: Vec<&Allocation> = catalog.allocs().of_job(&job.id).map(AsRef::as_ref).collect();
        let node = |id| catalog.nodes().get(id).map(AsRef::as_ref);
        let gate = Gate::new(job, &allocs, &|group| catalog.jobs().slots(job, group), &node, now);
        gate.check(alloc, Disruption::Move).is_ok()
            && job.group(&alloc.group).is_none_or(|group| scheduler::may_stop_for_move(group, alloc, &allocs, now))
    })
}

/// What the new node has to prepare before this user of a volume stops.
pub(super) fn replacement_of(catalog: &Catalog, alloc: &Allocation, to: NodeId) -> Option<Replacement> {
    let job = next_version(catalog, alloc);
    let is_needed = alloc.needs_preparation(job, job.group(&alloc.group)?, catalog.nodes().get(to)?);
    is_needed.then(|| Replacement {
        node_id: to,
        job_version: job.version,
        group: alloc.group.clone(),
        is_rebalancing: false,
    })
}

/// The version that the allocation's successor gets. One that is not being rolled out replaces nothing.
fn next_version<'a>(catalog: &'a Catalog, alloc: &'a Allocation) -> &'a Arc<Job> {
    let Some(newest) = catalog.jobs().get(alloc.job_id()) else { return &alloc.job };
    let latest = catalog.deployments().latest(&newest.id).filter(|latest| latest.job_version == newest.version);
    let is_held = latest.is_some_and(|latest| latest.status != DeploymentStatus::Running || latest.awaits_promotion());
    if is_held { &alloc.job } else { newest }
}

/// Batch work would begin again if it were stopped, so a drain lets it end first.
pub(super) fn has_batch_users(catalog: &Catalog, volume: &DynamicVolume) -> bool {
    running_users(catalog, volume).any(|alloc| alloc.job.kind.is_batch())
}

/// Evaluations of the jobs that use the volume, or were stopped for its move.
pub(super) fn evals_of_users(catalog: &Catalog, volume: &DynamicVolume) -> Vec<Evaluation> {
    let mut nodes: BTreeSet<NodeId> = volume.relocation.old_copies.iter().map(|copy| copy.node_id).collect();
    nodes.insert(volume.node_id);

    let mut ids: BTreeSet<&JobId> = BTreeSet::new();
    for node in nodes {
        for alloc in catalog.allocs().of_node(node) {
            if (alloc.is_live() || alloc.desired_description == VOLUME_MOVING)
                && alloc.job_id().namespace() == volume.namespace
                && alloc.host_volume_names().any(|name| name == volume.spec.name)
            {
                ids.insert(alloc.job_id());
            }
        }
    }
    for (job, ..) in catalog.dependents_of(volume) {
        if !job.is_template() {
            ids.insert(&job.id);
        }
    }

    let jobs = ids.into_iter().filter_map(|id| catalog.jobs().get(id));
    jobs.map(|job| evals::for_job(job, EvalTrigger::NodeUpdate)).collect()
}

pub(super) fn running_users<'a>(
    catalog: &'a Catalog,
    volume: &'a DynamicVolume,
) -> impl Iterator<Item = &'a Arc<Allocation>> {
    catalog.host_volume_claims(volume).filter(|alloc| alloc.desired == DesiredStatus::Run)
}

fn offer_of(volume: &DynamicVolume) -> OfferedVolume {
    OfferedVolume {
        id: volume.id,
        path: volume.spec.path.clone(),
        namespace: volume.namespace.clone(),
        access: volume.spec.access.clone(),
        plugin: String::new(),
        generation: 0,
    }
}
