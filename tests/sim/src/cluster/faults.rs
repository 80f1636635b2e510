//! Actions of users and operators, and failures.

use super::invariants::of_drain;
use super::jobs::{BROKEN, JOBS, VARIANTS, id_of, job};
use super::machines::Fault;
use super::nodes::node_id;
use super::{Outage, START, World};
use broker::{Broker, Config};
use catalog::Catalog;
use cluster_state::{Command, Envelope, EvalTrigger, Evaluation};
use liveness::FailureDetector;
use model::{Drain, Eligibility, JobId, NodeId, Timestamp};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand::seq::index::{IndexVec, sample};
use scheduler::ClockJumpDetector;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

impl World {
    pub(super) fn inject_faults(&mut self) {
        if self.chance(self.setup.disturbance_percent) {
            self.disturb_machines();
        }
        if self.servers_away.is_some() {
            return;
        }
        if self.chance(10) {
            self.feeds[1].follow(&self.catalog);
        }
        if self.chance(self.setup.disturbance_percent) && self.chance(25) {
            self.disturb_servers();
        } else if self.chance(self.setup.activity_percent) {
            self.act_as_users();
        }
    }

    fn act_as_users(&mut self) {
        if self.chance(12) {
            self.change_a_job();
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
        let eval = self.eval_of(&id, EvalTrigger::JobRegister);
        let stops = self.catalog.jobs().get(&id).is_some() && self.chance(15);
        if stops {
            let _ = self.apply(Command::DeregisterJob { job_id: id, purge: false, eval });
            return;
        }
        let variants = if matches!(name, "site" | "plain" | "lone" | "checked") { BROKEN + 1 } else { VARIANTS };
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
        let feature_level = registration.feature_level().min(view.feature_level());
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
        let evals = vec![self.eval_of(alloc.job_id(), EvalTrigger::AllocStop)];
        self.apply(Command::StopAllocs { alloc_ids: vec![alloc.id], evals }).expect("any allocation can be stopped");
    }

    /// One machine or many fail, come back, or begin a new session. Or the links between them change.
    fn disturb_machines(&mut self) {
        use Fault::{CutFromAll, CutFromPeers, CutFromServers, NoAgent, NoPower, Paused};
        match self.rng.random_range(0..100) {
            0..5 => self.split(),
            5..10 => {
                let pair = sample(&mut self.rng, self.setup.nodes, 2);
                self.network.cuts.insert((pair.index(0), pair.index(1)));
            }
            10..13 => self.network.loss = self.rng.random_range(0.0..0.02),
            13..50 => {
                let faults = [NoPower, NoAgent, Paused, CutFromServers, CutFromPeers, CutFromAll, CutFromAll];
                let fault = faults[self.rng.random_range(0..faults.len())];
                for number in self.some_machines(15) {
                    self.fail(number, fault);
                }
            }
            _ => {
                for number in self.some_machines(50) {
                    self.heal_or_reconnect(number);
                }
            }
        }
    }

    /// One machine or, with this chance, several.
    fn some_machines(&mut self, several_percent: u32) -> IndexVec {
        let count = if self.chance(several_percent) { self.rng.random_range(2..=self.setup.nodes) } else { 1 };
        sample(&mut self.rng, self.setup.nodes, count)
    }

    fn fail(&mut self, number: usize, fault: Fault) {
        let machine = &mut self.network.machines[number];
        // What kills the agent may kill its tasks too.
        let kills_tasks = fault == Fault::NoAgent && self.rng.random_bool(0.5);
        for process in machine.processes.values_mut().filter(|process| process.is_running()) {
            if kills_tasks {
                process.lose_power();
            }
            if kills_tasks || fault == Fault::NoPower {
                self.harmed_at.insert(process.alloc.job_id().clone(), self.now);
            }
        }
        machine.set_fault(Some(fault), self.now);
    }

    fn heal_or_reconnect(&mut self, number: usize) {
        let machine = &mut self.network.machines[number];
        if machine.reaches_servers() && self.rng.random_bool(0.5) {
            machine.restart_session(self.now);
        } else {
            self.network.heal(number, self.now);
        }
    }

    /// Parts some machines from the others, and perhaps from the servers too.
    fn split(&mut self) {
        let side: BTreeSet<usize> = self.some_machines(100).into_iter().collect();
        let loses_servers = self.chance(50);
        for number in side.iter().copied() {
            let others = (0..self.setup.nodes).filter(|other| !side.contains(other));
            self.network.cuts.extend(others.flat_map(|other| [(number, other), (other, number)]));
            if loses_servers && self.network.machines[number].fault.is_none() {
                self.fail(number, Fault::CutFromServers);
            }
        }
    }

    /// The leader crashes and is followed at once, or the servers are away for a while. They may only have been paused.
    fn disturb_servers(&mut self) {
        if self.chance(70) {
            self.elect();
            return;
        }
        let until = self.now.plus(Duration::from_millis(self.rng.random_range(500..30_000)));
        self.servers_away = Some(Outage { until, keeps_leader: self.chance(50) });
    }

    pub(super) fn bring_servers_back(&mut self) {
        let Some(outage) = self.servers_away.take_if(|outage| outage.until <= self.now) else { return };
        self.leads_since = self.now;
        if !outage.keeps_leader {
            self.elect();
        }
    }

    /// Evaluates the jobs that have a live allocation on the node.
    pub(super) fn evals_of(&mut self, node: NodeId) -> Vec<Evaluation> {
        let live = self.catalog.allocs().of_node(node).filter(|alloc| alloc.is_live());
        let jobs: BTreeSet<JobId> = live.map(|alloc| alloc.job_id().clone()).collect();
        jobs.iter().map(|job| self.eval_of(job, EvalTrigger::NodeUpdate)).collect()
    }

    /// Starts a drain with some deadline, ends one, or makes the node eligible again.
    fn drain(&mut self) {
        let node_id = node_id(self.rng.random_range(0..self.setup.nodes));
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
        self.leads_since = self.now;
        self.feeds.swap(0, 1);
        for machine in &mut self.network.machines {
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
        self.clients_until = self.now.plus(Duration::from_secs(20));
        self.network.loss = 0.0;
        if let Some(outage) = &mut self.servers_away {
            outage.until = self.now;
        }
        self.bring_servers_back();
        for number in 0..self.setup.nodes {
            self.network.heal(number, self.now);
            let in_a_minute = self.wall.plus(Duration::from_secs(60));
            self.set_drain(node_id(number), (number < 2).then_some(in_a_minute));
        }
    }
}
