//! Interprets names inside the zone: `<subject>.<kind>[.<locality>]`, as Consul does.

mod locality;
mod non_terminal;

pub(crate) use non_terminal::NonTerminal;

use crate::imports::Remote;
use crate::zone::{Zone, lower};
use hickory_proto::rr::Name;
use locality::{Locality, splits};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const KINDS: [&str; 7] = ["service", "connect", "ingress", "virtual", "node", "query", "addr"];
/// Consul registers the proxy of a service under the service's name with this ending.
const SIDECAR_SUFFIX: &str = "-sidecar-proxy";

/// What a name may refer to, whether or not that exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Apex,
    /// `ns`, the zone's name server.
    Server,
    Vip(String),
    Service(ServiceLookup),
    /// The addresses at which a service takes connections of the service mesh.
    Connect(ServiceLookup),
    /// The ingress that leads to a service.
    Ingress(ServiceLookup),
    Node {
        name: String,
        datacenter: Option<String>,
    },
    /// What a prepared query finds.
    Query {
        name: String,
        datacenter: Option<String>,
    },
    Address(IpAddr),
    /// The instances of another region's service.
    Import(ServiceLookup, Remote),
    ImportVip(String, Remote),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceLookup {
    /// The service's key, which includes its namespace.
    pub name: String,
    pub tag: Option<String>,
    pub datacenter: Option<String>,
}

/// The labels of a name in front of the zone's domain, in lower case.
pub(crate) struct Labels(Vec<String>);

impl Labels {
    pub fn new(name: &Name, origin: &Name) -> Self {
        // `num_labels` would not count a leading `*`.
        let depth = name.iter().count().saturating_sub(origin.iter().count());
        Self(name.iter().take(depth).map(|label| lower(&String::from_utf8_lossy(label))).collect())
    }

    /// What the name may refer to. The first target that exists is the answer.
    pub fn targets(&self, zone: &Zone) -> Vec<Target> {
        let labels = self.as_strs();
        let splits = splits(&labels, zone);
        let mut targets = Vec::new();
        for (front, at) in splits {
            match at.remote(zone) {
                None => targets.extend(targets_of(front, at, zone)),
                Some(remote) => {
                    targets.extend(targets_of(front, at, zone).into_iter().filter_map(|one| one.abroad(&remote)))
                }
            }
        }
        targets.extend(match labels[..] {
            [] => Some(Target::Apex),
            ["ns"] => Some(Target::Server),
            // Any labels may follow, because SRV records of a failover name datacenters of other regions.
            [hex, "addr", ..] => parse_hex(hex).map(Target::Address),
            _ => None,
        });
        targets
    }

    fn as_strs(&self) -> Vec<&str> {
        self.0.iter().map(String::as_str).collect()
    }
}

impl Target {
    /// The same in another region, which has only its exports here.
    fn abroad(self, remote: &Remote) -> Option<Self> {
        match self {
            Self::Service(lookup) => Some(Self::Import(lookup, remote.clone())),
            Self::Vip(service) => Some(Self::ImportVip(service, remote.clone())),
            Self::Query { .. } if matches!(remote, Remote::Named(_)) => Some(self),
            _ => None,
        }
    }
}

fn targets_of(front: &[&str], locality: Locality<'_>, zone: &Zone) -> Vec<Target> {
    let datacenter = locality.datacenter.map(str::to_owned);
    let lookup =
        |name: &str, tag| ServiceLookup { name: locality.key(name, zone), tag, datacenter: datacenter.clone() };
    let instances = |name: &str, tag: Option<String>| {
        let proxies = name.strip_suffix(SIDECAR_SUFFIX).map(|name| Target::Connect(lookup(name, tag.clone())));
        [Target::Service(lookup(name, tag))].into_iter().chain(proxies).collect()
    };
    match front {
        // Compose files call `my_db`, but the name of a job's service cannot have an underscore.
        [name] if datacenter.is_none() && name.contains('_') && !locality.is_default_namespace() => {
            vec![Target::Vip(locality.key(name, zone)), Target::Vip(locality.key(&name.replace('_', "-"), zone))]
        }
        [name] if datacenter.is_none() => vec![Target::Vip(locality.key(name, zone))],
        // RFC 2782. The tags `_tcp` and `_udp` match any instance.
        [name, tag] | [name, tag, "service"] if name.starts_with('_') && tag.starts_with('_') => {
            instances(&name[1..], (!matches!(*tag, "_tcp" | "_udp")).then(|| tag[1..].to_owned()))
        }
        [tag @ .., name, "service"] => instances(name, (!tag.is_empty()).then(|| tag.join("."))),
        // Consul ignores the labels in front of these three.
        [.., name, "connect"] => vec![Target::Connect(lookup(name, None))],
        [.., name, "ingress"] => vec![Target::Ingress(lookup(name, None))],
        [.., name, "virtual"] => vec![Target::Vip(locality.key(name, zone))],
        [name @ .., _] if name.is_empty() || !locality.is_default_namespace() => Vec::new(),
        [name @ .., "node"] => vec![Target::Node { name: name.join("."), datacenter }],
        [name @ .., "query"] => vec![Target::Query { name: query_name(name), datacenter }],
        _ => Vec::new(),
    }
}

/// Reads `<query>` or `_<query>._<protocol>`. The name may have dots, and the protocol does not matter.
fn query_name(labels: &[&str]) -> String {
    match labels {
        [first, .., last] if first.starts_with('_') && last.starts_with('_') => {
            labels[..labels.len() - 1].join(".")[1..].to_owned()
        }
        _ => labels.join("."),
    }
}

/// Whether `name` is `ancestor` with further labels in front, in any case.
pub(crate) fn is_below(name: &str, ancestor: &str) -> bool {
    name.match_indices('.').any(|(at, _)| name[at + 1..].eq_ignore_ascii_case(ancestor))
}

/// The name in wire format and lower case.
pub(crate) fn wire(name: &Name) -> Vec<u8> {
    let label = |label: &[u8]| [&[label.len() as u8], label].concat();
    name.to_lowercase().iter().flat_map(label).chain([0]).collect()
}

/// Parses a hexadecimal address: 8 digits for IPv4, 32 for IPv6.
fn parse_hex(hex: &str) -> Option<IpAddr> {
    if !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    match hex.len() {
        8 => u32::from_str_radix(hex, 16).ok().map(|bits| IpAddr::V4(Ipv4Addr::from(bits))),
        32 => u128::from_str_radix(hex, 16).ok().map(|bits| IpAddr::V6(Ipv6Addr::from(bits))),
        _ => None,
    }
}

pub(crate) fn hex(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{:08x}", u32::from(address)),
        IpAddr::V6(address) => format!("{:032x}", u128::from(address)),
    }
}
