//! The world for tests that choose the jobs and the faults themselves, and have limits of their own to check.

use super::machines::Fault;
use super::tasks::{CHECK_INTERVAL, Defect};
use super::{Setup, World};
use crate::Violation;
use cluster_state::{Command, EvalStatus, EvalTrigger, Evaluation, Refusal};
use model::{AllocId, Allocation, DesiredStatus, Job, JobId, NodeResources};
use rand::seq::IndexedRandom;
use std::sync::Arc;
use std::time::Duration;

impl Setup {
    /// Roomy nodes that are slow to hear of changes. Nothing fails by itself.
    pub fn calm(nodes: usize) -> Self {
        Self {
            nodes,
            resources: NodeResources { cpu_mhz: 8000, memory_mb: 8000, disk_mb: 8000 },
            promptness_percent: 20,
            startup_max: Duration::ZERO,
            has_clients: false,
            ..Self::default()
        }
    }
}

impl World {
    pub fn eval(&mut self, job: &JobId) -> Evaluation {
        self.eval_of(job, EvalTrigger::JobRegister)
    }

    pub fn register(&mut self, job: &Job) -> Result<(), Refusal> {
        let eval = self.eval(&job.id);
        self.apply(Command::RegisterJob { job: Box::new(job.clone()), eval, enforce_index: None }).map(drop)
    }

    /// Gives a machine this fault in place of any other, or none.
    pub fn set_fault(&mut self, number: usize, fault: Option<Fault>) {
        self.network.machines[number].set_fault(fault, self.now);
    }

    /// Makes some allocations hang for good.
    pub fn sicken(&mut self, count: usize) {
        let ids: Vec<AllocId> = self.running().map(|alloc| alloc.id).collect();
        let chosen: Vec<&AllocId> = ids.sample(&mut self.rng, count).collect();
        for process in self.network.machines.iter_mut().flat_map(|machine| machine.processes.values_mut()) {
            process.is_sick |= chosen.contains(&&process.alloc.id);
        }
    }

    /// Lets the time pass, and checks every invariant.
    pub fn run_for(&mut self, time: Duration) -> Result<(), Violation> {
        let end = self.now.plus(time);
        while self.now < end {
            self.step();
            self.check()?;
        }
        Ok(())
    }

    pub fn running(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.catalog.allocs().iter().filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run)
    }

    /// How many allocations of these groups answer their clients, or will as soon as they have started.
    pub fn serving(&self, is_counted: impl Fn(&str) -> bool) -> u32 {
        let answers = |alloc: &&Arc<Allocation>| {
            let process = self.network.machine(alloc.node_id).processes.get(&alloc.id);
            process.is_some_and(|process| !process.is_sick && process.defect != Some(Defect::Hangs))
        };
        self.running().filter(|alloc| is_counted(&alloc.group)).filter(answers).count() as u32
    }

    /// Whether nothing more will happen.
    pub fn is_settled(&self) -> bool {
        let has_settled = |alloc: &Arc<Allocation>| {
            let machine = self.network.machine(alloc.node_id);
            let is_current = machine.processes.get(&alloc.id).is_some_and(|process| {
                let is_checked = process.is_running() && self.now.since(process.changed_at) > CHECK_INTERVAL;
                process.alloc.job.version == alloc.job.version && is_checked && !process.has_news
            });
            (is_current || machine.fault.is_some()) && alloc.pending_replacement().is_none()
        };
        self.running().all(has_settled)
            && self.catalog.deployments().iter().all(|deployment| !deployment.is_active())
            && self.catalog.evals().iter().all(|eval| eval.status != EvalStatus::Pending)
    }
}
