//! Probes the instances whose handshakes the kernel has not seen complete.
//!
//! Clients can cause that, so only an *examination* by this node decides:
//!
//! | the instance's port | and | verdict |
//! |---|---|---|
//! | accepts | | none |
//! | refuses | another instance of the service accepts | refused |
//! | refuses | no other accepts, as with a service for UDP | none |
//! | is silent | its kernel answers otherwise, as with a full accept queue | none: that is for its checks |
//! | is silent, as is its whole address | its node answers | unanswered |
//! | is in a peer's host network | that node answers, but not through the tunnel, which kernel ports use | unanswered |

use crate::nodes::Nodes;
use crate::{Action, Cause, Context, InstanceKey, PortState, reports};
use model::{EVERY_PORT, Instance, InstanceNetwork, NodeId, NodeStatus, overlay_address};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The tunnel's port, at which no allocation listens for TCP.
const CLOSED_PORT: u16 = 6081;
/// Ticks of silence for a verdict. It is longer than for a node, because a busy mesh proxy may be on the way.
const SILENT_TICKS: u32 = 20;
/// Ticks after which an examination ends: with some answer, and without any.
const ANSWERED_TICKS_MAX: u32 = 6;
const TICKS_MAX: u32 = 30;
/// Ticks before the next examination: of an instance that has accepted, and of any other.
const PAUSE_AFTER_PASS: u64 = 2;
const PAUSE: u64 = 10;
const PASSES_TO_RETURN: u32 = 2;
const WITNESSES: usize = 2;
/// Bounds the sockets that probes hold.
const EXAMINATIONS_MAX: usize = 32;

/// Connections to an instance that have failed, and that no other source counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailedConnections {
    pub of_clients: u64,
    pub of_probes: u64,
}

#[derive(Default)]
pub struct Instances {
    suspects: BTreeMap<InstanceKey, Suspect>,
    pub failed: BTreeMap<InstanceKey, FailedConnections>,
}

struct Suspect {
    instance: Arc<Instance>,
    address: SocketAddr,
    cause: Option<Cause>,
    passes: u32,
    /// Whether there is a suspicion that no examination has followed yet.
    is_pending: bool,
    /// Clients' SYNs that were forwarded to it in vain.
    lost_syns: u64,
    paused_until: u64,
    examination: Option<Examination>,
}

#[derive(Default)]
struct Examination {
    ticks: u32,
    silent_ticks: u32,
    state: Option<PortState>,
    has_path: bool,
    /// A closed port in the overlay, if the probes of the instance do not take the tunnel, but its clients do.
    tunnel_end: Option<SocketAddr>,
    witnesses: BTreeSet<SocketAddr>,
    /// Whether one of them has accepted since the last tick.
    has_witness: bool,
}

impl Instances {
    pub fn verdicts(&self) -> impl Iterator<Item = (InstanceKey, Cause)> {
        self.suspects.iter().filter_map(|(key, suspect)| suspect.cause.map(|cause| (key.clone(), cause)))
    }

    pub fn on_routing(&mut self, context: &Context) {
        self.suspects.retain(|key, suspect| {
            key.find_active(&context.routing).and_then(|found| probe_address(context, found)) == Some(suspect.address)
        });
    }

    /// Has the instance examined, if it could be avoided or there are SYNs to account for. In the mesh, a probe takes a place in
    /// its accept queue.
    pub fn suspect(&mut self, context: &Context, instance: &Arc<Instance>, lost_syns: u64) {
        let is_alone = context.routing.services.get(&instance.service).is_some_and(|all| all.instances.len() == 1);
        if is_alone && lost_syns == 0 {
            return;
        }
        if let Some(suspect) = self.entry(context, instance) {
            suspect.is_pending |= suspect.examination.is_none();
            suspect.lost_syns += lost_syns;
        }
    }

    /// Goes on avoiding an instance that was avoided for another cause, until it has been examined.
    pub fn put_on_probation(&mut self, context: &Context, instance: &Arc<Instance>) {
        if let Some(suspect) = self.entry(context, instance) {
            suspect.cause.get_or_insert(Cause::Probation);
            suspect.paused_until = 0;
        }
    }

    fn entry(&mut self, context: &Context, instance: &Arc<Instance>) -> Option<&mut Suspect> {
        let address = probe_address(context, instance)?;
        Some(self.suspects.entry(InstanceKey::of(instance)).or_insert_with(|| Suspect {
            instance: Arc::clone(instance),
            address,
            cause: None,
            passes: 0,
            is_pending: false,
            lost_syns: 0,
            paused_until: 0,
            examination: None,
        }))
    }

