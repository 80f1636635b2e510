//! Failure detection among the servers of linked regions: SWIM, by the `foca` crate.
//!
//! foca trusts every member, so datagrams are filtered first. A server becomes a member only by a datagram of its own,
//! and others can only report on the very identity that it used there. An open connection outweighs any report.

use crate::Violation;
use crate::codec::{Codec, Datagram};
use crate::identity::{Id, ServerName};
use foca::{Config, Foca, Member, Message, NoCustomBroadcast, Notification, PeriodicParams, State, Timer};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// After this time without a response, other servers are asked to probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(750);
const GOSSIP_INTERVAL: Duration = Duration::from_millis(500);
const GOSSIP_FANOUT: NonZeroUsize = NonZeroUsize::new(3).expect("not zero");
/// How long a suspected server has to refute the suspicion.
const SUSPECT_TIMEOUT: Duration = Duration::from_secs(5);
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// How often connected servers that are not members are asked to join.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);
/// A server that is declared down takes a new identity and tells all members, so others must not trigger that at will.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(5);
const PACKET_BYTES_MAX: usize = 1400;
/// From one region. Nine servers that all gossip send about a third of it.
const PACKETS_PER_SECOND_MAX: u32 = 200;
const MEMBERS_PER_REGION_MAX: usize = 32;

/// A datagram to send. It may be lost.
#[derive(Clone, Debug)]
pub struct Packet {
    pub to: Arc<ServerName>,
    pub bytes: Vec<u8>,
}

pub struct Swim {
    foca: Foca<Id, Codec, Xoshiro256PlusPlus, NoCustomBroadcast>,
    effects: Effects,
    connected: BTreeSet<ServerName>,
    /// Since when each member is suspected.
    suspects: BTreeMap<(Id, foca::Incarnation), Duration>,
    /// For each region, the current second and the datagrams received in it.
    received: BTreeMap<String, (u64, u32)>,
    announce_at: Duration,
}

/// What foca has asked for.
#[derive(Default)]
struct Effects {
    now: Duration,
    packets: Vec<Packet>,
    timers: BTreeMap<Duration, Vec<Timer<Id>>>,
    renewed_at: Option<Duration>,
    must_announce_to_all: bool,
}

impl Swim {
    /// `seed` must differ between the starts of a server.
    pub fn new(own: ServerName, seed: u64) -> Self {
        let config = Config {
            probe_period: PROBE_INTERVAL,
            probe_rtt: PROBE_TIMEOUT,
            remove_down_after: Some(FORGET_AFTER),
            notify_down_members: true,
            periodic_gossip: Some(PeriodicParams { frequency: GOSSIP_INTERVAL, num_members: GOSSIP_FANOUT }),
            ..Config::simple()
        };
        let id = Id { name: Arc::new(own), generation: seed };
        Self {
            foca: Foca::new(id, config, Xoshiro256PlusPlus::seed_from_u64(seed), Codec),
            effects: Effects::default(),
            connected: BTreeSet::new(),
            suspects: BTreeMap::new(),
            received: BTreeMap::new(),
            announce_at: Duration::ZERO,
        }
    }

    /// The servers that are connected to this one, or of which other members still hear.
    pub fn alive(&self) -> BTreeSet<&ServerName> {
        self.foca.iter_members().map(|member| &*member.id().name).chain(&self.connected).collect()
    }

    /// Sets the servers with an open connection. One that has lost it is suspected at once, without waiting for its
    /// turn to be probed.
    pub fn set_connected(&mut self, connected: BTreeSet<ServerName>, now: Duration) {
        if connected == self.connected {
            return;
        }
        let is_lost = |name: &ServerName| self.connected.contains(name) && !connected.contains(name);
        let lost = self.foca.iter_members().filter(|member| is_lost(&member.id().name));
        let lost = lost.map(|member| Member::new(member.id().clone(), member.incarnation(), State::Suspect)).collect();
        self.connected = connected;
        self.effects.now = now;
        self.apply(lost);
    }

    /// Handles a datagram that came over the link with `region`.
    pub fn on_packet(&mut self, region: &str, bytes: &[u8], now: Duration) -> Result<(), Violation> {
        self.effects.now = now;
        self.count_packet(region)?;
        if bytes.len() > PACKET_BYTES_MAX {
            return Err(Violation::Malformed("datagram"));
        }
        let mut datagram = Datagram::decode(bytes)?;
        self.check_source(region, &datagram.header.src)?;
        if datagram.header.message == Message::TurnUndead && !self.may_renew() {
            return Ok(());
        }
        self.filter(&mut datagram.members);
        self.foca.handle_data(&datagram.encode(), &mut self.effects).map_err(|_| Violation::Malformed("datagram"))
    }

