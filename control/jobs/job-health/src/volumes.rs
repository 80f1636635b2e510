//! Why an instance waits for its own host volume.

use crate::cause::{Cause, CauseKind, Severity};
use catalog::Catalog;
use cluster_state::{MoveStage, StickyClaim};
use model::job::data::{CACHE_KEY, IMAGE_CACHE, is_host_volume};
use model::{DesiredStatus, Eligibility, Job, Node, NodeStatus, TaskGroup};
use std::collections::BTreeSet;

const SLOTS_MAX: usize = 8;

/// The causes for the first few slots of the group that have no allocation.
pub(crate) fn awaited_volumes(catalog: &Catalog, job: &Job, group: &str) -> Vec<Cause> {
    let mut causes = Vec::new();
    let Some(group) = job.group(group) else { return causes };
    causes.extend(unsaved_image_volume(catalog, job, group));
    if group.host_volumes().next().is_none() && catalog.volumes().sticky_claims_for(job).next().is_none() {
        return causes;
    }
    for slot in first_empty_slots(catalog, job, group) {
        causes.extend(moving(catalog, job, group, slot).or_else(|| claimed(catalog, job, group, slot)));
    }
    causes
}

/// Why an instance without a claim is not updated to a version that cannot run on its node.
fn unsaved_image_volume(catalog: &Catalog, job: &Job, group: &TaskGroup) -> Option<Cause> {
    let running =
        catalog.allocs().of_job(&job.id).filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run);
    let unsaved =
        running.filter(|alloc| alloc.group == group.name && alloc.may_write_at_stop() && !group.is_cache(IMAGE_CACHE));
    let mut nodes = unsaved.filter_map(|alloc| catalog.nodes().get(alloc.node_id));
    let node = nodes.find(|node| !scheduler::may_run(job, group, node))?;
    let message =
        format!("an instance may save to its image's VOLUME on node `{}`, on which the job may not run", node.name);
    let hint = format!(
        "let it run there or, to go on without that data, add `\"{CACHE_KEY}\" = \"{IMAGE_CACHE}\"` to the group's meta"
    );
    Some(root_cause(&message, &hint))
}

pub(crate) fn first_empty_slots(catalog: &Catalog, job: &Job, group: &TaskGroup) -> impl Iterator<Item = u32> {
    let mut placed = BTreeSet::new();
    for alloc in catalog.allocs().of_job(&job.id) {
        if alloc.group == group.name && alloc.is_live() && alloc.desired == DesiredStatus::Run {
            placed.insert(alloc.slot);
        }
    }
    (0..catalog.jobs().slots(job, group)).filter(move |slot| !placed.contains(slot)).take(SLOTS_MAX)
}

/// The job's volumes whose node is gone, with the command that brings each back.
pub(crate) fn lost_volumes(catalog: &Catalog, job: &Job) -> Vec<Cause> {
    if job.groups.iter().all(|group| group.volumes.is_empty()) {
        return Vec::new();
    }
    let mut causes = Vec::new();
    let lost = catalog.volumes().host_volumes().filter(|volume| is_recoverable(catalog, volume));
    for volume in lost.filter(|volume| !catalog.slots_needing(job, volume).is_empty()).take(SLOTS_MAX) {
        let name = &volume.spec.name;
        let message = match catalog.nodes().get(volume.node_id) {
            _ if volume.recovery().is_some() => format!("volume `{name}` is being recovered from a backup"),
            None => format!("the node of volume `{name}` has left the cluster"),
            Some(node) if node.status.is_reachable() => {
                format!("volume `{name}` is on node `{}`, which no longer has it", node.name)
            }
            Some(node) => format!("volume `{name}` is on node `{}`, which is {}", node.name, node.status.as_str()),
        };
        let has_namesake =
            catalog.volumes().host_volumes().any(|other| other.id != volume.id && other.spec.name == *name);
        let mut arguments = if has_namesake || name.contains('[') { volume.id.short() } else { name.clone() };
        if volume.namespace != model::namespace::DEFAULT {
            arguments = format!("-namespace {} {arguments}", volume.namespace);
        }
        let mut hint =
            format!("if it is gone for good, go on from its newest backup with `meshctl volume recover {arguments}`");
        let mut claims = catalog.volumes().sticky_claims_for(job);
        if let Some(claim) = claims.find(|claim| claim.volume_id == Some(volume.id)).filter(|_| has_namesake) {
            hint += &format!(", or use another volume of this name with `{}`", release_command(claim));
        }
        causes.push(root_cause(&message, &hint));
    }
    causes
}

fn is_recoverable(catalog: &Catalog, volume: &cluster_state::DynamicVolume) -> bool {
    volume.spec.plugin == model::node::dynamic_volume::MKDIR_PLUGIN && catalog.is_volume_lost(volume)
}

/// Why a node that is not schedulable is not.
pub(crate) fn unusable_state(node: &Node) -> String {
    match node.status {
        NodeStatus::Ready if node.drain.is_some() => "draining".to_owned(),
        NodeStatus::Ready if node.is_in_service() => node.pressure.exhaustion().unwrap_or_default(),
        NodeStatus::Ready => "ineligible".to_owned(),
        status => status.as_str().to_owned(),
    }
}

