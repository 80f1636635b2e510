//! Where a node is: the network in which it reaches other nodes directly, and whether it is a gateway to other
//! networks and regions.
//!
//! The agent announces both as reserved meta values, which every node gets with the routing.

use crate::node::Node;
use crate::service::instance::Instance;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The meta key of `client.network`.
pub const NETWORK_KEY: &str = "meshctl.network";
/// The meta key of `client.gateway.port`. Only gateways have it.
pub const GATEWAY_PORT_KEY: &str = "meshctl.gateway.port";
/// The meta key of `client.gateway.advertise`.
pub const GATEWAY_ADVERTISE_KEY: &str = "meshctl.gateway.advertise";
/// The meta keys that only the agent's configuration sets.
pub const TOPOLOGY_KEYS: [&str; 3] = [NETWORK_KEY, GATEWAY_PORT_KEY, GATEWAY_ADVERTISE_KEY];

/// The meta key of remote endpoints: instances that an agent creates to represent those of other networks and regions.
/// Its value names that network or region. It only affects preferences, so a job gains nothing by setting it.
pub const SITE_KEY: &str = "meshctl.site";

pub const GATEWAY_PORT_DEFAULT: u16 = 8443;

/// How a gateway node is reached by the gateways of other networks and regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GatewayRole {
    /// The port that the gateway listens on.
    pub port: u16,
    /// The address that other gateways connect to. `None`: the gateway is behind NAT, and only opens connections.
    pub advertise: Option<SocketAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// Empty for the default network.
    pub network: String,
    pub gateway: Option<GatewayRole>,
}

impl Topology {
    /// The reserved meta values that announce the topology.
    pub fn meta(&self) -> impl Iterator<Item = (String, String)> + use<> {
        let values = [
            (!self.network.is_empty()).then(|| self.network.clone()),
            self.gateway.map(|gateway| gateway.port.to_string()),
            self.gateway.and_then(|gateway| gateway.advertise).map(|address| address.to_string()),
        ];
        TOPOLOGY_KEYS.into_iter().zip(values).filter_map(|(key, value)| Some((key.to_owned(), value?)))
    }
}

/// Whether the text may name a network: 1 to 63 lower-case letters, digits and `-`.
pub fn is_network_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// Whether the instance is a remote endpoint, which is reached through gateways; see [`SITE_KEY`].
pub fn is_remote_endpoint(instance: &Instance) -> bool {
    instance.meta.contains_key(SITE_KEY)
}

impl Node {
    /// Nodes reach each other directly only if this is equal. Empty for the default network.
    pub fn network(&self) -> &str {
        network(&self.meta)
    }

    pub fn gateway(&self) -> Option<GatewayRole> {
        gateway(&self.meta)
    }
}

pub(crate) fn network(meta: &BTreeMap<String, String>) -> &str {
    meta.get(NETWORK_KEY).map_or("", String::as_str)
}

pub(crate) fn gateway(meta: &BTreeMap<String, String>) -> Option<GatewayRole> {
    let port = meta.get(GATEWAY_PORT_KEY)?.parse().ok()?;
    Some(GatewayRole { port, advertise: meta.get(GATEWAY_ADVERTISE_KEY).and_then(|text| text.parse().ok()) })
}
