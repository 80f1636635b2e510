//! The IPv6 part of our interfaces. Each IPv4 address of the overlay has a mapped IPv6 address, so
//! every address, route and neighbour is added beside an IPv4 one. Link-local addresses, neighbour
//! solicitation and router advertisements are not used.

use crate::address::address_of;
use crate::error::{Error, unless_exists};
use crate::neighbours::set_neighbour;
use crate::node::sysctl;
use crate::route::with_mtu;
use crate::{Mac, Network, OverlayLink};
use ipnet::Ipv6Net;
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::{Handle, RouteMessageBuilder};
use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

/// IPv6 addresses for an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AllocIpv6 {
    pub address: Ipv6Addr,
    /// Mapped from the node's overlay address.
    pub gateway: Ipv6Addr,
}

/// IPv6 addresses of the node itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeIpv6 {
    /// Mapped from the overlay address.
    pub overlay: Ipv6Addr,
    /// Mapped from the tunnel address, on which services in the node's own network listen.
    pub node: Ipv6Addr,
    /// The prefix of all IPv6 addresses in the overlay.
    pub network: Ipv6Net,
}

const CONF_DIR: &str = "/proc/sys/net/ipv6/conf";

/// Whether the kernel supports IPv6.
pub fn has_ipv6() -> bool {
    Path::new(CONF_DIR).exists()
}

impl Network {
    /// Adds the node's IPv6 addresses to the overlay link, and routes all other addresses of the overlay into it.
    /// Packets from `addresses.node` are also routed there, whatever their destination, so that the program can
    /// handle replies to external clients.
    pub async fn add_overlay_ipv6(&self, link: &OverlayLink, addresses: &NodeIpv6) -> Result<(), Error> {
        enable(&link.entry)?;
        for address in [addresses.overlay, addresses.node] {
            add_address(&self.handle, link.entry_ifindex, address).await?;
        }
        self.remove_former_ipv6(link, addresses).await?;
        let into = || RouteMessageBuilder::<Ipv6Addr>::new_static().output_interface(link.entry_ifindex);
        let overlay = into()
            .destination_prefix(addresses.network.addr(), addresses.network.prefix_len())
            .pref_source(addresses.overlay);
        let replies = into().destination_prefix(Ipv6Addr::UNSPECIFIED, 0).source_prefix(addresses.node, 128);
        add_route(&self.handle, with_mtu(overlay.build(), link.path_mtu)).await?;
        add_route(&self.handle, with_mtu(replies.build(), link.path_mtu)).await
    }

    /// Removes what is mapped from an address that the node had earlier. Another node may have that one now.
    async fn remove_former_ipv6(&self, link: &OverlayLink, current: &NodeIpv6) -> Result<(), Error> {
        for message in self.address_messages(link.entry_ifindex).await? {
            if let Some(IpAddr::V6(address)) = address_of(&message)
                && current.network.contains(&address)
                && ![current.overlay, current.node].contains(&address)
            {
                let removed = self.handle.address().del(message).execute().await;
                removed.map_err(Error::netlink(format!("remove the former address {address}")))?;
            }
        }
        Ok(())
    }

    /// Adds the IPv6 address on a node without an overlay link, so that its own processes have a source
    /// address.
    pub async fn add_loopback_ipv6(&self, address: Ipv6Addr) -> Result<(), Error> {
        add_address(&self.handle, crate::node::LOOPBACK, address).await
    }
}

/// Configures the host side of an allocation's veth.
pub(crate) async fn set_up_host_side(
    handle: &Handle,
    (name, ifindex): (&str, u32),
    address: Ipv6Addr,
    mac: Mac,
) -> Result<(), Error> {
    let route =
        RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(address, 128).output_interface(ifindex);
    add_route(handle, route.build()).await?;
    set_neighbour(handle, ifindex, IpAddr::V6(address), mac).await?;
    forward_ipv6_from(name)
}

/// Configures the allocation's side of the veth.
pub(crate) async fn set_up_peer(
    handle: &Handle,
    ifindex: u32,
    (addresses, path_mtu): (AllocIpv6, u32),
    gateway_mac: Mac,
) -> Result<(), Error> {
    add_address(handle, ifindex, addresses.address).await?;
    let route = RouteMessageBuilder::<Ipv6Addr>::new_static()
        .destination_prefix(Ipv6Addr::UNSPECIFIED, 0)
        .gateway(addresses.gateway)
        .output_interface(ifindex)
        .onlink();
    add_route(handle, with_mtu(route.build(), path_mtu)).await?;
    set_neighbour(handle, ifindex, IpAddr::V6(addresses.gateway), gateway_mac).await
}

