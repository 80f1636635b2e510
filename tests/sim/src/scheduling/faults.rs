//! Actions of users and operators, and failures.

use super::jobs::{BROKEN, JOBS, VARIANTS, id_of, job};
use super::machines::Fault;
use super::nodes::node_id;
use super::oracles::of_drain;
use super::{NODES, START, World};
use broker::{Broker, Config};
use catalog::Catalog;
use cluster_state::{Command, Envelope, EvalTrigger, Evaluation};
use liveness::FailureDetector;
use model::{Drain, Eligibility, JobId, NodeId, Timestamp};
use rand::Rng;
use rand::seq::IndexedRandom;
use scheduler::ClockJumpDetector;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

impl World {
    pub(super) fn inject_faults(&mut self) {
        if self.chance(12) {
            self.change_a_job();
        }
        if self.chance(4) {
            self.disturb_machines();
        }
        if self.chance(1) {
            self.elect();
        }
        if self.chance(3) {
            self.drain();
        }
        if self.chance(2) {
            self.cancel_drain();
        }
        if self.chance(4) {
            self.stop_alloc();
        }
        if self.chance(3) {
            let allocs = self.rng.random_range(0..10);
            self.set_quota(allocs);
        }
        // A plan takes milliseconds in reality and seconds here, so clocks are set between plans.
        if self.sets_clocks && self.workers.is_empty() && self.strays.is_empty() && self.chance(10) {
            self.set_clocks();
        }
    }

    /// Sets the servers' clocks forward, or right again. Deadlines that were set meanwhile come late by as much.
    fn set_clocks(&mut self) {
        self.summary.clocks_set += 1;
        let error = if self.wall == self.now { self.rng.random_range(100..1500) } else { 0 };
        self.wall = self.now.plus(Duration::from_secs(error));
    }

    fn change_a_job(&mut self) {
        let name = JOBS[self.rng.random_range(0..JOBS.len())];
        let id = id_of(name);
        let eval = self.eval(&id, EvalTrigger::JobRegister);
        let stops = self.catalog.jobs().get(&id).is_some() && self.chance(15);
        if stops {
            let _ = self.apply(Command::DeregisterJob { job_id: id, purge: false, eval });
            return;
        }
        let variants = if matches!(name, "site" | "plain" | "lone") { BROKEN + 1 } else { VARIANTS };
        let job = Box::new(job(name, self.rng.random_range(0..6), self.rng.random_range(0..variants)));
        let registration = Command::RegisterJob { job, eval, enforce_index: None };
        let view = self.views[self.rng.random_range(0..self.views.len())].clone();
        let command = if self.chance(50) { self.plan_ahead(&view, registration) } else { registration };
        let _ = self.apply_proposal(&id, (&view, self.now), command);
    }

    /// Adds a plan to a job's registration. The plan is based on one of the last states with the registration
    /// applied.
    fn plan_ahead(&mut self, view: &Catalog, registration: Command) -> Command {
        let Command::RegisterJob { job, eval, enforce_index } = registration.clone() else { return registration };
        let mut next = view.clone();
        let feature_level = registration.feature_level();
        let envelope = Envelope { proposed_at: self.wall, feature_level, command: registration.clone() };
        match next.apply(next.index().next(), &envelope) {
            Ok(_) => {
                let plan = Box::new(self.plan_from(view.index(), &next, &eval));
                Command::PlaceJob { job, eval, enforce_index, plan }
            }
            Err(_) => registration,
        }
    }

    /// `alloc stop`, for any allocation that has not ended: also a canary, one that is being moved, or one out of reach.
    fn stop_alloc(&mut self) {
        let live: Vec<_> = self.catalog.allocs().iter().filter(|alloc| alloc.is_live()).cloned().collect();
        let Some(alloc) = live.choose(&mut self.rng) else { return };
        self.summary.stopped += 1;
        self.harmed_at.insert(alloc.job_id().clone(), self.now);
        let evals = vec![self.eval(alloc.job_id(), EvalTrigger::AllocStop)];
        self.apply(Command::StopAllocs { alloc_ids: vec![alloc.id], evals }).expect("any allocation can be stopped");
    }

