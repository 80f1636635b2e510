//! What regions ask each other about a job, and what they answer.

use crate::peers::Peers;
use catalog::Catalog;
use cluster_state::JobRecord;
use model::{DesiredStatus, JobId, Multiregion, RolloutId, RolloutPhase, TaskGroup};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    pub job_id: JobId,
    /// The asking region runs allocations in place of the asked one.
    pub holds_share: bool,
}

/// A job's state in one region. The default: the region has no such job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub rollout: Option<(RolloutId, RolloutPhase)>,
    /// The region takes part in running the shares of lost ones.
    pub takes_over: bool,
    /// How many of its own allocations are not healthy, in the group that lacks the most. Only for a region that holds
    /// a part of its share.
    pub missing: Option<u32>,
    pub taken_over: BTreeMap<String, u32>,
    /// The job's regions that answer this one.
    pub reaches: BTreeSet<String>,
}

/// What to ask, by region. Jobs that neither roll out nor take over cause no traffic.
pub fn questions(catalog: &Catalog) -> BTreeMap<String, Vec<Question>> {
    let mut questions: BTreeMap<String, Vec<Question>> = BTreeMap::new();
    for stored in catalog.jobs().multiregion() {
        let job = stored.newest();
        let state = &stored.regional;
        let rolls_out = state.rollout.as_ref().is_some_and(|rollout| rollout.phase.is_active());
        let Some(block) = job.multiregion.as_deref().filter(|_| rolls_out || takes_over(stored)) else { continue };
        for region in block.regions.iter().filter(|region| region.name != job.region) {
            let question =
                Question { job_id: job.id.clone(), holds_share: state.taken_over.contains_key(&region.name) };
            questions.entry(region.name.clone()).or_default().push(question);
        }
    }
    questions
}

/// The answer to the region `caller`, which learns nothing about a job that does not name it.
pub fn report(catalog: &Catalog, peers: &Peers, caller: &str, question: &Question, now: Duration) -> Report {
    let Some(stored) = catalog.jobs().record(&question.job_id) else { return Report::default() };
    let Some(block) = stored.newest().multiregion.as_deref().filter(|block| block.region(caller).is_some()) else {
        return Report::default();
    };
    let reached = block.regions.iter().filter(|region| peers.answering_for(&region.name, now).is_some());
    Report {
        rollout: stored.regional.rollout.as_ref().map(|rollout| (rollout.id, rollout.phase)),
        takes_over: takes_over(stored),
        missing: question.holds_share.then(|| missing(catalog, stored, block)),
        taken_over: stored.regional.taken_over.clone(),
        reaches: reached.map(|region| region.name.clone()).collect(),
    }
}

fn takes_over(stored: &JobRecord) -> bool {
    let job = stored.newest();
    !job.stopped && job.multiregion.as_ref().is_some_and(|block| block.takeover.is_some())
}

fn missing(catalog: &Catalog, stored: &JobRecord, block: &Multiregion) -> u32 {
    let job = stored.newest();
    let missing_in = |group: &TaskGroup| {
        let running = catalog.allocs().of_job(&job.id).filter(|alloc| alloc.desired == DesiredStatus::Run);
        let healthy = running.filter(|alloc| alloc.group == group.name && alloc.is_live() && alloc.is_healthy());
        let slots: BTreeSet<u32> = healthy.map(|alloc| alloc.slot).collect();
        group.count.saturating_sub(u32::try_from(slots.len()).unwrap_or(u32::MAX))
    };
    let counted = job.groups.iter().filter(|group| !job.stopped && block.counted_groups.contains(&group.name));
    counted.map(missing_in).max().unwrap_or(0)
}
