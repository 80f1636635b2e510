//! Decides whether this node takes, keeps or releases one address.
//!
//! A node never gives an address to another. The successor takes it, and the holder releases it on hearing a holder of
//! higher rank. So a handover has no gap, and the same rule ends the double holding after a partition.

use crate::election::{Now, Peer, SILENCE, Standing};
use crate::neighbour::Frame;
use crate::{AGENT_TIMEOUT, Cause, Claim, Fitness, Mac, Move, NodeAddress, TICK};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// A node that joins listens this long, so that it has heard every other one.
const LISTEN: Duration = Duration::from_millis(1200);
/// A claim counts this long without being repeated.
const CLAIM_LIFETIME: Duration = Duration::from_secs(3);
/// For each node of higher rank, a node waits this long before it takes a vacant address. Those may be lost, too.
const TURN: Duration = Duration::from_millis(300);
const TURNS_MAX: u32 = 5;
/// How long a node must outrank a working holder before it takes over.
const SETTLE: Duration = Duration::from_secs(10);
/// How long a node asks whether an address without a known holder is in use, and how often it tries again.
const CHECK: Duration = Duration::from_millis(300);
const CHECK_AGAIN: Duration = Duration::from_secs(5);
/// How many queries a check sends.
const CHECK_QUERIES: u32 = 2;
/// How often a holder may ask whether another machine has its address, and how long an answer is reported.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);
const FOREIGN_LIFETIME: Duration = Duration::from_secs(12);
/// The frames that announce a move, each with the pause before it. Switches drop broadcasts under load. The last one
/// follows the expiry of the address at a holder whose agent has stopped, which has answered ARP until then.
const ANNOUNCEMENTS: [(Duration, Frame); 7] = [
    (Duration::ZERO, Frame::Announcement),
    (Duration::ZERO, Frame::Reply),
    (Duration::from_millis(300), Frame::Announcement),
    (Duration::from_secs(1), Frame::Announcement),
    (Duration::from_millis(1500), Frame::Announcement),
    (Duration::ZERO, Frame::Reply),
    (Duration::from_secs(6), Frame::Announcement),
];
/// The least time between two beginnings of those.
const ANNOUNCE_AGAIN: Duration = Duration::from_millis(300);
/// How long a node repeats that it no longer takes part.
const FAREWELL: Duration = Duration::from_millis(400);

pub(crate) struct Context<'a> {
    pub now: Now,
    pub own: NodeAddress,
    pub fitness: Fitness,
    pub peers: &'a BTreeMap<NodeAddress, Peer>,
}

#[derive(Debug)]
enum Role {
    Standby {
        waits_since: Option<Duration>,
    },
    /// `queried_at` is the time of the last of its `queries`.
    Checking {
        since: Duration,
        queries: u32,
        queried_at: Duration,
    },
    Holding(Holding),
    Retired {
        since: Duration,
    },
}

#[derive(Debug)]
struct Holding {
    held: Move,
    /// The position in [`ANNOUNCEMENTS`] of the next frame, and when that is due.
    step: usize,
    step_at: Duration,
    /// When the first of them was last sent.
    announced_at: Option<Duration>,
    queried_at: Duration,
    /// Since the last query, a client has looked for the address, and another machine may have answered it.
    was_asked: bool,
}

/// A frame that a contest wants to send. The more urgent one compares less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Due {
    /// It repeats what the same kind of frame has said already.
    is_repetition: bool,
    pub frame: Frame,
    since: Duration,
}

const STANDBY: Role = Role::Standby { waits_since: None };

#[derive(Debug)]
pub(crate) struct Contest {
    address: IpAddr,
    is_sticky: bool,
    joined_at: Duration,
    role: Role,
    /// The other nodes' latest claims, with the time of each.
    claims: BTreeMap<NodeAddress, (Claim, Duration)>,
    last_holder: Option<NodeAddress>,
    foreign: Option<(Mac, Duration)>,
    /// The holders that this node saw last, and how often they have changed; see [`Claim::view`].
    seen_holders: BTreeSet<NodeAddress>,
    view: u64,
}

/// Another node's claim that counts.
#[derive(Clone, Copy)]
struct Rival {
    node: NodeAddress,
    claim: Claim,
    /// Its agent runs, so it can release the address.
    is_awake: bool,
}

