//! Garbage collection of ended jobs, evaluations, allocations, deployments and nodes. The leader
//! searches for candidates from time to time. Each candidate is checked again when the command is
//! applied, in case it is needed again by then.

use crate::features;
use crate::{ApplyContext, Catalog};
use cluster_state::{Deployment, EvalStatus, Evaluation, Garbage, JobRecord, Retention};
use model::{AllocId, Allocation, ClientStatus, Job, JobId, JobKind, Node, NodeStatus, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How many ended jobs and allocations are kept at most, regardless of their age. Otherwise a
/// cluster that ends thousands of jobs per second would run out of memory before they expire.
#[derive(Clone, Copy)]
pub(crate) struct RetainedMax {
    pub(crate) jobs: usize,
    pub(crate) allocs: usize,
}

const RETAINED_MAX: RetainedMax = RetainedMax { jobs: 50_000, allocs: 250_000 };

impl Catalog {
    /// Returns what may be removed at `now`, at most `limit` of each kind. Scans every record.
    pub fn garbage(&self, now: Timestamp, retention: Retention, limit: usize) -> Garbage {
        let mut kept = if retention.job.is_zero() { BTreeSet::new() } else { self.reported_runs() };
        let retention = self.capped_retention(now, retention, RETAINED_MAX);
        kept.extend(self.depended_on(now, retention));

        // Jobs come first. The records of a purged job are removed with it, so they need not be listed.
        let jobs: Vec<JobId> = self
            .jobs
            .table()
            .iter()
            .filter(|(id, stored)| !kept.contains(*id) && self.is_collectable_job(stored, now, retention))
            .map(|(id, _)| id.clone())
            .collect();
        let purged: BTreeSet<&JobId> = jobs.iter().take(limit).collect();
        let is_job_kept = |id: &JobId| !purged.contains(id);

        let evals = self
            .evals
            .iter()
            .filter(|eval| is_job_kept(&eval.job_id) && self.is_collectable_eval(eval, now, retention))
            .take(limit)
            .map(|eval| eval.id)
            .collect();

        let mut slots = SlotHistory::default();
        let allocs = self
            .allocs
            .iter()
            .filter(|alloc| is_job_kept(alloc.job_id()))
            .filter(|alloc| self.is_collectable_alloc(alloc, &mut slots, now, retention))
            .take(limit)
            .map(|alloc| alloc.id)
            .collect();

        let deployments = self
            .deployments
            .iter()
            .filter(|deployment| is_job_kept(&deployment.job_id))
            .filter(|deployment| self.is_collectable_deployment(deployment, now, retention))
            .take(limit)
            .map(|deployment| deployment.id)
            .collect();

        let nodes = self
            .nodes
            .iter()
            .filter(|node| self.is_collectable_node(node, now, retention))
            .take(limit)
            .map(|node| node.id)
            .collect();

        Garbage { evals, allocs, deployments, nodes, jobs: jobs.iter().take(limit).cloned().collect(), retention }
    }

    /// Shortens the retention so that at most `kept` ended jobs and allocations remain.
    pub(crate) fn capped_retention(&self, now: Timestamp, retention: Retention, kept: RetainedMax) -> Retention {
        let dead = self.jobs.records().filter(|stored| self.is_collectable_job(stored, now, Retention::NONE));
        let job_ends = dead.map(|stored| self.last_activity(stored.newest())).collect();
        let alloc_ends = self.allocs.iter().filter(|alloc| !alloc.is_live()).map(|alloc| alloc.modified_at).collect();

        let of_jobs = age_of_surplus(now, job_ends, kept.jobs);
        let of_allocs = age_of_surplus(now, alloc_ends, kept.allocs);
        Retention {
            job: retention.job.min(of_jobs),
            eval: retention.eval.min(of_allocs),
            batch_eval: retention.batch_eval.min(of_allocs),
            ..retention
        }
    }

    pub(crate) fn collect_garbage(&mut self, at: ApplyContext, garbage: &Garbage) {
        let now = at.time;
        let retention = garbage.retention;

        for id in &garbage.jobs {
            if self.jobs.record(id).is_some_and(|stored| self.is_collectable_job(stored, now, retention)) {
                self.purge_job(at, id);
            }
        }
        for id in &garbage.evals {
            if self.evals.get(*id).is_some_and(|eval| self.is_collectable_eval(eval, now, retention)) {
                self.remove_eval(at, *id);
            }
        }

        // All allocations are checked against the same state, before the first one is removed.
        let mut slots = SlotHistory::default();
        let mut allocs = Vec::new();
        for id in &garbage.allocs {
            let Some(alloc) = self.allocs.get(*id) else { continue };
            if self.is_collectable_alloc(alloc, &mut slots, now, retention) {
                allocs.push(*id);
            }
        }
        for id in allocs {
            self.remove_alloc(at, id);
        }

        for id in &garbage.deployments {
            if self.deployments.get(*id).is_some_and(|known| self.is_collectable_deployment(known, now, retention)) {
                self.remove_deployment(at, *id);
            }
        }
        for id in &garbage.nodes {
            if self.nodes.get(*id).is_some_and(|node| self.is_collectable_node(node, now, retention)) {
                self.remove_node(at, *id);
            }
        }

        // A session that has survived while its node was down may end now that the node is gone.
        self.invalidate_sessions_of_lost_nodes(at);
    }

    /// Whether the job is stopped or completed and has not changed for the retention time. Tags keep a job.
    fn is_collectable_job(&self, stored: &JobRecord, now: Timestamp, retention: Retention) -> bool {
        let job = stored.newest();
        let runs_to_completion = job.kind.is_batch() && !job.is_template();
        if !(job.stopped || runs_to_completion)
            || !stored.tags.is_empty()
            || !self.is_job_finished(job)
            || self.jobs.children(&job.id).next().is_some()
            || self.allocs.of_job(&job.id).any(|alloc| self.has_system_data(alloc))
        {
            return false;
        }
        is_older(self.last_activity(job), now, retention.job)
    }

    /// The newest run of each periodic job and its last success, from which its state and metrics are derived.
    fn reported_runs(&self) -> BTreeSet<JobId> {
        let mut runs = BTreeSet::new();
        for (job, _) in self.jobs.periodic() {
            runs.extend(self.jobs.children(&job.id).max_by_key(|run| run.submitted_at).map(|run| run.id.clone()));
            runs.extend(self.last_success(&job.id).map(|(id, _)| id.clone()));
        }
        runs
    }

    /// The jobs that others name in `depends_on`, unless those are garbage themselves. A dependent job that starts
    /// again, such as a periodic one, would wait forever for a job that was collected.
    fn depended_on(&self, now: Timestamp, retention: Retention) -> BTreeSet<JobId> {
        let mut dependencies = BTreeSet::new();
        for stored in self.jobs.records() {
            let job = stored.newest();
            if !job.depends_on.is_empty() && !self.is_collectable_job(stored, now, retention) {
                dependencies.extend(job.depends_on.iter().map(|other| job.id.sibling(&other.job)));
            }
        }
        dependencies
    }

    /// When the job was submitted or any of its evaluations or allocations last changed. The
    /// submission counts because a job that was never evaluated has yet to start.
    fn last_activity(&self, job: &Job) -> Timestamp {
        let evals = self.evals.of_job(&job.id);
        let allocs = self.allocs.of_job(&job.id);
        let touched = evals.map(|eval| eval.modified_at).chain(allocs.map(|alloc| alloc.modified_at)).max();
        touched.unwrap_or_default().max(job.submitted_at)
    }

    fn is_collectable_eval(&self, eval: &Evaluation, now: Timestamp, retention: Retention) -> bool {
        let ended = matches!(eval.status, EvalStatus::Complete | EvalStatus::Failed | EvalStatus::Canceled);
        ended && is_older(eval.modified_at, now, self.eval_retention(&eval.job_id, retention))
    }

    /// Whether the allocation has ended long enough ago. Those that determine whether and when their slot is filled
    /// again are kept.
    fn is_collectable_alloc(
        &self,
        alloc: &Allocation,
        slots: &mut SlotHistory,
        now: Timestamp,
        retention: Retention,
    ) -> bool {
        let threshold = self.eval_retention(alloc.job_id(), retention);
        !alloc.is_live()
            && is_older(alloc.modified_at, now, threshold)
            && !slots.of(self, alloc.job_id()).contains(&alloc.id)
            && !self.is_in_reschedule_history(alloc, now)
            && !self.is_missed(alloc, now)
    }

    /// Whether only this allocation tells of the data in a system job's image `VOLUME` on a node. Such jobs have no claims.
    fn has_system_data(&self, alloc: &Allocation) -> bool {
        self.rules().gates_by_default
            && alloc.job.kind == JobKind::System
            && alloc.has_written_image_volumes()
            && self.nodes.contains(alloc.node_id)
    }

    /// The maximum number of allocations that [`Self::is_in_reschedule_history`] keeps for a job.
    pub(crate) fn reschedule_history_max(&self, id: &JobId) -> usize {
        if !self.rules().keeps_reschedule_history {
            return 0;
        }
        let Some(job) = self.jobs.get(id) else { return 0 };
        let limited = job.groups.iter().filter(|group| !group.reschedule.unlimited);
        limited.map(|group| group.count as usize * group.reschedule.attempts as usize).fold(0, usize::saturating_add)
    }

    /// Whether the failed allocation still counts towards the reschedule policy's limit of attempts
    /// within an interval.
    pub(crate) fn is_in_reschedule_history(&self, alloc: &Allocation, now: Timestamp) -> bool {
        let has_failed = matches!(alloc.client, ClientStatus::Failed | ClientStatus::Lost);
        if !self.rules().keeps_reschedule_history || !has_failed {
            return false;
        }
        let job = self.jobs.get(alloc.job_id()).filter(|job| !job.stopped);
        let Some(group) = job.and_then(|job| job.group(&alloc.group)) else { return false };

        let policy = group.reschedule;
        !policy.unlimited && policy.attempts > 0 && now.since(alloc.created_at) < policy.interval
    }

    /// Whether the deployment has ended long enough ago. The newest one of a job is kept, because
    /// it shows whether the newest version is rolled out.
    fn is_collectable_deployment(&self, deployment: &Deployment, now: Timestamp, retention: Retention) -> bool {
        let latest = if self.feature_level >= features::CLUSTER_SUCCESSION {
            self.deployments.latest(&deployment.job_id)
        } else {
            self.deployments.of_job(&deployment.job_id).max_by_key(|other| (other.created_at_index, other.id))
        };
        let needed = latest.is_some_and(|latest| latest.id == deployment.id) && self.jobs.contains(&deployment.job_id);
        !deployment.is_active() && !needed && is_older(deployment.modified_at, now, retention.deployment)
    }

    fn is_collectable_node(&self, node: &Node, now: Timestamp, retention: Retention) -> bool {
        node.status == NodeStatus::Down
            && is_older(node.status_changed_at, now, retention.node)
            && !self.allocs.of_node(node.id).any(|alloc| alloc.is_live() || self.is_missed(alloc, now))
    }

    fn eval_retention(&self, job_id: &JobId, retention: Retention) -> Duration {
        let is_batch = self.jobs.get(job_id).is_some_and(|job| job.kind.is_batch());
        if is_batch { retention.batch_eval } else { retention.eval }
    }
}

/// The allocations that determine whether each job's slots are refilled, computed once per job.
#[derive(Default)]
struct SlotHistory {
    known: BTreeMap<JobId, BTreeSet<AllocId>>,
}

impl SlotHistory {
    fn of(&mut self, catalog: &Catalog, id: &JobId) -> &BTreeSet<AllocId> {
        if !self.known.contains_key(id) {
            self.known.insert(id.clone(), latest_per_slot(catalog, id));
        }
        &self.known[id]
    }
}

/// The newest allocation of every slot. For a batch job, this includes its predecessors back to the one that
/// completed. That one may have outlived its replacement on an unreachable node, and the scheduler finds it by
/// following `previous`.
fn latest_per_slot(catalog: &Catalog, id: &JobId) -> BTreeSet<AllocId> {
    let has_data = || catalog.allocs.of_job(id).any(|alloc| catalog.has_system_data(alloc));
    let Some(job) = catalog.jobs.get(id).filter(|job| !job.stopped || has_data()) else { return BTreeSet::new() };
    let is_system = job.kind.is_system();
    // Nodes come and go while a system job stays. A node that returns after it was collected counts as new.
    let follows_nodes = job.kind == JobKind::System;

    // A system job has its slots on each node. Slots that the job no longer has count only if they may return.
    let mut newest = BTreeMap::new();
    for alloc in catalog.allocs.of_job(id) {
        let exists =
            job.group(&alloc.group).is_some_and(|group| is_system || catalog.jobs.has_slot(id, group, alloc.slot));
        let is_tie = catalog.feature_level >= features::UPDATES_AT_ZERO && catalog.jobs.ties_scaled_slot(alloc);
        if (exists || is_tie) && (!follows_nodes || catalog.nodes.contains(alloc.node_id)) {
            let slot = (alloc.group.as_str(), alloc.slot, is_system.then_some(alloc.node_id));
            let creation_order = (alloc.created_at_index, alloc.id);
            // A canary does not displace the allocation that tells which version serves until the promotion.
            let is_regular = catalog.feature_level >= features::RETURNING_ALLOCS && !alloc.is_canary();
            for key in [(slot, false), (slot, is_regular)] {
                let known = newest.entry(key).or_insert(creation_order);
                *known = creation_order.max(*known);
            }
        }
    }

    let newest = newest.into_values().map(|(_, id)| id);
    if job.kind.is_batch() { newest.flat_map(|id| back_to_completed(catalog, id)).collect() } else { newest.collect() }
}

/// How far back [`back_to_completed`] looks. If a job's work was changed after it was done and now fails again and
/// again, all those failures would be kept otherwise.
const REPLACEMENTS_MAX: usize = 32;

/// The allocation and its predecessors, back to the newest one that has completed. If none has, only the allocation
/// itself.
fn back_to_completed(catalog: &Catalog, newest: AllocId) -> Vec<AllocId> {
    let before = |alloc: &&Arc<Allocation>| catalog.allocs.get(alloc.previous?);
    let chain: Vec<&Arc<Allocation>> =
        std::iter::successors(catalog.allocs.get(newest), before).take(REPLACEMENTS_MAX).collect();
    let completed = chain.iter().position(|alloc| alloc.has_completed()).unwrap_or(0);
    chain.iter().take(completed + 1).map(|alloc| alloc.id).collect()
}

/// The minimum age of entries to remove so that `kept` of them remain.
fn age_of_surplus(now: Timestamp, mut ended: Vec<Timestamp>, kept: usize) -> Duration {
    match ended.len().checked_sub(kept + 1) {
        Some(last) => now.since(*ended.select_nth_unstable(last).1),
        None => Duration::MAX,
    }
}

fn is_older(than: Timestamp, now: Timestamp, by: Duration) -> bool {
    now >= than.plus(by)
}
