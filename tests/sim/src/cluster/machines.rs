//! The machines as they really are: their power, their agents, and the network between them.

use super::nodes::node_id;
use super::routing::Received;
use super::tasks::Process;
use liveness::{AgentLink, LinkState, Prober, Report, Ring};
use model::{AllocId, Epoch, NodeId, Timestamp};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_ROUND: Duration = Duration::from_millis(350);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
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
    pub fault: Option<Fault>,
    pub processes: BTreeMap<AllocId, Process>,
    /// Its agent's report on the peers, while it has a session.
    pub session: Option<Report>,
    /// When its agent has last had a word with the leader.
    pub spoke_at: Timestamp,
    /// When it next tries to connect.
    pub dials_at: Timestamp,
    /// Increases with each session.
    pub epoch: Epoch,
    /// When it has last had a fault, or a link that was cut.
    pub disturbed_at: Timestamp,
    /// When its peers have last had trouble to reach it.
    pub isolated_at: Timestamp,
    /// Since when neither peers nor servers reach it.
    pub gone_since: Option<Timestamp>,
    pub routing: Received,
    /// Those that it probes, as a leader has last said.
    pub targets: Vec<NodeId>,
    pub prober: Prober,
    next_round: Timestamp,
}

/// The machines, by their numbers, and the links between them.
pub(super) struct Network {
    pub machines: Vec<Machine>,
    numbers: BTreeMap<NodeId, usize>,
    /// The pairs between which nothing passes in this direction.
    pub cuts: BTreeSet<(usize, usize)>,
    /// The share of packets that are lost between machines.
    pub loss: f64,
}

impl Machine {
    fn new(number: usize, now: Timestamp, rng: &mut ChaCha8Rng) -> Self {
        Self {
            id: node_id(number),
            fault: None,
            processes: BTreeMap::new(),
            session: None,
            spoke_at: Timestamp::NEVER,
            dials_at: Timestamp::NEVER,
            epoch: Epoch(0),
            disturbed_at: now,
            isolated_at: now,
            gone_since: None,
            routing: Received::default(),
            targets: Vec::new(),
            prober: Prober::new(PROBE_ROUND, rng.random()),
            next_round: now.plus(PROBE_ROUND.mul_f64(rng.random())),
        }
    }

    pub fn link(&self, now: Timestamp) -> Option<AgentLink> {
        let state = LinkState::after(now.since(self.spoke_at), HEARTBEAT_INTERVAL);
        self.session.as_ref().map(|report| AgentLink { epoch: self.epoch, state, report: Some(report.clone()) })
    }

    /// Whether its agent runs.
    pub fn acts(&self) -> bool {
        !matches!(self.fault, Some(Fault::NoPower | Fault::NoAgent | Fault::Paused))
    }

    /// As the agent does when its attributes change.
    pub fn restart_session(&mut self, now: Timestamp) {
        self.session = None;
        self.disturbed_at = now;
        self.dials_at = now.plus(Duration::from_millis(500));
    }

    pub fn reaches_servers(&self) -> bool {
        matches!(self.fault, None | Some(Fault::CutFromPeers))
    }

    pub fn has_peers(&self) -> bool {
        !matches!(self.fault, Some(Fault::NoPower | Fault::CutFromPeers | Fault::CutFromAll))
    }

    /// Replaces its fault. An agent that starts again has only what is on its disk.
    pub fn set_fault(&mut self, fault: Option<Fault>, now: Timestamp) {
        let before = std::mem::replace(&mut self.fault, fault);
        if matches!(before, Some(Fault::NoPower | Fault::NoAgent)) {
            self.prober = Prober::new(PROBE_ROUND, now.0);
            self.session = None;
            self.spoke_at = Timestamp::NEVER;
            self.gone_since = None;
        }
        let is_gone = matches!(fault, Some(Fault::NoPower | Fault::CutFromAll));
        self.gone_since = is_gone.then(|| self.gone_since.unwrap_or(now));
        match fault {
            // Its kernel closes the connection.
            Some(Fault::NoAgent) => self.session = None,
            Some(Fault::NoPower) => self.processes.values_mut().for_each(Process::lose_power),
            _ => {}
        }
    }
}

impl Network {
    pub fn new(size: usize, now: Timestamp, rng: &mut ChaCha8Rng) -> Self {
        let machines: Vec<Machine> = (0..size).map(|number| Machine::new(number, now, rng)).collect();
        let numbers = machines.iter().enumerate().map(|(number, machine)| (machine.id, number)).collect();
        Self { machines, numbers, cuts: BTreeSet::new(), loss: 0.0 }
    }

    pub fn number_of(&self, id: NodeId) -> usize {
        self.numbers[&id]
    }

    pub fn machine(&self, id: NodeId) -> &Machine {
        &self.machines[self.number_of(id)]
    }

    /// Whether packets get there, apart from those that are lost by chance.
    pub fn carries(&self, from: usize, to: usize) -> bool {
        let are_linked = self.machines[from].has_peers() && self.machines[to].has_peers();
        from == to || (are_linked && !self.cuts.contains(&(from, to)))
    }

    pub fn connects(&self, from: usize, to: usize) -> bool {
        self.carries(from, to) && self.carries(to, from)
    }

    /// Whether one packet gets an answer.
    pub fn answers(&self, from: usize, to: usize, rng: &mut ChaCha8Rng) -> bool {
        self.connects(from, to) && (from == to || !rng.random_bool(2.0 * self.loss))
    }

    pub fn heal(&mut self, number: usize, now: Timestamp) {
        self.machines[number].set_fault(None, now);
        self.cuts.retain(|(from, to)| ![*from, *to].contains(&number));
    }

    pub fn leap_to(&mut self, now: Timestamp) {
        for machine in &mut self.machines {
            machine.spoke_at = now;
            machine.next_round = now;
        }
    }

    pub fn note_disturbances(&mut self, now: Timestamp) {
        for number in self.cuts.iter().flat_map(|(from, to)| [*from, *to]) {
            self.machines[number].disturbed_at = now;
            self.machines[number].isolated_at = now;
        }
        for machine in self.machines.iter_mut().filter(|machine| machine.fault.is_some()) {
            machine.disturbed_at = now;
            if !machine.has_peers() {
                machine.isolated_at = now;
            }
        }
    }

    /// Sends the machine's probes if a round is due, and returns their number. Kernels answer them.
    pub fn probe(&mut self, number: usize, now: Timestamp, rng: &mut ChaCha8Rng) -> usize {
        let machine = &mut self.machines[number];
        let at = machine.next_round;
        if now < at {
            return 0;
        }
        machine.next_round = at.plus(PROBE_ROUND);
        if !machine.acts() {
            return 0;
        }
        machine.prober.set_targets(&machine.targets);
        let probes = machine.prober.round(Duration::from_nanos(at.0));
        for probe in &probes {
            if self.answers(number, self.number_of(probe.target), rng) {
                self.machines[number].prober.on_answer(probe.nonce);
            }
        }
        probes.len()
    }
}

pub(super) fn ring_of(catalog: &catalog::Catalog) -> Ring {
    Ring::new(catalog.nodes().iter().map(|node| (node.id, node.status)))
}
