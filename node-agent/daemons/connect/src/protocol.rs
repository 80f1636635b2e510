//! Messages between the agent and the service mesh daemon: frames of the daemon protocol with JSON.

use crate::gateway::protocol::{GatewayUpdate, SiteStatus};
use crate::http::protocol::{ExposedPath, External, GatewayListener, HttpEvents, HttpUpdate};
use crate::tls::StoredKey;
use daemon::{Request, json_frame};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use traffic::{RefusalEntry, Transport};

/// An [`Update`]. Answered with the same kind and a [`Status`] once it is in effect.
pub const UPDATE: u8 = 1;
/// The state that is handed over to a successor.
pub const STATE: u8 = 5;
/// [`TakeTraffic`]. An older daemon closes the connection instead of answering.
pub const TAKE_TRAFFIC: u8 = 6;
pub const LIST_WAITING: u8 = 9;
pub const LIST_OPEN_REQUESTS: u8 = 10;
pub const SHARE_WAITING: u8 = 11;
/// [`TakeRefusals`]. An older daemon closes the connection instead of answering.
pub const TAKE_REFUSALS: u8 = 7;
/// [`TakeBackup`]. An older daemon closes the connection instead of answering.
pub const TAKE_BACKUP: u8 = 8;

/// The port at a node's overlay address at which it accepts tunnels.
pub const TUNNEL_PORT: u16 = model::mesh::mtls::TUNNEL_LISTENER_PORT;
/// The key in [`Status::problems`] of the listeners in the node's own network namespace.
pub const HOST: &str = "host";

/// The desired state. Service names have the form of [`model::namespace::key()`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Update {
    /// All allocations by id. `None`: the allocation is served as before, if it was.
    pub allocs: BTreeMap<String, Option<AllocListeners>>,
    /// The instances of each upstream. `None`: unchanged.
    pub destinations: Option<BTreeMap<String, Vec<Endpoint>>>,
    /// Source, destination, and whether the one may connect to the other. `None`: unchanged.
    pub rules: Option<Vec<(String, String, bool)>>,
    /// The trusted CAs, the signing one first, in PEM.
    pub authorities: String,
    /// Signed certificates, in response to [`Status::requests`].
    pub certificates: BTreeMap<String, String>,
    /// From a [`Backup`] of an earlier process.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub restored_keys: BTreeMap<String, StoredKey>,
    /// `None`: unchanged.
    pub settings: Option<Settings>,
    /// `None`: unchanged.
    pub host: Option<HostListeners>,
    /// The services that connections are redirected to, and those with options for their intentions.
    pub services: Changes<Service>,
    /// All nodes by id, this one included.
    pub nodes: Changes<Node>,
    pub http: HttpUpdate,
    pub gateway: GatewayUpdate,
}

/// Changes to a table. The default changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes<T> {
    /// Whether the entries that are not named here are removed.
    pub replace: bool,
    /// `None` removes an entry.
    pub entries: BTreeMap<String, Option<T>>,
}

impl<T> Default for Changes<T> {
    fn default() -> Self {
        Self { replace: false, entries: BTreeMap::new() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// For redirected connections to ports that are no service's.
    pub mode: Mode,
    /// The identity of this node's processes, under which it also answers for ports that are no service's.
    pub node_identity: String,
    /// Whether the rule from `*` to `*` is an intention, and not just the default.
    pub has_wildcard_intention: bool,
    /// See [`model::Restrictions::closed`].
    pub closed_namespaces: BTreeMap<String, Vec<String>>,
    /// The prefix of the overlay's mapped IPv6 addresses.
    pub ipv6_prefix: Option<[u8; 12]>,
    /// See [`bpf_loader::mesh_pins`].
    pub pin_dir: Option<PathBuf>,
    /// This node's [`Node::network`].
    pub network: String,
}

/// How callers reach a destination on another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Without TLS. Such connections are redirected only for the sake of HTTP rules.
    Off,
    /// Through a tunnel, or without TLS if one of the two nodes is not ready for that.
    Permissive,
    /// Through a tunnel or not at all.
    #[default]
    Strict,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    pub mode: Mode,
    pub vips: Vec<IpAddr>,
    pub instances: Vec<Instance>,
    /// Connections that no intention allows are counted and let through.
    pub audit: bool,
    /// Only those that the default allows.
    pub audit_keeps_denials: bool,
    /// Open connections end when intentions no longer allow them.
    pub close_denied: bool,
    /// Set while the service is scaled to zero: how long a connection or request waits for an instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wake_timeout: Option<std::time::Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// As the kernel's backend has it, and not as a mapped IPv6 address. Port 0 stands for all ports that are not
    /// listed.
    pub address: SocketAddr,
    /// The key in [`Update::nodes`]. Empty for an instance outside the cluster, which is reached without TLS.
    pub node: String,
    /// Its share when the proxy chooses an instance. With 0, as for critical and draining instances, it only gets
    /// connections that are addressed to it.
    pub weight: u16,
    /// The identity under which it answers, if that is not the service that lists it.
    pub service: Option<String>,
    /// Its [`Inbound`] listener, if it has one.
    pub sidecar: Option<SocketAddr>,
    /// Whether the program at `address` speaks the mesh's TLS itself.
    pub native: bool,
    /// The port of the virtual address that leads to it, or 0 for all. It matters where this process picks the
    /// instance.
    #[serde(default)]
    pub vip_port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its overlay address.
    pub address: IpAddr,
    /// `None` if it takes no tunnels.
    pub tunnel_port: Option<u16>,
    /// Its [`Settings::node_identity`].
    pub identity: String,
    /// The addresses of its allocations, with the lengths of their prefixes.
    pub blocks: Vec<(Ipv4Addr, u8)>,
    /// If it is not this node's, `address` and `blocks` are reached only through gateways.
    #[serde(default)]
    pub network: String,
}

/// The listeners of an allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AllocListeners {
    /// Empty for the node's own network namespace.
    pub netns: PathBuf,
    pub inbound: Vec<Inbound>,
    pub outbound: Vec<Outbound>,
    pub exposed: Vec<Exposed>,
    pub exposed_paths: Vec<ExposedPath>,
    /// The listeners of its ingress gateways.
    pub ingress: Vec<GatewayListener>,
    /// Its overlay address.
    pub address: Option<IpAddr>,
    /// Its namespace, which closes the ports that are no service's.
    pub namespace: String,
    /// Those of them that stay open; see [`model::Allocation::open_ports`].
    pub open_ports: Vec<u16>,
    /// Tunnels reach no other ports than those and the services', as for a container in the default network mode.
    pub has_only_listed_ports: bool,
    /// Redirected connections are made as the first of these that intentions allow.
    pub identities: Vec<String>,
    /// Whether to listen for the connections that the kernel redirects.
    #[serde(rename = "steered")]
    pub redirected: bool,
    pub targets: Vec<Target>,
}

