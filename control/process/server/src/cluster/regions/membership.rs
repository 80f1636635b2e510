//! Runs `gossip` over the links: sends its datagrams, and pulls what each linked region knows.

use super::{RegionError, Regions, advertisement};
use crate::config::{ServerConfig, is_valid_name};
use catalog::Catalog;
use cluster_state::RegionLink;
use gossip::{Advertisement, Directory, Packet, Route, ServerName, Swim};
use model::LinkId;
use parking_lot::Mutex;
use server_core::auth::ca;
use server_core::clock;
use server_core::util::KeyedLimit;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use wire::pb::region_gossip_client::RegionGossipClient;
use wire::pb::{PullRegionsReply, PullRegionsRequest, SwimPacket};

/// Pulls also measure the round-trip time, and notice when a region stops responding.
const PULL_INTERVAL: Duration = Duration::from_secs(1);
/// For a region of an older release, or one whose reply cannot be read.
const PULL_INTERVAL_SLOW: Duration = Duration::from_secs(10);
/// The largest valid advertisement has about 900 KB.
const ADVERTISEMENT_BYTES_MAX: usize = 1 << 20;
const PACKET_TIMEOUT: Duration = Duration::from_secs(2);
/// Further datagrams for a region are dropped while this many are on their way.
const PACKETS_IN_FLIGHT_MAX: usize = 64;

pub(super) struct Gossip {
    swim: Mutex<Swim>,
    pub directory: Mutex<Directory>,
    /// Computed ahead, so that a region that pulls too often causes little work.
    advertised: Mutex<Option<(u64, Arc<Advertisement>)>>,
    in_flight: KeyedLimit<LinkId>,
    /// Why the last attempt to be introduced to each region has failed.
    pub failed_introductions: Mutex<BTreeMap<String, String>>,
}

impl Gossip {
    pub fn new(config: &ServerConfig) -> Self {
        let own = ServerName { region: config.region.clone(), server: config.name.clone() };
        Self {
            swim: Mutex::new(Swim::new(own, clock::random_seed())),
            directory: Mutex::new(Directory::new(config.federation.privileged_regions().cloned().collect())),
            advertised: Mutex::default(),
            in_flight: KeyedLimit::new(PACKETS_IN_FLIGHT_MAX),
            failed_introductions: Mutex::default(),
        }
    }
}

impl Regions {
    /// All other regions by name, including those that are known by gossip alone.
    pub fn known(&self) -> Vec<Route> {
        self.update_links(&self.replica.snapshot());
        self.gossip.directory.lock().regions()
    }

    /// The datacenters of all other regions, linked or not.
    pub fn known_datacenters(&self) -> BTreeSet<String> {
        let mut datacenters = self.datacenters();
        datacenters.extend(self.known().iter().flat_map(|route| route.region.datacenters.iter().cloned()));
        datacenters
    }

    /// What operators should know about a region.
    pub fn problems(&self, region: &str) -> Vec<String> {
        let mut problems = match self.find(region) {
            Ok(link) => self.link_problems(link.id),
            Err(_) => Vec::from_iter(self.gossip.failed_introductions.lock().get(region).cloned()),
        };
        problems.extend(self.gossip.directory.lock().problems(region).iter().map(ToString::to_string));
        problems
    }

    /// Describes this region to the others. It visits every node.
    pub(super) fn update_own_record(&self, catalog: &Catalog) {
        let datacenter = if is_valid_name(&self.datacenter) { self.datacenter.as_str() } else { "" };
        let mut servers = Vec::new();
        for server in catalog.cluster().servers().filter(|server| is_valid_name(&server.name)).take(gossip::SERVERS_MAX)
        {
            servers.push(gossip::Server {
                name: server.name.clone(),
                address: server.rpc_address,
                datacenter: datacenter.to_owned(),
                is_alive: true,
            });
        }
        let datacenters = self.own_datacenters(catalog).into_iter().filter(|name| is_valid_name(name));
        // The first authority identifies a cluster even after it was replaced.
        let cluster_id =
            catalog.cluster().bootstrap_record().map(|record| hex::encode(&ca::digest(&record.authority)[..8]));
        self.gossip.directory.lock().set_own(gossip::Region {
            name: self.region.clone(),
            cluster_id: cluster_id.unwrap_or_default(),
            version: model::VERSION.to_owned(),
            is_transitive: self.settings.transitive,
            datacenters: datacenters.take(gossip::DATACENTERS_MAX).map(str::to_owned).collect(),
            servers,
        });
    }

    pub(super) fn update_links(&self, catalog: &Catalog) {
        let link = |link: &Arc<RegionLink>| {
            let introduced_by = link.introduction.as_ref().map(|introduction| introduction.by.clone());
            let is_reachable = self.health(link.id).is_reachable;
            (link.region.clone(), gossip::DirectLink { introduced_by, is_reachable, addresses: link.servers.clone() })
        };
        let links = catalog.regions().links().map(link).collect();
        self.gossip.directory.lock().set_links(links, catalog.regions().revoked().cloned().collect());
    }

