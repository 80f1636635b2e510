//! The agent's data path routes (`/v1/mesh/{routes,flows,events,trace}`): query parameters and responses.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct RouteReport {
    pub node: String,
    /// The generation of the routing data in the kernel's maps.
    pub generation: u64,
    pub services: Vec<RouteService>,
    /// With `?ports=true`: the ports at the node's addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<RoutePort>,
    /// Counted packets by reason, since the maps were created.
    pub drops: BTreeMap<String, u64>,
    /// What happened to the packets counted for each reason: `passed`, `dropped`, `answered`, `noted`.
    #[serde(default)]
    pub drop_kinds: BTreeMap<String, String>,
    /// Node-wide warnings, with suggested fixes.
    #[serde(default)]
    pub notices: Vec<String>,
    /// Where arriving packets are handled: `native` (XDP in the driver) or `tc`. Agents before 0.5.0 also report
    /// `generic`. Empty without an uplink.
    #[serde(default)]
    pub uplink_mode: String,
    /// Why the node has that mode.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uplink_mode_reason: String,
    /// What masquerades allocations' traffic, and why: `ebpf`, `nftables` or `none`, a colon, and the reason.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub masquerade: String,
    /// Utilization of the BPF maps that the agent writes.
    #[serde(default)]
    pub tables: BTreeMap<String, TableFill>,
    /// The certificates of the node's ingress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<RouteCertificate>,
    /// The settings of the node's ingress that add features to routes, by their keys in the `ingress` block.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ingress: BTreeMap<String, String>,
    /// With `?reasons=true`: the meaning of each reason in `drops` that has counted a packet.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub drop_descriptions: BTreeMap<String, String>,
    /// With `?calls=true`: counters whose difference between two reports is what this node has observed meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub calls: Option<Vec<InstanceCalls>>,
    /// With `?reasons=true`: what the mesh proxy has refused within the last hour, the latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<RouteRefusal>,
    /// The addresses of the pools that the node belongs to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<super::addresses::AddressStatus>,
    /// Whether a server answers at the same address, as in `meshctl dev`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_server: bool,
}

/// A port at one of a node's addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutePort {
    pub address: IpAddr,
    pub port: u16,
    /// `tcp` or `udp`.
    pub proto: String,
    pub kind: PortKind,
    pub owner: String,
    /// The clients from outside the cluster that it admits, in words.
    pub clients: String,
    /// Whether the node's firewall keeps some clients out.
    pub is_filtered: bool,
    /// Whether it is in `client.firewall_exempt_ports`.
    pub is_exempt: bool,
    /// Whether `mesh.allow` or intentions keep some clients out.
    pub has_allowlist: bool,
    /// Whether the mesh's mode `strict` keeps out all clients that `mesh.allow` does not list.
    pub is_strict: bool,
    /// About a rule of the firewall that does not apply as it is written.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub caveat: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortKind {
    KernelPort,
    HostPort,
    /// A program in the node's own network listens there.
    Program,
    /// The node's firewall sends its packets elsewhere.
    Redirect,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRefusal {
    #[serde(flatten)]
    pub entry: traffic::RefusalEntry,
    /// The time since the latest one.
    pub age_seconds: u64,
}

/// Query parameters of `GET /v1/mesh/routes`, which ask for the parts of a [`RouteReport`] that take extra work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteQuery {
    pub reasons: bool,
    pub calls: bool,
    pub ports: bool,
}

/// The requests and connections from one source to one instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InstanceCalls {
    pub service: String,
    /// `None` for calls that reached no instance.
    pub instance: Option<SocketAddr>,
    /// Whether they went through the ingress or the mesh proxy, and so are not in [`RouteBackend`]'s counters.
    pub is_proxied: bool,
    pub stats: traffic::Stats,
}

/// The path at which servers give nodes, and nobody else, a list of [`FailingChecks`]. Agents do not forward it.
pub const FAILING_CHECKS_PATH: &str = "/v1/internal/failing-checks";

/// The names of the checks that make an instance critical.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingChecks {
    pub service: String,
    pub alloc_id: String,
    pub port: u16,
    pub checks: Vec<String>,
}

impl FailingChecks {
    /// The reason for an instance's state, without the checks' output.
    pub fn describe(checks: &[String]) -> String {
        match checks {
            [] => "its task is not running".to_owned(),
            [check] => format!("check `{check}` is failing"),
            checks => format!("checks `{}` are failing", checks.join("`, `")),
        }
    }
}

