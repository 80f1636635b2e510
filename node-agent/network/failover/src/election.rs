//! One node's view of its segment: the other nodes that it hears, and a [`Contest`] for each address.

use crate::advert::Sender;
use crate::contest::{Contest, Context};
use crate::neighbour::Frame;
use crate::pacing::ArpBudget;
use crate::{AGENT_TIMEOUT, Claim, Fitness, Mac, Move, NodeAddress};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// Claims of held addresses are repeated every second tick, and the others every tenth.
const HELD_EVERY: u64 = 2;
const ALL_EVERY: u64 = 10;
/// After this silence of a holder's agent, its kernel is probed at every tick.
pub(crate) const SILENCE: Duration = Duration::from_millis(300);
/// Probes are counted instead of timed, so that a node which was paused itself accuses nobody.
const UNANSWERED_MAX: u32 = 4;
/// Bounds the memory that frames from the segment can take.
const PEERS_MAX: usize = 4096;

#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The time since any fixed instant.
    pub monotonic: Duration,
    /// Seconds since 1970. They are only shown to users.
    pub unix: u64,
}

/// What to do after a tick, in this order.
#[derive(Debug, Default)]
pub struct Output {
    /// To broadcast.
    pub claims: Vec<Claim>,
    /// [`Election::held`] has changed.
    pub has_moved: bool,
    /// ARP and NDP frames to send.
    pub frames: Vec<(IpAddr, Frame)>,
    /// Nodes whose kernel is to be probed.
    pub probes: Vec<NodeAddress>,
}

/// The state of one address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    pub holder: Option<(NodeAddress, Move)>,
    /// A machine outside the election that answers for the address.
    pub foreign: Option<Mac>,
    /// The best of the other nodes that could take it.
    pub(crate) best_standby: Option<Fitness>,
    /// This node has only just joined, so there may be nodes that it has not heard yet.
    pub(crate) is_listening: bool,
}

impl Standing {
    /// Whether another node may take the address if this node's agent stops.
    pub fn may_be_taken(&self) -> bool {
        self.is_listening || self.best_standby.is_some()
    }

    /// Whether a node that is not leaving may take the address, so that a leaving holder should wait for it.
    pub fn may_be_handed_over(&self) -> bool {
        self.is_listening || self.best_standby > Some(Fitness::Leaving)
    }
}

#[derive(Debug)]
pub(crate) struct Peer {
    name: String,
    pub mac: Mac,
    pub heard_at: Duration,
    unanswered: u32,
}

impl Peer {
    pub fn is_lost(&self) -> bool {
        self.unanswered > UNANSWERED_MAX
    }
}

#[derive(Debug)]
pub struct Election {
    own: NodeAddress,
    fitness: Fitness,
    stranded: BTreeSet<IpAddr>,
    peers: BTreeMap<NodeAddress, Peer>,
    contests: BTreeMap<IpAddr, Contest>,
    /// What the last tick would have broadcast.
    claims: Vec<Claim>,
    ticks: u64,
    ticked_at: Option<Duration>,
    arp_budget: ArpBudget,
}

impl Election {
    pub fn new(own: NodeAddress) -> Self {
        Self {
            own,
            fitness: Fitness::Ready,
            stranded: BTreeSet::new(),
            peers: BTreeMap::new(),
            contests: BTreeMap::new(),
            claims: Vec::new(),
            ticks: 0,
            ticked_at: None,
            arp_budget: ArpBudget::default(),
        }
    }

    pub fn set_fitness(&mut self, fitness: Fitness) {
        self.fitness = fitness;
    }

    /// Sets the addresses whose instances this node cannot reach.
    pub fn set_stranded(&mut self, addresses: BTreeSet<IpAddr>) {
        self.stranded = addresses;
    }

    /// Sets the addresses that this node can serve. Those with `true` stay with their holder while it is fit, because a
    /// move breaks their connections.
    pub fn set_addresses(&mut self, now: Duration, addresses: &BTreeMap<IpAddr, bool>) {
        for (address, contest) in &mut self.contests {
            if !addresses.contains_key(address) {
                contest.retire(now);
            }
        }
        for (address, is_sticky) in addresses {
            if self.contests.get(address).is_none_or(Contest::is_retired) {
                self.contests.insert(*address, Contest::new(*address, *is_sticky, now));
            }
        }
    }

    /// Continues to hold an address that an earlier agent has left in the kernel.
    pub fn adopt(&mut self, now: Duration, address: IpAddr, held: Move) {
        if let Some(contest) = self.contests.get_mut(&address).filter(|contest| !contest.is_retired()) {
            contest.hold(now, held);
        }
    }

