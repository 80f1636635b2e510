//! The node's own network namespace: overlay address, uplink and kernel parameters.

use crate::address::{address_of, is_from_pool, v4};
use crate::dump;
use crate::error::{Error, unless_exists};
use crate::{Mac, Network, link_mac, link_mtu};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::LinkLayerType;
use rtnetlink::{Handle, LinkUnspec};
use std::fs;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The interface for tunnels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    pub name: String,
    pub ifindex: u32,
    /// `None` for a layer-3 device, such as a VPN's.
    pub mac: Option<Mac>,
    pub mtu: u32,
    /// Without those from address pools.
    pub addresses: Vec<IpAddr>,
}

pub(crate) const LOOPBACK: u32 = 1;

impl Network {
    /// Adds the node's overlay address to `lo`, where allocations reach their resolver.
    pub async fn add_overlay_address(&self, address: IpAddr) -> Result<(), Error> {
        v4(address)?;
        set_loopback_up(&self.handle).await?;
        let mut add = self.handle.address().add_ip(LOOPBACK, address, 32);
        add.message_mut().attributes.push(AddressAttribute::Label(self.overlay_label()));
        unless_exists(add.execute().await).map_err(Error::netlink(format!("add the overlay address {address} to lo")))
    }

    /// This node's overlay addresses on `lo`, which remain there while its agent is down.
    pub async fn overlay_addresses(&self) -> Result<Vec<IpAddr>, Error> {
        let label = AddressAttribute::Label(self.overlay_label());
        let all = self.address_messages(LOOPBACK).await?;
        Ok(all.iter().filter(|found| found.attributes.contains(&label)).filter_map(address_of).collect())
    }

    /// Removes this node's overlay addresses from `lo`.
    pub async fn remove_overlay_addresses(&self) -> Result<(), Error> {
        let own = self.overlay_addresses().await?;
        for found in self.address_messages(LOOPBACK).await? {
            // IPv6 addresses have no labels, so they are recognized by the IPv4 address that they end with.
            let is_own = |address: IpAddr| own.iter().any(|own| address == *own || ends_with(address, *own));
            if address_of(&found).is_some_and(is_own) {
                let removed = self.handle.address().del(found).execute().await;
                removed.map_err(Error::netlink("remove the overlay address from lo"))?;
            }
        }
        Ok(())
    }

    /// Label that distinguishes this node's address from those of other nodes in the same namespace.
    fn overlay_label(&self) -> String {
        format!("lo:{}", self.link_prefix())
    }

    pub async fn uplink(&self, name: &str) -> Result<Uplink, Error> {
        let link = self.find_link(name).await?.ok_or_else(|| Error::NoInterface(name.to_owned()))?;
        let mac = link_mac(&link).filter(|mac| *mac != [0; 6]);
        if mac.is_none() && link.header.link_layer_type != LinkLayerType::None {
            return Err(Error::NotEthernet(name.to_owned()));
        }
        let ifindex = link.header.index;
        let addresses = self.addresses(ifindex).await?;
        Ok(Uplink { name: name.to_owned(), ifindex, mac, mtu: link_mtu(&link).unwrap_or(1500), addresses })
    }

    /// The interface through which packets to an address leave.
    pub async fn egress_link(&self, address: IpAddr) -> Result<String, Error> {
        let hop = self.next_hop(address).await?;
        let name = nix::net::if_::if_indextoname(hop.ifindex).map_err(|_| Error::NoRoute(address))?;
        Ok(name.to_string_lossy().into_owned())
    }

    async fn addresses(&self, ifindex: u32) -> Result<Vec<IpAddr>, Error> {
        let found = self.address_messages(ifindex).await?;
        let own = found.iter().filter(|message| is_stable(message) && !is_from_pool(message));
        Ok(own.filter_map(address_of).collect())
    }

    pub(crate) async fn address_messages(&self, ifindex: u32) -> Result<Vec<AddressMessage>, Error> {
        let all = dump::addresses(&self.handle).await?;
        Ok(all.into_iter().filter(|address| address.header.index == ifindex).collect())
    }
}

