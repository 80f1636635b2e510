//! Which of a job's allocations tell how it is now, and what they add up to. A job keeps allocations that have ended,
//! and their failures matter only until something works in their place.

use crate::alloc::diagnose;
use crate::cause::{Cause, Severity};
use catalog::Catalog;
use model::{Allocation, ClientStatus, DesiredStatus, Job, NodeId, Timestamp};
use std::collections::BTreeMap;

/// Sums over the slots of all groups. A system job has a slot on each node.
#[derive(Default)]
pub(crate) struct Survey {
    /// Slots that have an allocation.
    pub slots: u32,
    /// Slots with an allocation that works, or that has completed its batch work.
    pub healthy: u32,
    /// Those of them in which that allocation has the job's newest version.
    pub up_to_date: u32,
    /// Allocations that do not work yet, and have not failed.
    pub starting: u32,
    pub causes: Vec<Cause>,
}

#[derive(Default)]
struct Slot<'a> {
    live: Vec<&'a Allocation>,
    last_ended: Option<&'a Allocation>,
}

pub(crate) fn survey<'a>(
    catalog: &Catalog,
    job: &Job,
    allocs: impl Iterator<Item = &'a Allocation>,
    now: Timestamp,
) -> Survey {
    let mut slots: BTreeMap<(&str, u32, Option<NodeId>), Slot<'_>> = BTreeMap::new();
    for alloc in allocs.filter(|alloc| has_slot(catalog, job, alloc)) {
        let slot = slots.entry((&alloc.group, alloc.slot, job.kind.is_system().then_some(alloc.node_id))).or_default();
        if alloc.is_live() && alloc.desired == DesiredStatus::Run {
            slot.live.push(alloc);
        } else if slot.last_ended.is_none_or(|last| last.created_at_index <= alloc.created_at_index) {
            slot.last_ended = Some(alloc);
        }
    }
    let mut survey = Survey::default();
    for slot in slots.values() {
        survey.add(catalog, job, slot, now);
    }
    survey
}

fn has_slot(catalog: &Catalog, job: &Job, alloc: &Allocation) -> bool {
    let Some(group) = job.group(&alloc.group) else { return false };
    if !job.kind.is_system() {
        return alloc.slot < catalog.jobs().slots(job, group);
    }
    let is_available = || catalog.nodes().get(alloc.node_id).is_some_and(|node| node.is_schedulable());
    alloc.is_live() || job.kind.is_batch() || is_available()
}

impl Survey {
    fn add(&mut self, catalog: &Catalog, job: &Job, slot: &Slot<'_>, now: Timestamp) {
        let mut working_version = match slot.last_ended {
            Some(ended) if job.kind.is_batch() && slot.live.is_empty() && ended.has_completed() => {
                Some(ended.job.version)
            }
            _ => None,
        };
        let first_cause = self.causes.len();
        for alloc in &slot.live {
            let diagnosis = diagnose(catalog, alloc, now);
            if diagnosis.works {
                working_version = working_version.max(Some(alloc.job.version));
            } else if !diagnosis.causes.iter().any(Cause::is_error) {
                self.starting += 1;
            }
            self.causes.extend(diagnosis.causes);
        }
        let is_explained = self.causes[first_cause..].iter().any(Cause::is_error);
        let failed = slot.last_ended.filter(|ended| has_failed(job, ended));
        if let Some(failed) = failed
            && !is_explained
            && matters(catalog, slot, failed, working_version)
        {
            let causes = diagnose(catalog, failed, now).causes.into_iter();
            self.causes.extend(causes.filter(|cause| cause.severity != Severity::Past));
        }
        self.slots += u32::from(!slot.live.is_empty() || failed.is_some() || working_version.is_some());
        self.healthy += u32::from(working_version.is_some());
        self.up_to_date += u32::from(working_version == Some(job.version));
    }
}

fn has_failed(job: &Job, alloc: &Allocation) -> bool {
    match alloc.client {
        ClientStatus::Failed | ClientStatus::Lost => true,
        ClientStatus::Complete => !job.kind.is_batch() && alloc.ended_by_itself(),
        ClientStatus::Pending | ClientStatus::Running => false,
    }
}

/// Whether a failed allocation still explains its slot: nothing works there and no newer version is being tried, or a
/// running deployment still tries its version beside an older one.
fn matters(catalog: &Catalog, slot: &Slot<'_>, failed: &Allocation, working_version: Option<u64>) -> bool {
    let version = failed.job.version;
    match working_version {
        None => slot.live.iter().all(|alloc| alloc.job.version <= version),
        Some(working) => {
            let deployment = failed.deployment.as_ref().and_then(|membership| catalog.deployments().get(membership.id));
            working < version && deployment.is_some_and(|deployment| deployment.is_active())
        }
    }
}
