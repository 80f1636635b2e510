//! Detectors on a simulated network with delay, loss, one-way links and paused processes. Node `n` runs instance `n`.

use crate::{Action, Cause, Detector, InstanceKey, LocalHealth, Message, PortState, TICK};
use model::{AllocId, Generation, Instance, InstanceNetwork, NodeId, RoutedNode, RoutedService, RoutingSnapshot};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

const TICK_MS: u64 = TICK.as_millis() as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Listening,
    Closed,
    QueueFull,
    /// Its network is gone too.
    Removed,
}

pub struct Machine {
    pub detector: Detector,
    pub program: Program,
    pub has_agent: bool,
    pub paused_until: u64,
    /// Whether clients connect through it, to each instance in every tick.
    pub has_clients: bool,
    /// Whether they never complete a handshake.
    pub has_scanner: bool,
    /// Whether they come by a kernel port, and are not its own tasks.
    pub has_outside_clients: bool,
    pub packets_sent: usize,
    failed_attempts: BTreeMap<SocketAddr, u64>,
}

enum Event {
    Tick,
    ProbeAnswer(IpAddr, u64),
    PortAnswer(SocketAddr, PortState),
    Message(Vec<u8>),
}

pub struct World {
    pub now_ms: u64,
    pub machines: Vec<Machine>,
    pub loss: f64,
    /// The pairs between which nothing passes in this direction.
    pub cuts: BTreeSet<(usize, usize)>,
    /// The same, but only for what is sent to an address of the overlay.
    pub tunnel_cuts: BTreeSet<(usize, usize)>,
    /// Every pair of a node and an instance that it has ever found failing.
    pub ever_blamed: BTreeSet<(usize, usize)>,
    pub random: ChaCha8Rng,
    events: BTreeMap<(u64, u64), (usize, Event)>,
    sequence: u64,
}

pub fn node(number: usize) -> RoutedNode {
    RoutedNode {
        id: NodeId::from_random(number as u128),
        address: [10, 0, number as u8, 1].into(),
        blocks: vec![format!("10.64.{number}.0/26").parse().unwrap()],
        ..fixtures::routed_node()
    }
}

pub fn instance(number: usize) -> Instance {
    Instance {
        alloc_id: AllocId::from_random(number as u128),
        node_id: NodeId::from_random(number as u128),
        address: [10, 64, number as u8, 2].into(),
        ..fixtures::instance()
    }
}

pub fn routing(size: usize, instances: impl IntoIterator<Item = Instance>) -> RoutingSnapshot {
    RoutingSnapshot {
        generation: Generation(1),
        nodes: (0..size).map(|number| Arc::new(node(number))).collect(),
        services: RoutedService::by_name([RoutedService::new("web", [10, 43, 0, 1], instances)]),
        ..RoutingSnapshot::default()
    }
}

fn owner_of(address: IpAddr) -> usize {
    let IpAddr::V4(address) = address else { unreachable!() };
    address.octets()[2].into()
}

impl World {
    pub fn new(size: usize, seed: u64) -> Self {
        let mut world = Self {
            now_ms: 0,
            machines: Vec::new(),
            loss: 0.0,
            cuts: BTreeSet::new(),
            tunnel_cuts: BTreeSet::new(),
            ever_blamed: BTreeSet::new(),
            random: ChaCha8Rng::seed_from_u64(seed),
            events: BTreeMap::new(),
            sequence: 0,
        };
        let routing = routing(size, (0..size).map(instance));
        for number in 0..size {
            world.machines.push(Machine {
                detector: Detector::new(node(number).id, world.random.random()),
                program: Program::Listening,
                has_agent: true,
                paused_until: 0,
                has_clients: false,
                has_scanner: false,
                has_outside_clients: false,
                packets_sent: 0,
                failed_attempts: BTreeMap::new(),
            });
            world.report(number, None);
            world.machines[number].detector.on_routing(routing.clone());
            let phase = world.random.random_range(0..4 * TICK_MS);
            world.schedule(phase, number, Event::Tick);
        }
        let warm_up = world.random.random_range(1000..1400);
        world.run(warm_up);
        world
    }

    /// Tells a node's agent how its instance is.
    pub fn report(&mut self, number: usize, cause: Option<Cause>) {
        let key = InstanceKey::of(&instance(number));
        let present = [key.alloc].into();
        let failing = cause.map(|cause| (key, cause)).into_iter().collect();
        let health = LocalHealth { present, failing, ..LocalHealth::default() };
        self.machines[number].detector.on_local_health(health);
        self.perform(number);
    }

    /// Moves every instance to its node's own address.
    pub fn use_host_network(&mut self) {
        let in_host =
            |number| Instance { network: InstanceNetwork::Host, address: node(number).address, ..instance(number) };
        let routing = routing(self.machines.len(), (0..self.machines.len()).map(in_host));
        for machine in &mut self.machines {
            machine.detector.on_routing(routing.clone());
        }
    }

