//! The machines as they really are: their power, their agents' sessions, the network between them, and their tasks.

use super::World;
use super::jobs::{is_broken, never_listens};
use super::nodes::{node, node_id};
use cluster_state::{Command, EvalTrigger};
use liveness::{AgentLink, LinkState, Report};
use model::alloc::assignments::{Action, Existing, decide};
use model::{
    AllocId, AllocUpdate, Allocation, ClientStatus, DesiredStatus, Epoch, NodeId, NodeStatus, TaskPhase, TaskState,
    Timestamp,
};
use rand::Rng;
use std::collections::BTreeMap;
use std::time::Duration;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The leader closes a session that has been silent for so long.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long probes must go unanswered.
const PROBE_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    NoPower,
    /// Its tasks and its kernel go on.
    NoAgent,
    Paused,
    CutFromServers,
    CutFromPeers,
    /// Only clients reach it.
    CutFromAll,
}

pub(super) struct Machine {
    pub id: NodeId,
    number: u64,
    /// With the time of its start.
    pub fault: Option<(Fault, Timestamp)>,
    pub processes: BTreeMap<AllocId, Process>,
    pub session: Option<Session>,
    /// When its agent has last had a word with the leader.
    pub spoke_at: Timestamp,
    /// When it next tries to connect.
    pub dials_at: Timestamp,
    epoch: Epoch,
}

pub(super) struct Session {
    report: Report,
}

/// An allocation on its machine.
pub(super) struct Process {
    /// As the servers have last sent it.
    pub alloc: Allocation,
    status: ClientStatus,
    started_at: Timestamp,
    listens_at: Timestamp,
    ended_at: Timestamp,
    /// What the servers have of it.
    reported: Option<(ClientStatus, bool)>,
}

impl Machine {
    pub fn new(number: u64) -> Self {
        Self {
            id: node_id(number),
            number,
            fault: None,
            processes: BTreeMap::new(),
            session: None,
            spoke_at: Timestamp::NEVER,
            dials_at: Timestamp::NEVER,
            epoch: Epoch(0),
        }
    }

    pub fn link(&self, now: Timestamp) -> Option<AgentLink> {
        let state = LinkState::after(now.since(self.spoke_at), HEARTBEAT_INTERVAL);
        self.session.as_ref().map(|session| AgentLink {
            epoch: self.epoch,
            state,
            report: Some(session.report.clone()),
        })
    }

    pub fn reaches_servers(&self) -> bool {
        matches!(self.fault, None | Some((Fault::CutFromPeers, _)))
    }

    fn answers_probes(&self, now: Timestamp) -> bool {
        let is_cut = |fault| matches!(fault, Fault::NoPower | Fault::CutFromPeers | Fault::CutFromAll);
        !self.fault.is_some_and(|(fault, since)| is_cut(fault) && now.since(since) >= PROBE_TIME)
    }

    pub fn fail(&mut self, fault: Fault, now: Timestamp) {
        self.fault = Some((fault, now));
        if matches!(fault, Fault::NoAgent) {
            self.session = None;
        }
        // The agent starts them again after the reboot.
        for process in self.processes.values_mut().filter(|one| fault == Fault::NoPower && one.is_live()) {
            process.status = ClientStatus::Pending;
        }
    }
}

impl Process {
    fn new(alloc: Allocation, status: ClientStatus) -> Self {
        let never = Timestamp::NEVER;
        Self { alloc, status, started_at: never, listens_at: never, ended_at: never, reported: None }
    }

    fn is_live(&self) -> bool {
        !self.status.is_terminal()
    }

    pub fn serves(&self, now: Timestamp) -> bool {
        self.status == ClientStatus::Running && self.listens_at <= now && !never_listens(&self.alloc.job)
    }

    fn end(&mut self, status: ClientStatus, now: Timestamp) {
        self.status = status;
        self.ended_at = now;
    }

    fn report(&self, now: Timestamp) -> AllocUpdate {
        let phase = match self.status {
            ClientStatus::Pending => TaskPhase::Pending,
            ClientStatus::Running => TaskPhase::Running,
            _ => TaskPhase::Dead,
        };
        let mut state =
            TaskState { phase, started_at: self.started_at, finished_at: self.ended_at, ..TaskState::default() };
        if self.alloc.unchecked_services().next().is_some() && !self.serves(now) {
            state.change_findings(|findings| findings.awaited_port = Some(80));
        }
        let task_states = [("main".to_owned(), state)].into();
        AllocUpdate { alloc_id: self.alloc.id, client: self.status, task_states, ..fixtures::alloc_update() }
    }
}

impl World {
    pub(super) fn run_machines(&mut self) {
        for number in 0..self.machines.len() {
            self.run_tasks(number);
            self.keep_session(number);
            if self.machines[number].session.is_some() && self.machines[number].reaches_servers() {
                self.probe(number);
                if self.chance(60) {
                    self.send_reports(number);
                    self.take_assignments(number);
                }
            }
        }
    }

