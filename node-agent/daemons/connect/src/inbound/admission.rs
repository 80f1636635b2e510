//! Decides whether a caller may reach an instance on this node, and connects to that instance.

use crate::http::protocol::External;
use crate::net::Netns;
use crate::protocol::{Inbound, ProxyOptions};
use crate::shared::Shared;
use crate::stats::{ConnectionOutcome, Side};
use crate::tables::{IntentionVerdict, LocalTarget, Protection, Tables, at_port};
use crate::tunnel::{Answer, Open};
use ingress::log_failure;
use model::MappedIpv6Prefix;
use model::federation::split_caller;
use std::cmp::Reverse;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use traffic::MeshRefusal;

/// The connect timeout for the local service of a `connect` block.
const SIDECAR_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The connect timeout for other instances. It is long, because without the mesh a caller would also wait while the
/// instance's backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// An instance on this node, as one caller reaches it.
pub struct LocalInstance {
    pub address: SocketAddr,
    /// The caller's address, as far as it is verified.
    pub peer: IpAddr,
    pub netns: Arc<Netns>,
    pub settings: ProxyOptions,
    pub protection: Protection,
    /// `None` behind a sidecar port, and for a port that belongs to no service.
    pub target: Option<Arc<LocalTarget>>,
    shared: Arc<Shared>,
    /// The addresses to try, in order: at most one for each IP family. An instance may listen for only one family, and
    /// the caller's node does not always know which.
    candidates: [Option<Candidate>; 2],
}

/// An address at which the instance may be listening.
#[derive(Clone, Copy)]
struct Candidate {
    address: SocketAddr,
    /// The address that the instance is to see as its peer.
    caller: Option<SocketAddr>,
}

/// A caller's request for a connection to an instance.
pub struct Request<'a> {
    /// The caller's verified identity.
    pub source: &'a str,
    /// The identity that the caller expects of the instance.
    pub destination: &'a str,
    /// Where the tunnel comes from.
    pub peer: SocketAddr,
    pub open: Open,
}

impl LocalInstance {
    /// The service behind a sidecar port.
    pub fn of_sidecar(shared: &Arc<Shared>, listener: &Inbound, netns: &Arc<Netns>, peer: IpAddr) -> Self {
        let service: Arc<str> = listener.service.as_str().into();
        let closed_as = Some(Arc::clone(&service));
        Self {
            address: listener.to,
            peer,
            netns: Arc::clone(netns),
            settings: listener.settings.clone(),
            protection: Protection { service, closed_as, enforce: true, admits_infrastructure: false },
            target: None,
            shared: Arc::clone(shared),
            candidates: [Some(Candidate { address: listener.to, caller: None }), None],
        }
    }

    /// Finds the instance that a tunnel to the node's listener asks for. A refusal is recorded or logged.
    /// Intentions are enforced later, by `authorize`.
    pub fn find(shared: &Arc<Shared>, tables: &Tables, request: &Request<'_>) -> Result<Self, Answer> {
        let source = request.source;
        let Some(address) = request.open.target else {
            log_failure!("refused a connection from `{source}`: it names no instance");
            return Err(Answer::NotReady);
        };
        if !tables.intentions.are_known() {
            log_failure!("refused a connection from `{source}`: the agent has not sent the intentions yet");
            return Err(Answer::NotReady);
        }

        // Check both of the caller's claims: its own address, and the service at the address that it asks for.
        let caller = verified_caller(shared, tables, request)?;
        let target = choose_target(shared, tables, request, address)?;
        let target = target.map(|chosen| target_for_tcp(tables, chosen, address));
        let target = target.map(|chosen| opening_target(tables, source, chosen, address).unwrap_or(chosen));

        // Find out where the instance listens, and which intentions protect it. A port of no service has none.
        let prefix = tables.settings.ipv6_prefix.map(MappedIpv6Prefix::from_bytes);
        let (netns, protection, listens_at, listens_at_ipv6) = match target {
            Some(local) => (&local.netns, local.protection.clone(), local.target.to, local.target.to_ipv6),
            None => {
                let (netns, protection) =
                    tables.local.unnamed_port(address).ok_or_else(|| unknown_instance(source, address))?;
                (netns, protection, address, to_ipv6(prefix, address))
            }
        };

        // Try first the IP family that the caller has used.
        let mut candidates = [Some(listens_at), listens_at_ipv6]
            .map(|listens_at| Some(Candidate::new(at_port(listens_at?, address.port()), caller, prefix)));
        if request.open.is_ipv6 {
            candidates.reverse();
        }
        Ok(Self {
            address,
            peer: caller.ip(),
            netns: Arc::clone(netns),
            settings: ProxyOptions::default(),
            protection,
            target: target.cloned(),
            shared: Arc::clone(shared),
            candidates,
        })
    }

