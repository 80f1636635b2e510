//! The client's invariant: if it could be served before meshctl acted, it can be served afterwards. It judges by what really
//! runs on the machines, not by what the catalog says.

use super::Step;
use crate::Violation;
use crate::cluster::jobs::{defect_of, is_plain};
use crate::cluster::machines::Machine;
use crate::cluster::{World, violation};
use catalog::Catalog;
use model::{AllocId, Allocation, ClientStatus, DesiredStatus, JobId};
use std::time::Duration;

/// Within this time, a plan may be made from a view that lacks a fault, and be committed.
const NEWS_TIME: Duration = Duration::from_secs(12);

impl World {
    pub(in crate::cluster) fn judge_plan_as_client(&self, job: &JobId, step: &Step<'_>) -> Option<Violation> {
        let Step { view, before, .. } = *step;
        // The deadline of a drain is a person's wish.
        let is_due = |id: &AllocId| before.allocs().get(*id).is_some_and(|alloc| step.is_past_drain_deadline(alloc));
        let served = self.staying(job, before);
        // A plan cannot know of an instance that has begun to serve since its node's last report.
        let is_known = |id: &AllocId| view.allocs().get(*id).is_some_and(|alloc| alloc.is_healthy());
        if served.iter().any(is_due) || !served.iter().any(is_known) {
            return None;
        }
        self.judge_change(job, &served, "a plan")
    }

    /// What a node has kept while it was given up is stopped unless the servers take it back.
    pub(in crate::cluster) fn judge_return_as_client(&self, before: &Catalog) -> Option<Violation> {
        let mut jobs = self.catalog.jobs().iter().map(|job| &job.id);
        jobs.find_map(|job| self.judge_change(job, &self.staying(job, before), "a node's return"))
    }

    fn judge_change(&self, id: &JobId, served: &[AllocId], what: &str) -> Option<Violation> {
        let job = self.catalog.jobs().get(id).filter(|job| is_plain(job) && !job.stopped && job.groups[0].count > 0)?;
        let is_news = self.harmed_at.get(id).is_some_and(|at| self.now.since(self.leads_since.max(*at)) < NEWS_TIME);
        if served.is_empty() || is_news || !self.staying(id, &self.catalog).is_empty() {
            return None;
        }
        let what = format!("{what} has stopped the last instance of {id} v{}: {}", job.version, self.history(id));
        Some(violation("a client that was served stays served", what))
    }

    /// The instances that serve, and that their agents will not stop by this catalog.
    fn staying(&self, job: &JobId, catalog: &Catalog) -> Vec<AllocId> {
        let mut serving = Vec::new();
        for machine in &self.network.machines {
            let is_away = is_given_up(machine, catalog);
            let of_job = machine.processes.values().filter(|one| one.alloc.job_id() == job && one.serves(self.now));
            let stays = |alloc: &&Allocation| match catalog.allocs().get(alloc.id) {
                // An update in place may break it.
                Some(known) if defect_of(&known.job).is_some() => false,
                Some(known) if known.client == ClientStatus::Lost => is_away,
                known => known.is_some_and(|known| known.desired == DesiredStatus::Run),
            };
            let running = of_job.map(|process| &process.alloc).filter(|alloc| alloc.desired == DesiredStatus::Run);
            serving.extend(running.filter(stays).map(|alloc| alloc.id));
        }
        serving
    }
}

fn is_given_up(machine: &Machine, catalog: &Catalog) -> bool {
    catalog.nodes().get(machine.id).is_some_and(|node| node.status == model::NodeStatus::Down)
}