    /// Tasks start and stop with a short delay, and listen some seconds later. Some fail.
    fn run_tasks(&mut self, number: usize) {
        let fault = self.machines[number].fault.map(|(fault, _)| fault);
        let has_agent = !matches!(fault, Some(Fault::NoPower | Fault::NoAgent | Fault::Paused));
        for process in self.machines[number].processes.values_mut().filter(|process| process.is_live()) {
            let acts = has_agent && self.rng.random_bool(0.4);
            let is_running = process.status == ClientStatus::Running;
            if is_running && self.trouble && self.rng.random_bool(0.002) {
                self.harmed_at.insert(process.alloc.job_id().clone(), self.now);
                process.end(ClientStatus::Failed, self.now);
            } else if acts
                && (process.alloc.desired == DesiredStatus::Stop || (is_running && process.alloc.job.kind.is_batch()))
            {
                process.end(ClientStatus::Complete, self.now);
            } else if acts && !is_running && is_broken(&process.alloc.job) {
                process.end(ClientStatus::Failed, self.now);
            } else if acts && !is_running {
                process.status = ClientStatus::Running;
                process.started_at = self.now;
                process.listens_at = self.now.plus(Duration::from_millis(self.rng.random_range(0..12_000)));
            }
        }
    }

    fn keep_session(&mut self, number: usize) {
        let retry_at = self.now.plus(Duration::from_millis(self.rng.random_range(0..4000)));
        let machine = &mut self.machines[number];
        let is_down = self.catalog.nodes().get(machine.id).is_some_and(|node| node.status == NodeStatus::Down);
        if is_down || self.now.since(machine.spoke_at) >= SESSION_TIMEOUT {
            machine.session = None;
        }
        if !machine.reaches_servers() {
            machine.dials_at = retry_at;
        } else if machine.session.is_some() {
            machine.spoke_at = self.now;
        } else if machine.dials_at <= self.now {
            self.connect(number);
        }
    }

    /// The handshake: the node registers with its reports, and then gets what it is to run.
    pub(super) fn connect(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        machine.epoch.0 += 1;
        machine.session = Some(Session { report: Report::default() });
        machine.spoke_at = self.now;
        let own = node(machine.number, machine.epoch.0);
        let id = own.id;
        let reports: Vec<AllocUpdate> = machine.processes.values().map(|process| process.report(self.now)).collect();
        for process in machine.processes.values_mut() {
            process.reported = None;
        }

        let before = self.catalog.clone();
        self.apply(self.catalog.registration(own, Some(&reports))).expect("a node may always come back");
        let was_lost =
            |alloc: &&std::sync::Arc<Allocation>| before.allocs().get(alloc.id).is_some_and(|old| !old.is_live());
        self.summary.returned += self.catalog.allocs().of_node(id).filter(|one| one.is_live()).filter(was_lost).count();
        self.found = self.found.take().or_else(|| self.judge_return_as_client(number, &before));
        self.send_reports(number);

        // System jobs have to run on a node that is back.
        if before.nodes().get(id).is_none_or(|node| !node.status.is_reachable()) {
            self.evaluate_all();
        }
    }

    fn probe(&mut self, number: usize) {
        let own = &self.machines[number];
        let mut report = Report::default();
        for peer in self.machines.iter().filter(|peer| peer.id != own.id) {
            let is_reached = own.answers_probes(self.now) && peer.answers_probes(self.now);
            if is_reached { &mut report.answering } else { &mut report.unreachable }.insert(peer.id);
        }
        self.machines[number].session = Some(Session { report });
    }

    fn send_reports(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        let mut updates = Vec::new();
        for process in machine.processes.values_mut() {
            let state = Some((process.status, process.serves(self.now)));
            if std::mem::replace(&mut process.reported, state) != state {
                let mut update = process.report(self.now);
                update.adjust_for_clock_skew(
                    self.catalog.allocs().get(update.alloc_id).map(AsRef::as_ref),
                    self.now,
                    self.wall,
                );
                updates.push(update);
            }
        }
        if updates.is_empty() {
            return;
        }
        let node_id = machine.id;
        let epoch = machine.epoch;
        let due: Vec<(_, EvalTrigger)> = self
            .catalog
            .jobs_to_evaluate(&updates)
            .into_iter()
            .map(|(job, trigger)| (job.id.clone(), trigger))
            .collect();
        let evals = due.iter().map(|(job, trigger)| self.eval(job, *trigger)).collect();
        let _ = self.apply(Command::UpdateAllocs { node_id, epoch, updates, evals });
    }

    fn take_assignments(&mut self, number: usize) {
        let machine = &mut self.machines[number];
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
                Action::Update(alloc) => drop(processes.entry(alloc.id).and_modify(|process| process.alloc = alloc)),
                Action::Stop(id) => drop(processes.entry(id).and_modify(|one| one.alloc.desired = DesiredStatus::Stop)),
                Action::Forget(id) => drop(processes.remove(&id)),
            }
        }
    }
}
