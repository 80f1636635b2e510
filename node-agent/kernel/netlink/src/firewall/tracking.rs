//! Finds out whether the machine needs the kernel's connection tracking, or whether programs at the uplink can masquerade
//! for it.

use super::listing::{self, find};
use super::nftables::{Chain, INPUT, OUTPUT};
use super::{ENGINES, IPV4, NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, NFPROTO_NETDEV, POSTROUTING_CHAIN, TABLE_PREFIX};
use super::{conntrack, list, ports};
use crate::Network;
use crate::address::ADDRESS_METRIC;
use crate::error::Error;
use crate::message::{Attributes, DUMP, REQUEST, dump, has_any, message};
use crate::node::{LOOPBACK, forwarding_path};
use nix::libc::{NETLINK_ROUTE, NETLINK_XFRM};
use nix::net::if_::if_indextoname;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::{fmt, fs, io};

// linux/rtnetlink.h
const NEW_ROUTE: u16 = 24;
const GET_ROUTE: u16 = 26;
const ROUTE_HEADER: usize = 12;
const ROUTE_DESTINATION: u16 = 1;
const ROUTE_INTERFACE: u16 = 4;
const ROUTE_MULTIPATH: u16 = 9;
const NEXT_HOP_HEADER: usize = 8;

// linux/if_addr.h
const NEW_ADDRESS: u16 = 20;
const GET_ADDRESS: u16 = 22;
const ADDRESS_HEADER: usize = 8;
const ADDRESS_OF_PEER: u16 = 1;
const ADDRESS_LOCAL: u16 = 2;
const ADDRESS_PRIORITY: u16 = 9;
const SECONDARY: u8 = 1;
const TENTATIVE: u8 = 0x40;
const SCOPE_GLOBAL: u8 = 0;

// linux/xfrm.h
const NEW_POLICY: u16 = 0x13;
const GET_POLICY: u16 = 0x15;

const LEGACY_TABLES: [&str; 2] = ["/proc/thread-self/net/ip_tables_names", "/proc/thread-self/net/ip6_tables_names"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrackingCause {
    /// The name of its bridge.
    Engine(&'static str),
    Container,
    LegacyFirewall,
    Ipsec,
    Firewall {
        table: String,
        chain: String,
    },
    Interface(String),
    SeveralAddresses,
    OpenConnections,
}

impl fmt::Display for TrackingCause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Engine(bridge) => write!(formatter, "a container engine has the network {bridge}"),
            Self::Container => formatter.write_str("nftables forwards a host port to a container"),
            Self::LegacyFirewall => formatter.write_str("iptables-legacy is in use"),
            Self::Ipsec => formatter.write_str("the machine has IPsec policies"),
            Self::Firewall { table, chain } => {
                write!(formatter, "chain {chain} of table {table} sees forwarded traffic or tracks connections")
            }
            Self::Interface(name) => write!(formatter, "traffic may also pass the interface {name}"),
            Self::SeveralAddresses => formatter.write_str("the uplink has several source addresses to choose from"),
            Self::OpenConnections => formatter.write_str("connections that nftables has translated are still open"),
        }
    }
}

impl Network {
    /// Those causes that take only a few system calls to find, and of which the kernel may send no notification.
    pub fn obvious_tracking_cause(&self) -> Option<TrackingCause> {
        if let Some(bridge) = ENGINES.into_iter().find(|bridge| Path::new(&forwarding_path(bridge)).exists()) {
            Some(TrackingCause::Engine(bridge))
        } else if self.publishes_ports || self.has_nat_containers() {
            Some(TrackingCause::Container)
        } else if LEGACY_TABLES.iter().any(|path| fs::read(path).is_ok_and(|names| !names.is_empty())) {
            Some(TrackingCause::LegacyFirewall)
        } else {
            // Policies select packets by their translated address. A kernel that cannot list any has none.
            let has_policy = has_any(NETLINK_XFRM, &dump_request(GET_POLICY), NEW_POLICY, |_| true);
            has_policy.unwrap_or(false).then_some(TrackingCause::Ipsec)
        }
    }

    /// Why the machine with this uplink needs connection tracking, if it does.
    pub fn tracking_cause(&self, uplink: u32) -> Result<Option<TrackingCause>, Error> {
        if let Some(cause) = self.obvious_tracking_cause() {
            return Ok(Some(cause));
        }
        for chain in list()? {
            match concerns_masquerading(&chain) {
                Ok(false) => {}
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(Error::firewall("read the rules of other firewalls")(error));
                }
                // A chain that has just gone belongs to a firewall that is reloading.
                Ok(true) | Err(_) => {
                    return Ok(Some(TrackingCause::Firewall { table: chain.table, chain: chain.name }));
                }
            }
        }
        if let Some(name) = self.other_interface(uplink).map_err(Error::firewall("list the routes"))? {
            return Ok(Some(TrackingCause::Interface(name)));
        }
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = self.source_addresses(uplink)?.into_iter().partition(IpAddr::is_ipv4);
        if ipv4.len() > 1 || ipv6.len() > 1 {
            return Ok(Some(TrackingCause::SeveralAddresses));
        }

