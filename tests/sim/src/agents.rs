//! The nodes of the simulated cluster: kernels that answer probes, and agents that probe their peers and hold a session
//! with the leader. The real state (what runs and is reachable) is kept apart from what the servers say of it.
//!
//! The messages within a session are not simulated one by one. TCP delivers them in order or breaks the connection, so only
//! the newest one counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use liveness::{Prober, Report, Ring};
use model::{Epoch, NodeId};
use rand::Rng;
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::routing::Received;
use crate::state_machine::node_id;
use crate::world::SERVERS;

/// Virtual milliseconds between two steps of the agents.
pub const STEP: u64 = 50;
const ROUND: u64 = 350;
pub const HEARTBEAT: u64 = 2000;
/// An agent breaks its connection when pings were not answered for this long, and gives up a hello after this time.
const BROKEN_AFTER: u64 = 3000;
const HELLO_FOR: u64 = 5000;
/// How long dialling takes if nothing answers, and if the process that should is stopped.
const NO_ANSWER_AFTER: u64 = 1200;
const NO_HANDSHAKE_AFTER: u64 = 3000;

#[derive(Default)]
pub struct Agents {
    pub all: Vec<Agent>,
    /// Share of packets that are lost between nodes.
    pub loss: f64,
    /// Registrations that wait for their commit, by the number of the command.
    pub hellos: BTreeMap<u64, (usize, Epoch)>,
    pub probes: u64,
}

pub struct Agent {
    pub id: NodeId,
    /// Its number in [`crate::network::Links`].
    pub place: u64,
    /// Increases with each hello.
    pub epoch: Epoch,
    pub fault: Fault,
    pub paused_until: u64,
    /// How long its clock takes for a second, in percent.
    pub pace: u64,
    /// Its monotonic clock in milliseconds, and the world's time when it was last read.
    clock: u64,
    clock_read_at: u64,
    /// Since when no peer can reach it, and when that last ended.
    pub gone_since: Option<u64>,
    pub back_since: Option<u64>,
    /// When its last fault or pause ended.
    pub well_since: Option<u64>,
    pub link: SessionState,
    prober: Prober,
    next_round: u64,
    next_heartbeat: u64,
    last_report: Option<Report>,
    /// The nodes that take part in probing, as a leader last said.
    pub ring: Arc<Ring>,
    pub routing: Received,
}

/// A lasting fault of a node. Its process may be paused besides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    #[default]
    None,
    /// The agent was killed; the kernel still answers.
    NoAgent,
    CutFromServers,
    CutFromAll,
    SwitchedOff,
}

/// The agent's end of its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionState {
    /// It dials this server then.
    Down { server: u64, until: u64 },
    /// It has said hello.
    Asks { server: u64, until: u64 },
    /// Open; when it last had an answer to a ping.
    Up { server: u64, last_received: u64 },
}

impl Agents {
    pub fn new(count: usize, rng: &mut Xoshiro256PlusPlus) -> Agents {
        Agents { all: (0..count).map(|at| Agent::new(at, rng)).collect(), ..Agents::default() }
    }

    pub fn get(&self, id: NodeId) -> Option<&Agent> {
        self.all.iter().find(|agent| agent.id == id)
    }

    pub fn gone(&self) -> usize {
        self.all.iter().filter(|agent| agent.gone_since.is_some()).count()
    }

    /// Lets every prober send the probes that are due. An answer comes before the next round or is lost.
    pub fn probe(&mut self, now: u64, rng: &mut Xoshiro256PlusPlus) {
        let answering: BTreeMap<NodeId, bool> =
            self.all.iter().map(|agent| (agent.id, agent.gone_since.is_none())).collect();
        for agent in self.all.iter_mut().filter(|agent| agent.thinks(now) && now >= agent.next_round) {
            agent.next_round = now + ROUND * agent.pace / 100;
            agent.prober.set_targets(&agent.ring.targets(agent.id));
            agent.clock += (now - agent.clock_read_at) * 100 / agent.pace;
            agent.clock_read_at = now;
            for probe in agent.prober.round(Duration::from_millis(agent.clock)) {
                self.probes += 1;
                let arrives = !rng.random_bool(self.loss) && !rng.random_bool(self.loss);
                if arrives && agent.gone_since.is_none() && answering.get(&probe.target) == Some(&true) {
                    agent.prober.on_answer(probe.nonce);
                }
            }
        }
    }
}

