//! Addresses for which one node answers ARP and NDP. Runs the election, and gives the uplink what this node has won.

use crate::link::{Link, Received};
use crate::obstacle::Obstacle;
use agent_core::util::clock;
use failover::advert::{self, Sender};
use failover::neighbour::Frame;
use failover::{AGENT_TIMEOUT, Cause, Election, Fitness, Move, NodeAddress, Now};
use netlink::{Network, UplinkAddresses};
use nomad_api::routes::addresses::AddressStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use usertext::one_line;

const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The kernel removes an address soon after another node has taken it from a stopped agent.
const LIFETIME: Duration = AGENT_TIMEOUT.saturating_add(RENEW_INTERVAL).saturating_add(Duration::from_secs(2));
const LOOPBACK: u32 = 1;
const NANOS: u64 = 1_000_000_000;

pub struct Segment {
    network: Network,
    name: String,
    own: NodeAddress,
    pub cluster: u64,
    election: Election,
    started: Instant,
    link: Option<Link>,
    /// The uplink's addresses that are from no pool.
    pub own_addresses: Vec<IpAddr>,
    broadcast_addresses: Vec<IpAddr>,
    /// What the uplink was last given, and when.
    written: Option<(UplinkAddresses, Instant)>,
    /// Addresses that were missing at a renewal.
    put_back: BTreeSet<IpAddr>,
    /// The last failure to change the uplink's addresses, and its time.
    failure: Option<(Obstacle, Instant)>,
    /// How the earlier agent got its addresses. `None` once those in the kernel are adopted.
    inherited: Option<BTreeMap<IpAddr, Move>>,
}

impl Segment {
    pub fn new(network: Network, name: String, own: NodeAddress, inherited: BTreeMap<IpAddr, Move>) -> Self {
        let election = Election::new(own);
        let started = Instant::now();
        Self {
            network,
            name,
            own,
            cluster: 0,
            election,
            started,
            link: None,
            own_addresses: Vec::new(),
            broadcast_addresses: Vec::new(),
            written: None,
            put_back: BTreeSet::new(),
            failure: None,
            inherited: Some(inherited),
        }
    }

    /// Opens the sockets for the uplink as it is now. Fails with the reason if the node cannot hold any address.
    pub async fn check_link(&mut self, name: &str) -> Result<(), Obstacle> {
        let uplink = self.network.uplink(name).await?;
        if self.link.as_ref().is_none_or(|link| (link.ifindex, Some(link.mac)) != (uplink.ifindex, uplink.mac)) {
            let opened = Link::open(&uplink, self.own);
            self.link =
                Some(opened.map_err(|error| Obstacle::Sockets { uplink: name.to_owned(), source: Arc::new(error) })?);
            self.election.on_mac_changed(self.now().monotonic);
        }
        self.own_addresses = uplink.addresses;
        self.broadcast_addresses = Link::broadcast_addresses(name);
        if !Link::is_running(name) {
            return Err(Obstacle::UplinkDown(name.to_owned()));
        }
        self.failure.take_if(|(_, at)| at.elapsed() > RENEW_INTERVAL);
        self.failure.as_ref().map_or(Ok(()), |(failure, _)| Err(failure.clone()))
    }

    /// Fails if clients or routers on the uplink's segment would not ask for the address.
    pub async fn check_address(&self, address: IpAddr) -> Result<(), Obstacle> {
        let Some(link) = &self.link else { return Ok(()) };
        if self.broadcast_addresses.contains(&address) {
            return Err(Obstacle::Broadcast);
        }
        match self.network.next_hop(address).await {
            Ok(hop) if hop.ifindex == link.ifindex && hop.address == address => Ok(()),
            Ok(hop) if hop.ifindex == LOOPBACK => match self.network.pool_addresses(link.ifindex).await {
                Ok(own) if !own.contains(&address) => Err(Obstacle::OwnAddress),
                _ => Ok(()),
            },
            _ => Err(Obstacle::OutsideSegment),
        }
    }

    /// Fails if the address belongs to the segment. Every node with a route to it would answer ARP.
    pub async fn check_routed_address(&self, address: IpAddr) -> Result<(), Obstacle> {
        let on_link = self.link.as_ref().map(|link| netlink::NextHop { ifindex: link.ifindex, address });
        if on_link.is_some() && self.network.next_hop(address).await.ok() == on_link {
            return Err(Obstacle::InsideSegment);
        }
        Ok(())
    }

    /// See [`Election::set_addresses`].
    pub async fn set_addresses(&mut self, addresses: &BTreeMap<IpAddr, bool>) {
        let now = self.now();
        self.election.set_addresses(now.monotonic, addresses);
        let Some(link) = &self.link else { return };
        let Some(inherited) = self.inherited.take() else { return };
        let present = self.network.pool_addresses(link.ifindex).await.unwrap_or_else(|error| {
            tracing::warn!(error = one_line(&error), "failed to adopt the uplink's addresses; they are elected again");
            Default::default()
        });
        for address in present {
            let unknown = Move { cause: Cause::Vacant, from: None, at: now.unix };
            self.election.adopt(now.monotonic, address, inherited.get(&address).copied().unwrap_or(unknown));
        }
    }

    pub fn hears_ready_node(&self) -> bool {
        self.election.hears_ready_node(self.now().monotonic)
    }

    /// See [`Election::set_stranded`].
    pub fn set_stranded(&mut self, addresses: &BTreeSet<IpAddr>) {
        self.election.set_stranded(addresses.clone());
    }

