//! Addresses of the other servers, and gRPC channels to them.

use crate::data_dir::{Peer, ServerFile};
use catalog::Catalog;
use futures::future::join_all;
use model::ServerId;
use ordered::CollectMap;
use parking_lot::Mutex;
use pki::{RPC_MESSAGE_BYTES_MAX, SERVER_NAME};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use wire::pb::ServerHello;
use wire::pb::servers_client::ServersClient;

/// Time between two attempts to reach a lost server, only to log that it is back.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How often connections are used that have to stay open.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of addresses accepted from another server; a cluster has at most nine servers.
const ADDRESS_HINTS_MAX: usize = 16;

/// A client for the service that servers offer to each other.
pub type PeerClient = ServersClient<Channel>;

/// The purpose of a connection. Long-running calls get their own, because they occupy streams that other calls would
/// have to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    Calls,
    Planning,
    /// Served by a thread of its own, see [`crate::raft::network_thread`].
    Leadership,
}

/// Addresses and channels of the other servers.
pub struct Peers {
    tls: pki::MtlsConfigs,
    catalog: watch::Receiver<Catalog>,
    own: ServerId,
    pub(super) own_address: SocketAddr,
    /// The addresses that servers report for themselves. A server that has moved, or that joined
    /// while this one was offline, is listed with its new address only once there is a leader.
    advertised: Mutex<BTreeMap<ServerId, AdvertisedAddr>>,
    channels: Mutex<HashMap<(ServerId, Purpose), (SocketAddr, Channel)>>,
    /// Changes when existing connections become useless, because this server has a new certificate
    /// or another server has moved.
    pub(super) reconnects: watch::Sender<u64>,
    /// The servers that could not be reached, and have not responded since.
    lost: Mutex<BTreeSet<ServerId>>,
}

/// An address that a server reported for itself. It applies until the catalog lists a different
/// address than it did at that time.
#[derive(Clone, Copy)]
struct AdvertisedAddr {
    address: SocketAddr,
    listed: Option<SocketAddr>,
}

impl Peers {
    pub fn new(tls: pki::MtlsConfigs, catalog: watch::Receiver<Catalog>, record: &ServerFile) -> Self {
        let advertised = |peer: &Peer| (ServerId(peer.id), AdvertisedAddr { address: peer.rpc_address, listed: None });
        Self {
            tls,
            catalog,
            own: record.server_id(),
            own_address: record.rpc_advertise,
            advertised: Mutex::new(record.peers.iter().map(advertised).collect_map()),
            channels: Mutex::default(),
            reconnects: watch::Sender::new(0),
            lost: Mutex::default(),
        }
    }

    /// Switches new calls to new connections after this server's certificate was renewed; connections made
    /// with the old certificate would be refused once that has expired. Calls in progress keep theirs.
    pub fn on_renewed(&self) {
        self.channels.lock().clear();
        self.reconnects.send_modify(|count| *count += 1);
    }

    pub fn tls(&self) -> &pki::MtlsConfigs {
        &self.tls
    }

    pub fn address(&self, id: ServerId) -> Option<SocketAddr> {
        if id == self.own {
            return Some(self.own_address);
        }
        let advertised = self.advertised.lock().get(&id).copied();
        let is_newer = |listed: &SocketAddr| advertised.is_none_or(|advertised| advertised.listed != Some(*listed));
        self.listed(id).filter(is_newer).or(advertised.map(|advertised| advertised.address))
    }

    fn listed(&self, id: ServerId) -> Option<SocketAddr> {
        self.catalog.borrow().cluster().server(id).map(|server| server.rpc_address)
    }

    /// Records the address that a server reports for itself, if any. If it has changed, streams to
    /// the old address are ended, because they would otherwise wait there indefinitely.
    pub fn on_address(&self, id: ServerId, text: &str) {
        let Ok(address) = text.parse() else { return };
        let before = self.address(id);
        let listed = self.listed(id);
        self.advertised.lock().insert(id, AdvertisedAddr { address, listed });
        if before.is_some_and(|before| before != address) {
            self.reconnects.send_modify(|count| *count += 1);
        }
    }

    /// Records the server's own address from its hello. The addresses it reports for other servers
    /// are only hints.
    pub fn on_hello(&self, id: ServerId, hello: &ServerHello) {
        if let Some(text) = hello.addresses.get(&id.0) {
            self.on_address(id, text);
        }
    }

    /// The known addresses of the cluster's servers, including this one.
    pub fn addresses(&self) -> BTreeMap<u64, String> {
        let listed: Vec<ServerId> = self.catalog.borrow().cluster().servers().map(|server| server.id).collect();
        listed.into_iter().chain([self.own]).filter_map(|id| Some((id.0, self.address(id)?.to_string()))).collect_map()
    }