/// Whether the address is permanent. Excludes IPv6 addresses that are temporary, deprecated, or still
/// being checked for duplicates. For IPv4 the same flags have other meanings.
fn is_stable(message: &AddressMessage) -> bool {
    use AddressHeaderFlags as Flags;
    let transient = Flags::Secondary | Flags::Deprecated | Flags::Tentative;
    message.header.family != AddressFamily::Inet6 || !message.header.flags.intersects(transient)
}

fn ends_with(address: IpAddr, end: IpAddr) -> bool {
    match (address, end) {
        (IpAddr::V6(address), IpAddr::V4(end)) => address.octets().ends_with(&end.octets()),
        _ => false,
    }
}

pub(crate) async fn set_loopback_up(handle: &Handle) -> Result<(), Error> {
    let up = LinkUnspec::new_with_ifindex(LOOPBACK).up().build();
    handle.link().set(up).execute().await.map_err(Error::netlink("set lo up"))
}

/// Enables forwarding of packets that arrive at this interface, whose setting decides about them.
pub(crate) fn forward_from(link: &str) -> Result<(), Error> {
    sysctl(&forwarding_path(link), "1")
}

pub(crate) fn is_forwarding(link: &str) -> bool {
    fs::read_to_string(forwarding_path(link)).is_ok_and(|value| value.trim() == "1")
}

/// Whether forwarding is enabled globally. We enable it only for single interfaces, so another program needs it.
pub(crate) fn is_router() -> bool {
    is_forwarding("all")
}

/// All interfaces that have kernel parameters.
pub(crate) fn links() -> Vec<String> {
    let entries = fs::read_dir("/proc/sys/net/ipv4/conf").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

pub(crate) fn forwarding_path(link: &str) -> String {
    format!("/proc/sys/net/ipv4/conf/{link}/forwarding")
}

/// Reads a port range from a kernel parameter.
pub(crate) fn port_range(path: &str) -> Option<RangeInclusive<u16>> {
    let text = fs::read_to_string(path).ok()?;
    let mut numbers = text.split_whitespace().map(str::parse);
    Some(numbers.next()?.ok()?..=numbers.next()?.ok()?)
}

/// Disables IPv6 on one of our interfaces, to avoid link-local addresses and router solicitations. A
/// failure means that the kernel has no IPv6.
pub(crate) fn disable_ipv6(link: &str) {
    if let Err(error) = fs::write(format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6"), "1") {
        tracing::debug!(link, %error, "failed to disable IPv6");
    }
}

/// Kernel parameters for an allocation's namespace. Tasks may listen on any port and send pings as any
/// user, because nobody else is in the namespace. Redirects from outside are ignored.
const NAMESPACE_SYSCTLS: [(&str, &str); 2] =
    [("ip_unprivileged_port_start", "0"), ("ping_group_range", "0\t2147483647")];
const REDIRECTS: [&str; 4] = ["accept_redirects", "secure_redirects", "send_redirects", "accept_source_route"];

/// Applies the parameters in the calling thread's namespace, after its interfaces were created.
/// Failures are ignored.
pub(crate) fn set_namespace_sysctls() {
    let global = NAMESPACE_SYSCTLS.map(|(name, value)| (format!("/proc/sys/net/ipv4/{name}"), value));
    let links = ["all", "default", crate::INNER_LINK];
    let redirects = links
        .iter()
        .flat_map(|link| REDIRECTS.map(|name| (format!("/proc/sys/net/ipv4/conf/{link}/{name}"), "0")).into_iter());
    for (path, value) in global.into_iter().chain(redirects).filter(|(path, _)| fs::exists(path).unwrap_or(false)) {
        if let Err(error) = sysctl(&path, value) {
            tracing::warn!(%error, "failed to set a sysctl in an allocation's network namespace; keeping the default");
        }
    }
}

/// Writes a kernel parameter only if it differs, because `/proc/sys` in a container may be read-only
/// but already correct.
pub(crate) fn sysctl(path: &str, value: &str) -> Result<(), Error> {
    if fs::read_to_string(path).is_ok_and(|present| present.trim() == value) {
        return Ok(());
    }
    fs::write(path, value).map_err(|source| Error::Sysctl { path: path.to_owned(), source })
}