impl Contest {
    pub fn new(address: IpAddr, is_sticky: bool, now: Duration) -> Self {
        Self {
            address,
            is_sticky,
            joined_at: now,
            role: STANDBY,
            claims: BTreeMap::new(),
            last_holder: None,
            foreign: None,
            seen_holders: BTreeSet::new(),
            view: 0,
        }
    }

    pub fn hold(&mut self, now: Duration, held: Move) {
        let holding = Holding { held, step: 0, step_at: now, announced_at: None, queried_at: now, was_asked: false };
        self.role = Role::Holding(holding);
    }

    /// Forgets what it has heard, and what it holds.
    fn start_over(&mut self, now: Duration) {
        *self = Self { view: self.view, ..Self::new(self.address, self.is_sticky, now) };
    }

    /// This node's agent has not run for [`AGENT_TIMEOUT`], so any other node of the election may have the address.
    pub fn on_thawed(&mut self, now: Duration) {
        if !self.is_retired() && self.claims.values().any(|(claim, _)| claim.fitness != Fitness::Unable) {
            self.start_over(now);
        }
    }

    pub fn announce_again(&mut self, now: Duration) {
        if let Role::Holding(holding) = &mut self.role
            && holding.step > 0
        {
            holding.step = 0;
            holding.step_at = holding.announced_at.map_or(now, |at| now.max(at + ANNOUNCE_AGAIN));
        }
    }

    pub fn retire(&mut self, now: Duration) {
        if !self.is_retired() {
            self.role = Role::Retired { since: now };
        }
    }

    pub fn is_retired(&self) -> bool {
        matches!(self.role, Role::Retired { .. })
    }

    pub fn is_over(&self, now: Duration) -> bool {
        matches!(self.role, Role::Retired { since } if now - since > FAREWELL)
    }

    pub fn held(&self) -> Option<Move> {
        if let Role::Holding(Holding { held, .. }) = self.role { Some(held) } else { None }
    }

    pub fn claim(&self, fitness: Fitness) -> Claim {
        let fitness = if self.is_retired() { Fitness::Unable } else { fitness };
        let held = self.held();
        Claim { address: self.address, fitness, held, view: if held.is_some() { 0 } else { self.view } }
    }

    pub fn is_claimed_by(&self, node: NodeAddress) -> bool {
        self.claims.get(&node).is_some_and(|(claim, _)| claim.held.is_some())
    }

    pub fn has_ready_rival(&self, now: Duration) -> bool {
        self.claims.values().any(|(claim, at)| claim.fitness == Fitness::Ready && now - *at < CLAIM_LIFETIME)
    }

    pub fn on_claim(&mut self, now: Duration, node: NodeAddress, mac: Mac, claim: Claim) {
        let before = self.claims.insert(node, (claim, now));
        // A node that was out of reach may have held the address meanwhile, and an older release does not say so.
        if before.is_none_or(|(before, at)| before.view != claim.view || now - at >= CLAIM_LIFETIME) {
            self.announce_again(now);
        }
        if claim.held.is_some() {
            self.foreign.take_if(|(foreign, _)| *foreign == mac);
        }
    }

    pub fn on_neighbour(&mut self, now: Duration, mac: Mac, peers: &BTreeMap<NodeAddress, Peer>) {
        let is_holder = |node: NodeAddress| self.is_claimed_by(node) || self.last_holder == Some(node);
        if !peers.iter().any(|(node, peer)| peer.mac == mac && is_holder(*node)) {
            self.foreign = Some((mac, now));
        }
    }

    pub fn on_asked(&mut self) {
        if let Role::Holding(holding) = &mut self.role {
            holding.was_asked = true;
        }
    }

    pub fn standing(&self, context: &Context<'_>) -> Standing {
        let rivals = self.rivals(context);
        let other = rivals.iter().find_map(|rival| Some((rival.node, rival.claim.held?)));
        let foreign = self.foreign.filter(|(_, at)| context.now.monotonic - *at < FOREIGN_LIFETIME);
        let standbys = rivals.iter().filter(|rival| rival.claim.held.is_none());
        Standing {
            holder: self.held().map(|held| (context.own, held)).or(other),
            foreign: foreign.map(|(mac, _)| mac),
            best_standby: standbys.map(|rival| rival.claim.fitness).max(),
            is_listening: self.is_listening(context.now.monotonic),
        }
    }