    /// The addresses where another server's [`Peers::addresses`] differ from this one's. Either may
    /// be wrong, so the servers at these addresses have to be asked.
    pub fn addresses_to_probe(&self, hints: &BTreeMap<u64, String>) -> Vec<SocketAddr> {
        let hints = hints.iter().take(ADDRESS_HINTS_MAX).filter(|(id, _)| **id != self.own.0);
        let parsed = hints.filter_map(|(id, text)| Some((ServerId(*id), text.parse().ok()?)));
        parsed.filter(|(id, address)| self.address(*id) != Some(*address)).map(|(_, address)| address).collect()
    }

    /// Resolves when the server's address differs from `known`.
    pub async fn when_moved(&self, id: ServerId, known: Option<SocketAddr>) {
        let mut reconnects = self.reconnects.subscribe();
        while self.address(id) == known {
            if reconnects.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Logs that a server is unreachable, once for all streams to it, and once when it responds again. It is probed on
    /// `runtime`, as the caller may be on Raft's thread.
    pub(super) fn on_lost(self: &Arc<Self>, id: ServerId, reason: &str, runtime: &Handle) {
        if self.lost.lock().insert(id) {
            tracing::info!(server = id.0, reason, "peer server is unreachable");
            runtime.spawn(wait_until_reachable(Arc::downgrade(self), id));
        }
    }

    fn was_removed(&self, id: ServerId) -> bool {
        self.catalog.borrow().cluster().bootstrap_record().is_some() && self.listed(id).is_none()
    }

    async fn ping(&self, client: Option<PeerClient>) -> bool {
        let Some(mut client) = client else { return false };
        let hello = ServerHello { addresses: self.addresses(), ..ServerHello::default() };
        timeout(PROBE_INTERVAL, client.hello(hello)).await.is_ok_and(|answer| answer.is_ok())
    }

    /// All servers that this one knows of.
    pub fn known(&self) -> BTreeSet<ServerId> {
        let mut known: BTreeSet<ServerId> = self.advertised.lock().keys().copied().collect();
        known.extend(self.catalog.borrow().cluster().servers().map(|server| server.id));
        known
    }

    /// A client that talks only to this server. It connects on first use.
    pub fn client(&self, id: ServerId) -> Option<PeerClient> {
        self.client_for(Purpose::Calls, id)
    }

    /// Like [`Peers::client`], over the connection reserved for planning.
    pub fn client_for_planning(&self, id: ServerId) -> Option<PeerClient> {
        self.client_for(Purpose::Planning, id)
    }

    pub(super) fn client_for(&self, purpose: Purpose, id: ServerId) -> Option<PeerClient> {
        let address = self.address(id)?;
        let mut channels = self.channels.lock();
        let channel = match channels.get(&(id, purpose)) {
            Some((known, channel)) if *known == address => channel.clone(),
            _ => {
                let name = pki::server_name(id);
                let tls = match purpose {
                    Purpose::Calls | Purpose::Planning => Arc::clone(&self.tls.client),
                    Purpose::Leadership => self.tls.raft_client(),
                };
                let channel = pki::channel(address, &name, tls).ok()?;
                channels.insert((id, purpose), (address, channel.clone()));
                channel
            }
        };
        Some(client_over(channel))
    }

    /// A client for whichever server of the cluster is at this address.
    pub fn client_at(&self, address: SocketAddr) -> Option<PeerClient> {
        pki::channel(address, SERVER_NAME, Arc::clone(&self.tls.client)).ok().map(client_over)
    }

    /// Like [`Peers::client`], over a connection that nothing else uses.
    pub fn dedicated_client(&self, id: ServerId) -> Option<PeerClient> {
        self.dedicated_channel(id).map(client_over)
    }

    /// A connection to this server that nothing else uses.
    pub fn dedicated_channel(&self, id: ServerId) -> Option<Channel> {
        pki::channel(self.address(id)?, &pki::server_name(id), Arc::clone(&self.tls.client)).ok()
    }
}

/// Waits for a lost server, unless the cluster has removed it.
async fn wait_until_reachable(peers: Weak<Peers>, id: ServerId) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let Some(peers) = peers.upgrade().filter(|peers| !peers.was_removed(id)) else { return };
        if peers.ping(peers.dedicated_client(id)).await {
            peers.lost.lock().remove(&id);
            tracing::info!(server = id.0, "peer server is reachable again");
            return;
        }
    }
}

