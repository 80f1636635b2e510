//! Interprets names inside the zone.

use crate::zone::Zone;
use hickory_proto::rr::Name;
use model::namespace;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// What a name refers to, whether or not that exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Apex,
    /// `ns`, the zone's name server.
    Server,
    /// `service`, `virtual`, `node`, `query` or `addr`: a name that has no records itself, but names below it.
    Branch,
    Vip(String),
    Service {
        name: String,
        tag: Option<String>,
        datacenter: Option<String>,
    },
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
    Unknown,
}

impl Target {
    /// Applies a namespace. Only services belong to one.
    fn within(self, namespace: &str) -> Self {
        let key = |name: &str| namespace::key(namespace, name).into_owned();
        match self {
            Target::Vip(name) => Target::Vip(key(&name)),
            Target::Service { name, tag, datacenter } => Target::Service { name: key(&name), tag, datacenter },
            _ => Target::Unknown,
        }
    }
}

const BRANCHES: [&str; 5] = ["service", "virtual", "node", "query", "addr"];

pub(crate) fn parse(name: &Name, origin: &Name, zone: &Zone) -> Target {
    let depth = usize::from(name.num_labels().saturating_sub(origin.num_labels()));
    let labels: Option<Vec<String>> =
        name.iter().take(depth).map(|label| std::str::from_utf8(label).ok().map(crate::zone::lower)).collect();
    let Some(labels) = labels else { return Target::Unknown };
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    match labels[..] {
        ["ns"] if zone.service("ns").is_none() => Target::Server,
        _ => parse_labels(&labels, zone),
    }
}

fn parse_labels(labels: &[&str], zone: &Zone) -> Target {
    match labels {
        [] => Target::Apex,
        // Services may have had this name before there were queries.
        ["query"] if zone.service("query").is_some() => Target::Vip("query".to_owned()),
        [one] if BRANCHES.contains(one) => Target::Branch,
        [one] => Target::Vip((*one).to_owned()),
        // Consul's newer notation for datacenters.
        [rest @ .., datacenter, "dc"] if !rest.is_empty() && zone.has_datacenter(datacenter) => {
            parse_labels(&labels[..labels.len() - 1], zone)
        }
        [rest @ .., namespace, "ns"] if !rest.is_empty() && !zone.has_datacenter("ns") => {
            parse_labels(rest, zone).within(namespace)
        }
        [rest @ .., namespace, "ns", datacenter] if !rest.is_empty() && zone.has_datacenter(datacenter) => {
            parse_labels(&[rest, &[*datacenter]].concat(), zone).within(namespace)
        }
        [.., branch] if BRANCHES.contains(branch) => in_branch(&labels[..labels.len() - 1], branch, None),
        [.., branch, datacenter] if BRANCHES.contains(branch) => {
            below_datacenter(&labels[..labels.len() - 2], branch, datacenter, zone)
        }
        [first, second] if first.starts_with('_') => rfc2782(&[first, second], None),
        [first, second, datacenter] if first.starts_with('_') && zone.has_datacenter(datacenter) => {
            rfc2782(&[first, second], Some((*datacenter).to_owned()))
        }
        _ => Target::Unknown,
    }
}

fn below_datacenter(rest: &[&str], branch: &str, datacenter: &str, zone: &Zone) -> Target {
    if zone.has_datacenter(datacenter) { in_branch(rest, branch, Some(datacenter.to_owned())) } else { Target::Unknown }
}

fn in_branch(rest: &[&str], branch: &str, datacenter: Option<String>) -> Target {
    match (branch, rest) {
        (_, []) => Target::Branch,
        ("node", name) => Target::Node { name: name.join("."), datacenter },
        ("query", [name, "_tcp" | "_udp"]) if name.starts_with('_') => {
            Target::Query { name: name[1..].to_owned(), datacenter }
        }
        ("query", name) => Target::Query { name: name.join("."), datacenter },
        ("addr", [hex]) => parse_hex(hex).map_or(Target::Unknown, Target::Address),
        ("virtual", [name]) => Target::Vip((*name).to_owned()),
        ("addr" | "virtual", _) => Target::Unknown,
        (_, labels) if labels.iter().any(|label| label.starts_with('_')) => rfc2782(labels, datacenter),
        (_, [tag @ .., name]) => {
            let tag = (!tag.is_empty()).then(|| tag.join("."));
            Target::Service { name: (*name).to_owned(), tag, datacenter }
        }
    }
}

/// Parses `_service._tag`. The tags `_tcp` and `_udp` match any instance (RFC 2782).
fn rfc2782(labels: &[&str], datacenter: Option<String>) -> Target {
    let [service, tag] = labels else { return Target::Unknown };
    let (Some(name), Some(tag)) = (service.strip_prefix('_'), tag.strip_prefix('_')) else { return Target::Unknown };
    let tag = (!matches!(tag, "tcp" | "udp")).then(|| tag.to_owned());
    Target::Service { name: name.to_owned(), tag, datacenter }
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
