//! Finds the nodes that do not answer this one.
//!
//! A few neighbours in a ring are probed all the time, and any other node while there is a suspicion. A missing answer
//! counts only for a tick in which some other machine, a *witness*, has answered.

use crate::{Action, Body, Context, peers};
use liveness::Ring;
use model::{InstanceNetwork, NodeId, NodeStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Ticks between two probes of a neighbour in the ring, or of a silent node.
const INTERVAL: u64 = 4;
/// With the first probe, six in a row are lost. At 2 % loss in each direction, chance does that once in 270 million times.
const MISSES_MAX: u32 = 5;
/// The same after this node was cut off itself. Its paths return one by one, as neighbours are resolved again.
const MISSES_AFTER_ISOLATION: u32 = 20;
/// Ticks without a witness after which this node takes itself for cut off.
const ISOLATION: u32 = 4;
/// The same after which it uses its own instances in any case.
const LASTING_ISOLATION: u32 = 60;
/// Answers that a silent node has to give, with no missed probe between them.
const ANSWERS_TO_RETURN: u32 = 3;
const WITNESSES: usize = 3;
const PROBES_PER_TICK_MAX: usize = 128;
/// Ticks between two hints about a silent neighbour.
const HINT_INTERVAL: u64 = 50;
/// Datagrams with hints that a node may send in each tick, on average. Each hint goes to all nodes, so one that reaches only
/// a part of a large cluster would otherwise send millions.
const HINTS_PER_TICK: u64 = 100;
/// For how many ticks ahead that allowance may be spent on nodes that have just fallen silent.
const HINT_CREDIT: u64 = 300;

#[derive(Default)]
pub struct Nodes {
    suspects: BTreeMap<NodeId, Suspect>,
    /// `None` after the nodes have changed.
    neighbours: Option<Vec<NodeId>>,
    /// When each node has last answered. One that never has may be behind a firewall that drops probes.
    answered_at: BTreeMap<IpAddr, u64>,
    has_witness: bool,
    ticks_without_witness: u32,
    /// Until this tick, a client stands in for the witnesses.
    client_witness_until: u64,
    /// Whether a program of this node has failed to connect since the last witness.
    has_local_caller: bool,
    /// The tick until which the allowance for hints is spent.
    hints_paid_at: u64,
}

struct Suspect {
    address: IpAddr,
    since: u64,
    probed_at: u64,
    misses_left: u32,
    silent_since: Option<u64>,
    /// Whether a silent node has answered its last probe, and how many in a row.
    has_answered: bool,
    answers: u32,
    /// An instance whose answer counts for the node.
    port: Option<SocketAddr>,
    port_sought_at: u64,
}

impl Nodes {
    pub fn silent(&self) -> BTreeSet<NodeId> {
        self.suspects.iter().filter(|(_, suspect)| suspect.silent_since.is_some()).map(|(id, _)| *id).collect()
    }

    pub fn is_silent(&self, id: NodeId) -> bool {
        self.suspects.get(&id).is_some_and(|suspect| suspect.silent_since.is_some())
    }

    /// Whether the node has answered during the last tick.
    pub fn is_answering(&self, context: &Context, id: NodeId) -> bool {
        let answered_at = context.peer(id).and_then(|node| self.answered_at.get(&node.address));
        answered_at.is_some_and(|at| at + 1 >= context.now)
    }

    pub fn on_nodes_changed(&mut self, context: &Context) {
        self.neighbours = None;
        self.suspects.retain(|id, suspect| context.peer(*id).is_some_and(|node| node.address == suspect.address));
        if self.answered_at.len() > 2 * context.routing.nodes.len() {
            self.answered_at.clear();
        }
    }

    pub fn suspect(&mut self, context: &Context, id: NodeId, actions: &mut Vec<Action>) {
        let Some(node) = context.peer(id).filter(|_| !self.suspects.contains_key(&id)) else { return };
        // However many hints come, a node gets one probe in a tick.
        if self.answered_at.get(&node.address) == Some(&context.now) {
            return;
        }
        let suspect = Suspect {
            address: node.address,
            since: context.now,
            probed_at: context.now,
            misses_left: MISSES_MAX,
            silent_since: None,
            has_answered: false,
            answers: 0,
            port: None,
            port_sought_at: 0,
        };
        self.suspects.insert(id, suspect);
        actions.push(Action::ProbeNode { address: node.address, nonce: context.nonce() });
    }

    pub fn on_probe_answer(&mut self, context: &Context, address: IpAddr) {
        self.answered_at.insert(address, context.now);
        self.on_answer(|suspect| suspect.address == address);
    }

    pub fn on_port_answer(&mut self, context: &Context, address: SocketAddr) {
        let is_of_suspect = self.suspects.values().any(|suspect| suspect.port == Some(address));
        if is_of_suspect || other_servers(context).any(|server| server == address) {
            self.on_answer(|suspect| suspect.port == Some(address));
        }
    }

    /// A node that clients still reach is not cut off, even if it has lost all other machines.
    pub fn on_client(&mut self, context: &Context) {
        // An earlier client may have come just before the link failed.
        if self.ticks_without_witness >= ISOLATION {
            self.client_witness_until = context.now + u64::from(MISSES_MAX);
            for suspect in self.suspects.values_mut() {
                suspect.misses_left = suspect.misses_left.min(MISSES_MAX);
            }
        }
    }

    /// The kernel does not tell the ingress, which has a client, from other programs of this node. So their failures count
    /// only once the silence is too long for a link that comes up again.
    pub fn on_local_caller(&mut self) {
        self.has_local_caller = true;
    }

    fn on_answer(&mut self, is_sender: impl Fn(&Suspect) -> bool) {
        self.has_witness = true;
        self.has_local_caller = false;
        self.suspects.retain(|_, suspect| suspect.silent_since.is_some() || !is_sender(suspect));
        for suspect in self.suspects.values_mut().filter(|suspect| is_sender(suspect)) {
            suspect.answers += 1;
            suspect.has_answered = true;
        }
    }

    /// Returns the nodes that were silent, and answer again.
    pub fn on_tick(&mut self, context: &Context, actions: &mut Vec<Action>) -> BTreeSet<NodeId> {
        let returned = self.suspects.extract_if(.., |_, suspect| suspect.answers >= ANSWERS_TO_RETURN);
        let returned: BTreeSet<NodeId> = returned.map(|(id, _)| id).collect();
        if !returned.is_empty() {
            self.neighbours = None;
        }
        if self.has_local_caller && self.ticks_without_witness >= LASTING_ISOLATION {
            self.on_client(context);
        }
        self.count_misses(context);
        self.probe_suspects(context, actions);
        self.probe_witnesses(context, actions);

        let neighbours = self.neighbours.take().unwrap_or_else(|| self.find_neighbours(context));
        for id in &neighbours {
            match self.suspects.get(id).and_then(|suspect| suspect.silent_since) {
                Some(since) if (context.now - since).is_multiple_of(HINT_INTERVAL) => {
                    self.send_hint(context, *id, since, actions);
                }
                None if context.now.is_multiple_of(INTERVAL) => self.suspect(context, *id, actions),
                _ => {}
            }
        }
        self.neighbours = Some(neighbours);
        returned
    }

    fn send_hint(&mut self, context: &Context, id: NodeId, silent_since: u64, actions: &mut Vec<Action>) {
        let credit = if silent_since == context.now { HINT_CREDIT } else { 0 };
        if self.hints_paid_at <= context.now + credit {
            let cost = context.routing.nodes.len() as u64 / HINTS_PER_TICK;
            self.hints_paid_at = self.hints_paid_at.max(context.now) + cost;
            actions.push(Action::Broadcast(Body::NodeSilent(id)));
        }
    }

    fn count_misses(&mut self, context: &Context) {
        let has_witness = std::mem::take(&mut self.has_witness) || context.now < self.client_witness_until;
        // Witnesses are asked only from a suspect's second probe on.
        let is_overdue = |suspect: &Suspect| suspect.silent_since.is_none() && suspect.since + 1 < context.now;
        if has_witness || !self.suspects.values().any(is_overdue) {
            self.ticks_without_witness = 0;
        } else {
            self.ticks_without_witness += 1;
        }

        for suspect in self.suspects.values_mut().filter(|suspect| is_overdue(suspect)) {
            if self.ticks_without_witness >= ISOLATION {
                suspect.misses_left = MISSES_AFTER_ISOLATION;
            } else if has_witness && suspect.probed_at + 1 == context.now {
                suspect.misses_left -= 1;
            }
            if suspect.misses_left == 0 {
                suspect.silent_since = Some(context.now);
                self.neighbours = None;
            }
        }
    }

    fn probe_suspects(&mut self, context: &Context, actions: &mut Vec<Action>) {
        let mut due: Vec<_> = self.suspects.iter_mut().filter(|(_, suspect)| suspect.is_due(context.now)).collect();
        due.sort_by_key(|(_, suspect)| suspect.probed_at);
        // A silent node may get its first instance later. Each search reads all instances, so a tick has one.
        let lacks_port = |suspect: &Suspect| {
            suspect.silent_since.is_some() && suspect.port.is_none() && !self.answered_at.contains_key(&suspect.address)
        };
        let without_port = due.iter_mut().filter(|(_, suspect)| lacks_port(suspect));
        if let Some((id, suspect)) = without_port.min_by_key(|(_, suspect)| suspect.port_sought_at) {
            suspect.port = open_port_of(context, **id);
            suspect.port_sought_at = context.now;
        }

        for (id, suspect) in due.into_iter().take(PROBES_PER_TICK_MAX) {
            if !std::mem::take(&mut suspect.has_answered) {
                suspect.answers = 0;
            }
            suspect.probed_at = context.now;
            actions.push(Action::ProbeNode { address: suspect.address, nonce: context.nonce() });

            if !self.answered_at.contains_key(&suspect.address) && context.now == suspect.since + 2 {
                suspect.port = open_port_of(context, *id);
            }
            // A caller's failure at the port cannot be told from a probe's, and a node that is cut off has to notice it.
            if self.ticks_without_witness < ISOLATION || context.now.is_multiple_of(INTERVAL) {
                actions.extend(suspect.port.map(Action::Connect));
            }
        }
    }

    fn probe_witnesses(&mut self, context: &Context, actions: &mut Vec<Action>) {
        if self.suspects.values().all(|suspect| suspect.silent_since.is_some()) {
            return;
        }
        let others = peers(&context.routing, context.own).filter(|node| !self.suspects.contains_key(&node.id));
        let witnesses = context.sample(others.collect(), WITNESSES);
        actions
            .extend(witnesses.iter().map(|node| Action::ProbeNode { address: node.address, nonce: context.nonce() }));

        // A server's machine answers even if the server has stopped.
        if witnesses.is_empty() || self.ticks_without_witness > 0 {
            actions
                .extend(context.sample(other_servers(context).collect(), WITNESSES).into_iter().map(Action::Connect));
        }

        // In a cluster of two machines, it makes no difference which one is cut off.
        let nodes = peers(&context.routing, context.own).map(|node| node.address);
        let mut machines = nodes.chain(other_servers(context).map(|server| server.ip()));
        let first = machines.next();
        self.has_witness = machines.all(|machine| Some(machine) == first);
    }

    /// Silent nodes probe nobody, so others take over their neighbours.
    fn find_neighbours(&self, context: &Context) -> Vec<NodeId> {
        let ids = peers(&context.routing, context.own).map(|node| node.id).chain([context.own]);
        let members = ids.map(|id| (id, if self.is_silent(id) { NodeStatus::Disconnected } else { NodeStatus::Ready }));
        Ring::new(members).targets(context.own)
    }
}

impl Suspect {
    fn is_due(&self, now: u64) -> bool {
        self.silent_since.is_none() || self.has_answered || now >= self.probed_at + INTERVAL
    }
}

fn other_servers(context: &Context) -> impl Iterator<Item = SocketAddr> {
    let own = context.routing.nodes.get(context.own).map(|own| own.address);
    let servers = context.routing.servers.addresses.iter().map(|(_, address)| *address);
    servers.filter(move |server| Some(server.ip()) != own && !server.ip().is_loopback())
}

/// A port of the node that firewalls are likely to leave open, and that is in the overlay if any is.
fn open_port_of(context: &Context, id: NodeId) -> Option<SocketAddr> {
    // A node without a session may not know this one, and then drops all that it tunnels.
    context.peer(id).filter(|node| node.status == NodeStatus::Ready)?;
    let instances = context.routing.services.values().flat_map(|service| &service.instances);
    let of_node =
        instances.filter(|one| one.node_id == id && one.port != 0 && one.network != InstanceNetwork::External);
    of_node.min_by_key(|one| one.network != InstanceNetwork::Bridge).map(|one| SocketAddr::new(one.address, one.port))
}
