//! The regions, their links, and the network between their servers. It drives `gossip` as a server does.

use super::FAULTS_END;
use gossip::{Advertisement, DirectLink, Directory, Packet, Region, ServerName, Swim};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Also the time that a datagram takes.
pub(super) const STEP: Duration = Duration::from_millis(250);
const STEPS_PER_PULL: usize = 4;
const REGIONS: usize = 20;
const PACKET_LOSS: f64 = 0.02;
/// How long connections take to open again with other credentials.
const RECONNECT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Transitive,
    Explicit,
}

pub(super) struct World {
    pub admission: Admission,
    pub servers: Vec<SimServer>,
    regions: Vec<SimRegion>,
    /// For each pair of regions.
    cut_until: Vec<Vec<Duration>>,
    /// With the index of the sending server.
    in_flight: Vec<(usize, Packet)>,
    steps: usize,
    rng: ChaCha8Rng,
}

struct SimRegion {
    name: String,
    /// Counts the replacements of its certificate authority.
    authority: u32,
    links: BTreeMap<usize, SimLink>,
}

struct SimLink {
    introduced_by: Option<usize>,
    /// The other region's, as of its last hello.
    authority: u32,
}

pub(super) struct SimServer {
    pub name: ServerName,
    pub region: usize,
    /// From when until when.
    pub outage: Option<(Duration, Duration)>,
    pub directory: Directory,
    swim: Swim,
    advertised: Option<(u64, Advertisement)>,
    /// The digest of what it has pulled from each region.
    pulled: BTreeMap<usize, u64>,
    unreachable: BTreeSet<usize>,
}

impl World {
    /// Each region is linked with one earlier one. Some have three servers.
    pub fn new(seed: u64, admission: Admission) -> Self {
        let rng = ChaCha8Rng::seed_from_u64(seed);
        let region = |index| SimRegion { name: format!("r{index:02}"), authority: 0, links: BTreeMap::new() };
        let regions = (0..REGIONS).map(region).collect();
        let cut_until = vec![vec![Duration::ZERO; REGIONS]; REGIONS];
        let mut world =
            Self { admission, servers: Vec::new(), regions, cut_until, in_flight: Vec::new(), steps: 0, rng };
        for region in 0..REGIONS {
            for number in 0..if region % 7 == 0 { 3 } else { 1 } {
                let name = ServerName { region: world.name(region).to_owned(), server: format!("s{number}") };
                world.servers.push(SimServer::start(name, region, world.rng.random()));
            }
            if region > 0 {
                let inviter = world.rng.random_range(0..region);
                world.link(region, inviter, None);
            }
        }
        world
    }

    pub fn len(&self) -> usize {
        self.regions.len()
    }

    pub fn name(&self, region: usize) -> &str {
        &self.regions[region].name
    }

    pub fn now(&self) -> Duration {
        STEP * self.steps as u32
    }

    pub fn is_healed(&self) -> bool {
        self.now() >= FAULTS_END
    }

    pub fn is_up(&self, region: usize) -> bool {
        self.leader(region).is_some()
    }

    pub fn is_linked(&self, one: usize, other: usize) -> bool {
        self.regions[one].links.contains_key(&other)
    }

    /// Whether a call would get through now.
    pub fn can_call(&self, from: usize, to: usize) -> bool {
        self.is_open(from, to) && self.is_up(from) && self.is_up(to)
    }

    pub fn cut(&mut self, until: Duration, separates: impl Fn(usize, usize) -> bool) {
        for (one, row) in self.cut_until.iter_mut().enumerate() {
            for (_, cut) in row.iter_mut().enumerate().filter(|(other, _)| separates(one, *other)) {
                *cut = until.max(*cut);
            }
        }
    }

    /// Stops up to `count` servers of a region.
    pub fn stop(&mut self, region: usize, count: usize, until: Duration) {
        let now = self.now();
        for server in self.servers.iter_mut().filter(|server| server.region == region).take(count) {
            server.outage = Some((server.outage.map_or(now, |(since, _)| since), until));
        }
    }

    /// Starts the servers whose outage is over. Returns the regions whose leader is one of them.
    pub fn restart_due(&mut self) -> Vec<usize> {
        let now = self.now();
        let mut restarted = Vec::new();
        for index in 0..self.servers.len() {
            let SimServer { name, region, outage, .. } = &self.servers[index];
            if outage.is_some_and(|(_, until)| until <= now) {
                let name = name.clone();
                let region = *region;
                self.servers[index] = SimServer::start(name, region, self.rng.random());
                restarted.extend((self.leader(region) == Some(index)).then_some(region));
            }
        }
        restarted
    }

    /// The region goes on trusting its old authorities, as operators let it until all links have the new one.
    pub fn rotate_authority(&mut self, region: usize) {
        self.regions[region].authority += 1;
    }

    pub fn unlink_all(&mut self, leaving: usize) {
        self.regions[leaving].links.clear();
        for region in &mut self.regions {
            region.links.remove(&leaving);
        }
    }

    pub fn step(&mut self) {
        self.steps += 1;
        self.deliver();
        for index in 0..self.servers.len() {
            if self.servers[index].outage.is_some() {
                continue;
            }
            if (self.steps + index).is_multiple_of(STEPS_PER_PULL) {
                self.pull(index);
                self.update_directory(index);
                self.introduce(index);
            }
            let now = self.now();
            self.in_flight.extend(self.servers[index].swim.poll(now).into_iter().map(|packet| (index, packet)));
        }
    }