    pub fn on_port_answer(&mut self, context: &Context, from: SocketAddr, state: PortState, actions: &mut Vec<Action>) {
        for suspect in self.suspects.values_mut() {
            let Some(examination) = &mut suspect.examination else { continue };
            if from == suspect.address {
                let lacks_tunnel = examination.tunnel_end.is_some() && !examination.has_path;
                examination.state = Some(state).filter(|state| *state == PortState::Closed || !lacks_tunnel);
            } else if from == examination.tunnel_end.unwrap_or(SocketAddr::new(suspect.address.ip(), CLOSED_PORT)) {
                examination.has_path = true;
            } else if state == PortState::Open && examination.witnesses.contains(&from) {
                examination.has_witness = true;
            } else {
                continue;
            }

            match examination.state {
                Some(PortState::Open) => suspect.pass(context),
                Some(PortState::Closed) if examination.has_witness || suspect.cause == Some(Cause::Refused) => {
                    suspect.conclude(context, Some(Cause::Refused), &mut self.failed);
                }
                Some(PortState::Closed) if examination.witnesses.is_empty() => {
                    examination.probe_witnesses(context, &suspect.instance, actions);
                }
                _ => {}
            }
        }
    }

    /// An agent's answer has come through the tunnel. That also works if its firewall hides the closed port.
    pub fn on_agent_answer(&mut self, from: NodeId) {
        let of_node = self.suspects.values_mut().filter(|suspect| suspect.instance.node_id == from);
        for examination in of_node.filter_map(|suspect| suspect.examination.as_mut()) {
            examination.has_path |= examination.tunnel_end.is_some();
        }
    }

    pub fn on_tick(&mut self, context: &Context, nodes: &mut Nodes, actions: &mut Vec<Action>) {
        self.suspects.retain(|_, suspect| {
            suspect.needs_examination() || suspect.examination.is_some() || suspect.paused_until > context.now
        });

        let mut running = 0;
        let mut due = Vec::new();
        for (key, suspect) in &mut self.suspects {
            if nodes.is_silent(suspect.instance.node_id) {
                suspect.examination = None;
                suspect.is_pending = false;
                if suspect.lost_syns > 0 {
                    self.failed.entry(key.clone()).or_default().of_clients += std::mem::take(&mut suspect.lost_syns);
                }
            } else if suspect.examination.is_some() {
                running += 1;
                suspect.go_on(context, nodes, &mut self.failed, actions);
            } else if suspect.paused_until <= context.now {
                due.push(suspect);
            }
        }

        // New suspects go first, and then those that have waited longest.
        due.sort_by_key(|suspect| suspect.paused_until);
        for suspect in due.into_iter().take(EXAMINATIONS_MAX.saturating_sub(running)) {
            suspect.is_pending = false;
            suspect.examination =
                Some(Examination { tunnel_end: suspect.tunnel_end(context), ..Examination::default() });
            actions.push(Action::Connect(suspect.address));
        }
    }
}

impl Suspect {
    fn needs_examination(&self) -> bool {
        self.is_pending || self.cause.is_some()
    }

    fn tunnel_end(&self, context: &Context) -> Option<SocketAddr> {
        let is_in_doubt = self.lost_syns > 0 || self.cause == Some(Cause::Unanswered);
        let node = context.peer(self.instance.node_id)?;
        let address = overlay_address(&node.blocks)?;
        (self.instance.network == InstanceNetwork::Host && is_in_doubt).then_some(SocketAddr::new(address, CLOSED_PORT))
    }