    /// The service outside the mesh that this instance leads to, if it is a terminating gateway.
    pub fn external(&self) -> Option<&External> {
        self.target.as_ref()?.target.external.as_ref()
    }

    /// Whether intentions deny the caller, and no path intention could allow any of its HTTP requests.
    pub fn denies_every_request(&self, source: &str) -> bool {
        self.verdict(source) == IntentionVerdict::Deny
            && !self.shared.tables.borrow().has_path_intention(source, &self.protection.service)
    }

    /// Applies the intentions to a connection, and records what they deny or, in audit mode, would deny.
    pub fn authorize(&self, source: &str) -> Result<(), Answer> {
        match self.verdict(source) {
            IntentionVerdict::Allow => Ok(()),
            IntentionVerdict::WouldDeny => {
                self.record_refusal(source, MeshRefusal::WouldDeny);
                Ok(())
            }
            IntentionVerdict::Deny => {
                self.record_refusal(source, MeshRefusal::Denied);
                self.count(source, ConnectionOutcome::Denied);
                Err(Answer::Denied)
            }
        }
    }

    /// Opens the first connection for a caller, and counts it.
    pub async fn accept(&self, source: &str) -> Result<TcpStream, Answer> {
        match self.connect().await {
            Ok(stream) => {
                self.count(source, ConnectionOutcome::Connected);
                Ok(stream)
            }
            Err(error) => {
                let address = self.address;
                log_failure!("failed to connect `{source}` to the local instance {address}: {error}");
                self.count(source, ConnectionOutcome::Failed(format!("failed to connect to {address}: {error}")));
                Err(Answer::Unreachable)
            }
        }
    }

    /// Connects to the first candidate address that accepts.
    pub async fn connect(&self) -> io::Result<TcpStream> {
        let limit = self.connect_timeout();
        let mut first_error = None;
        for Candidate { address, caller } in self.candidates.into_iter().flatten() {
            // A timeout ends the search: the instance does listen there, and its backlog is full.
            match timeout(limit, self.netns.connect_as(address, caller)).await? {
                Ok(connection) => return Ok(connection),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
    }

    /// The job's setting takes precedence over that of a config entry.
    fn connect_timeout(&self) -> Duration {
        let of_job = self.settings.connect_timeout_ms.map(Duration::from_millis);
        let of_entries = self.shared.tables.borrow().http.entries.local_connect_timeout(&self.protection.service);
        let default = if self.protection.admits_infrastructure { CONNECT_TIMEOUT } else { SIDECAR_CONNECT_TIMEOUT };
        of_job.or(of_entries).unwrap_or(default)
    }

    /// What the current intentions say about a connection from `source`.
    fn verdict(&self, source: &str) -> IntentionVerdict {
        self.shared.tables.borrow().verdict(source, &self.protection)
    }

    fn record_refusal(&self, source: &str, reason: MeshRefusal) {
        self.shared.refusals.lock().record(source, &self.protection.service, reason, Some(self.peer), "");
    }

    fn count(&self, source: &str, outcome: ConnectionOutcome) {
        self.shared.stats.record(source, &self.protection.service, Side::Inbound, outcome);
    }
}

impl Candidate {
    fn new(address: SocketAddr, caller: SocketAddr, prefix: Option<MappedIpv6Prefix>) -> Self {
        // The peer of an IPv6 socket must be an IPv6 address.
        let caller = if address.is_ipv6() && caller.is_ipv4() { to_ipv6(prefix, caller) } else { Some(caller) };
        Self { address, caller }
    }
}

/// The IPv6 address that corresponds to an IPv4 address of the cluster, if the cluster has IPv6.
fn to_ipv6(prefix: Option<MappedIpv6Prefix>, address: SocketAddr) -> Option<SocketAddr> {
    let ip = prefix?.map_ip(address.ip())?;
    Some(SocketAddr::from((ip, address.port())))
}

/// The address that the instance is to see as its peer. A node may claim only addresses of its own blocks.
fn verified_caller(shared: &Shared, tables: &Tables, request: &Request<'_>) -> Result<SocketAddr, Answer> {
    let Request { source, destination, peer, open } = request;
    let Some(claimed) = open.source else { return Ok(*peer) };
    match tables.nodes.owner_of(claimed.ip()) {
        // This node may not have learnt of the address block yet, so it uses the tunnel's address instead of refusing.
        None => Ok(*peer),
        Some((_, owner)) if owner.address == peer.ip() => Ok(claimed),
        Some(_) => {
            let detail = format!("claimed the address {}, which is another node's", claimed.ip());
            shared.refusals.lock().record(source, destination, MeshRefusal::ForgedSource, Some(peer.ip()), &detail);
            Err(Answer::ForgedSource)
        }
    }
}

/// Chooses the target at `address` whose intentions apply to the request. Returns `None` for a port that belongs to no
/// service, which a caller reaches by asking for the node's own identity.
///
/// A target with port 0 stands for every port of its allocation.
fn choose_target<'a>(
    shared: &Shared,
    tables: &'a Tables,
    request: &Request<'_>,
    address: SocketAddr,
) -> Result<Option<&'a Arc<LocalTarget>>, Answer> {
    let Request { source, destination, peer, .. } = request;