fn moving(catalog: &Catalog, job: &Job, group: &TaskGroup, slot: u32) -> Option<Cause> {
    let names: Vec<String> = group.host_volumes().map(|request| request.source_of(slot)).collect();
    let volume = catalog.volumes().host_volumes().find(|volume| {
        let is_unusable = volume.relocation.current.as_ref().is_some_and(|current| current.stage != MoveStage::Copying);
        is_unusable && volume.namespace == job.id.namespace() && names.contains(&volume.spec.name)
    })?;
    let name = &volume.spec.name;
    let cause = Cause::new(CauseKind::Node, Severity::Waiting, format!("volume `{name}` is moving to another node"));
    Some(cause.with_hint(format!("see `meshctl volume status {name}`")))
}

fn claimed(catalog: &Catalog, job: &Job, group: &TaskGroup, slot: u32) -> Option<Cause> {
    let claims = catalog.binding_claims(job, group, slot);
    // Whatever keeps the instance from the other nodes of a share is not its claim.
    let is_shared = |claim: &&StickyClaim| {
        let mut others = catalog.nodes().iter().filter(|node| node.id != claim.node_id && node.is_schedulable());
        others.any(|node| catalog.has_claimed_data(claim, node))
    };
    let tied: Vec<&StickyClaim> = claims.into_iter().filter(|claim| !is_shared(claim)).collect();
    if tied.iter().any(|claim| claim.node_id != tied[0].node_id) {
        let places: Vec<_> = tied.iter().map(|claim| format!("`{}` on `{}`", claim.volume, claim.node_name)).collect();
        let message = format!("its volumes are on different nodes: {}", places.join(", "));
        return Some(root_cause(&message, "bring them together with `meshctl volume move`"));
    }
    tied.into_iter().find_map(|claim| unusable_claim(catalog, job, group, claim))
}

fn unusable_claim(catalog: &Catalog, job: &Job, group: &TaskGroup, claim: &StickyClaim) -> Option<Cause> {
    let StickyClaim { volume, node_name, .. } = claim;
    let node = catalog.nodes().get(claim.node_id);
    if node.is_some_and(|node| node.is_schedulable() && node.has_wrong_directory(volume)) {
        let message = format!("volume `{volume}` on node `{node_name}` is not the directory that had the data");
        let hint = format!(
            "mount its disk or restore a backup; to use it as it is, run `meshctl volume accept -node {node_name} {volume}`"
        );
        return Some(root_cause(&message, &hint));
    }
    let excluded = || {
        let is_excluded = node.is_some_and(|node| !scheduler::may_run(job, group, node));
        is_excluded.then(|| "on which the job may not run".to_owned())
    };
    let message =
        format!("volume `{volume}` is on node `{node_name}`, {}", obstacle(catalog, claim).or_else(excluded)?);
    let is_reachable = node.is_some_and(|node| node.status.is_reachable());
    let remedy = match claim.volume_id.and_then(|id| catalog.volumes().host_volume(id)) {
        Some(_) if is_reachable => ", and `meshctl volume move`".to_owned(),
        _ if is_host_volume(volume) => format!(", and `meshctl volume restore -node OTHER_NODE {volume}`"),
        _ => String::new(),
    };
    let is_ineligible = node.is_some_and(|node| node.eligibility == Eligibility::Ineligible && node.drain.is_none());
    let first = if is_reachable && is_ineligible {
        format!("run `meshctl node eligibility -enable {node_name}`")
    } else {
        format!("see `meshctl node status {node_name}`{remedy}")
    };
    let hint = format!(
        "{first}; to start with what another node has, restored or empty, run `{}`, or call the volume a cache with \
         `{CACHE_KEY}`",
        release_command(claim)
    );
    Some(root_cause(&message, &hint))
}

fn release_command(claim: &StickyClaim) -> String {
    let namespace = match claim.job_id.namespace() {
        model::namespace::DEFAULT => String::new(),
        other => format!("-namespace {other} "),
    };
    format!("meshctl volume claim delete {namespace}{:.8}", claim.id.to_string())
}

fn root_cause(message: &str, hint: &str) -> Cause {
    Cause { is_root: true, ..Cause::new(CauseKind::Node, Severity::Error, message).with_hint(hint) }
}

fn obstacle(catalog: &Catalog, claim: &StickyClaim) -> Option<String> {
    let Some(node) = catalog.nodes().get(claim.node_id) else { return Some("which has left the cluster".to_owned()) };
    if !node.is_schedulable() {
        return Some(format!("which is {}", unusable_state(node)));
    }
    if scheduler::is_volume_replaced(claim, node) {
        return Some("but is not the one that had this instance's data".to_owned());
    }
    let is_missing = is_host_volume(&claim.volume) && node.inventory.volume_path(&claim.volume).is_none();
    is_missing.then(|| "which no longer has it".to_owned())
}
