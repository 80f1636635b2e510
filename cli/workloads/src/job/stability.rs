//! Decides when what a command has started has stayed healthy for long enough.

use nomad_api::{AllocationListStub, Evaluation, Job};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The default of `min_healthy_time`.
const HEALTHY_TIME: Duration = Duration::from_secs(10);
/// An allocation that crashes this often after it was healthy will not settle.
const RELAPSES_MAX: u32 = 3;

/// Whether a job that is healthy at the first look has to stay so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The command has started a task, which may not have shown its fault yet.
    Required,
    /// Only if the job is seen unhealthy.
    IfDisturbed,
}

impl Proof {
    /// An update may first prepare its nodes, and leave the placements to later evaluations.
    pub fn after(eval: &Evaluation, job: &Job, allocs: &[AllocationListStub]) -> Self {
        let is_changed = |alloc: &AllocationListStub| {
            let is_outdated = Some(alloc.job_version) != job.version && alloc.client_status == "running";
            is_outdated || alloc.create_index >= eval.create_index
        };
        if allocs.iter().any(is_changed) { Self::Required } else { Self::IfDisturbed }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Pending,
    Stable,
    Flapping,
}

pub struct Stability {
    healthy_time: Duration,
    proof: Proof,
    healthy_since: Option<Instant>,
    /// By allocation, as of the last look at which the job was healthy.
    restarts: BTreeMap<String, u32>,
    relapses: BTreeMap<String, u32>,
}

impl Stability {
    /// The job has to be healthy for the longest `min_healthy_time` of its groups.
    pub fn new(job: &Job, proof: Proof) -> Self {
        let times = job.task_groups.iter().flatten().filter_map(|group| group.update.as_ref()?.min_healthy_time);
        let longest = times.filter_map(|nanos| u64::try_from(nanos).ok()).max();
        Self {
            healthy_time: longest.map_or(HEALTHY_TIME, Duration::from_nanos),
            proof,
            healthy_since: None,
            restarts: BTreeMap::new(),
            relapses: BTreeMap::new(),
        }
    }

    pub fn observe(&mut self, is_healthy: bool, allocs: &[AllocationListStub], now: Instant) -> Verdict {
        if !is_healthy {
            self.proof = Proof::Required;
            self.healthy_since = None;
            return Verdict::Pending;
        }
        if self.proof == Proof::IfDisturbed {
            return Verdict::Stable;
        }

        // A task may have crashed and started again between two looks.
        let running = allocs.iter().filter(|alloc| alloc.desired_status == "run" && alloc.client_status == "running");
        let restarts: BTreeMap<String, u32> = running.map(|alloc| (alloc.id.clone(), restarts_of(alloc))).collect();
        for (id, count) in &restarts {
            if self.restarts.get(id).is_some_and(|before| before < count) {
                *self.relapses.entry(id.clone()).or_default() += 1;
            }
        }
        if restarts != self.restarts {
            self.restarts = restarts;
            self.healthy_since = None;
        }

        if self.relapses.values().any(|count| *count >= RELAPSES_MAX) {
            Verdict::Flapping
        } else if now.duration_since(*self.healthy_since.get_or_insert(now)) >= self.healthy_time {
            Verdict::Stable
        } else {
            Verdict::Pending
        }
    }
}

fn restarts_of(alloc: &AllocationListStub) -> u32 {
    alloc.task_states.iter().flat_map(BTreeMap::values).map(|task| task.restarts).fold(0, u32::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Flapping, Pending, Stable};
    use super::*;
    use cli_base::client::mock::decode;
    use serde_json::json;

    /// Each look has its second, whether the job is healthy, and the restarts of its only task.
    fn verdicts(proof: Proof, looks: &[(u64, bool, u32)]) -> Vec<Verdict> {
        let began = Instant::now();
        let mut stability = Stability::new(&Job::default(), proof);
        let mut verdicts = Vec::new();
        for (second, is_healthy, restarts) in looks {
            let alloc = decode(json!({
                "ID": "a", "DesiredStatus": "run", "ClientStatus": "running",
                "TaskStates": { "app": { "Restarts": restarts } },
            }));
            verdicts.push(stability.observe(*is_healthy, &[alloc], began + Duration::from_secs(*second)));
        }
        verdicts
    }

    #[test]
    fn one_early_look_proves_nothing() {
        assert_eq!(verdicts(Proof::Required, &[(0, true, 0), (9, true, 0), (10, true, 0)]), [Pending, Pending, Stable]);
        assert_eq!(verdicts(Proof::IfDisturbed, &[(0, true, 0)]), [Stable]);
        assert_eq!(
            verdicts(Proof::IfDisturbed, &[(0, false, 0), (1, true, 0), (11, true, 0)]),
            [Pending, Pending, Stable]
        );
    }

    #[test]
    fn an_update_needs_proof_whichever_evaluation_places_it() {
        let eval = decode(json!({ "CreateIndex": 10 }));
        let job = decode(json!({ "Version": 1 }));
        for (version, index, expected) in
            [(0, 5, Proof::Required), (1, 12, Proof::Required), (1, 5, Proof::IfDisturbed)]
        {
            let alloc = decode(json!({ "JobVersion": version, "CreateIndex": index, "ClientStatus": "running" }));
            assert_eq!(Proof::after(&eval, &job, &[alloc]), expected);
        }
    }

    #[test]
    fn a_restart_between_two_looks_begins_the_time_again() {
        assert_eq!(
            verdicts(Proof::Required, &[(0, true, 0), (10, true, 1), (20, true, 1)]),
            [Pending, Pending, Stable]
        );
    }

    #[test]
    fn a_task_that_keeps_crashing_after_it_was_healthy_fails() {
        let looks = [(0, true, 0), (3, true, 1), (5, false, 2), (6, true, 2), (9, true, 3)];
        assert_eq!(verdicts(Proof::Required, &looks), [Pending, Pending, Pending, Pending, Flapping]);
    }
}
