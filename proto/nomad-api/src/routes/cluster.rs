//! The response of `GET /v1/mesh/cluster/routes`: the routes as the catalog has them, with the traffic of all nodes.
//!
//! Metrics are `None` where nothing was measured in the window.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use traffic::api::{Peer, TrafficMetrics};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClusterRoutes {
    /// The generation of the catalog's routing.
    pub generation: u64,
    pub window_seconds: u64,
    /// The ingress's routes by host and path, then kernel ports, then virtual addresses.
    pub routes: Vec<Route>,
    pub services: Vec<Service>,
    /// The valid commands in the keys below `fabio/config` that the caller may read.
    pub overrides: Vec<Override>,
    /// Invalid overrides, and parts of this response that could not be determined.
    pub problems: Vec<String>,
    pub lagging_nodes: Vec<LaggingNode>,
    /// For a management token, in a cluster with slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancer: Option<Box<Balancer>>,
}

/// What a load balancer needs to follow the route tags.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Balancer {
    pub nodes: Vec<BalancerNode>,
    pub slots: Vec<BalancerSlot>,
    /// The first that matches a request decides. Without one, it goes to the ingress.
    pub rules: Vec<BalancerRule>,
    /// The longest time for which the balancer may keep an idle connection.
    pub idle_timeout_seconds: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BalancerNode {
    pub name: String,
    pub address: IpAddr,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BalancerSlot {
    pub port: u16,
    pub service: String,
    /// At the ingress's admin port. It passes only for as long as the slot has these rules.
    pub health_path: String,
}

/// It has a header, `unnormalized_path`, or a path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BalancerRule {
    /// Matches requests that have this header.
    pub header: String,
    /// Matches paths with an empty or a dot segment, or with an escape.
    pub unnormalized_path: bool,
    /// Empty for all. It may begin with `*`.
    pub host: String,
    /// A prefix.
    pub path: String,
    /// `None` for the ingress.
    pub slot: Option<u16>,
}

/// How a load balancer's requests reach a route's instances.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Way {
    /// Whether the nodes' kernels hand them over, and not the ingress.
    pub kernel: bool,
    /// The ingress gets requests and the slot does not, so the balancer does not follow the current rules.
    pub is_unused: bool,
    /// Why the kernels do not.
    pub reason: String,
    /// The port of the slot to which they are sent.
    pub slot: Option<u16>,
    /// What the kernels have handed over at that port, for all of its routes together.
    pub slot_traffic: Option<TrafficMetrics>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RouteKind {
    #[default]
    Http,
    /// Connections that the ingress passes through: TLS by server name, and TCP with a PROXY header.
    Passthrough,
    /// A port that the kernel serves on the nodes' own addresses.
    Port,
    Vip,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Route {
    pub kind: RouteKind,
    /// Host and path, or address, port and protocol.
    pub name: String,
    /// The `route` of its metrics in `/v1/mesh/traffic`. Empty for a virtual address.
    pub series: String,
    pub namespace: String,
    pub services: Vec<String>,
    /// How many of its `instances` get new traffic.
    pub active: usize,
    pub instances: usize,
    /// Why it serves nothing, if so.
    pub cause: String,
    /// The commands that made or changed it.
    pub overrides: Vec<String>,
    pub redirects: Vec<Redirect>,
    /// For a virtual address: of all its ports together.
    pub traffic: Option<TrafficMetrics>,
    pub targets: Vec<Target>,
    /// For an HTTP route, in a cluster with slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub way: Option<Way>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Redirect {
    pub service: String,
    pub status: u16,
    #[serde(rename = "URL")]
    pub url: String,
    pub options: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InstanceState {
    Critical,
    Draining,
    Warning,
    Active,
    /// An address that an override has added, which has no checks.
    Static,
}

/// An instance as one route sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Target {
    pub service: String,
    pub address: SocketAddr,
    /// Empty outside of jobs, and if the caller may not read the job; so is `job_id`.
    #[serde(rename = "AllocID")]
    pub alloc_id: String,
    #[serde(rename = "JobID")]
    pub job_id: String,
    /// Empty for an external instance; so is `node`.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub node: String,
    pub state: InstanceState,
    /// Why it is in that state.
    pub reason: String,
    pub canary: bool,
    /// As the service configures it.
    pub weight: u16,
    /// Of the route's new traffic, from 0 to 1. Zones and slow starts change it from node to node.
    pub share: f64,
    pub options: String,
    /// Whether an override has added it or changed its options.
    pub overridden: bool,
    /// Of the instance, through all of its routes.
    pub traffic: Option<TrafficMetrics>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Service {
    pub name: String,
    pub namespace: String,
    #[serde(rename = "VIP")]
    pub vip: Option<IpAddr>,
    /// The jobs that declare it, also if it has no instance. Empty if the caller may not read them.
    pub jobs: Vec<String>,
    pub active: usize,
    pub instances: usize,
    /// Why it has no active instance, if so.
    pub cause: String,
    /// Tags that are not served as written, and instances that are much slower than the others.
    pub problems: Vec<String>,
    pub traffic: Option<TrafficMetrics>,
    /// What nodes do now about connections to it: `off`, `permissive` or `strict`.
    #[serde(default)]
    pub mesh_mode: String,
    /// Whether connections that intentions deny are counted and let through.
    #[serde(default)]
    pub mesh_audit: bool,
    /// Failing ones first, then the busiest.
    pub callers: Vec<Edge>,
    /// `None` while all of its connections stay in this region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteShares>,
}

/// Which of a service's new connections leave this region, or a node's network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RemoteShares {
    /// They leave because no nearer instance is healthy, and not because of weights.
    pub failed_over: bool,
    /// Shares from 0 to 1, by region.
    pub regions: BTreeMap<String, f64>,
    /// The same for the other networks of this region. Only nodes report them.
    pub networks: BTreeMap<String, f64>,
}

/// The calls of one caller to a service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Edge {
    #[serde(flatten)]
    pub caller: Peer,
    /// Whether at least one call in twenty has failed.
    pub failing: bool,
    /// Why calls fail.
    pub cause: String,
    /// Why calls crossed the network unencrypted, if any did.
    #[serde(default)]
    pub plain_cause: String,
    pub traffic: TrafficMetrics,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Override {
    pub key: String,
    pub line: usize,
    pub command: String,
}

/// A node that may forward by routes that the catalog no longer has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LaggingNode {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// That of its data path. Unknown while its agent is not connected.
    pub generation: Option<u64>,
    /// For how long it has lagged, at least.
    pub seconds: Option<u64>,
    pub reason: String,
}

impl RouteKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Passthrough => "passthrough",
            Self::Port => "port",
            Self::Vip => "vip",
        }
    }
}

impl InstanceState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Draining => "draining",
            Self::Warning => "warning",
            Self::Active => "active",
            Self::Static => "static",
        }
    }

    /// Whether an instance in this state is in load balancing.
    pub fn is_serving(self) -> bool {
        matches!(self, Self::Warning | Self::Active | Self::Static)
    }
}
