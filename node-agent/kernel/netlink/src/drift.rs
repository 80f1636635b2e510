//! Compares the links, addresses, routes and neighbours that the agent has set up with those in the kernel.
//!
//! The functions that create these objects also put them back, because they accept whatever exists already. Only
//! [`Network::restore_link`] has to come first.

use crate::address::address_of;
use crate::alloc::veth::{Attached, Attachment};
use crate::dump;
use crate::error::Error;
use crate::node::LOOPBACK;
use crate::route::{output_interface, route_address};
use crate::{Mac, Neighbour, Network, NextHop, NodeIpv6, OverlayLink, WireguardLinks, link_mac, link_mtu, link_name};
use ipnet::{IpNet, Ipv6Net};
use rtnetlink::LinkUnspec;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteMetric};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const MAIN_TABLE: u8 = 254;

/// An object that has to exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    Link(ExpectedLink),
    Address {
        ifindex: u32,
        address: IpAddr,
    },
    Route(Route),
    /// A permanent entry.
    Neighbour {
        hop: NextHop,
        mac: Mac,
    },
}

/// An interface that is up, and no port of a bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedLink {
    pub name: String,
    pub ifindex: u32,
    pub mtu: u32,
    /// `None` if nothing depends on it.
    pub mac: Option<Mac>,
    pub uses_arp: bool,
}

/// A route of the main table. In an expected one, `None` stands for any value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    to: IpNet,
    ifindex: Option<u32>,
    gateway: Option<IpAddr>,
    mtu: Option<u32>,
    metric: Option<u32>,
}

/// What the node's network namespace has.
#[derive(Debug, Default)]
pub struct KernelState {
    links: BTreeMap<u32, FoundLink>,
    addresses: BTreeSet<(u32, IpAddr)>,
    routes: BTreeMap<IpNet, Vec<Route>>,
    neighbours: BTreeMap<NextHop, Neighbour>,
}

#[derive(Debug)]
struct FoundLink {
    name: String,
    flags: LinkFlags,
    mtu: Option<u32>,
    mac: Option<Mac>,
    has_controller: bool,
}

impl Network {
    pub async fn kernel_state(&self) -> Result<KernelState, Error> {
        let mut state = KernelState { neighbours: self.neighbours().await?, ..KernelState::default() };

        for found in dump::addresses(&self.handle).await? {
            state.addresses.extend(address_of(&found).map(|address| (found.header.index, address)));
        }

        let ipv6 = crate::has_ipv6().then_some(AddressFamily::Inet6);
        for family in std::iter::once(AddressFamily::Inet).chain(ipv6) {
            for message in dump::routes(&self.handle, family).await? {
                if let Some(route) = Route::of(&message) {
                    state.routes.entry(route.to).or_default().push(route);
                }
            }
        }

        // Last, so that an interface that goes down meanwhile is seen as the cause of its missing routes.
        for link in dump::links(&self.handle).await? {
            state.links.insert(link.header.index, FoundLink::of(&link));
        }
        Ok(state)
    }

    /// Gives an interface its settings back. Does nothing if it is gone.
    pub async fn restore_link(&self, expected: &ExpectedLink, state: &KernelState) -> Result<(), Error> {
        let Some(found) = state.links.get(&expected.ifindex) else { return Ok(()) };
        let link = || LinkUnspec::new_with_ifindex(expected.ifindex);
        let mut changes = Vec::new();
        if found.name != expected.name {
            // Before Linux 6.2, only an interface that is down can be renamed.
            changes.extend([link().down().build(), link().name(expected.name.clone()).build()]);
        }
        if found.has_controller {
            changes.push(link().nocontroller().build());
        }
        if let Some(mac) = expected.mac.filter(|mac| found.mac != Some(*mac)) {
            changes.push(link().address(mac.to_vec()).build());
        }
        changes.push(link().mtu(expected.mtu).arp(expected.uses_arp).up().build());
        for change in changes {
            let changed = self.handle.link().set(change).execute().await;
            changed.map_err(Error::netlink(format!("restore the settings of {}", expected.name)))?;
        }
        Ok(())
    }

