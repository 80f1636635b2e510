//! Decides whether a caller reaches an instance on this node, and connects to it.

use crate::http::protocol::External;
use crate::net::Netns;
use crate::protocol::{Inbound, ProxyOptions};
use crate::shared::Shared;
use crate::stats::Outcome;
use crate::tables::{LocalTarget, Protection, Tables, Verdict, at_port};
use crate::tunnel::{Answer, Open};
use model::MappedIpv6Prefix;
use model::federation::split_caller;
use std::cmp::Reverse;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use traffic::Refusal;

/// For the local service of a `connect` block.
const SIDECAR_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// For other instances, whose callers would wait for a full backlog without the mesh, too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// An instance on this node, as one caller reaches it.
pub struct LocalInstance {
    pub address: SocketAddr,
    /// The caller's address, as far as it is verified.
    pub peer: IpAddr,
    pub netns: Arc<Netns>,
    pub settings: ProxyOptions,
    pub protection: Protection,
    /// `None` behind a sidecar port, and for a port that is no service's.
    pub target: Option<Arc<LocalTarget>>,
    shared: Arc<Shared>,
    /// Where to connect, with the address that the instance sees there. An instance may listen for only one family,
    /// and the caller's node does not always know which.
    ways: [Option<(SocketAddr, Option<SocketAddr>)>; 2],
}