/// The listeners in the node's own network namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostListeners {
    /// Where tunnels are accepted.
    pub tunnel: Option<SocketAddr>,
    /// Whether to listen for the connections of the node's processes that the kernel redirects.
    #[serde(rename = "steered")]
    pub redirected: bool,
    /// Identities by the id of a caller's cgroup. All other callers are [`Settings::node_identity`].
    pub callers: BTreeMap<u64, Vec<String>>,
    pub targets: Vec<Target>,
}

/// An instance on this node that tunnels can reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// Its [`Instance::address`].
    pub address: SocketAddr,
    pub service: String,
    /// Where it listens, as seen from its network namespace. Port 0 is that of the caller's original destination.
    pub to: SocketAddr,
    pub to_ipv6: Option<SocketAddr>,
    /// Whether the cluster's default applies to callers that match no intention. Otherwise they are allowed.
    pub enforce: bool,
    /// Whether callers of every namespace may use it.
    #[serde(default)]
    pub is_published: bool,
    /// Whether it leaves TCP to the allocation's service with all ports.
    #[serde(default)]
    pub is_udp_only: bool,
    /// Set if this is a terminating gateway, which leads there and not to `to`.
    #[serde(default)]
    pub external: Option<External>,
}

/// What a job's `proxy { config }` and `upstreams { config }` set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyOptions {
    pub protocol: Option<String>,
    pub connect_timeout_ms: Option<u64>,
    pub request_timeout_ms: Option<u64>,
    pub idle_timeout_ms: Option<u64>,
    /// Open connections at the listener. More wait.
    pub max_connections: Option<u32>,
    pub max_failures: Option<u32>,
}

/// Forwards the node's health checks, unencrypted, to a service that listens only on 127.0.0.1.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Exposed {
    pub listen: SocketAddr,
    pub to: SocketAddr,
    /// The node's addresses. All other clients are refused.
    pub clients: Vec<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Inbound {
    pub listen: SocketAddr,
    pub service: String,
    /// Where the service listens.
    pub to: SocketAddr,
    #[serde(default)]
    pub settings: ProxyOptions,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Outbound {
    pub listen: SocketAddr,
    /// The service on whose behalf the allocation connects.
    pub service: String,
    pub destination: String,
    /// `None`: any.
    pub datacenter: Option<String>,
    #[serde(default)]
    pub settings: ProxyOptions,
}

/// An instance that may get connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub address: SocketAddr,
    pub weight: u16,
    pub datacenter: String,
    /// As in [`Instance`].
    #[serde(default)]
    pub native: bool,
    /// As in [`Instance`].
    #[serde(default)]
    pub service: Option<String>,
    /// Whether it is only for upstreams that name its datacenter.
    #[serde(default)]
    pub named_only: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Certificate requests (PEM) by service, for those that need a first or a new certificate.
    pub requests: BTreeMap<String, String>,
    /// Whether intentions were ever sent. Until then, everything is denied.
    pub has_rules: bool,
    /// Services without a valid certificate. They cannot connect yet.
    pub uncertified: Vec<String>,
    /// Problems by allocation.
    pub problems: BTreeMap<String, String>,
    pub counts: Vec<ConnectionStats>,
    pub http_events: HttpEvents,
    /// On a gateway: its peers.
    pub sites: Vec<SiteStatus>,
    /// The eBPF programs that the kernel has refused to this process.
    pub load_failures: Vec<String>,
}

