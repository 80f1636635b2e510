//! The link from the node's own processes to allocations on other nodes. Packets of an allocation are
//! encapsulated at its veth. The node has a separate veth pair for this: packets that are routed into
//! one end leave the other, where the same program is attached.
//!
//! ```text
//! node's socket ─ route to a remote block ─> mc<node>mesh0 ═ mc<node>mesh1 ─ program ─> tunnel
//! ```

use crate::address::v4;
use crate::dump;
use crate::error::Error;
use crate::node::{disable_ipv6, forward_from};
use crate::route::{output_interface, route_address, with_mtu};
use crate::{Network, unless_exists};
use ipnet::{IpNet, Ipv4Net};
use ordered::CollectMap;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteMetric, RouteScope};
use rtnetlink::{LinkUnspec, LinkVeth, RouteMessageBuilder};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayLink {
    /// The end to which packets are routed.
    pub entry: String,
    pub entry_ifindex: u32,
    /// The end at whose ingress the program is attached.
    pub exit: String,
    pub exit_ifindex: u32,
    /// Size limit of routed packets.
    pub path_mtu: u32,
}

impl Network {
    /// Creates the veth pair, or completes an existing one. `mtu` applies to the interfaces, to which
    /// programs may send packets that are too large for the tunnel. Only routes are limited to `path_mtu`.
    pub async fn create_overlay_link(&self, mtu: u32, path_mtu: u32) -> Result<OverlayLink, Error> {
        let (entry, exit) = self.overlay_link_names();
        let created = self.handle.link().add(LinkVeth::new(&entry, &exit).build()).execute().await;
        if created.is_ok() {
            disable_ipv6(&entry); // until it gets IPv6 addresses
        }
        unless_exists(created).map_err(Error::netlink(format!("create veth {entry}")))?;
        disable_ipv6(&exit);
        let exit_ifindex = self.set_up_end(&exit, mtu).await?;
        let entry_ifindex = self.set_up_end(&entry, mtu).await?;
        Ok(OverlayLink { entry, entry_ifindex, exit, exit_ifindex, path_mtu })
    }

    pub async fn remove_overlay_link(&self) -> Result<(), Error> {
        self.remove_link(&self.overlay_link_names().0).await
    }

    /// Routes exactly these address blocks into the link. The overlay address is the source, so that replies
    /// return to it.
    pub async fn route_blocks(
        &self,
        link: &OverlayLink,
        blocks: &BTreeSet<IpNet>,
        overlay_address: IpAddr,
    ) -> Result<(), Error> {
        let mut present = self.routes_into(link.entry_ifindex).await?;
        let mtu = RouteAttribute::Metrics(vec![RouteMetric::Mtu(link.path_mtu)]);
        for block in blocks.iter().filter_map(v4_block) {
            if !present.remove(&block).is_some_and(|route| route.attributes.contains(&mtu)) {
                self.route_block(link, block.into(), overlay_address).await?;
            }
        }
        for (block, route) in present {
            let removed = self.handle.route().del(route).execute().await;
            removed.map_err(Error::netlink(format!("remove the route to {block}")))?;
        }
        Ok(())
    }

    /// Adds one route to those of [`Self::route_blocks`], without reading the routing table.
    pub async fn route_block(&self, link: &OverlayLink, block: IpNet, overlay_address: IpAddr) -> Result<(), Error> {
        let Some(block) = v4_block(&block) else { return Ok(()) };
        let route = route_to(block, link.entry_ifindex).pref_source(v4(overlay_address)?).build();
        let added = self.handle.route().replace(with_mtu(route, link.path_mtu)).execute().await;
        added.map_err(Error::netlink(format!("route {block} into the overlay")))
    }

    /// Undoes [`Self::route_block`]. Fails if there is no such route.
    pub async fn unroute_block(&self, link: &OverlayLink, block: IpNet) -> Result<(), Error> {
        let Some(block) = v4_block(&block) else { return Ok(()) };
        let removed = self.handle.route().del(route_to(block, link.entry_ifindex).build()).execute().await;
        removed.map_err(Error::netlink(format!("remove the route to {block}")))
    }

    /// Relaxes a strict reverse path check on the uplink. It would drop replies from the overlay, which arrive by the
    /// uplink while packets to their senders leave by the overlay link. [`Network::remove_firewall`] restores it.
    pub fn loosen_reverse_path(&self, uplink: &str) -> Result<(), Error> {
        if is_strict(uplink) { self.relax_reverse_path(uplink) } else { Ok(()) }
    }

    pub(crate) fn overlay_link_names(&self) -> (String, String) {
        let prefix = self.link_prefix();
        (format!("{prefix}mesh0"), format!("{prefix}mesh1"))
    }

    /// Configures one end. ARP is disabled, because nobody would answer it, and the program replaces the
    /// Ethernet header anyway.
    pub(super) async fn set_up_end(&self, name: &str, mtu: u32) -> Result<u32, Error> {
        let link = self.find_link(name).await?.ok_or_else(|| Error::NoInterface(name.to_owned()))?;
        forward_from(name)?;
        let up = LinkUnspec::new_with_ifindex(link.header.index).mtu(mtu).arp(false).up().build();
        self.handle.link().set(up).execute().await.map_err(Error::netlink(format!("set {name} up")))?;
        Ok(link.header.index)
    }

    async fn routes_into(&self, ifindex: u32) -> Result<BTreeMap<Ipv4Net, RouteMessage>, Error> {
        let all = dump::routes(&self.handle, AddressFamily::Inet).await?;
        let into = all.into_iter().filter(|route| output_interface(&route.attributes) == Some(ifindex));
        Ok(into.filter_map(|route| Some((destination(&route)?, route))).collect_map())
    }
}

pub(crate) fn reverse_path(link: &str) -> String {
    format!("/proc/sys/net/ipv4/conf/{link}/rp_filter")
}

/// Whether the reverse path check is strict. The kernel uses the higher of the interface's value and
/// the global one.
pub(crate) fn is_strict(link: &str) -> bool {
    let value = |name| fs::read_to_string(reverse_path(name)).ok().and_then(|text| text.trim().parse::<u8>().ok());
    value("all").max(value(link)) == Some(1)
}

fn route_to(block: Ipv4Net, ifindex: u32) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new_static()
        .destination_prefix(block.network(), block.prefix_len())
        .output_interface(ifindex)
        .scope(RouteScope::Link)
}

pub(super) fn v4_block(block: &IpNet) -> Option<Ipv4Net> {
    match block {
        IpNet::V4(block) => Some(block.trunc()),
        IpNet::V6(_) => None,
    }
}

pub(crate) fn destination(route: &RouteMessage) -> Option<Ipv4Net> {
    let address = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => route_address(address),
        _ => None,
    });
    Ipv4Net::new(v4(address?).ok()?, route.header.destination_prefix_length).ok()
}
