//! Compiles an allocation's egress policy to the addresses and names that it may reach, and explains the result.
//!
//! Packets are judged as they leave the allocation: after its sockets were balanced, and before its packets are. So a
//! listed service stands for its virtual address and for every address of its instances.

use abi::egress::FAMILY_IPV6;
use abi::{Be16, Be32, EgressKey};
use ipnet::{IpNet, Ipv6Net};
use model::{
    Advertised, EVERY_PORT, EgressPolicy, EgressRule, Instance, InstanceNetwork, MappedIpv6Prefix, RoutingSnapshot,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

const DNS_PORT: u16 = 53;

/// What one allocation may reach. A port of [`EVERY_PORT`] stands for all ports and protocols.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Allowlist {
    ranges: BTreeMap<(IpNet, u16), Decision>,
    /// Patterns of DNS names with their ports, for the resolver.
    pub names: BTreeSet<(String, u16)>,
}

/// An entry of the map `egress_rules`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// First, so that [`Entry::default_deny`] sorts ahead of the rules.
    pub prefix_len: u32,
    pub key: EgressKey,
}

/// Why an allocation may open a connection, or may not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    Resolver,
    Listed(Arc<EgressRule>),
    /// The resolver has answered the address for a listed name.
    Resolved {
        seconds_left: u32,
    },
    Denied {
        has_names: bool,
    },
}

/// `resolver` is the node's overlay address.
pub fn compile(policy: &EgressPolicy, resolver: IpAddr, routing: &RoutingSnapshot) -> Allowlist {
    let mut list = Allowlist::default();
    list.ranges.insert((resolver.into(), DNS_PORT), Decision::Resolver);
    for rule in &policy.rules {
        let reason = Decision::Listed(Arc::new(rule.clone()));
        let mut ranges = Vec::new();
        match rule {
            EgressRule::Range { range, port } => ranges.push((*range, *port)),
            EgressRule::Name { pattern, port } => {
                list.names.insert((pattern.clone(), *port));
            }
            EgressRule::Service(key) => {
                let Some(service) = routing.services.get(key) else { continue };
                ranges.push((service.vip.into(), EVERY_PORT));
                for instance in &service.instances {
                    ranges.extend(addresses_of(instance).map(|at| (at.ip().into(), at.port())));
                    list.names.extend(name_of(instance));
                }
            }
        }

        // An IPv4 range also allows its mapped IPv6 range. The first rule that lists a range remains its reason.
        for (range, port) in ranges {
            for range in [Some(range), mapped(range, routing.ipv6_prefix)].into_iter().flatten() {
                list.ranges.entry((range, port)).or_insert_with(|| reason.clone());
            }
        }
    }
    list
}

impl Allowlist {
    /// The map's entries for the allocation with this address.
    pub fn entries(&self, source: Ipv4Addr) -> BTreeSet<Entry> {
        let entry = |(range, port): &(IpNet, u16)| Entry {
            prefix_len: EgressKey::PORT_BITS + u32::from(range.prefix_len()),
            key: key(source, SocketAddr::new(range.addr(), *port)),
        };
        self.ranges.keys().map(entry).chain([Entry::default_deny(source)]).collect()
    }

    /// What the kernel decides about a new flow. `granted_s` is how long a DNS answer still allows the destination.
    pub fn decide(&self, to: SocketAddr, granted_s: Option<u32>) -> Decision {
        let fits = |(range, port): &(IpNet, u16)| range.contains(&to.ip()) && [EVERY_PORT, to.port()].contains(port);
        let listed = self.ranges.iter().find(|(rule, _)| fits(rule)).map(|(_, reason)| reason.clone());
        let resolved = granted_s.map(|seconds_left| Decision::Resolved { seconds_left });
        listed.or(resolved).unwrap_or(Decision::Denied { has_names: !self.names.is_empty() })
    }
}

impl Entry {
    /// Says that the allocation has a policy.
    pub fn default_deny(source: Ipv4Addr) -> Self {
        Self { prefix_len: EgressKey::SOURCE_BITS, key: EgressKey { source: source.into(), ..EgressKey::default() } }
    }

    pub fn verdict(&self) -> u32 {
        if self.prefix_len == EgressKey::SOURCE_BITS { abi::egress::DENY } else { abi::egress::ALLOW }
    }
}

pub fn key(source: Ipv4Addr, to: SocketAddr) -> EgressKey {
    let source = source.into();
    let port = Be16::new(to.port());
    match to.ip() {
        IpAddr::V4(address) => EgressKey::ipv4(source, address.into(), port),
        IpAddr::V6(address) => {
            let addr = [96, 64, 32, 0].map(|shift| Be32::new((address.to_bits() >> shift) as u32));
            EgressKey { source, port, family: FAMILY_IPV6, addr }
        }
    }
}

/// The inverse of [`key`].
pub fn destination(key: &EgressKey) -> SocketAddr {
    let bits = key.addr.iter().fold(0, |bits, word| bits << 32 | u128::from(word.get()));
    let address: IpAddr = match key.family {
        FAMILY_IPV6 => std::net::Ipv6Addr::from_bits(bits).into(),
        _ => Ipv4Addr::from(key.addr[0]).into(),
    };
    SocketAddr::new(address, key.port.get())
}

impl Decision {
    pub fn is_allowed(&self) -> bool {
        !matches!(self, Self::Denied { .. })
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Resolver => write!(f, "allowed: the node's DNS resolver"),
            Self::Listed(rule) => write!(f, "allowed by `{rule}` in mesh.egress"),
            Self::Resolved { seconds_left } => {
                write!(f, "allowed for {seconds_left} s more: the resolver answered it for a name in mesh.egress")
            }
            Self::Denied { has_names: false } => write!(f, "denied: mesh.egress does not list the destination"),
            Self::Denied { has_names: true } => write!(
                f,
                "denied: mesh.egress does not list the destination, and the allocation has not resolved a listed name \
                 to it lately"
            ),
        }
    }
}

fn addresses_of(instance: &Instance) -> impl Iterator<Item = SocketAddr> {
    let own_port = if instance.vip_port == Some(EVERY_PORT) { EVERY_PORT } else { instance.port };
    let own = [Some(own_port), instance.connect_port].into_iter().flatten();
    let advertised = match instance.advertised_addr {
        Some(Advertised::Address(address)) => Some(address),
        _ => None,
    };
    // An instance without a port stands for its whole address, but not for all that runs on its node.
    let is_shared = instance.network == InstanceNetwork::Host;
    let all = own.map(|port| SocketAddr::new(instance.address, port)).chain(advertised);
    all.filter(move |at| !at.ip().is_unspecified() && (at.port() != EVERY_PORT || !is_shared))
}

/// The host name under which an instance is registered. DNS answers with an alias for it.
fn name_of(instance: &Instance) -> Option<(String, u16)> {
    let Some(Advertised::Host { name, port }) = &instance.advertised_addr else { return None };
    (!name.starts_with('*')).then(|| (name.trim_end_matches('.').to_ascii_lowercase(), *port))
}

/// The same machines by their IPv6 addresses in the overlay.
fn mapped(range: IpNet, prefix: Option<MappedIpv6Prefix>) -> Option<IpNet> {
    let (prefix, IpNet::V4(range)) = (prefix?, range) else { return None };
    Ipv6Net::new(prefix.map(range.addr()), prefix.network().prefix_len() + range.prefix_len()).ok().map(IpNet::V6)
}