    /// One machine or many fail, come back, or begin a new session.
    fn disturb_machines(&mut self) {
        use Fault::{CutFromAll, CutFromPeers, CutFromServers, NoAgent, NoPower, Paused};
        let faults = [NoPower, NoAgent, Paused, CutFromServers, CutFromPeers, CutFromAll, CutFromAll];
        let fault = faults.choose(&mut self.rng).copied().filter(|_| self.rng.random_bool(0.45));
        let count =
            if self.chance(if fault.is_some() { 10 } else { 50 }) { self.rng.random_range(2..=NODES) } else { 1 };
        for number in rand::seq::index::sample(&mut self.rng, NODES as usize, count as usize) {
            let machine = &mut self.machines[number];
            match fault {
                // As when its attributes change.
                None if machine.reaches_servers() && self.rng.random_bool(0.5) => {
                    machine.session = None;
                    machine.dials_at = self.now.plus(Duration::from_millis(500));
                }
                None => machine.fault = None,
                Some(fault) => {
                    let serving = machine.processes.values().filter(|one| fault == NoPower && one.serves(self.now));
                    self.harmed_at.extend(serving.map(|process| (process.alloc.job_id().clone(), self.now)));
                    machine.fail(fault, self.now);
                }
            }
        }
    }

    pub(super) fn evals_of(&mut self, node: NodeId) -> Vec<Evaluation> {
        let jobs: BTreeSet<JobId> = self.catalog.allocs().of_node(node).map(|alloc| alloc.job_id().clone()).collect();
        jobs.iter().map(|job| self.eval(job, EvalTrigger::NodeUpdate)).collect()
    }

    /// Evaluates all jobs, because system jobs must run on every new node.
    pub(super) fn evaluate_all(&mut self) {
        let jobs: Vec<JobId> = self.catalog.jobs().iter().map(|job| job.id.clone()).collect();
        let evals = jobs.iter().map(|job| self.eval(job, EvalTrigger::NodeUpdate)).collect();
        self.apply(Command::UpsertEvals(evals)).expect("evaluations are taken in");
    }

    /// Starts a drain with some deadline, ends one, or makes the node eligible again.
    fn drain(&mut self) {
        let node_id = node_id(self.rng.random_range(0..NODES));
        let deadline = match self.rng.random_range(0..4) {
            0 => Some(Timestamp::NEVER),
            1 => Some(self.wall),
            2 => Some(self.wall.plus(Duration::from_secs(self.rng.random_range(5..60)))),
            _ => None,
        };
        self.set_drain(node_id, deadline);
    }

    /// Cancels a drain that is under way, so that some of the node's allocations have moved and others stay.
    fn cancel_drain(&mut self) {
        let draining = self.catalog.nodes().iter().find(|node| node.drain.is_some()).map(|node| node.id);
        if let Some(node_id) = draining {
            self.summary.cancelled_drains += 1;
            self.set_drain(node_id, None);
        }
    }

    fn set_drain(&mut self, node_id: NodeId, deadline: Option<Timestamp>) {
        let drain = deadline.map(|deadline| Drain { started_at: self.wall, deadline, ignore_system: false });
        let due = drain.filter(|drain| drain.deadline != Timestamp::NEVER);
        self.due.extend(due.map(|drain| (of_drain(node_id, drain), self.now.plus(drain.deadline.since(self.wall)))));
        let eligibility = Eligibility::Eligible;
        let meta = BTreeMap::new();
        let evals = self.evals_of(node_id);
        let _ = self.apply(Command::SetNodeDrain { node_id, drain, eligibility, meta, evals });
    }

    /// Elects another leader, whose broker starts from the catalog. Plans from the old leader's workers may still
    /// arrive.
    fn elect(&mut self) {
        self.term += 1;
        self.summary.elections += 1;
        let under_way = std::mem::take(&mut self.workers).into_iter().map(|worker| worker.proposed);
        self.strays.extend(under_way);
        self.detector = FailureDetector::new(liveness::Config::default(), self.now.since(START));
        for machine in &mut self.machines {
            machine.session = None;
        }
        self.broker = Broker::new(Config::DEFAULT, self.term, self.catalog.index());
        let evals: Vec<_> = self.catalog.evals().iter().cloned().collect();
        evals.iter().for_each(|eval| self.notify_broker(eval));
        if self.sets_clocks && self.wall == self.now {
            self.correct_clock();
        }
    }

    /// The new leader's clock was behind until now, and the others have told it that it is right.
    fn correct_clock(&mut self) {
        let at = self.now.since(START);
        let behind = Duration::from_secs(self.rng.random_range(100..1500));
        self.jumps = ClockJumpDetector::new(self.wall.minus(behind), at);
        let ahead = self.jumps.observe(self.wall, at);
        self.jumps.confirm_correction(ahead);
    }

    /// All nodes return. Two of them drain, with a deadline of one minute.
    pub(super) fn end_faults(&mut self) {
        self.trouble = false;
        self.wall = self.now;
        for number in 0..NODES {
            self.machines[number as usize].fault = None;
            self.connect(number as usize);
            let in_a_minute = self.wall.plus(Duration::from_secs(60));
            self.set_drain(node_id(number), (number < 2).then_some(in_a_minute));
        }
        self.evaluate_all();
    }
}