    fn is_listening(&self, now: Duration) -> bool {
        now - self.joined_at < LISTEN
    }

    pub fn tick(&mut self, context: &Context<'_>) {
        self.claims.retain(|node, _| context.peers.contains_key(node));
        if self.is_retired() {
            return;
        }
        if context.fitness == Fitness::Unable {
            // What it has heard is outdated by the time it is able again.
            return self.start_over(context.now.monotonic);
        }
        let rivals = self.rivals(context);
        let holders = rivals.iter().filter(|rival| rival.claim.held.is_some());
        let holder = holders.max_by_key(|rival| (rival.is_awake, self.rank(rival.node, rival.claim.fitness))).copied();
        let own_rank = self.rank(context.own, context.fitness);
        let outranks = |rival: &Rival| self.rank(rival.node, rival.claim.fitness) > own_rank;
        let ahead = rivals.iter().filter(|rival| rival.claim.held.is_none() && outranks(rival)).count() as u32;

        match (self.held(), holder.filter(|holder| self.held().is_none() || holder.is_awake)) {
            (Some(_), Some(holder)) if outranks(&holder) => self.role = STANDBY,
            // Its announcements may have come after ours.
            (Some(_), Some(_)) => self.announce_again(context.now.monotonic),
            (Some(_), None) => {}
            (None, Some(holder)) => self.challenge(context, holder, ahead),
            (None, None) => self.fill_vacancy(context, ahead),
        }
        if let Some(holder) = holder {
            self.last_holder = Some(holder.node);
        }

        let others = rivals.iter().filter(|rival| rival.claim.held.is_some()).map(|rival| rival.node);
        let holders: BTreeSet<NodeAddress> = others.chain(self.held().map(|_| context.own)).collect();
        if holders != self.seen_holders {
            self.seen_holders = holders;
            self.view += 1;
        }
    }

    fn rivals(&self, context: &Context<'_>) -> Vec<Rival> {
        let now = context.now.monotonic;
        let rival = |(node, (claim, at)): (&NodeAddress, &(Claim, Duration))| {
            let peer = context.peers.get(node).filter(|peer| !peer.is_lost() && claim.fitness != Fitness::Unable)?;
            // A holder whose agent restarts goes on serving, as long as its kernel answers.
            let is_silent_holder = claim.held.is_some() && peer.heard_at - *at < CLAIM_LIFETIME;
            let lifetime = if is_silent_holder { AGENT_TIMEOUT } else { CLAIM_LIFETIME };
            (now - *at < lifetime).then_some(Rival { node: *node, claim: *claim, is_awake: now - *at < SILENCE })
        };
        self.claims.iter().filter_map(rival).collect()
    }

    /// Takes the address from a holder that should not have it. `ahead` other nodes rank above this one.
    fn challenge(&mut self, context: &Context<'_>, holder: Rival, ahead: u32) {
        let theirs = holder.claim.fitness;
        let (cause, delay) = match theirs {
            _ if theirs == context.fitness => (Cause::Spread, SETTLE),
            Fitness::Leaving => (Cause::HolderLeaving, Duration::ZERO),
            _ => (Cause::HolderCutOff, SETTLE),
        };
        let outranks = self.rank(context.own, context.fitness) > self.rank(holder.node, theirs);
        let may_move = holder.is_awake && !(self.is_sticky && cause == Cause::Spread);
        if !outranks || !may_move {
            self.role = STANDBY;
        } else if self.has_waited(context.now.monotonic, delay, ahead) {
            self.hold(context.now.monotonic, Move { cause, from: Some(holder.node), at: context.now.unix });
        }
    }

