//! Clients that send requests to every machine's ingress. The agent's real avoidance decides where they go.

use super::machines::{Fault, Machine};
use super::{STEP, World, violation};
use crate::Violation;
use avoidance::{Action, Cause, Detector, InstanceKey, LocalHealth, Message, PortState, TICK};
use dataplane::sites::is_serving;
use model::{AllocId, DesiredStatus, Generation, Instance, Node, Timestamp};
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// How long an ingress may use a dead instance, or none, although its own serves. A lone survivor needs 7 s to be sure.
const AVOIDED_WITHIN: Duration = Duration::from_secs(15);

pub(super) struct Ingress {
    detector: Detector,
    /// Of the routing that the detector has.
    generation: Option<Generation>,
    /// The addresses at which handshakes fail.
    attempts: BTreeMap<SocketAddr, u64>,
    /// The machine's own allocations that it has sent requests to.
    used: BTreeSet<AllocId>,
    /// Since when requests fail although an own instance serves: by the service, and the instance that they go to.
    failing_since: BTreeMap<(String, Option<AllocId>), Timestamp>,
}

impl World {
    pub(super) fn serve_clients(&mut self) {
        let ticks = |at: Timestamp| at.0 / TICK.as_nanos() as u64;
        let due = ticks(self.now) - ticks(self.now.minus(STEP));
        for number in 0..self.network.machines.len() {
            self.follow_machine(number);
        }
        for _ in 0..due {
            for number in 0..self.network.machines.len() {
                if let Some(ingress) = self.running_ingress(number) {
                    ingress.detector.on_tick(ingress.attempts.clone());
                    self.perform(number);
                }
            }
        }
        for number in 0..self.network.machines.len() {
            let found = self.send_requests(number);
            self.record(found);
        }
    }

    fn running_ingress(&mut self, number: usize) -> Option<&mut Ingress> {
        self.ingresses.get_mut(&number).filter(|_| self.network.machines[number].acts())
    }

    /// Starts or ends the ingress with its agent, and gives it the routing and the health of the machine's tasks.
    fn follow_machine(&mut self, number: usize) {
        let machine = &self.network.machines[number];
        if matches!(machine.fault, Some(Fault::NoPower | Fault::NoAgent)) {
            self.ingresses.remove(&number);
        }
        let Some(routing) = machine.routing.state().filter(|_| machine.acts()) else { return };
        let ingress = self.ingresses.entry(number).or_insert_with(|| Ingress {
            detector: Detector::new(machine.id, self.rng.random()),
            generation: None,
            attempts: BTreeMap::new(),
            used: BTreeSet::new(),
            failing_since: BTreeMap::new(),
        });
        if ingress.generation.replace(routing.generation) != Some(routing.generation) {
            ingress.detector.on_routing(routing.clone());
        }

        let live = machine.processes.values().filter(|process| process.is_live());
        let mut health = LocalHealth { present: live.map(|process| process.alloc.id).collect(), ..Default::default() };
        for instance in ingress.detector.own_instances() {
            let Some(process) = machine.processes.get(&instance.alloc_id) else { continue };
            if process.is_healthy() {
                health.passing.extend(process.is_checked().then(|| InstanceKey::of(instance)));
            } else {
                let cause = if process.is_running() { Cause::CheckFailed } else { Cause::Restarting };
                health.failing.insert(InstanceKey::of(instance), cause);
            }
        }
        ingress.detector.on_local_health(health);
        ingress.detector.review_recovered(machine.session.is_some());
        self.perform(number);
    }

