//! What the agent and the mesh proxy tell each other about other regions and networks, and the gateways that lead
//! there.

use crate::protocol::{Changes, Instance};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;

/// A place that is reached only through gateways.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Site {
    Region(String),
    /// Another network of this region. The name is empty for the nodes that name none.
    Network(String),
}

/// The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayUpdate {
    /// `None`: unchanged.
    pub gateways: Option<Gateways>,
    /// The remote endpoints, by their address as text. A remote endpoint is an address that stands for instances in
    /// another region; port 0 stands for all ports.
    ///
    /// Wherever such an address is redirected to or listed (as an [`Instance`] without a node, an endpoint, or an HTTP
    /// instance), connections go through the gateways. Open connections go on for as long as their entry is here, even
    /// if no service lists it any more.
    pub remotes: Changes<Remote>,
    /// By service, on gateways only: what callers from other regions can reach.
    pub exports: Changes<Export>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gateways {
    /// Those of this node's region and network, by their keys in [`crate::Update::nodes`], perhaps with this node.
    /// Calls leave through them, and only they may name another caller than themselves.
    pub local: Vec<String>,
    /// Set if this node is a gateway.
    pub role: Option<GatewayRole>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayRole {
    /// This node's region, as its peers have it in [`Peer::site`].
    pub region: String,
    /// Where other sites' gateways connect to. `None` behind NAT.
    pub listen: Option<SocketAddr>,
    pub peers: Vec<Peer>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub site: Site,
    /// A region's CAs in PEM. A network has this region's, so it is empty.
    pub authorities: String,
    /// What its gateways advertise. Those without an address connect to this one.
    pub addresses: Vec<SocketAddr>,
}

/// Instances in another region. Its gateway chooses among those that match.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remote {
    pub region: String,
    /// Its key in that region.
    pub service: String,
    /// `None`: any.
    pub datacenter: Option<String>,
    /// Exactly these. `None`: any.
    pub tags: Option<Vec<String>>,
    /// See [`ExportedInstance::port`]. `None`: any, or that of the original destination if the endpoint has port 0.
    pub port: Option<u16>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Export {
    /// The regions that may call it, or `*`.
    pub regions: BTreeSet<String>,
    /// Only those with a weight get connections. Those in other networks come after those in this one.
    pub instances: Vec<ExportedInstance>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedInstance {
    /// Its node has to take tunnels, and to have it as a [`crate::Target`].
    pub instance: Instance,
    pub datacenter: String,
    pub tags: Vec<String>,
    /// The port by which other regions know it. An instance whose address has port 0 takes all ports that none has.
    pub port: u16,
}

/// What a gateway knows of a peer. The counts are since the process has learnt of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteStatus {
    pub site: Site,
    pub gateways: Vec<PeerGatewayStatus>,
    /// Why none of its gateways can be used. Empty if one can.
    pub problem: String,
    /// Connections to that site.
    pub outbound: SiteCounts,
    /// Connections from it.
    pub inbound: SiteCounts,
    /// On the wire, with TLS's overhead and without heartbeats.
    pub bytes_sent: u64,
    pub bytes_received: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerGatewayStatus {
    /// The advertised one, or where its connections come from.
    pub address: String,
    /// Whether it is reached through tunnels that it has opened itself.
    pub is_reverse: bool,
    pub is_up: bool,
    /// 0 until it is measured.
    pub round_trip_us: u32,
    /// Why it is not up.
    pub problem: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteCounts {
    pub established: u64,
    /// By intentions, or because the service is not exported.
    pub denied: u64,
    pub failed: u64,
}

impl fmt::Display for Site {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Region(name) => write!(formatter, "region `{name}`"),
            Self::Network(name) => write!(formatter, "network `{name}`"),
        }
    }
}