        // Without our rules, entries are leftovers that no packet reaches.
        let is_translating = self.own_chains(&IPV4)?.iter().any(|chain| chain.name == POSTROUTING_CHAIN);
        let has_connections =
            is_translating && conntrack::has_masqueraded().map_err(Error::firewall("list tracked connections"))?;
        Ok(has_connections.then_some(TrackingCause::OpenConnections))
    }

    /// The interface's addresses that the kernel may masquerade with.
    pub fn source_addresses(&self, ifindex: u32) -> Result<Vec<IpAddr>, Error> {
        let read = |payload: &[u8]| {
            let (&[family, _, flags, scope, ref index @ ..], attributes) =
                payload.split_first_chunk::<ADDRESS_HEADER>()?;
            let unusable = if family == NFPROTO_IPV4 { SECONDARY } else { TENTATIVE };
            let is_from_pool = find(attributes, &[ADDRESS_PRIORITY]) == Some(&ADDRESS_METRIC.to_ne_bytes());
            if u32::from_ne_bytes(*index) != ifindex || scope != SCOPE_GLOBAL || flags & unusable != 0 || is_from_pool {
                return None;
            }
            address(find(attributes, &[ADDRESS_LOCAL]).or_else(|| find(attributes, &[ADDRESS_OF_PEER]))?)
        };
        dump(NETLINK_ROUTE, &dump_request(GET_ADDRESS), NEW_ADDRESS, read)
            .map_err(Error::firewall("list the uplink's addresses"))
    }

    /// The range from which the kernel takes source ports, and those that it leaves out.
    pub fn source_ports(&self) -> (RangeInclusive<u16>, BTreeSet<u16>) {
        (super::ephemeral_ports(), ports::reserved())
    }

    /// An interface of another program that has a route in any table. Each address has one too.
    fn other_interface(&self, uplink: u32) -> io::Result<Option<String>> {
        let mut seen = BTreeSet::from([LOOPBACK, uplink]);
        let mut other = None;
        has_any(NETLINK_ROUTE, &dump_request(GET_ROUTE), NEW_ROUTE, |route| {
            for ifindex in interfaces_of(route.get(ROUTE_HEADER..).unwrap_or_default()) {
                if seen.insert(ifindex)
                    && let Ok(name) = if_indextoname(ifindex)
                    && !name.is_empty()
                    && !name.to_bytes().starts_with(self.link_prefix().as_bytes())
                {
                    other = Some(name.to_string_lossy().into_owned());
                }
            }
            other.is_some()
        })?;
        Ok(other)
    }
}

/// Whether this is another program's base chain that sees forwarded packets, or has the kernel track connections.
fn concerns_masquerading(chain: &Chain) -> io::Result<bool> {
    // An interface's own chains run on the inner side of our programs, so they would see the allocations' addresses.
    let is_for_ip = [NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, NFPROTO_NETDEV].contains(&chain.family);
    let Some(hook) = chain.hook.filter(|_| is_for_ip && !chain.table.starts_with(TABLE_PREFIX)) else {
        return Ok(false);
    };
    if chain.family != NFPROTO_NETDEV && [INPUT, OUTPUT].contains(&hook) {
        return Ok(listing::reachable_from(chain)?.values().flatten().any(|rule| rule.tracks_connections));
    }
    Ok(chain.drops || listing::rules_of(chain)?.iter().any(|rule| !rule.comment.starts_with(TABLE_PREFIX)))
}

/// The interfaces of a route with these attributes. Every interface that is up has IPv6 routes for its own link, which
/// carry no forwarded packet.
fn interfaces_of(attributes: &[u8]) -> Vec<u32> {
    if let Some(IpAddr::V6(to)) = find(attributes, &[ROUTE_DESTINATION]).and_then(address)
        && (to.is_unicast_link_local() || to.is_multicast())
    {
        return Vec::new();
    }
    let only = find(attributes, &[ROUTE_INTERFACE]).and_then(<[u8]>::first_chunk);
    let mut interfaces: Vec<u32> = only.map(|index| u32::from_ne_bytes(*index)).into_iter().collect();
    let mut hops = find(attributes, &[ROUTE_MULTIPATH]).unwrap_or_default();
    while let Some(&[length_0, length_1, _, _, ref index @ ..]) = hops.first_chunk::<NEXT_HOP_HEADER>() {
        interfaces.push(u32::from_ne_bytes(*index));
        let length = usize::from(u16::from_ne_bytes([length_0, length_1]));
        hops = hops.get(length.max(NEXT_HOP_HEADER)..).unwrap_or_default();
    }
    interfaces
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Asks for the objects of all address families.
pub(super) fn dump_request(kind: u16) -> Vec<u8> {
    message(kind, REQUEST | DUMP, 1, 0, 0, &Attributes::default())
}