    /// Runs what is due, and returns the datagrams to send. Call it after every datagram, and four times a second.
    pub fn poll(&mut self, now: Duration) -> Vec<Packet> {
        self.effects.now = now;
        while let Some(due) = self.effects.timers.first_entry().filter(|timers| *timers.key() <= now) {
            for timer in due.remove() {
                // foca has recovered from what it reports here, such as a probe that was cut short.
                let _ = self.foca.handle_timer(timer, &mut self.effects);
            }
        }
        self.expire_suspects();
        self.announce();
        std::mem::take(&mut self.effects.packets)
    }

    fn count_packet(&mut self, region: &str) -> Result<(), Violation> {
        let current = self.effects.now.as_secs();
        self.received.retain(|_, (second, _)| *second == current);
        let (_, count) = self.received.entry(region.to_owned()).or_insert((current, 0));
        *count = count.saturating_add(1);
        if *count <= PACKETS_PER_SECOND_MAX { Ok(()) } else { Err(Violation::Flood) }
    }

    fn check_source(&self, region: &str, source: &Id) -> Result<(), Violation> {
        if source.name.region != region {
            return Err(Violation::Impersonation(source.name.region.clone()));
        }
        let names = self.foca.iter_membership_state().map(|member| &member.id().name);
        let others = names.filter(|name| name.region == region && **name != source.name);
        if others.count() < MEMBERS_PER_REGION_MAX { Ok(()) } else { Err(Violation::TooManyServers) }
    }

    /// Keeps the reports on known identities, and one on this server, since each causes datagrams.
    fn filter(&self, reports: &mut Vec<Member<Id>>) {
        let mut has_own = false;
        reports.retain(|report| {
            if report.id() != self.foca.identity() {
                return self.foca.iter_members().any(|member| member.id() == report.id());
            }
            // foca also renews when it cannot count the incarnation any higher.
            let renews = report.state() == State::Down || report.incarnation() >= foca::Incarnation::MAX - 1;
            (!renews || self.may_renew()) && !std::mem::replace(&mut has_own, true)
        });
    }

    fn may_renew(&self) -> bool {
        self.effects.renewed_at.is_none_or(|at| self.effects.now >= at + RENEWAL_INTERVAL_MIN)
    }

    /// foca times only the suspicions that its own probes raise, and would keep the others for ever.
    fn expire_suspects(&mut self) {
        let now = self.effects.now;
        let before = std::mem::take(&mut self.suspects);
        for member in self.foca.iter_members().filter(|member| member.state() == State::Suspect) {
            let key = (member.id().clone(), member.incarnation());
            let since = before.get(&key).copied().unwrap_or(now);
            self.suspects.insert(key, since);
        }
        let expired = self.suspects.iter().filter(|(_, since)| now >= **since + SUSPECT_TIMEOUT);
        let expired = expired.map(|((id, _), _)| Member::down(id.clone())).collect();
        self.apply(expired);
    }

    fn announce(&mut self) {
        let to_all = std::mem::take(&mut self.effects.must_announce_to_all);
        if !to_all && self.effects.now < self.announce_at {
            return;
        }
        self.announce_at = self.effects.now + ANNOUNCE_INTERVAL;
        for name in &self.connected {
            if to_all || !self.foca.iter_members().any(|member| *member.id().name == *name) {
                // An announcement is accepted whatever its generation. Valid names always fit into a datagram.
                let _ = self.foca.announce(Id { name: Arc::new(name.clone()), generation: 0 }, &mut self.effects);
            }
        }
    }

    fn apply(&mut self, updates: Vec<Member<Id>>) {
        // It fails only if a member cannot be encoded.
        let _ = self.foca.apply_many(updates.into_iter(), true, &mut self.effects);
    }
}

impl foca::Runtime<Id> for Effects {
    fn notify(&mut self, notification: Notification<'_, Id>) {
        if matches!(notification, Notification::Rejoin(_)) {
            (self.renewed_at, self.must_announce_to_all) = (Some(self.now), true);
        }
    }

    fn send_to(&mut self, to: Id, bytes: &[u8]) {
        self.packets.push(Packet { to: to.name, bytes: bytes.to_vec() });
    }

    fn submit_after(&mut self, timer: Timer<Id>, after: Duration) {
        // `Swim::expire_suspects` does this for all suspicions.
        if !matches!(timer, Timer::ChangeSuspectToDown { .. }) {
            self.timers.entry(self.now + after).or_default().push(timer);
        }
    }
}