async fn add_address(handle: &Handle, ifindex: u32, address: Ipv6Addr) -> Result<(), Error> {
    let mut add = handle.address().add_ip(ifindex, IpAddr::V6(address), 128);
    // Without duplicate detection, because routes need the address as their source immediately.
    add.message_mut().header.flags |= AddressHeaderFlags::NoDad;
    unless_exists(add.execute().await).map_err(Error::netlink(format!("add the address {address}")))
}

async fn add_route(handle: &Handle, route: RouteMessage) -> Result<(), Error> {
    let added = handle.route().replace(route).execute().await;
    added.map_err(Error::netlink("add an IPv6 route"))
}

/// Enables IPv6 with only explicitly assigned addresses. Must be called before the link is up.
pub(crate) fn enable(link: &str) -> Result<(), Error> {
    // 1 disables the generation of addresses.
    let values = [("addr_gen_mode", "1"), ("accept_ra", "0"), ("accept_dad", "0"), ("disable_ipv6", "0")];
    values.into_iter().try_for_each(|(name, value)| sysctl(&format!("{CONF_DIR}/{link}/{name}"), value))
}

/// Enables IPv6 forwarding from one interface. Requires Linux 6.17; on older kernels
/// [`Network::apply_firewall_ipv6`] enables it for all.
pub(crate) fn forward_ipv6_from(link: &str) -> Result<(), Error> {
    let path = force_forwarding_path(link);
    if Path::new(&path).exists() { sysctl(&path, "1") } else { Ok(()) }
}

pub(crate) fn force_forwarding_path(link: &str) -> String {
    format!("{CONF_DIR}/{link}/force_forwarding")
}

/// The interface on which to enable forwarding for the uplink's packets: the uplink itself or, on older
/// kernels, `all`.
pub(crate) fn forwarding_link(uplink: &str) -> String {
    if Path::new(&force_forwarding_path(uplink)).exists() { uplink.to_owned() } else { ALL.to_owned() }
}

/// Parameters that are enabled while packets of the uplink are forwarded.
pub(crate) fn forwarding_paths(uplink: &str) -> Vec<String> {
    let device = forwarding_link(uplink);
    let forced = (device != ALL).then(|| force_forwarding_path(&device));
    [format!("{CONF_DIR}/{device}/forwarding")].into_iter().chain(forced).collect()
}

pub(crate) const ALL: &str = "all";

pub(crate) fn is_forwarding(device: &str) -> bool {
    is_on(device, "forwarding") && (device == ALL || is_on(device, "force_forwarding"))
}

/// Whether another program has enabled forwarding globally. On older kernels we have to do that
/// ourselves, so it is unknown.
pub(crate) fn is_router(device: &str) -> bool {
    device != ALL && is_on(ALL, "forwarding")
}

fn is_on(link: &str, name: &str) -> bool {
    fs::read_to_string(format!("{CONF_DIR}/{link}/{name}")).is_ok_and(|text| text.trim() == "1")
}

/// Enables forwarding. The kernel then ignores router advertisements, unless `accept_ra` is 2: with
/// that, the node keeps its own address and default route. The kernel removes such routes from all
/// interfaces, whichever one is changed (`rt6_purge_dflt_routers`).
pub(crate) fn enable_forwarding(device: &str) -> Result<(), Error> {
    for link in all_links().into_iter().filter(|link| link == device || !is_on(link, "forwarding")) {
        let path = format!("{CONF_DIR}/{link}/accept_ra");
        if fs::read_to_string(&path).is_ok_and(|text| text.trim() == "1") {
            // The interface may have gone since it was listed.
            sysctl(&path, "2").or_else(|error| if Path::new(&path).exists() { Err(error) } else { Ok(()) })?;
        }
    }
    set_forwarding(device, "1")
}

/// Disables forwarding. `accept_ra` stays 2, which has the same effect as 1 on an interface that does
/// not forward.
pub(crate) fn disable_forwarding(device: &str) -> Result<(), Error> {
    if Path::new(CONF_DIR).join(device).exists() { set_forwarding(device, "0") } else { Ok(()) }
}

fn set_forwarding(device: &str, value: &str) -> Result<(), Error> {
    sysctl(&format!("{CONF_DIR}/{device}/forwarding"), value)?;
    if device == ALL { Ok(()) } else { sysctl(&force_forwarding_path(device), value) }
}

fn all_links() -> Vec<String> {
    let entries = fs::read_dir(CONF_DIR).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| name != ALL).collect()
}