    pub fn on_advert(&mut self, now: Duration, sender: Sender, claims: &[Claim]) {
        let Sender { node, name, mac, .. } = sender;
        if node == self.own || (self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&node)) {
            return;
        }
        self.peers.insert(node, Peer { name, mac, heard_at: now, unanswered: 0 });
        for claim in claims {
            if let Some(contest) = self.contests.get_mut(&claim.address) {
                contest.on_claim(now, node, mac, *claim);
            }
        }
    }

    /// Clients have learned a MAC address that this node no longer has.
    pub fn on_mac_changed(&mut self, now: Duration) {
        self.contests.values_mut().for_each(|contest| contest.announce_again(now));
    }

    pub fn on_probe_answer(&mut self, node: NodeAddress) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.unanswered = 0;
        }
    }

    /// Another machine has said by ARP or NDP that it has the address.
    pub fn on_neighbour(&mut self, now: Duration, address: IpAddr, mac: Mac) {
        if let Some(contest) = self.contests.get_mut(&address) {
            contest.on_neighbour(now, mac, &self.peers);
        }
    }

    /// A client has looked for the address by ARP.
    pub fn on_asked(&mut self, address: IpAddr) {
        if let Some(contest) = self.contests.get_mut(&address) {
            contest.on_asked();
        }
    }

    pub fn tick(&mut self, now: Now) -> Output {
        self.ticks += 1;
        if self.ticked_at.replace(now.monotonic).is_some_and(|at| now.monotonic - at >= AGENT_TIMEOUT) {
            self.contests.values_mut().for_each(|contest| contest.on_thawed(now.monotonic));
        }
        self.peers.retain(|_, peer| now.monotonic - peer.heard_at < 2 * AGENT_TIMEOUT);
        self.contests.retain(|_, contest| !contest.is_over(now.monotonic));
        let mut output = Output { probes: self.probe_silent_holders(now.monotonic), ..Output::default() };
        let mut claims = Vec::new();
        for (address, contest) in &mut self.contests {
            let fitness =
                if self.stranded.contains(address) { self.fitness.min(Fitness::Stranded) } else { self.fitness };
            contest.tick(&Context { now, own: self.own, fitness, peers: &self.peers });
            claims.push(contest.claim(fitness));
        }
        output.frames = self.take_due_frames(now.monotonic);

        let held = |claims: &[Claim]| claims.iter().filter(|claim| claim.held.is_some()).copied().collect::<Vec<_>>();
        output.has_moved = held(&claims) != held(&self.claims);
        let is_retiring = self.contests.values().any(Contest::is_retired);
        if claims != self.claims || is_retiring || self.ticks.is_multiple_of(ALL_EVERY) {
            output.claims.clone_from(&claims);
        } else if self.ticks.is_multiple_of(HELD_EVERY) {
            output.claims = held(&claims);
        }
        self.claims = claims;
        output
    }

    /// The most urgent frames first. Those beyond the budget stay due.
    fn take_due_frames(&mut self, now: Duration) -> Vec<(IpAddr, Frame)> {
        let due = self.contests.iter().filter_map(|(address, contest)| Some((contest.due(now)?, *address)));
        let mut queue: BTreeSet<_> = due.collect();
        let mut frames = Vec::new();
        while let Some((due, address)) = queue.pop_first() {
            if address.is_ipv4() && !self.arp_budget.take(now) {
                continue;
            }
            let Some(contest) = self.contests.get_mut(&address) else { continue };
            contest.on_sent(now, due.frame);
            queue.extend(contest.due(now).map(|next| (next, address)));
            frames.push((address, due.frame));
        }
        frames
    }

    fn probe_silent_holders(&mut self, now: Duration) -> Vec<NodeAddress> {
        let mut silent = Vec::new();
        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| now - peer.heard_at >= SILENCE && !peer.is_lost())
        {
            if self.contests.values().any(|contest| contest.is_claimed_by(*node)) {
                peer.unanswered += 1;
                silent.push(*node);
            }
        }
        silent
    }

    /// The addresses that this node holds.
    pub fn held(&self) -> BTreeMap<IpAddr, Move> {
        self.contests.iter().filter_map(|(address, contest)| Some((*address, contest.held()?))).collect()
    }

    pub fn standing(&self, now: Now, address: IpAddr) -> Standing {
        let context = Context { now, own: self.own, fitness: self.fitness, peers: &self.peers };
        self.contests.get(&address).map(|contest| contest.standing(&context)).unwrap_or_default()
    }

    pub fn hears_ready_node(&self, now: Duration) -> bool {
        self.contests.values().any(|contest| contest.has_ready_rival(now))
    }

    pub fn name_of(&self, node: NodeAddress) -> Option<&str> {
        self.peers.get(&node).map(|peer| peer.name.as_str())
    }

    pub fn is_empty(&self) -> bool {
        self.contests.is_empty()
    }
}
