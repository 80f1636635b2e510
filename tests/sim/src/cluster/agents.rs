//! The agents: they run their machines' tasks, and keep a session with the leader.
//!
//! The messages within a session are not simulated one by one. TCP delivers them in order or breaks the connection, so only
//! the newest one counts.

use super::World;
use super::machines::{Fault, ring_of};
use super::nodes::node;
use super::tasks::{Defect, Process};
use cluster_state::{Command, EvalTrigger, Table};
use liveness::Report;
use model::alloc::assignments::{Action, Existing, decide};
use model::{AllocUpdate, Allocation, ClientStatus, DesiredStatus, NodeStatus};
use rand::RngExt;
use std::time::Duration;

/// The leader closes a session that has been silent for so long.
const SESSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause between two attempts to connect.
pub(super) const DIAL_DELAY_MAX: Duration = Duration::from_secs(4);

impl World {
    pub(super) fn run_machines(&mut self) {
        self.network.note_disturbances(self.now);
        for number in 0..self.network.machines.len() {
            self.run_tasks(number);
            self.summary.probes += self.network.probe(number, self.now, &mut self.rng);
            self.keep_session(number);
            if !self.is_in_session(number) {
                continue;
            }
            let machine = &mut self.network.machines[number];
            machine.spoke_at = self.now;
            machine.session = Some(machine.prober.report());
            // No `min_healthy_time` can catch a crash that is reported only after it.
            let has_crashed = |one: &Process| one.defect == Some(Defect::Crashes) && one.has_news && !one.is_live();
            if machine.processes.values().any(has_crashed) {
                self.send_reports(number);
            }
            self.take_routing(number);
            if self.chance(self.setup.promptness_percent) {
                self.send_reports(number);
                self.take_assignments(number);
            }
        }
    }

    pub(super) fn is_in_session(&self, number: usize) -> bool {
        self.network.machines[number].session.is_some() && self.reaches_leader(number)
    }

    fn reaches_leader(&self, number: usize) -> bool {
        self.network.machines[number].reaches_servers() && self.servers_away.is_none()
    }

    /// Tasks start and stop with a short delay. Some fail.
    fn run_tasks(&mut self, number: usize) {
        let machine = &mut self.network.machines[number];
        let has_agent = machine.acts();
        for process in machine.processes.values_mut().filter(|process| process.is_live()) {
            process.defect = self.defects.of(&process.alloc);
            if process.is_running() && self.trouble && self.rng.random_bool(self.setup.crash_rate) {
                self.harmed_at.insert(process.alloc.job_id().clone(), self.now);
                process.end(ClientStatus::Failed, self.now);
            } else if has_agent {
                if self.rng.random_bool(0.4) || process.is_due_to_crash(self.now) {
                    process.advance(self.now, self.setup.startup_max.mul_f64(self.rng.random()));
                }
                process.observe(self.now);
            }
        }
    }

    fn keep_session(&mut self, number: usize) {
        let reaches_leader = self.reaches_leader(number);
        let machine = &mut self.network.machines[number];
        let is_down = self.catalog.nodes().get(machine.id).is_some_and(|node| node.status == NodeStatus::Down);
        if is_down || self.now.since(machine.spoke_at) >= SESSION_TIMEOUT {
            machine.session = None;
        }
        // The agent reports a blocked path in an attribute.
        if machine.fault == Some(Fault::CutFromPeers) && machine.session.is_some() && self.rng.random_bool(0.02) {
            machine.restart_session(self.now);
        }
        if !reaches_leader {
            machine.dials_at = self.now.plus(DIAL_DELAY_MAX.mul_f64(self.rng.random()));
        } else if machine.session.is_none() && machine.dials_at <= self.now {
            self.connect(number);
        }
    }