impl Agent {
    fn new(at: usize, rng: &mut Xoshiro256PlusPlus) -> Agent {
        let server = rng.random_range(1..=SERVERS.len() as u64);
        Agent {
            id: node_id(at),
            place: 100 + at as u64,
            epoch: Epoch(0),
            fault: Fault::None,
            paused_until: 0,
            pace: rng.random_range(90..=110),
            clock: 0,
            clock_read_at: 0,
            gone_since: None,
            back_since: None,
            well_since: None,
            link: SessionState::Down { server, until: rng.random_range(0..500) },
            prober: Prober::new(Duration::from_millis(ROUND), rng.random()),
            next_round: rng.random_range(0..ROUND),
            next_heartbeat: 0,
            last_report: None,
            ring: Arc::default(),
            routing: Received::default(),
        }
    }

    /// Whether its agent runs.
    pub fn thinks(&self, now: u64) -> bool {
        !matches!(self.fault, Fault::NoAgent | Fault::SwitchedOff) && now >= self.paused_until
    }

    /// Whether packets between it and servers arrive, as far as that depends on the node.
    pub fn reaches_servers(&self) -> bool {
        matches!(self.fault, Fault::None | Fault::NoAgent)
    }

    pub fn fail(&mut self, fault: Fault, now: u64) {
        self.heal(now);
        self.fault = fault;
        self.gone_since = matches!(fault, Fault::CutFromAll | Fault::SwitchedOff).then_some(now);
    }

    pub fn pause(&mut self, until: u64) {
        self.paused_until = until;
        self.well_since = Some(until);
    }

    /// Ends the fault. A process that is started again has forgotten everything.
    pub fn heal(&mut self, now: u64) {
        let fault = std::mem::take(&mut self.fault);
        if matches!(fault, Fault::NoAgent | Fault::SwitchedOff) {
            self.prober = Prober::new(Duration::from_millis(ROUND), now);
            self.routing = Received::default();
            self.disconnect(now);
        }
        if fault != Fault::None {
            self.well_since = Some(now.max(self.paused_until));
        }
        self.back_since = self.gone_since.take().map(|_| now).or(self.back_since);
    }

    /// Whether it has long been free of faults.
    pub fn is_healthy(&self, now: u64, long: u64) -> bool {
        self.fault == Fault::None && self.well_since.is_none_or(|since| now > since + long)
    }

    /// Whether its peers have long been able to reach it.
    pub fn is_alive(&self, now: u64, long: u64) -> bool {
        self.gone_since.is_none() && self.back_since.is_none_or(|since| now > since + long)
    }

    /// Dials again at this time, beginning with the next server.
    pub fn disconnect(&mut self, until: u64) {
        let (SessionState::Down { server, .. } | SessionState::Asks { server, .. } | SessionState::Up { server, .. }) =
            self.link;
        self.link = SessionState::Down { server: server % SERVERS.len() as u64 + 1, until };
    }

    pub fn send_hello(&mut self, server: u64, now: u64) {
        self.epoch = Epoch(self.epoch.0 + 1);
        self.link = SessionState::Asks { server, until: now + HELLO_FOR };
    }

    pub fn on_welcome(&mut self, server: u64, now: u64) {
        (self.link, self.last_report) = (SessionState::Up { server, last_received: now }, None);
        self.routing.on_session_opened();
    }

    pub fn on_silence(&mut self, last_received: u64, now: u64) {
        if now > last_received + BROKEN_AFTER {
            self.disconnect(now);
        }
    }

    /// Dials the next server after the connection could not be made.
    pub fn on_no_answer(&mut self, is_stopped: bool, now: u64) {
        self.disconnect(now + if is_stopped { NO_HANDSHAKE_AFTER } else { NO_ANSWER_AFTER });
    }

    /// What it sends now: its report when that has changed, or with a heartbeat.
    pub fn news(&mut self, now: u64) -> Option<Report> {
        let report = self.prober.report();
        if now < self.next_heartbeat && self.last_report.as_ref() == Some(&report) {
            return None;
        }
        self.next_heartbeat = now + HEARTBEAT * self.pace / 100;
        self.last_report = Some(report.clone());
        Some(report)
    }
}