    pub fn isolate(&mut self, number: usize) {
        for other in (0..self.machines.len()).filter(|other| *other != number) {
            self.cuts.extend([(number, other), (other, number)]);
        }
    }

    /// The instances that a node finds failing.
    pub fn blamed_by(&self, number: usize) -> Vec<usize> {
        let detector = &self.machines[number].detector;
        let verdicts = detector.verdicts();
        verdicts.keys().map(|key| owner_of(key.find_active(detector.routing()).unwrap().address)).collect()
    }

    pub fn run(&mut self, milliseconds: u64) {
        let end = self.now_ms + milliseconds;
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((at, _), (number, event)) = entry.remove_entry();
            self.now_ms = at;
            let machine = &self.machines[number];
            if machine.paused_until > at {
                self.schedule(machine.paused_until - at, number, event);
            } else {
                self.deliver(number, event);
            }
        }
        self.now_ms = end;
    }

    fn deliver(&mut self, number: usize, event: Event) {
        if matches!(event, Event::Tick) {
            self.schedule(TICK_MS, number, Event::Tick);
        }
        let machine = &mut self.machines[number];
        match event {
            _ if !machine.has_agent => return,
            Event::Tick => {
                machine.detector.on_tick(std::mem::take(&mut machine.failed_attempts));
                self.serve_clients(number);
            }
            Event::ProbeAnswer(from, nonce) => machine.detector.on_probe_answer(from, nonce),
            Event::PortAnswer(from, state) => machine.detector.on_port_answer(from, state),
            Event::Message(bytes) => machine.detector.on_message(serde_json::from_slice(&bytes).unwrap()),
        }
        self.perform(number);
        self.ever_blamed.extend(self.blamed_by(number).into_iter().map(|blamed| (number, blamed)));
    }

    fn serve_clients(&mut self, number: usize) {
        if !self.machines[number].has_clients {
            return;
        }
        let avoided = self.blamed_by(number);
        for target in (0..self.machines.len()).filter(|target| !avoided.contains(target)) {
            let routing = self.machines[number].detector.routing();
            let Some(listed) = InstanceKey::of(&instance(target)).find_active(routing) else { continue };
            let address = SocketAddr::new(listed.address, 8080);
            let is_lost = self.machines[number].has_scanner || self.tunnel_cuts.contains(&(target, number));
            if is_lost || self.connect(number, address) != Some(PortState::Open) {
                let machine = &mut self.machines[number];
                machine.failed_attempts.insert(address, machine.has_outside_clients.into());
            }
        }
    }

    fn perform(&mut self, from: usize) {
        for action in self.machines[from].detector.take_actions() {
            self.machines[from].packets_sent += 1;
            let delay = self.random.random_range(1..20);
            let (to, body) = match action {
                Action::ProbeNode { address, nonce } => {
                    if self.has_round_trip(from, owner_of(address)) {
                        self.schedule(delay, from, Event::ProbeAnswer(address, nonce));
                    }
                    continue;
                }
                Action::Connect(address) => {
                    let state = self.connect(from, address);
                    if let Some(state) = state {
                        self.schedule(delay, from, Event::PortAnswer(address, state));
                    }
                    if state != Some(PortState::Open) {
                        self.machines[from].failed_attempts.entry(address).or_default();
                    }
                    continue;
                }
                Action::Send(to, body) => (Some(to), body),
                Action::Broadcast(body) => (None, body),
            };
            let bytes = serde_json::to_vec(&Message { from: NodeId::from_random(from as u128), body }).unwrap();
            for other in (0..self.machines.len()).filter(|other| *other != from) {
                let is_addressed = to.is_none_or(|to| to == NodeId::from_random(other as u128));
                if is_addressed && !self.tunnel_cuts.contains(&(from, other)) && self.passes(from, other) {
                    self.schedule(delay, other, Event::Message(bytes.clone()));
                }
            }
        }
    }

    fn connect(&mut self, from: usize, address: SocketAddr) -> Option<PortState> {
        let to = owner_of(address.ip());
        if address.ip() != node(to).address && self.tunnel_cuts.contains(&(to, from)) {
            return None;
        }
        let state = match (self.machines[to].program, address.port()) {
            (Program::Removed, _) | (Program::QueueFull, 8080) => return None,
            (Program::Listening, 8080) => PortState::Open,
            _ => PortState::Closed,
        };
        self.has_round_trip(from, to).then_some(state)
    }

    fn has_round_trip(&mut self, from: usize, to: usize) -> bool {
        self.passes(from, to) && self.passes(to, from)
    }

    fn passes(&mut self, from: usize, to: usize) -> bool {
        from == to || !self.cuts.contains(&(from, to)) && !self.random.random_bool(self.loss)
    }

    fn schedule(&mut self, delay: u64, number: usize, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now_ms + delay, self.sequence), (number, event));
    }
}