    /// Advances the failure detector, and passes what it and the connections have found on to the directory.
    pub(super) fn gossip_step(&self, catalog: &Catalog) {
        // The failure detector takes a server with an open connection to be alive, whatever others report.
        let mut connected = BTreeSet::new();
        for link in catalog.regions().links() {
            let name = |server: &String| ServerName { region: link.region.clone(), server: server.clone() };
            self.contacts.with(link.id, |contact| connected.extend(contact.paths.servers().map(name)));
        }
        let (packets, alive) = {
            let mut swim = self.gossip.swim.lock();
            let now = self.started.elapsed();
            swim.set_connected(connected, now);
            (swim.poll(now), swim.alive().into_iter().cloned().collect())
        };
        self.send_packets(packets);

        // Update the directory, and prepare the advertisement that linked regions pull.
        self.update_links(catalog);
        self.gossip.directory.lock().set_alive_servers(alive);
        let advertisement = self.gossip.directory.lock().advertisement();
        *self.gossip.advertised.lock() = Some((advertisement.digest(), Arc::new(advertisement)));

        // A region that this server cannot reach still counts as alive if others hear from it.
        for link in catalog.regions().links() {
            let is_alive = self.gossip.directory.lock().is_alive(&link.region);
            self.set_witnessed(link.id, is_alive);
        }
    }

    pub(crate) fn on_packet(&self, link: &RegionLink, packet: &[u8]) {
        let result = {
            let mut swim = self.gossip.swim.lock();
            let now = self.started.elapsed();
            swim.on_packet(&link.region, packet, now).map(|()| swim.poll(now))
        };
        match result {
            Ok(packets) => self.send_packets(packets),
            Err(violation) => self.on_violation(link, violation),
        }
    }

    /// Sends each datagram once, if its server is connected.
    fn send_packets(&self, packets: Vec<Packet>) {
        for Packet { to, bytes } in packets {
            let Ok(link) = self.find(&to.region) else { continue };
            let path = self.contacts.with(link.id, |contact| contact.paths.to_server(&to.server));
            let lease = path.and_then(|path| self.lease(&link, &path).ok());
            let Some((lease, permit)) = lease.zip(self.gossip.in_flight.try_acquire(link.id)) else { continue };
            tokio::spawn(async move {
                let mut client = RegionGossipClient::new(Channel::clone(&lease.0));
                let _ = timeout(PACKET_TIMEOUT, client.deliver(SwimPacket { packet: bytes })).await;
                drop((lease, permit));
            });
        }
    }

    pub(crate) fn on_pull(&self, request: PullRegionsRequest) -> PullRegionsReply {
        match self.gossip.advertised.lock().clone() {
            Some((digest, current)) if digest != request.digest => {
                PullRegionsReply { digest, advertisement: Some(advertisement::to_pb(&current)) }
            }
            _ => PullRegionsReply { digest: request.digest, advertisement: None },
        }
    }

    /// Follows what a linked region knows. The puller sets the pace, so a region cannot flood this one with it.
    pub(super) async fn pull_advertisements(&self, id: LinkId) {
        let mut digest = 0;
        while let Some(link) = self.link(id) {
            let interval = match self.pull(&link, digest).await {
                Ok(reply) => {
                    digest = reply.digest;
                    if let Some(message) = reply.advertisement {
                        let heard = advertisement::from_pb(message);
                        let stored =
                            heard.and_then(|new| self.gossip.directory.lock().on_advertisement(&link.region, new));
                        self.report(id, "gossip", stored.err().map(|violation| violation.to_string()));
                    }
                    PULL_INTERVAL
                }
                Err(RegionError::Unsupported(_)) => PULL_INTERVAL_SLOW,
                Err(error @ RegionError::Rejected { .. }) => {
                    self.report(id, "gossip", Some(error.to_string()));
                    // Forget the digest, so that the next reply has a whole advertisement, which clears the problem.
                    digest = 0;
                    PULL_INTERVAL_SLOW
                }
                Err(_) => PULL_INTERVAL,
            };
            sleep(interval).await;
        }
    }

    async fn pull(&self, link: &RegionLink, digest: u64) -> Result<PullRegionsReply, RegionError> {
        let call = |channel: Channel| async move {
            let mut client = RegionGossipClient::new(channel).max_decoding_message_size(ADVERTISEMENT_BYTES_MAX);
            let began = Instant::now();
            let response = client.pull(PullRegionsRequest { digest }).await?;
            Ok(response.map(|reply| (reply, began.elapsed())))
        };
        let ((reply, round_trip), _) = self.call(link, call).await?;
        self.on_round_trip(link.id, round_trip);
        Ok(reply)
    }
}