/// Keeps the connections open that are needed at once when the leader has failed: to vote, and to acknowledge the log
/// of the next one. Otherwise they would have to be opened while thousands of agents connect that have lost the same
/// leader.
pub(super) async fn keep_alive(peers: Weak<Peers>, purpose: Purpose) {
    while let Some(peers) = peers.upgrade() {
        let mut reconnects = peers.reconnects.subscribe();
        let listed: Vec<ServerId> = peers.catalog.borrow().cluster().servers().map(|server| server.id).collect();
        let others = listed.into_iter().filter(|id| *id != peers.own);
        join_all(others.map(|id| peers.ping(peers.client_for(purpose, id)))).await;
        drop(peers);
        let _ = timeout(KEEPALIVE_INTERVAL, reconnects.changed()).await;
    }
}

fn client_over(channel: Channel) -> PeerClient {
    ServersClient::new(channel)
        .max_decoding_message_size(RPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(RPC_MESSAGE_BYTES_MAX)
}

pub fn unknown_address() -> tonic::Status {
    tonic::Status::unavailable("the server's address is not known yet")
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{CatalogImage, ServerRecord};
    use pki::{CertificateAuthority, Credentials, KeyAndRequest, Subject};

    fn at(last: u8) -> SocketAddr {
        ([10, 0, 0, last], 4647).into()
    }

    fn listing(servers: &[(u64, u8)]) -> Catalog {
        let record = |(id, last): &(u64, u8)| {
            let id = ServerId(*id);
            let rpc_address = at(*last);
            ServerRecord { id, name: format!("s{id}"), rpc_address }
        };
        Catalog::from_image(CatalogImage { servers: servers.iter().map(record).collect(), ..CatalogImage::default() })
    }

    /// The peers of server 1, which learned of server 2 when it joined.
    fn peers(catalog: watch::Receiver<Catalog>) -> Peers {
        let ca = CertificateAuthority::create().unwrap();
        let key = KeyAndRequest::generate().unwrap();
        let leaf = ca.sign(&key.request_pem, Subject::Server(ServerId(1)), Duration::from_secs(60)).unwrap();
        let own = Credentials::from_pem(&ca.certificate_pem(), &leaf, &key.key_pem).unwrap();
        let peers = vec![Peer { id: 2, rpc_address: at(2) }];
        let record = ServerFile { cluster: String::new(), id: 1, name: "s1".to_owned(), rpc_advertise: at(1), peers };
        Peers::new(own.mtls().unwrap(), catalog, &record)
    }

    #[test]
    fn an_advertised_address_applies_until_the_catalog_lists_another() {
        let (lists, catalog) = watch::channel(listing(&[]));
        let peers = peers(catalog);
        let check = |expect| assert_eq!(peers.address(ServerId(2)), Some(at(expect)));
        check(2);
        lists.send_replace(listing(&[(1, 1), (2, 3)]));
        check(3);
        peers.on_address(ServerId(2), &at(4).to_string());
        check(4);
        lists.send_replace(listing(&[(1, 1), (2, 5)]));
        check(5);
        peers.on_address(ServerId(2), "nowhere");
        check(5);
        peers.on_address(ServerId(2), &at(6).to_string());
        // A server takes part in the decision on its own removal, so it must stay reachable.
        lists.send_replace(listing(&[(1, 1)]));
        check(6);
    }

    #[test]
    fn a_lost_server_is_not_probed_on_the_raft_thread() {
        let thread = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let rafts = thread();
        let others = thread();
        let (_lists, catalog) = watch::channel(listing(&[]));
        let peers = Arc::new(peers(catalog));
        rafts.block_on(async { peers.on_lost(ServerId(2), "a test", others.handle()) });
        let tasks = [&rafts, &others].map(|runtime| runtime.metrics().num_alive_tasks());
        assert_eq!(tasks, [0, 1]);
    }

    #[test]
    fn addresses_of_third_servers_are_only_hints() {
        let (_lists, catalog) = watch::channel(listing(&[(1, 9), (2, 2), (3, 3)]));
        let peers = peers(catalog);
        let addresses = |all: &[(u64, u8)]| all.iter().map(|(id, last)| (*id, at(*last).to_string())).collect();
        assert_eq!(peers.addresses(), addresses(&[(1, 1), (2, 2), (3, 3)]));
        let hello = ServerHello { addresses: addresses(&[(1, 8), (2, 4), (3, 5), (7, 7)]), ..ServerHello::default() };
        peers.on_hello(ServerId(2), &hello);
        assert_eq!([2, 3, 7].map(|id| peers.address(ServerId(id))), [Some(at(4)), Some(at(3)), None]);
        assert_eq!(peers.addresses_to_probe(&hello.addresses), [at(5), at(7)]);
        let many = (10..10_000).map(|id| (id, at(7).to_string())).collect();
        assert_eq!(peers.addresses_to_probe(&many).len(), ADDRESS_HINTS_MAX);
    }
}