/// A certificate for HTTPS, or one that is missing.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RouteCertificate {
    /// `directory`, `variable`, `vault-kv`, `vault-pki` or `acme`.
    pub source: String,
    pub namespace: String,
    /// The name of the file, variable or secret, or the host for which it is issued. Empty for a problem of the source
    /// as a whole.
    pub name: String,
    /// The DNS names in the certificate.
    pub hosts: Vec<String>,
    /// In seconds since 1970. `None` if there is no usable certificate.
    pub expires_at: Option<u64>,
    pub problems: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TableFill {
    pub used: u32,
    pub capacity: u32,
}

#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct RouteService {
    pub name: String,
    pub vip: Option<IpAddr>,
    pub frontends: Vec<RouteFrontend>,
    pub backends: Vec<RouteBackend>,
    /// Connections that this node reset or refused because there was no backend for them.
    #[serde(default)]
    pub resets: u64,
    /// The HTTP routes of the node's ingress to this service.
    #[serde(default)]
    pub http: Vec<HttpRoute>,
    /// With `?reasons=true`: `permissive` or `strict`; empty if it is off.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub mesh_mode: String,
    /// With `?reasons=true`: what protected the calls that this node has counted in the last minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<traffic::Encryption>,
    /// `None` while all of its connections stay in this node's network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<super::cluster::RemoteShares>,
    /// Parts of the service's configuration that were ignored, and why.
    pub problems: Vec<String>,
}

/// An HTTP route of the node's ingress. Services that ask for the same route share it.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct HttpRoute {
    /// Host and path.
    pub route: String,
    /// The service's own instances by URL, with their share of the route's requests (0 to 1). For a redirect: its
    /// target, with share 1.
    pub instances: BTreeMap<String, f64>,
    /// The options of each tag that has any, with those of `instances` to which they apply.
    #[serde(default)]
    pub options: BTreeMap<String, Vec<String>>,
    /// Requests served since the ingress started, by any service.
    pub requests: u64,
    /// Responses with status 500 or higher.
    pub failures: u64,
    /// Total duration of all requests.
    pub seconds: f64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteFrontend {
    pub address: IpAddr,
    pub port: u16,
    /// `tcp` or `udp`.
    pub proto: String,
    pub source: FrontendSource,
}

/// Query parameters of `GET /v1/mesh/flows`, which filter the flows. Those that are not set match everything.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FlowQuery {
    pub client: Option<IpAddr>,
    #[serde(rename = "dialled")]
    pub original_dst: Option<IpAddr>,
    pub backend: Option<IpAddr>,
    /// The original destination port or the backend's.
    pub port: Option<u16>,
    #[serde(default = "limit")]
    pub limit: usize,
}

/// Flows to the node's own backends, and connections from the node that were balanced at their socket; most recently
/// active first.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FlowReport {
    pub node: String,
    /// How many flows match the query. The list may contain fewer.
    pub matching: usize,
    pub flows: Vec<RouteFlow>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteFlow {
    /// `tcp` or `udp`.
    pub proto: String,
    /// Empty if this node no longer knows the service.
    #[serde(default)]
    pub service: String,
    /// `None` for some IPv6 clients, as the flow table stores only a digest of their address. It is recovered from the
    /// instance's TCP socket, or from a query that names the client.
    pub client: Option<IpAddr>,
    pub client_port: u16,
    /// The source port that the backend sees, if another flow had the client's own.
    pub seen_port: u16,
    /// `None` for an additional IPv6 address of the ingress node (`entry`), which only that node knows.
    #[serde(rename = "dialled")]
    pub original_dst: Option<IpAddr>,
    #[serde(rename = "dialled_port")]
    pub original_dst_port: u16,
    /// Unspecified (`::`) for an external IPv6 instance that is no longer registered.
    pub backend: IpAddr,
    pub backend_port: u16,
    /// The ingress node, which received the client's packets. `None` for this node.
    pub entry: Option<IpAddr>,
    /// `opening`, `open`, `closing` or `closed`.
    pub state: String,
    /// Payload bytes sent to the backend. Known only for connections that use socket load balancing.
    #[serde(default)]
    pub sent: Option<u64>,
    /// Bytes of payload from the backend, as in `sent`.
    #[serde(default)]
    pub received: Option<u64>,
}