    /// What [`Self::set_plain_routes`] creates.
    pub fn expected_plain_routes(&self, uplink: u32, blocks: &BTreeMap<IpNet, IpAddr>) -> Vec<Expected> {
        let route = |(block, neighbour): (&IpNet, &IpAddr)| {
            Expected::Route(Route {
                gateway: Some(*neighbour),
                metric: Some(self.metric()),
                ..Route::through(*block, uplink)
            })
        };
        blocks.iter().filter(|(block, _)| is_ipv4(block)).map(route).collect()
    }

    /// What [`Self::set_unreachable_routes`] creates.
    pub fn expected_unreachable_routes(&self, blocks: &BTreeSet<IpNet>) -> Vec<Expected> {
        let metric = Some(self.unreachable_metric());
        let route = |block: &IpNet| Expected::Route(Route { ifindex: None, metric, ..Route::through(*block, 0) });
        blocks.iter().filter(|block| is_ipv4(block)).map(route).collect()
    }

    /// What [`Self::create_wireguard_links`] creates.
    pub fn expected_wireguard_links(&self, links: &WireguardLinks, veth_mtu: u32, device_mtu: u32) -> Vec<Expected> {
        let settings =
            [(links.device_ifindex, device_mtu), (links.tc_end_ifindex, veth_mtu), (links.xdp_end_ifindex, veth_mtu)];
        let link = |(name, (ifindex, mtu))| Expected::link_without_arp(name, ifindex, mtu);
        self.wireguard_names().into_iter().zip(settings).map(link).collect()
    }
}

impl Expected {
    /// What [`Network::attach`] creates in the node's namespace. The inside of the other one belongs to the tasks.
    pub fn of_attached(attachment: &Attachment, attached: &Attached) -> Vec<Self> {
        let Attached { ifindex, host_mac, mac, .. } = *attached;
        let name = attached.link.clone();
        let mut all =
            vec![Self::Link(ExpectedLink { name, ifindex, mtu: attachment.mtu, mac: Some(host_mac), uses_arp: true })];
        for address in std::iter::once(attachment.address).chain(attachment.ipv6.map(|ipv6| ipv6.address.into())) {
            all.push(Self::Route(Route::through(address.into(), ifindex)));
            all.push(Self::Neighbour { hop: NextHop { ifindex, address }, mac });
        }
        all
    }

    /// What [`Network::create_overlay_link`] and [`Network::route_blocks`] create.
    pub fn of_overlay_link(link: &OverlayLink, mtu: u32, blocks: &BTreeSet<IpNet>) -> Vec<Self> {
        let mut all = vec![
            Self::link_without_arp(link.entry.clone(), link.entry_ifindex, mtu),
            Self::link_without_arp(link.exit.clone(), link.exit_ifindex, mtu),
        ];
        all.extend(blocks.iter().filter(|block| is_ipv4(block)).map(|block| Self::route_into(link, *block)));
        all
    }

    /// What [`Network::add_overlay_ipv6`] creates.
    pub fn of_overlay_ipv6(link: &OverlayLink, addresses: &NodeIpv6) -> Vec<Self> {
        vec![
            Self::Address { ifindex: link.entry_ifindex, address: addresses.overlay.into() },
            Self::Address { ifindex: link.entry_ifindex, address: addresses.node.into() },
            Self::route_into(link, addresses.network.into()),
            Self::route_into(link, Ipv6Net::default().into()),
        ]
    }

    pub fn on_loopback(address: IpAddr) -> Self {
        Self::Address { ifindex: LOOPBACK, address }
    }

    fn link_without_arp(name: String, ifindex: u32, mtu: u32) -> Self {
        Self::Link(ExpectedLink { name, ifindex, mtu, mac: None, uses_arp: false })
    }

    fn route_into(link: &OverlayLink, to: IpNet) -> Self {
        Self::Route(Route { mtu: Some(link.path_mtu), ..Route::through(to, link.entry_ifindex) })
    }
}