    /// Returns whether this node has taken or released an address.
    pub async fn tick(&mut self, fitness: Fitness) -> bool {
        let now = self.now();
        let Some(link) = &self.link else { return false };
        for received in link.receive() {
            match received {
                Received::Advert(sender, claims) if sender.cluster == self.cluster => {
                    self.election.on_advert(now.monotonic, sender, &claims);
                }
                Received::Advert(..) => {}
                Received::Neighbour(address, mac) => self.election.on_neighbour(now.monotonic, address, mac),
                Received::Asked(address) => self.election.on_asked(address),
                Received::ProbeAnswer(node) => self.election.on_probe_answer(node),
            }
        }
        self.election.set_fitness(fitness);
        let output = self.election.tick(now);

        let sender = Sender { cluster: self.cluster, node: self.own, name: self.name.clone(), mac: link.mac };
        advert::encode(&sender, &output.claims).iter().for_each(|frame| link.send(frame));
        output.probes.iter().for_each(|node| link.probe(*node));
        let wanted = self.wanted_addresses();
        if self.written.as_ref().is_none_or(|(written, at)| *written != wanted || at.elapsed() >= RENEW_INTERVAL) {
            let missing = self.missing_addresses().await;
            self.put_back.extend(missing);
            self.write_addresses(link.ifindex, wanted).await;
        }
        // An address is announced only once the uplink has it.
        if let Some(link) = &self.link {
            for (address, frame) in output.frames {
                if frame == Frame::Query || self.failure.is_none() {
                    link.send(&frame.encode(link.mac, address));
                }
            }
        }
        output.has_moved
    }

    /// The addresses that another program has removed since the last call, or that are still missing.
    pub async fn take_removed_addresses(&mut self) -> BTreeSet<IpAddr> {
        let mut removed = std::mem::take(&mut self.put_back);
        removed.extend(self.missing_addresses().await);
        removed
    }

    /// The addresses that the uplink was given, and does not have.
    async fn missing_addresses(&self) -> Vec<IpAddr> {
        let (Some(link), Some((written, at)), None) = (&self.link, &self.written, &self.failure) else {
            return Vec::new();
        };
        // They expire by themselves while the agent is frozen.
        if at.elapsed() >= LIFETIME {
            return Vec::new();
        }
        let Ok(present) = self.network.pool_addresses(link.ifindex).await else { return Vec::new() };
        written.keys().filter(|address| !present.contains(address)).copied().collect()
    }

    pub async fn renew(&mut self) {
        if let Some(ifindex) = self.link.as_ref().map(|link| link.ifindex).filter(|_| self.inherited.is_none()) {
            self.write_addresses(ifindex, self.wanted_addresses()).await;
        }
    }

    /// The held addresses with their lifetimes. One that no other node could take stays without an agent.
    fn wanted_addresses(&self) -> UplinkAddresses {
        let now = self.now();
        let mut wanted = UplinkAddresses::new();
        for address in self.held().into_keys() {
            wanted.insert(address, self.election.standing(now, address).may_be_taken().then_some(LIFETIME));
        }
        wanted
    }

    async fn write_addresses(&mut self, ifindex: u32, wanted: UplinkAddresses) {
        let held = self.election.held();
        let before = self.written.take().map(|(before, _)| before).unwrap_or_default();
        for (address, held) in held.iter().filter(|(address, _)| !before.contains_key(address)) {
            tracing::info!(%address, reason = self.describe(*held), "holding an address");
        }
        for address in before.keys().filter(|address| !wanted.contains_key(address)) {
            tracing::info!(%address, "released an address");
        }
        if let Err(error) = self.network.set_pool_addresses(ifindex, &wanted).await {
            self.failure = Some((error.into(), Instant::now()));
        }
        self.written = Some((wanted, Instant::now()));
    }

    pub fn held(&self) -> BTreeMap<IpAddr, Move> {
        self.election.held()
    }

    pub fn has_to_hand_over(&self) -> bool {
        self.held().into_keys().any(|address| self.election.standing(self.now(), address).may_be_handed_over())
    }

    /// Closes the sockets if the node takes part in no election. Returns whether that is so.
    pub fn close_if_idle(&mut self) -> bool {
        if self.election.is_empty() {
            self.link = None;
        }
        self.link.is_none()
    }

    pub fn add_to_status(&self, status: &mut AddressStatus) {
        let standing = self.election.standing(self.now(), status.address);
        if let Some((holder, held)) = standing.holder {
            status.holders.push(self.name_of(holder));
            status.reason = self.describe(held);
            status.since = Some(held.at.saturating_mul(NANOS));
        }
        status.foreign = standing.foreign.map(|mac| mac.map(|byte| format!("{byte:02x}")).join(":"));
        if let Some(mac) = &status.foreign {
            let effect = if standing.holder.is_some() { "clients may reach that one" } else { "it is not announced" };
            status.problems.push(format!(
                "it is in use by the machine with MAC address {mac}, so {effect}; remove it there, or choose another"
            ));
        }
    }

    fn describe(&self, held: Move) -> String {
        held.cause.describe(&held.from.map(|from| self.name_of(from)).unwrap_or_default())
    }

    fn name_of(&self, node: NodeAddress) -> String {
        let name = if node == self.own { Some(self.name.as_str()) } else { self.election.name_of(node) };
        name.map_or_else(|| node.to_string(), str::to_owned)
    }

    fn now(&self) -> Now {
        Now { monotonic: self.started.elapsed(), unix: clock::now().0 / NANOS }
    }
}