    /// The handshake: the node registers with its reports, and then gets what it is to run.
    pub(super) fn connect(&mut self, number: usize) {
        let machine = &mut self.network.machines[number];
        machine.epoch.0 += 1;
        machine.session = Some(Report::default());
        machine.spoke_at = self.now;
        machine.routing.on_session_opened();
        let own = node(number, machine.epoch, self.setup.resources);
        let id = own.id;
        let reports: Vec<AllocUpdate> = machine.processes.values().map(|process| process.report.clone()).collect();
        for process in machine.processes.values_mut() {
            process.has_news = true;
        }

        let before = self.catalog.clone();
        self.apply(self.catalog.registration(own, Some(&reports))).expect("a node may always come back");
        let was_lost = |id| before.allocs().get(id).is_some_and(|old| !old.is_live());
        let live = self.catalog.allocs().of_node(id).filter(|alloc| alloc.is_live());
        self.summary.returned += live.filter(|alloc| was_lost(alloc.id)).count();
        self.record(self.judge_return_as_client(&before));
        self.send_reports(number);

        if before.nodes().get(id).is_some_and(|node| !node.status.is_reachable()) {
            let evals = self.evals_of(id);
            self.apply(Command::UpsertEvals(evals)).expect("evaluations are taken in");
        }
    }

    fn take_routing(&mut self, number: usize) {
        let nodes_index = self.catalog.table_index(Table::Nodes);
        if self.ring.0 != nodes_index {
            self.ring = (nodes_index, ring_of(&self.catalog));
        }
        let machine = &mut self.network.machines[number];
        machine.targets = self.ring.1.targets(machine.id);
        if self.setup.has_clients {
            let sent = self.feeds[0].send(&self.catalog, &mut machine.routing);
            self.record(sent.err());
        }
    }

    fn send_reports(&mut self, number: usize) {
        let machine = &mut self.network.machines[number];
        let mut updates = Vec::new();
        for process in machine.processes.values_mut().filter(|process| process.has_news) {
            process.has_news = false;
            let mut update = process.report.clone();
            let known = self.catalog.allocs().get(update.alloc_id).map(AsRef::as_ref);
            update.adjust_for_clock_skew(known, self.now, self.wall);
            updates.push(update);
        }
        if updates.is_empty() {
            return;
        }
        let node_id = machine.id;
        let epoch = machine.epoch;
        let due = self.catalog.jobs_to_evaluate(&updates).into_iter();
        let due: Vec<(_, EvalTrigger)> = due.map(|(job, trigger)| (job.id.clone(), trigger)).collect();
        let evals = due.iter().map(|(job, trigger)| self.eval_of(job, *trigger)).collect();
        let _ = self.apply(Command::UpdateAllocs { node_id, epoch, updates, evals });
    }

    fn take_assignments(&mut self, number: usize) {
        let machine = &mut self.network.machines[number];
        let seen = (machine.epoch, self.catalog.table_index(Table::Allocs));
        if std::mem::replace(&mut self.assigned[number], seen) == seen {
            return;
        }
        let listed = self.catalog.allocs().of_node(machine.id).filter(|alloc| alloc.is_live());
        let desired: Vec<Allocation> = listed.map(|alloc| Allocation::clone(alloc)).collect();
        let existing = machine.processes.iter();
        let existing = existing.map(|(id, one)| (*id, Existing { alloc: &one.alloc, ended: !one.is_live() })).collect();
        for action in decide(&existing, &desired) {
            let processes = &mut machine.processes;
            match action {
                Action::Start(alloc) => drop(processes.insert(alloc.id, Process::new(alloc, ClientStatus::Pending))),
                Action::ReportStopped(alloc) => {
                    drop(processes.insert(alloc.id, Process::new(alloc, ClientStatus::Complete)));
                }
                Action::Update(alloc) => drop(processes.entry(alloc.id).and_modify(|one| one.update(alloc, self.now))),
                Action::Stop(id) => drop(processes.entry(id).and_modify(|one| one.alloc.desired = DesiredStatus::Stop)),
                Action::Forget(id) => drop(processes.remove(&id)),
            }
        }
    }
}