/// Query parameters of `GET /v1/mesh/events`, which filter the events. Those that are not set match
/// everything.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EventQuery {
    pub client: Option<IpAddr>,
    #[serde(rename = "dialled")]
    pub original_dst: Option<IpAddr>,
    /// The original destination port.
    pub port: Option<u16>,
    pub service: Option<String>,
    /// `led`, `dropped`, `answered`, `passed`, `noted`, or a reason's name.
    pub verdict: Option<String>,
    /// Sampling rate for packets that go to an instance without opening a flow: one in this many. 0: none.
    #[serde(default)]
    pub every: u32,
}

/// What happened to a packet: one line of `GET /v1/mesh/events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteEvent {
    /// Milliseconds since 1970. May be up to a quarter of a second late.
    pub at_ms: u64,
    /// `tcp` or `udp`. Empty for packets that could not be parsed; their addresses are unspecified.
    pub proto: String,
    pub client: SocketAddr,
    #[serde(rename = "dialled")]
    pub original_dst: SocketAddr,
    /// The service that has the original destination. Empty if this node knows none.
    pub service: String,
    /// As in [`EventQuery::verdict`].
    pub verdict: String,
    /// Why the packet was not forwarded the ordinary way; empty if it was.
    pub reason: String,
    /// The instance that the packet went to.
    pub backend: Option<SocketAddr>,
    /// Whether it was the first packet of its flow.
    pub opens: bool,
    /// How many events were dropped before this one because the reader was too slow.
    pub missed: u64,
}

fn limit() -> usize {
    100
}

/// Query parameters of `GET /v1/mesh/trace`, which describe a packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceQuery {
    pub src: SocketAddr,
    pub dst: SocketAddr,
    /// `tcp` or `udp`.
    #[serde(default = "tcp")]
    pub proto: String,
    /// The packet belongs to an existing connection. Otherwise it is a SYN.
    #[serde(default)]
    pub established: bool,
    /// The target of a request on the connection, for intentions that name paths.
    pub path: Option<String>,
    /// That request's method; GET by default.
    pub method: Option<String>,
    /// Its headers, as lines of the form `Name: value`.
    #[serde(default)]
    pub headers: String,
}

/// What the node's loaded program does with a packet, step by step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceReport {
    pub node: String,
    pub packet: String,
    pub steps: Vec<TraceStep>,
    pub verdict: String,
    /// Changes that the trace itself caused.
    pub side_effects: String,
    /// `None` unless the connection is for an instance or an allocation, and from agents of release 0.1.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<MeshTrace>,
}

/// What the service mesh does with the connection, by the node's tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshTrace {
    /// The address and port that the connection is for, after load balancing.
    pub instance: SocketAddr,
    /// Whether the caller's socket is connected to the mesh proxy.
    #[serde(rename = "steered")]
    pub redirected: bool,
    pub transport: traffic::Transport,
    pub allowed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceStep {
    pub what: String,
    pub found: String,
}

fn tcp() -> String {
    "tcp".to_owned()
}

/// Why the node serves an address and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FrontendSource {
    /// The service's virtual address.
    Vip,
    /// A port on every node's own address, requested by a tag.
    Edge,
    /// An allocation's port on its node's address.
    Port,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RouteBackend {
    pub alloc_id: String,
    pub node: String,
    pub address: IpAddr,
    pub port: u16,
    /// `tcp` or `udp`. An instance that accepts both is listed twice.
    #[serde(default = "tcp")]
    pub proto: String,
    pub weight: u16,
    /// `active`, `slow-start`, `draining`, `critical`, or `down` if its node is.
    pub state: String,
    /// With `?reasons=true`: why it is `critical`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// This instance's share of the Maglev table's slots, 0 to 1.
    pub ring_share: f64,
    /// Packets and bytes that this node has sent to the instance. With socket load balancing, only TCP payload bytes
    /// are counted.
    pub packets: u64,
    pub bytes: u64,
    pub flows: u64,
    /// External TCP connections that the instance reset, counted on its own node, plus connections from this node's
    /// processes and allocations that were refused, reset by either side, or timed out.
    #[serde(default)]
    pub resets: u64,
    /// Established connections of the instance, through whichever node. Known only if its service has a connection
    /// policy and its node has answered.
    #[serde(default)]
    pub connections: Option<u64>,
    /// Connections that the policy has closed since the agent of the instance's node started.
    #[serde(default)]
    pub moved: Option<u64>,
}

impl FrontendSource {
    pub fn as_str(self) -> &'static str {
        match self {
            FrontendSource::Vip => "vip",
            FrontendSource::Edge => "edge",
            FrontendSource::Port => "port",
        }
    }
}