    fn leader(&self, region: usize) -> Option<usize> {
        self.servers.iter().position(|server| server.region == region && server.outage.is_none())
    }

    fn is_open(&self, one: usize, other: usize) -> bool {
        self.is_linked(one, other) && self.cut_until[one][other] <= self.now()
    }

    fn link(&mut self, one: usize, other: usize, introduced_by: Option<usize>) {
        for (from, to) in [(one, other), (other, one)] {
            let authority = self.regions[to].authority;
            self.regions[from].links.insert(to, SimLink { introduced_by, authority });
        }
    }

    fn deliver(&mut self) {
        let now = self.now();
        for (sender, Packet { to, bytes }) in std::mem::take(&mut self.in_flight) {
            let from = self.servers[sender].region;
            let Some(receiver) = self.servers.iter().position(|server| server.name == *to) else { continue };
            let arrives = self.servers[receiver].outage.is_none() && self.is_open(from, self.servers[receiver].region);
            if arrives && !self.rng.random_bool(PACKET_LOSS) {
                let result = self.servers[receiver].swim.on_packet(&self.regions[from].name, &bytes, now);
                assert_eq!(result, Ok(()), "the gossip of a correct server must be accepted");
            }
        }
    }

    fn pull(&mut self, index: usize) {
        let from = self.servers[index].region;
        for to in Vec::from_iter(self.regions[from].links.keys().copied()) {
            let Some(peer) = self.leader(to).filter(|_| self.is_open(from, to)) else {
                self.servers[index].unreachable.insert(to);
                continue;
            };
            self.servers[index].unreachable.remove(&to);
            self.greet(from, to);
            let known = self.servers[index].pulled.get(&to).copied();
            let news = self.servers[peer].advertised.as_ref().filter(|(digest, _)| Some(*digest) != known).cloned();
            if let Some((digest, advertisement)) = news {
                let server = &mut self.servers[index];
                server.pulled.insert(to, digest);
                let result = server.directory.on_advertisement(&self.regions[to].name, advertisement);
                assert_eq!(result, Ok(()), "the advertisement of a correct server must be accepted");
            }
        }
    }

    /// A hello that brings a new authority makes the servers open their connections again.
    fn greet(&mut self, from: usize, to: usize) {
        let current = self.regions[to].authority;
        let link = self.regions[from].links.get_mut(&to);
        if link.is_some_and(|link| std::mem::replace(&mut link.authority, current) != current) {
            self.cut(self.now() + RECONNECT, |one, other| [one, other] == [from, to] || [other, one] == [from, to]);
        }
    }

    fn update_directory(&mut self, index: usize) {
        let now = self.now();
        let region = self.servers[index].region;
        let peers = self.servers.iter().filter(|peer| peer.outage.is_none() && self.is_open(region, peer.region));
        let connected = peers.map(|peer| peer.name.clone()).collect();
        let link = |(to, link): (&usize, &SimLink)| {
            let introduced_by = link.introduced_by.map(|by| self.name(by).to_owned());
            let is_reachable = !self.servers[index].unreachable.contains(to);
            (self.name(*to).to_owned(), DirectLink { introduced_by, is_reachable, addresses: Vec::new() })
        };
        let links = self.regions[region].links.iter().map(link).collect();
        let own = self.record(region);
        let SimServer { swim, directory, advertised, .. } = &mut self.servers[index];
        swim.set_connected(connected, now);
        directory.set_own(own);
        directory.set_links(links, BTreeSet::new());
        directory.set_alive_servers(swim.alive().into_iter().cloned().collect());
        let advertisement = directory.advertisement();
        *advertised = Some((advertisement.digest(), advertisement));
    }

    fn record(&self, region: usize) -> Region {
        let server = |server: &SimServer| gossip::Server {
            name: server.name.server.clone(),
            address: ([10, 0, 0, 1], 4647).into(),
            datacenter: "dc1".to_owned(),
            is_alive: true,
        };
        Region {
            name: self.name(region).to_owned(),
            cluster_id: region.to_string(),
            is_transitive: self.admission == Admission::Transitive,
            servers: self.servers.iter().filter(|server| server.region == region).map(server).collect(),
            ..Region::default()
        }
    }

    /// An introduction succeeds if the introducer reaches both regions and knows their current authorities.
    fn introduce(&mut self, index: usize) {
        let from = self.servers[index].region;
        if self.leader(from) != Some(index) {
            return;
        }
        for (name, introducers) in self.servers[index].directory.introductions() {
            let by = introducers.choose(&mut self.rng).and_then(|by| self.index_of(by));
            let Some((to, by)) = self.index_of(&name).zip(by) else { continue };
            let is_trusted = |region: usize| {
                self.can_call(by, region) && self.regions[by].links[&region].authority == self.regions[region].authority
            };
            let is_accepted = |leader: usize| {
                self.servers[leader].directory.check_introduction(self.name(from), self.name(by)).is_ok()
            };
            if is_trusted(from) && is_trusted(to) && self.leader(to).is_some_and(is_accepted) {
                self.link(from, to, Some(by));
            }
        }
    }

    pub fn index_of(&self, name: &str) -> Option<usize> {
        self.regions.iter().position(|region| region.name == name)
    }
}

impl SimServer {
    fn start(name: ServerName, region: usize, seed: u64) -> Self {
        Self {
            swim: Swim::new(name.clone(), seed),
            name,
            region,
            outage: None,
            directory: Directory::default(),
            advertised: None,
            pulled: BTreeMap::new(),
            unreachable: BTreeSet::new(),
        }
    }
}