    /// Sends the detector's packets, and gives it the answers.
    fn perform(&mut self, from: usize) {
        let Some(ingress) = self.ingresses.get_mut(&from) else { return };
        let owner_of = |address: IpAddr| {
            let is_owner =
                |node: &&Arc<Node>| node.address == address || node.blocks.iter().any(|block| block.contains(&address));
            self.network.number_of(self.catalog.nodes().iter().find(is_owner).expect("only nodes have addresses").id)
        };
        let mut messages = Vec::new();
        for action in ingress.detector.take_actions() {
            match action {
                Action::ProbeNode { address, nonce } => {
                    if self.network.answers(from, owner_of(address), &mut self.rng) {
                        ingress.detector.on_probe_answer(address, nonce);
                    }
                }
                Action::Connect(address) => {
                    let owner = owner_of(address.ip());
                    if self.network.answers(from, owner, &mut self.rng) {
                        let state = port_state(&self.network.machines[owner], address.port(), self.now);
                        ingress.detector.on_port_answer(address, state);
                    }
                }
                Action::Send(to, body) => messages.push((self.network.number_of(to), body)),
                Action::Broadcast(body) => {
                    let peers = avoidance::peers(ingress.detector.routing(), self.network.machines[from].id);
                    messages.extend(peers.map(|peer| (self.network.number_of(peer.id), body.clone())));
                }
            }
        }
        let sender = self.network.machines[from].id;
        for (to, body) in messages {
            if self.network.carries(from, to)
                && let Some(ingress) = self.running_ingress(to)
            {
                ingress.detector.on_message(Message { from: sender, body });
            }
        }
    }

    /// Sends a request to each instance that the ingress uses. A machine that has served from its own instance must go on
    /// doing so, whatever happens to the others and to the servers.
    fn send_requests(&mut self, number: usize) -> Option<Violation> {
        let machine = &self.network.machines[number];
        let ingress = self.ingresses.get_mut(&number)?;
        let earlier = std::mem::take(&mut ingress.failing_since);
        if !machine.acts() {
            return None;
        }
        let routing = ingress.detector.effective_routing(&ingress.detector.verdicts());
        let answers = |instance: &Instance| {
            let owner = self.network.number_of(instance.node_id);
            let process = self.network.machines[owner].processes.get(&instance.alloc_id);
            self.network.connects(number, owner) && process.is_some_and(|process| process.serves(self.now))
        };

        // Send the requests.
        ingress.attempts.clear();
        let mut failed = Vec::new();
        for (name, service) in &routing.services {
            let mut targets = service.instances.iter().filter(|instance| is_serving(instance)).peekable();
            if targets.peek().is_none() {
                failed.push((name.clone(), None));
            }
            for target in targets {
                let address = SocketAddr::new(target.address, target.port);
                let owner = self.network.number_of(target.node_id);
                if answers(target) {
                    ingress.used.extend((owner == number).then_some(target.alloc_id));
                } else if !self.network.connects(number, owner)
                    || port_state(&self.network.machines[owner], target.port, self.now) == PortState::Closed
                {
                    ingress.attempts.insert(address, 0);
                    failed.push((name.clone(), Some(target.alloc_id)));
                }
            }
        }

        // Judge the failures.
        ingress.used.retain(|id| machine.processes.get(id).is_some_and(|process| process.serves(self.now)));
        let is_wanted = |id: &&AllocId| {
            let known = self.catalog.allocs().get(**id);
            known.is_some_and(|known| known.is_healthy()) && machine.processes[*id].alloc.desired == DesiredStatus::Run
        };
        for key in failed {
            let is_of_service = |id: &&AllocId| machine.processes[*id].alloc.job_id().name() == key.0;
            if !ingress.used.iter().filter(is_wanted).any(|id| is_of_service(&id)) {
                continue;
            }
            let since = earlier.get(&key).copied().unwrap_or(self.now);
            if self.now.since(since) > AVOIDED_WITHIN {
                let what =
                    format!("n{number} with {:?} fails with {key:?}: {:?}", machine.fault, routing.services[&key.0]);
                return Some(violation("a node serves its own instances", what));
            }
            ingress.failing_since.insert(key, since);
        }
        None
    }
}

fn port_state(machine: &Machine, port: u16, now: Timestamp) -> PortState {
    let mut serving = machine.processes.values().filter(|process| process.serves(now));
    let is_open = serving.any(|process| process.alloc.ports.iter().any(|own| own.host_port == port));
    if is_open { PortState::Open } else { PortState::Closed }
}