impl KernelState {
    /// How the kernel differs from what is expected, as a clause. `None` if it does not.
    pub fn drift(&self, expected: &Expected) -> Option<String> {
        match expected {
            Expected::Link(link) => self.link_drift(link).map(|what| format!("interface {} {what}", link.name)),
            Expected::Address { ifindex, address } => {
                (!self.addresses.contains(&(*ifindex, *address))).then(|| format!("address {address} was removed"))
            }
            Expected::Route(route) => {
                let candidates = self.routes.get(&route.to).map_or(&[][..], Vec::as_slice);
                let is_present = candidates.iter().any(|found| route.is_met_by(found));
                (!is_present).then(|| format!("the route to {} was removed or changed", route.to))
            }
            Expected::Neighbour { hop, mac } => (self.neighbours.get(hop) != Some(&Neighbour::Permanent(*mac)))
                .then(|| format!("the neighbour entry for {} was removed or changed", hop.address)),
        }
    }

    pub fn has_link(&self, ifindex: u32) -> bool {
        self.links.contains_key(&ifindex)
    }

    /// The IPv4 destinations that are routed to an interface.
    pub fn routed_to(&self, ifindex: u32) -> impl Iterator<Item = IpNet> {
        let routes = self.routes.values().flatten();
        routes.filter(move |route| route.ifindex == Some(ifindex) && is_ipv4(&route.to)).map(|route| route.to)
    }

    fn link_drift(&self, expected: &ExpectedLink) -> Option<&'static str> {
        let Some(found) = self.links.get(&expected.ifindex) else { return Some("was deleted") };
        let differences = [
            (found.name != expected.name, "was renamed"),
            (!found.flags.contains(LinkFlags::Up), "was set down"),
            (found.has_controller, "was added to a bridge"),
            (found.mtu != Some(expected.mtu), "had its MTU changed"),
            (expected.mac.is_some() && found.mac != expected.mac, "had its MAC address changed"),
            (found.flags.contains(LinkFlags::NoArp) == expected.uses_arp, "had ARP switched"),
        ];
        differences.into_iter().find_map(|(differs, what)| differs.then_some(what))
    }
}

impl FoundLink {
    fn of(link: &LinkMessage) -> Self {
        Self {
            name: link_name(link).unwrap_or_default().to_owned(),
            flags: link.header.flags,
            mtu: link_mtu(link),
            mac: link_mac(link),
            has_controller: link.attributes.iter().any(|attribute| matches!(attribute, LinkAttribute::Controller(_))),
        }
    }
}

impl Route {
    fn through(to: IpNet, ifindex: u32) -> Self {
        Self { to: to.trunc(), ifindex: Some(ifindex), gateway: None, mtu: None, metric: None }
    }

    fn of(message: &RouteMessage) -> Option<Self> {
        if message.header.table != MAIN_TABLE {
            return None;
        }
        let is_ipv6 = message.header.address_family == AddressFamily::Inet6;
        let mut destination: IpAddr = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let mut route = Self { ifindex: output_interface(&message.attributes), ..Self::through(IpNet::default(), 0) };
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(address) => destination = route_address(address)?,
                RouteAttribute::Gateway(address) => route.gateway = route_address(address),
                RouteAttribute::Priority(metric) => route.metric = Some(*metric),
                RouteAttribute::Metrics(metrics) => {
                    route.mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) => Some(*mtu),
                        _ => None,
                    });
                }
                _ => {}
            }
        }
        route.to = IpNet::new(destination, message.header.destination_prefix_length).ok()?;
        Some(route)
    }

    fn is_met_by(&self, found: &Self) -> bool {
        fn matches<T: PartialEq>(expected: Option<T>, found: Option<T>) -> bool {
            expected.is_none() || expected == found
        }
        matches(self.ifindex, found.ifindex)
            && matches(self.gateway, found.gateway)
            && matches(self.mtu, found.mtu)
            && matches(self.metric, found.metric)
    }
}

fn is_ipv4(block: &IpNet) -> bool {
    matches!(block, IpNet::V4(_))
}