    /// Continues an examination that the last tick's answers have not ended.
    fn go_on(
        &mut self,
        context: &Context,
        nodes: &mut Nodes,
        failed: &mut BTreeMap<InstanceKey, FailedConnections>,
        actions: &mut Vec<Action>,
    ) {
        let Some(examination) = &mut self.examination else { return };
        let Instance { node_id, network, .. } = *self.instance;
        examination.ticks += 1;

        // Outside the overlay, firewalls commonly drop what is sent to closed ports.
        let has_witness = std::mem::take(&mut examination.has_witness);
        let is_node_up = node_id == context.own || nodes.is_answering(context, node_id);
        match network {
            InstanceNetwork::Host if examination.tunnel_end.is_none() => examination.has_path |= is_node_up,
            InstanceNetwork::Bridge | InstanceNetwork::Host => examination.silent_ticks += u32::from(is_node_up),
            InstanceNetwork::External => examination.silent_ticks += u32::from(has_witness),
        }

        if examination.has_path || examination.state.is_some() {
            if examination.ticks >= ANSWERED_TICKS_MAX {
                return self.conclude(context, None, failed);
            }
        } else if examination.silent_ticks >= SILENT_TICKS {
            return self.conclude(context, Some(Cause::Unanswered), failed);
        } else if examination.ticks >= if self.cause.is_some() { ANSWERED_TICKS_MAX } else { TICKS_MAX } {
            return self.conclude(context, self.cause.and(Some(Cause::Unanswered)), failed);
        }

        if examination.state.is_none() {
            actions.push(Action::Connect(self.address));
            nodes.suspect(context, node_id, actions);
            if network == InstanceNetwork::Bridge && !examination.has_path {
                actions.push(Action::Connect(SocketAddr::new(self.address.ip(), CLOSED_PORT)));
            }
            if let Some(end) = examination.tunnel_end.filter(|_| !examination.has_path) {
                actions.push(Action::Connect(end));
                reports::query(context, [InstanceKey::of(&self.instance)], actions);
            }
        }
        if examination.state.is_some() || network == InstanceNetwork::External && self.cause.is_none() {
            examination.probe_witnesses(context, &self.instance, actions);
        }
    }

    fn pass(&mut self, context: &Context) {
        self.examination = None;
        self.lost_syns = 0;
        self.paused_until = context.now + PAUSE_AFTER_PASS;
        self.passes += 1;
        if self.passes >= PASSES_TO_RETURN {
            self.cause = None;
        }
    }

    fn conclude(
        &mut self,
        context: &Context,
        cause: Option<Cause>,
        failed: &mut BTreeMap<InstanceKey, FailedConnections>,
    ) {
        let was_refused = self.examination.take().is_some_and(|examination| examination.state.is_some());
        self.cause = cause;
        self.passes = 0;
        self.paused_until = context.now + PAUSE;

        // The node that sees a refusal leave the instance counts it, but only an agent with a session reports that.
        let is_unreported = context.peer(self.instance.node_id).is_some_and(|node| node.status != NodeStatus::Ready);
        let lost_syns = std::mem::take(&mut self.lost_syns);
        let of_clients = if !was_refused || is_unreported { lost_syns } else { 0 };
        if of_clients > 0 || cause.is_some() {
            let counted = failed.entry(InstanceKey::of(&self.instance)).or_default();
            counted.of_clients += of_clients;
            counted.of_probes += u64::from(cause.is_some());
        }
    }
}

impl Examination {
    fn probe_witnesses(&mut self, context: &Context, suspect: &Instance, actions: &mut Vec<Action>) {
        let Some(service) = context.routing.services.get(&suspect.service) else { return };
        // This runs for each examination at each tick, so it must not read all instances of a large service.
        let (before, from) = service.instances.split_at(context.random_index(service.instances.len()));
        let others = from.iter().chain(before).filter(|other| {
            // Another port may be for UDP, unless both are behind one kernel port for TCP.
            let shares_route = suspect.tags.iter().any(|tag| is_tcp_route(tag) && other.tags.contains(tag));
            // An instance on this node says nothing about the way to a silent one.
            other.is_active()
                && other.alloc_id != suspect.alloc_id
                && (other.vip_port == suspect.vip_port || shares_route)
                && (self.state.is_some() || other.node_id != context.own)
        });
        for witness in others.filter_map(|other| probe_address(context, other)).take(WITNESSES) {
            self.witnesses.insert(witness);
            actions.push(Action::Connect(witness));
        }
    }
}

/// `None` if a handshake from this node says nothing about the instance: it has no single port, is in another network, or
/// accepts only the mesh's callers.
fn probe_address(context: &Context, instance: &Instance) -> Option<SocketAddr> {
    let nodes = &context.routing.nodes;
    let own = nodes.get(context.own)?;
    let is_far = nodes.get(instance.node_id).is_some_and(|node| node.network() != own.network());
    let has_port = instance.port != 0 && instance.vip_port != Some(EVERY_PORT);
    let has_sidecar = instance.connect_port.is_some() || instance.is_transparent();
    if is_far || !has_port || has_sidecar || instance.address.is_unspecified() || instance.address.is_loopback() {
        return None;
    }
    let address = match instance.network {
        _ if instance.balancing.families.has_ipv4() => instance.address,
        InstanceNetwork::Bridge => context.routing.ipv6_prefix?.map_ip(instance.address)?.into(),
        InstanceNetwork::Host | InstanceNetwork::External => return None,
    };
    Some(SocketAddr::new(address, instance.port))
}

fn is_tcp_route(tag: &str) -> bool {
    tag.split_whitespace().any(|option| option == "proto=tcp")
}
