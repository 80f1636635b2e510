//! Manages the node's network through netlink: an allocation's namespace, veth, address and neighbours;
//! the node's own overlay address, kernel parameters and firewall rules; and the MAC addresses of next
//! hops.
//!
//! ```text
//!  node's namespace                                   allocation's namespace
//!    lo: overlay address /32                            eth0: address /32
//!    mc<node><alloc> ──────────── veth ──────────────── default via overlay address, onlink
//!    address/32 dev mc…, neighbour permanent            neighbour of the overlay address permanent
//! ```
//!
//! Nothing is stored here. Each function accepts what exists already, so that it also adopts an earlier agent's work and
//! repairs what another program has changed.

mod address;
mod alloc;
mod drift;
mod dump;
mod error;
mod firewall;
mod ipv6;
mod message;
mod neighbours;
mod node;
mod overlay;
mod pool_addresses;
mod route;
mod sysctl_drift;
#[cfg(test)]
mod tests;
mod watch;

pub use alloc::nat_container::nat_container_key;
pub use alloc::netns::is_namespace;
pub use alloc::veth::{Attached, Attachment, ExistingNetwork};
pub use drift::{Expected, ExpectedLink, KernelState};
pub use error::Error;
pub use firewall::{
    BlockingChain, ContainerPorts, Direction, ForwardedPort, Handover, HandoverScope, Offload, OtherLinks,
    OverlayAddresses, PublishedPort, RulesetWatch, SavedState, TrackingCause, TransitLinks, arp_competitor,
    closed_addresses, engine_subnets, inbound_ruleset, ipv4_subnets, is_engine_bridge, is_link_down,
    link_local_addresses, machine_addresses, missing_reservation, read_address_lists,
};
pub use ipv6::{AllocIpv6, NodeIpv6, has_ipv6};
pub use neighbours::{Neighbour, NextHop};
pub use node::Uplink;
pub use overlay::link::OverlayLink;
pub use overlay::wireguard::{WireguardKey, WireguardLinks, WireguardPeer, WireguardState};
pub use pool_addresses::{PoolRoute, UplinkAddresses};
pub use sysctl_drift::RequiredSysctls;
pub use watch::{Changes, Watch};

use error::unless_exists;
use model::{AllocId, NodeId};
use rtnetlink::Handle;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::sys::AsyncSocket;
use std::path::PathBuf;

/// A MAC address.
pub type Mac = [u8; 6];

/// Directory of named network namespaces, as used by `ip netns`.
pub const NETNS_DIR: &str = "/run/netns";

/// Prefix of all our interfaces, independent of the node.
pub(crate) const LINK_PREFIX: &str = "mc";

/// Follows the node's part in the interface names of containers behind NAT. No allocation's id begins with it.
pub(crate) const CONTAINER_MARK: char = 't';

/// Name of the veth's side inside the allocation.
pub(crate) const INNER_LINK: &str = "eth0";

/// The network of one node. Must be used in a Tokio runtime. The names of all created objects contain
/// the node's short id, so that several nodes can share a kernel.
#[derive(Clone, Debug)]
pub struct Network {
    handle: Handle,
    /// The netlink port of `handle`. Notifications name it as the cause of our own changes.
    port: u32,
    netns_dir: PathBuf,
    node: String,
    handover: Option<Handover>,
    /// See [`Network::set_publishes_ports`].
    publishes_ports: bool,
}

impl Network {
    /// Opens rtnetlink in the calling thread's network namespace.
    pub fn open(node_id: NodeId) -> Result<Self, Error> {
        let (mut connection, handle, _) = rtnetlink::new_connection().map_err(Error::Open)?;
        let port = connection.socket_mut().socket_ref().bind_auto().map_err(Error::Open)?.port_number();
        tokio::spawn(connection);
        Ok(Self {
            handle,
            port,
            netns_dir: NETNS_DIR.into(),
            node: node_id.short(),
            handover: None,
            publishes_ports: false,
        })
    }

    /// Path of an allocation's network namespace.
    pub fn netns_path(&self, alloc_id: AllocId) -> PathBuf {
        self.netns_dir.join(format!("{}{}", self.netns_prefix(), alloc_id.short()))
    }

    fn netns_prefix(&self) -> String {
        format!("meshctl-{}-", self.node)
    }

    /// Name of the host side of an allocation's veth. It uses 14 of the 15 allowed characters.
    fn link_name(&self, alloc_id: AllocId) -> String {
        format!("{}{}", self.link_prefix(), alloc_id.short())
    }

    fn link_prefix(&self) -> String {
        format!("{LINK_PREFIX}{}", &self.node[..4])
    }
}

/// Opens a connection in the calling thread's network namespace, driven by the current runtime.
fn open_handle() -> Result<Handle, Error> {
    let (connection, handle, _) = rtnetlink::new_connection().map_err(Error::Open)?;
    tokio::spawn(connection);
    Ok(handle)
}

fn link_mac(link: &LinkMessage) -> Option<Mac> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Address(address) => address.as_slice().try_into().ok(),
        _ => None,
    })
}

fn link_name(link: &LinkMessage) -> Option<&str> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.as_str()),
        _ => None,
    })
}

fn link_alias(link: &LinkMessage) -> Option<&str> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfAlias(alias) => Some(alias.as_str()).filter(|alias| !alias.is_empty()),
        _ => None,
    })
}

fn link_mtu(link: &LinkMessage) -> Option<u32> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(*mtu),
        _ => None,
    })
}
