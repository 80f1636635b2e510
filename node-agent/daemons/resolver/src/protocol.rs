//! Messages between agent and resolver, sent as frames of the daemon protocol.

use crate::egress::ListedNames;
use crate::stats::Stats;
use daemon::{Request, frame, json_frame};
use model::{RoutingSnapshot, namespace};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use wire::RpcMessage;
use wire::session::ServerMessage;

/// [`Settings`] as JSON; answered with [`BIND_ERRORS`].
pub const SETTINGS: u8 = 1;
/// All names or only changes, in the format that servers use for agents.
pub const NAMES: u8 = 2;
/// [`BindErrors`] as JSON.
pub const BIND_ERRORS: u8 = 5;
/// Addresses as JSON, whose sockets are handed over to a successor: two for each address.
pub const ADDRESSES: u8 = 6;
/// Empty; answered with [`Stats`] as JSON.
pub const STATS: u8 = 7;
/// [`EgressNames`] as JSON; answered with an empty frame of this kind.
pub const EGRESS: u8 = 8;
/// Empty; answered with the failed lookups since the last such frame, as JSON.
pub const FAILURES: u8 = 9;
/// Changes of [`ClientNamespaces`] as JSON; answered with an empty frame of this kind.
pub const NAMESPACES: u8 = 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub domain: String,
    pub datacenter: String,
    /// The address that the name `ns` in the zone resolves to.
    pub server: IpAddr,
    pub addresses: BTreeSet<SocketAddr>,
    /// Address ranges of the node's allocations, as address and prefix length.
    #[serde(default)]
    pub allocs: BTreeSet<(IpAddr, u8)>,
    /// Where Consul's DNS is, for names in its domain that are not the cluster's.
    #[serde(default)]
    pub consul: Vec<SocketAddr>,
    #[serde(default)]
    pub recursion: Recursion,
    /// Whether the node has an ingress, to which services can give names.
    #[serde(default)]
    pub has_ingress: bool,
    #[serde(default)]
    pub ttls: TtlSettings,
}

/// [`dns::Ttls`] as the agent sends them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlSettings {
    pub services: std::collections::BTreeMap<String, u32>,
    pub node: u32,
}

impl From<TtlSettings> for dns::Ttls {
    fn from(TtlSettings { services, node }: TtlSettings) -> Self {
        Self { services, node }
    }
}

/// Where names outside the cluster are resolved, and for which clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recursion {
    /// Replace the machine's nameservers, which may forward to this one. If empty, only allocations are served.
    pub servers: Vec<SocketAddr>,
    /// Client ranges besides allocations and the machine itself, as address and prefix length.
    pub clients: BTreeSet<(IpAddr, u8)>,
    /// How long each nameserver may take. `None` is the default.
    #[serde(default)]
    pub timeout: Option<std::time::Duration>,
}

impl Settings {
    /// Those of the nameservers that are not this resolver, which would forward to itself in a loop. The agent refuses
    /// its configured address, but learns the overlay address only from the servers.
    pub fn without_self(&self, nameservers: &[SocketAddr]) -> Vec<SocketAddr> {
        nameservers.iter().copied().filter(|server| !self.addresses.contains(server)).collect()
    }
}

/// Addresses on which the resolver cannot listen, with the `errno`. They are retried periodically.
pub type BindErrors = BTreeMap<SocketAddr, i32>;

impl Request for Settings {
    type Response = BindErrors;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(SETTINGS, self)
    }

    fn decode(kind: u8, body: &[u8]) -> io::Result<BindErrors> {
        if kind != BIND_ERRORS {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(serde_json::from_slice(body)?)
    }
}

/// The namespaces of allocations, by the addresses from which they ask. Other clients are in `default`.
///
/// The agent sends only changes, so the resolver keeps the entries that a restarted agent does not know yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientNamespaces(pub BTreeMap<IpAddr, String>);

impl ClientNamespaces {
    /// What turns `before` into this.
    pub fn changes_since(&self, before: &Self) -> Self {
        let gone = before.0.keys().filter(|address| !self.0.contains_key(address));
        let mut changes: BTreeMap<_, _> = gone.map(|address| (*address, namespace::DEFAULT.to_owned())).collect();
        let changed = self.0.iter().filter(|(address, name)| before.0.get(address) != Some(name));
        changes.extend(changed.map(|(address, name)| (*address, name.clone())));
        Self(changes)
    }

    pub(crate) fn apply(&mut self, changes: Self) {
        self.0.extend(changes.0);
        self.0.retain(|_, name| name != namespace::DEFAULT);
    }
}

impl Request for ClientNamespaces {
    type Response = ();

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(NAMESPACES, self)
    }

    fn decode(kind: u8, _: &[u8]) -> io::Result<()> {
        if kind == NAMESPACES { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
    }
}

/// The names in egress policies, by the address of their allocation. `None`: the agent has restarted and does not know
/// them yet, so the resolver keeps those that it has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressNames(pub BTreeMap<Ipv4Addr, Option<Arc<ListedNames>>>);

impl EgressNames {
    pub(crate) fn parse(body: &[u8]) -> Option<Self> {
        let names: BTreeMap<Ipv4Addr, Option<ListedNames>> = serde_json::from_slice(body).ok()?;
        Some(Self(names.into_iter().map(|(address, listed)| (address, listed.map(Arc::new))).collect()))
    }

    pub fn of(&self, client: Ipv4Addr) -> Option<&Arc<ListedNames>> {
        self.0.get(&client)?.as_ref()
    }
}

impl Request for EgressNames {
    type Response = ();

    fn encode(&self) -> io::Result<Vec<u8>> {
        let names: BTreeMap<_, _> = self.0.iter().map(|(address, listed)| (address, listed.as_deref())).collect();
        json_frame(EGRESS, &names)
    }

    fn decode(kind: u8, _: &[u8]) -> io::Result<()> {
        if kind == EGRESS { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
    }
}

/// Asks for the counters. A resolver of a release without them closes the connection.
pub struct GetStats;

pub struct TakeFailures;

impl Request for TakeFailures {
    type Response = Vec<crate::FailedLookup>;

    fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(frame(FAILURES, &[]))
    }

    fn decode(kind: u8, body: &[u8]) -> io::Result<Self::Response> {
        if kind != FAILURES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(serde_json::from_slice(body)?)
    }
}

impl Request for GetStats {
    type Response = Stats;

    fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(frame(STATS, &[]))
    }

    fn decode(kind: u8, body: &[u8]) -> io::Result<Stats> {
        if kind != STATS {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(serde_json::from_slice(body)?)
    }
}

pub fn names_frame(names: ServerMessage) -> Vec<u8> {
    frame(NAMES, &wire::pb::ServerMessage::from(names).to_bytes())
}

pub fn snapshot_frame(names: &RoutingSnapshot) -> Vec<u8> {
    names_frame(ServerMessage::Routing(names.clone()))
}

pub fn decode_names(body: &[u8]) -> io::Result<ServerMessage> {
    let message = wire::pb::ServerMessage::from_bytes(body).map_err(io::Error::other)?;
    ServerMessage::try_from(message).map_err(io::Error::other)
}