/// Who asks for an instance.
pub struct Request<'a> {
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
        let service = listener.service.as_str().into();
        Self {
            address: listener.to,
            peer,
            netns: Arc::clone(netns),
            settings: listener.settings.clone(),
            protection: Protection { service, enforce: true, admits_infrastructure: false },
            target: None,
            shared: Arc::clone(shared),
            ways: [Some((listener.to, None)), None],
        }
    }

    /// The instance that a tunnel to the node asks for. Refusals are counted.
    pub fn find(shared: &Arc<Shared>, tables: &Tables, request: &Request<'_>) -> Result<Self, Answer> {
        let address = request.open.target.filter(|_| tables.intentions.are_known()).ok_or(Answer::NotReady)?;
        let caller = verified_caller(shared, tables, request)?;
        let target = choose_target(shared, tables, request, address)?;
        let prefix = tables.settings.ipv6_prefix.map(MappedIpv6Prefix::from_bytes);
        let mapped = |address: SocketAddr| Some(SocketAddr::from((prefix?.map_ip(address.ip())?, address.port())));
        let (netns, protection, to, to_ipv6) = match target {
            Some(local) => (&local.netns, local.protection.clone(), local.target.to, local.target.to_ipv6),
            None => {
                let netns = tables.local.alloc_at(address.ip()).ok_or(Answer::NotReady)?;
                let open_to_all = Protection { service: Arc::default(), enforce: false, admits_infrastructure: true };
                (netns, open_to_all, address, mapped(address))
            }
        };
        let way = |to: SocketAddr| {
            (at_port(to, address.port()), if to.is_ipv6() && caller.is_ipv4() { mapped(caller) } else { Some(caller) })
        };
        let mut ways = [Some(way(to)), to_ipv6.map(way)];
        if request.open.is_ipv6 {
            ways.reverse();
        }
        Ok(Self {
            address,
            peer: caller.ip(),
            netns: Arc::clone(netns),
            settings: ProxyOptions::default(),
            protection,
            target: target.cloned(),
            shared: Arc::clone(shared),
            ways,
        })
    }

    /// What the current intentions say about a connection.
    pub fn verdict(&self, source: &str) -> Verdict {
        self.shared.tables.borrow().verdict(source, &self.protection)
    }

    /// Where it leads, if it is a terminating gateway.
    pub fn external(&self) -> Option<&External> {
        self.target.as_ref()?.target.external.as_ref()
    }

    /// Applies intentions, and counts what they deny or would deny.
    pub fn authorize(&self, source: &str) -> Result<(), Answer> {
        let service = &self.protection.service;
        let record = |reason| self.shared.refusals.lock().record(source, service, reason, Some(self.peer), "");
        match self.verdict(source) {
            Verdict::Allow => {}
            Verdict::WouldDeny => record(Refusal::WouldDeny),
            Verdict::Deny => {
                record(Refusal::Denied);
                self.shared.stats.record(source, service, false, Outcome::Denied);
                return Err(Answer::Denied);
            }
        }
        Ok(())
    }

    /// Opens the first connection for a caller, and counts it.
    pub async fn accept(&self, source: &str) -> Result<TcpStream, Answer> {
        let connected = self.connect().await;
        let outcome = match &connected {
            Ok(_) => Outcome::Connected,
            Err(error) => Outcome::Failed(format!("failed to connect to {}: {error}", self.address)),
        };
        self.shared.stats.record(source, &self.protection.service, false, outcome);
        connected.map_err(|_| Answer::Unreachable)
    }

    pub async fn connect(&self) -> io::Result<TcpStream> {
        let default = if self.protection.admits_infrastructure { CONNECT_TIMEOUT } else { SIDECAR_CONNECT_TIMEOUT };
        let of_entries = self.shared.tables.borrow().http.entries.local_connect_timeout(&self.protection.service);
        let limit = self.settings.connect_timeout_ms.map(Duration::from_millis).or(of_entries).unwrap_or(default);
        let mut first_error = None;
        for (to, caller) in self.ways.into_iter().flatten() {
            match timeout(limit, self.netns.connect_as(to, caller)).await? {
                Ok(connection) => return Ok(connection),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
    }
}

/// The address that the instance is to see. A node may name only addresses of its own blocks. One that no node has yet
/// is replaced by the tunnel's, because the routing may be late.
fn verified_caller(shared: &Shared, tables: &Tables, request: &Request<'_>) -> Result<SocketAddr, Answer> {
    let Request { source, destination, peer, open } = request;
    let Some(claimed) = open.source else { return Ok(*peer) };
    match tables.nodes.owner_of(claimed.ip()) {
        None => Ok(*peer),
        Some((_, owner)) if owner.address == peer.ip() => Ok(claimed),
        Some(_) => {
            let detail = format!("claimed the address {}, which is another node's", claimed.ip());
            shared.refusals.lock().record(source, destination, Refusal::ForgedSource, Some(peer.ip()), &detail);
            Err(Answer::ForgedSource)
        }
    }
}

/// `None` for a port that is no service's. Only the node answers for those.
fn choose_target<'a>(
    shared: &Shared,
    tables: &'a Tables,
    request: &Request<'_>,
    address: SocketAddr,
) -> Result<Option<&'a Arc<LocalTarget>>, Answer> {
    let Request { source, destination, peer, .. } = request;
    let targets = || tables.local.targets_at(address);
    let named = targets().find(|local| *local.protection.service == **destination);
    if named.is_some_and(|local| local.target.address.port() != 0) {
        return Ok(named);
    }
    // Exporting every port of a service does not export the other services of its allocation.
    let is_confined =
        split_caller(source).0.is_some() && named.is_some() && targets().any(|local| local.target.address.port() != 0);
    if !is_confined && (named.is_some() || *destination == tables.settings.node_identity) {
        // Asking for every port or for the node must not get a caller past the intentions of any service at the port.
        let strictness = |local: &&Arc<LocalTarget>| Reverse(tables.verdict(source, &local.protection));
        return Ok(named.into_iter().chain(targets()).min_by_key(strictness));
    }
    let other = &targets().next().ok_or(Answer::NotReady)?.protection.service;
    let detail = format!("asked for {address}, which is an instance of `{other}`");
    shared.refusals.lock().record(source, destination, Refusal::WrongIdentity, Some(peer.ip()), &detail);
    Err(Answer::WrongTarget)
}