/// Connections since the process started, or since there were none for a day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionStats {
    pub source: String,
    pub destination: String,
    /// Whether this node has the source; otherwise it has the destination.
    pub outbound: bool,
    pub connections: u64,
    /// Connections that no intention allows.
    pub denied: u64,
    pub failed: u64,
    /// Why the last connection failed.
    pub reason: String,
}

impl Request for Update {
    type Response = Status;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(UPDATE, self)
    }

    fn decode(_: u8, body: &[u8]) -> io::Result<Status> {
        Ok(serde_json::from_slice(body)?)
    }
}

/// Asks for what has been counted since the last such request.
#[derive(Clone, Copy, Debug)]
pub struct TakeTraffic;

/// Connections from a service of this node to one instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficEntry {
    pub source: String,
    /// Empty for a port that is no service's.
    pub destination: String,
    /// `None` if no instance was tried.
    pub instance: Option<SocketAddr>,
    pub transport: Transport,
    pub counts: TrafficCounts,
    /// Requests, if the connections were balanced by request.
    pub http: traffic::Stats,
    /// The region that `instance` stands in for, or empty. A gateway also counts the connections that arrive from other
    /// regions: their `source` has the form of [`model::federation::remote_caller`], and this is empty.
    pub region: String,
}

/// Each attempt counts for its instance, also if the client's connection then succeeds with another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficCounts {
    pub established: u64,
    pub failed: u64,
    pub no_instance: u64,
    pub denied: u64,
    /// Established connections that the instance's end has broken off.
    pub resets: u64,
    /// The time that the established ones took to connect, with the handshake.
    pub connect_us: u64,
    /// Plain bytes to the instance, and from it.
    pub bytes_in: u64,
    pub bytes_out: u64,
}

/// Lists who waits for a service that is scaled to zero.
#[derive(Clone, Copy, Debug)]
pub struct ListWaiting;

impl Request for ListWaiting {
    type Response = Vec<ingress::waiting::Waiter>;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(LIST_WAITING, &())
    }

    fn decode(_: u8, body: &[u8]) -> io::Result<Self::Response> {
        Ok(serde_json::from_slice(body)?)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ListOpenRequests;

impl Request for ListOpenRequests {
    type Response = ingress::open_requests::OpenRequests;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(LIST_OPEN_REQUESTS, &())
    }

    fn decode(_: u8, body: &[u8]) -> io::Result<Self::Response> {
        Ok(serde_json::from_slice(body)?)
    }
}

/// Tells a replaced process's successor who waits there, because the agent talks only to the successor. Once one of those
/// services has an instance, the response is the successor's state.
#[derive(Clone, Debug)]
pub(crate) struct ShareWaiting(pub Vec<ingress::waiting::Waiter>);

impl Request for ShareWaiting {
    type Response = Option<Update>;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(SHARE_WAITING, &self.0)
    }

    fn decode(_: u8, body: &[u8]) -> io::Result<Self::Response> {
        Ok(serde_json::from_slice(body)?)
    }
}

impl Request for TakeTraffic {
    type Response = Vec<TrafficEntry>;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(TAKE_TRAFFIC, &())
    }

    fn decode(_: u8, body: &[u8]) -> io::Result<Self::Response> {
        Ok(serde_json::from_slice(body)?)
    }
}

/// Asks for the connections that were refused since the last such request.
#[derive(Clone, Copy, Debug)]
pub struct TakeRefusals;

impl Request for TakeRefusals {
    type Response = Vec<RefusalEntry>;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(TAKE_REFUSALS, &())
    }

    fn decode(_: u8, body: &[u8]) -> io::Result<Self::Response> {
        Ok(serde_json::from_slice(body)?)
    }
}

/// Asks for what another process would need to take over without a server.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct TakeBackup {
    /// An agent that has the routing can rebuild everything but the keys.
    pub keys_only: bool,
}

/// It has private keys, so the agent keeps it only in memory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Backup {
    pub keys: BTreeMap<String, StoredKey>,
    pub state: Option<Update>,
}

impl Request for TakeBackup {
    type Response = Backup;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(TAKE_BACKUP, self)
    }

    fn decode(_: u8, body: &[u8]) -> io::Result<Self::Response> {
        Ok(serde_json::from_slice(body)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listeners_for_redirected_connections_have_the_json_name_that_other_releases_know() {
        let json = r#"{"steered": true}"#;
        assert!(serde_json::from_str::<AllocListeners>(json).unwrap().redirected);
        assert!(serde_json::from_str::<HostListeners>(json).unwrap().redirected);
    }
}