    // Usually the caller names the service that has exactly this port.
    let named = tables.local.targets_at(address).find(|local| *local.protection.service == **destination);
    if named.is_some_and(|local| has_own_port(local)) {
        return Ok(named);
    }

    // Otherwise it may name a service that has every port, or the node. But a caller from another region is confined to
    // what is exported, and exporting every port of a service does not export the other services of its allocation.
    let is_from_other_region = split_caller(source).0.is_some();
    let is_confined =
        is_from_other_region && named.is_some() && tables.local.targets_at(address).any(|local| has_own_port(local));
    if !is_confined && (named.is_some() || *destination == tables.settings.node_identity) {
        // That must not get the caller past the intentions of any service at the port, so the strictest one applies.
        let targets = named.into_iter().chain(tables.local.targets_at(address));
        return Ok(targets.min_by_key(|local| Reverse(tables.verdict(source, &local.protection))));
    }

    // The caller expects a service that is not at this address.
    let Some(actual) = tables.local.targets_at(address).next() else {
        return Err(unknown_instance(source, address));
    };
    let detail = format!("asked for {address}, which is an instance of `{}`", actual.protection.service);
    shared.refusals.lock().record(source, destination, MeshRefusal::WrongIdentity, Some(peer.ip()), &detail);
    Err(Answer::WrongTarget)
}

/// `chosen`, unless that opens its port only for UDP.
fn target_for_tcp<'a>(tables: &'a Tables, chosen: &'a Arc<LocalTarget>, address: SocketAddr) -> &'a Arc<LocalTarget> {
    if !chosen.target.is_udp_only {
        return chosen;
    }
    let mut others = tables.local.targets_at(address);
    others.find(|other| !has_own_port(other) && Arc::ptr_eq(&other.netns, &chosen.netns)).unwrap_or(chosen)
}

/// Another service of the allocation that opens the port to a caller whom `chosen` denies, as a published port of Compose does.
/// The kernel decides likewise for callers on this node, and without the mesh.
fn opening_target<'a>(
    tables: &'a Tables,
    source: &str,
    chosen: &LocalTarget,
    address: SocketAddr,
) -> Option<&'a Arc<LocalTarget>> {
    let is_denied = tables.verdict(source, &chosen.protection) == IntentionVerdict::Deny
        && !tables.has_path_intention(source, &chosen.protection.service);
    // In the node's network, anybody can name a port. Another region is confined to what is exported.
    if !is_denied || chosen.netns.is_host() || split_caller(source).0.is_some() {
        return None;
    }
    tables.local.targets_at(address).find(|other| {
        let is_opened =
            other.target.is_published || tables.intentions.of(source, &other.protection.service) == Some(true);
        has_own_port(other)
            && !other.target.is_udp_only
            && Arc::ptr_eq(&other.netns, &chosen.netns)
            && is_opened
            && tables.verdict(source, &other.protection) == IntentionVerdict::Allow
    })
}

fn has_own_port(local: &LocalTarget) -> bool {
    local.target.address.port() != 0
}

/// Logs a request for an address at which this node knows nothing. The caller's node may have learnt of it first.
fn unknown_instance(source: &str, address: SocketAddr) -> Answer {
    log_failure!("refused a connection from `{source}`: this node knows no instance at {address}");
    Answer::NotReady
}