    fn fill_vacancy(&mut self, context: &Context<'_>, ahead: u32) {
        let now = context.now.monotonic;
        if let Role::Checking { since, queries, queried_at } = self.role {
            if self.foreign.is_some_and(|(_, at)| at >= since) {
                self.role = STANDBY;
            } else if queries == CHECK_QUERIES && now - queried_at >= CHECK - TICK {
                self.foreign = None;
                self.hold(now, Move { cause: Cause::Vacant, from: None, at: context.now.unix });
            }
            return;
        }
        if !self.has_waited(now, Duration::ZERO, ahead) {
            return;
        }
        match self.last_holder {
            Some(from) => {
                self.hold(now, Move { cause: self.fate_of(from, context), from: Some(from), at: context.now.unix })
            }
            None if self.foreign.is_some_and(|(_, at)| now - at < CHECK_AGAIN) => {}
            None => self.role = Role::Checking { since: now, queries: 0, queried_at: now },
        }
    }

    /// Why a holder no longer counts.
    fn fate_of(&self, node: NodeAddress, context: &Context<'_>) -> Cause {
        match context.peers.get(&node) {
            Some(peer) if peer.is_lost() => Cause::HolderLost,
            Some(peer) if context.now.monotonic - peer.heard_at < CLAIM_LIFETIME => Cause::HolderUnable,
            _ => Cause::AgentStopped,
        }
    }

    /// Begins to wait at the first call. Returns whether the delay and the turns of the nodes `ahead` have passed.
    fn has_waited(&mut self, now: Duration, delay: Duration, ahead: u32) -> bool {
        if self.is_listening(now) {
            return false;
        }
        let since = if let Role::Standby { waits_since: Some(since) } = self.role { since } else { now };
        self.role = Role::Standby { waits_since: Some(since) };
        // Turns are longer where the node ahead first checks the address.
        let turn = if self.last_holder.is_some() { TURN } else { TURN + CHECK };
        now - since >= delay + turn * ahead.min(TURNS_MAX)
    }

    /// The next frame, if it is due.
    pub fn due(&self, now: Duration) -> Option<Due> {
        match &self.role {
            Role::Checking { since, queries, queried_at } => {
                let is_due = *queries == 0 || (*queries < CHECK_QUERIES && *queried_at < now);
                is_due.then_some(Due { is_repetition: false, frame: Frame::Query, since: *since })
            }
            Role::Holding(holding) => {
                if let Some((_, frame)) = ANNOUNCEMENTS.get(holding.step).filter(|_| holding.step_at <= now) {
                    // The first announcement of every move comes before the second of any.
                    let is_repetition = holding.step > 1 || (holding.step == 0 && holding.announced_at.is_some());
                    return Some(Due { is_repetition, frame: *frame, since: holding.step_at });
                }
                // RFC 5227 forbids periodic queries by ARP.
                let has_foreign = self.foreign.is_some_and(|(_, at)| now - at < FOREIGN_LIFETIME);
                let has_reason = holding.was_asked || has_foreign || self.address.is_ipv6();
                let since = holding.queried_at + QUERY_INTERVAL;
                (has_reason && since <= now).then_some(Due { is_repetition: true, frame: Frame::Query, since })
            }
            Role::Standby { .. } | Role::Retired { .. } => None,
        }
    }

    /// Records that the frame of [`Self::due`] was sent.
    pub fn on_sent(&mut self, now: Duration, frame: Frame) {
        match &mut self.role {
            Role::Checking { queries, queried_at, .. } => {
                *queries += 1;
                *queried_at = now;
            }
            Role::Holding(holding) if frame == Frame::Query => {
                holding.queried_at = now;
                holding.was_asked = false;
            }
            Role::Holding(holding) => {
                if holding.step == 0 {
                    holding.announced_at = Some(now);
                }
                holding.step += 1;
                holding.step_at = now + ANNOUNCEMENTS.get(holding.step).map_or(Duration::ZERO, |(pause, _)| *pause);
            }
            Role::Standby { .. } | Role::Retired { .. } => {}
        }
    }

    /// Rendezvous hashing: each address has its own order of the nodes. All releases must compute the same one.
    fn rank(&self, node: NodeAddress, fitness: Fitness) -> (Fitness, u64, NodeAddress) {
        let bits = match self.address {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits(),
        };
        let hash = [(bits >> 64) as u64, bits as u64, node.to_bits().into()]
            .into_iter()
            .fold(0, |hash, word| mix(hash ^ word));
        (fitness, hash, node)
    }
}

/// The finalizer of SplitMix64.
fn mix(word: u64) -> u64 {
    let word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ word >> 31
}
