//! Egress policies: the destinations to which a service's allocations are limited, from its meta key `mesh.egress`.
//!
//! | entry | allows |
//! |---|---|
//! | `db`, `shop/db` | a service of the job's namespace, or of another one |
//! | `192.0.2.0/24`, `192.0.2.7:443`, `[2001:db8::/32]:443` | addresses; with a port only TCP and UDP to that port |
//! | `api.example.com:443`, `*.example.com` | the addresses that the node's resolver answers for these names |
//! | `none`, alone | nothing |

use crate::namespace::{self, DEFAULT};
use crate::service::EVERY_PORT;
use crate::validation::{self, ValidationError, invalid};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;

/// The meta key, and the attribute of nodes that enforce it.
pub const KEY: &str = "mesh.egress";
const NONE: &str = "none";
const RULES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;
/// The domains in which clusters answer by default.
const CLUSTER_DOMAINS: [&str; 2] = [".cluster", ".consul"];

/// All that an allocation may reach, besides its node's resolver and those who have called it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct EgressPolicy {
    pub rules: BTreeSet<EgressRule>,
}

/// A `port` of [`EVERY_PORT`] stands for every port and protocol.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EgressRule {
    /// A [`namespace::key()`].
    Service(String),
    Range {
        range: IpNet,
        port: u16,
    },
    /// `pattern` is in lower case and has no final dot; see [`name_matches`].
    Name {
        pattern: String,
        port: u16,
    },
}

impl EgressPolicy {
    /// Parses the value of [`KEY`] for a job in this namespace.
    pub fn parse(text: &str, namespace: &str) -> Result<Self, ValidationError> {
        if text.trim() == NONE {
            return Ok(Self::default());
        }
        if text.split(',').count() > RULES_MAX {
            return invalid(format!("{KEY} has more than {RULES_MAX} entries; use ranges and wildcards"));
        }
        let rule = |entry: &str| {
            EgressRule::parse(entry, namespace)
                .or_else(|hint| invalid(format!("invalid {KEY} entry `{entry}`: {hint}")))
        };
        Ok(Self { rules: text.split(',').map(str::trim).map(rule).collect::<Result<_, _>>()? })
    }

    /// The keys of the listed services.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.rules.iter().filter_map(|rule| match rule {
            EgressRule::Service(key) => Some(key.as_str()),
            _ => None,
        })
    }
}

/// Whether a name in lower case and without the final dot fits a pattern. `*.` stands for one or more labels.
pub fn name_matches(pattern: &str, name: &str) -> bool {
    match pattern.strip_prefix('*') {
        Some(suffix) => name.len() > suffix.len() && name.ends_with(suffix),
        None => name == pattern,
    }
}

impl EgressRule {
    fn parse(entry: &str, namespace: &str) -> Result<Self, &'static str> {
        if entry.is_empty() || entry == NONE {
            return Err("expected services, address ranges and DNS names, separated by commas, or only \"none\"");
        }
        if entry.contains("${") {
            return Err("references are not resolved here; use a variable of the job file");
        }
        if entry.contains("://") {
            return Err("expected a name and a port without a scheme, such as \"api.example.com:443\"");
        }
        let (host, port) = split_port(entry)?;
        if let Some(range) = host.parse().ok().or_else(|| host.parse::<IpAddr>().ok().map(IpNet::from)) {
            return Self::range(range, port);
        }
        if host.contains([':', '[', ']']) || host.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'/')) {
            return Err("expected an address or a range, such as \"192.0.2.0/24:443\" or \"[2001:db8::/32]:443\"");
        }
        match host.split_once('/') {
            None if host.contains('.') => Self::name(host, port),
            _ if port != EVERY_PORT => Err("a service is listed without a port, and a DNS name needs a dot"),
            Some((namespace, name)) if namespace::check_name(namespace).is_ok() => Self::service(namespace, name),
            Some(_) => Err("expected `namespace/service`; a DNS name is listed without a path"),
            None => Self::service(namespace, host),
        }
    }

    fn range(range: IpNet, port: u16) -> Result<Self, &'static str> {
        if range != range.trunc() {
            return Err("the address has bits set beyond the prefix length; write the range's first address");
        }
        if range.addr().to_canonical() != range.addr() {
            return Err("write an IPv4-mapped address as IPv4");
        }
        Ok(Self::Range { range, port })
    }

    fn name(text: &str, port: u16) -> Result<Self, &'static str> {
        let pattern = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let is_label = |label: &str| {
            (1..=LABEL_BYTES_MAX).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
        };
        if pattern.len() > NAME_BYTES_MAX || !pattern.strip_prefix("*.").unwrap_or(&pattern).split('.').all(is_label) {
            return Err("expected a DNS name in ASCII, such as \"api.example.com\" or \"*.example.com\"");
        }
        if CLUSTER_DOMAINS.iter().any(|domain| pattern.ends_with(domain)) {
            return Err("list the cluster's services by their names alone, such as \"db\" or \"shop/db\"");
        }
        Ok(Self::Name { pattern, port })
    }

    fn service(namespace: &str, name: &str) -> Result<Self, &'static str> {
        if validation::name(name).is_err() || name.contains(['*', '@', '/']) {
            return Err("expected the name of one service, such as \"db\" or \"shop/db\"; separate entries by commas");
        }
        Ok(Self::Service(namespace::key(namespace, name).into_owned()))
    }
}

/// An IPv6 address has a port only behind brackets.
fn split_port(entry: &str) -> Result<(&str, u16), &'static str> {
    let bracketed = entry.strip_prefix('[').and_then(|rest| rest.split_once("]:"));
    let Some((host, port)) = bracketed.or_else(|| entry.split_once(':').filter(|(_, port)| !port.contains(':'))) else {
        return Ok((entry.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(entry), EVERY_PORT));
    };
    let port: NonZeroU16 = port.parse().or(Err("expected one port from 1 to 65535; repeat the entry for more"))?;
    Ok((host, port.get()))
}

/// As an entry of the list.
impl fmt::Display for EgressRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(key) => write!(f, "{}/{}", namespace::split(key).0, namespace::split(key).1),
            Self::Range { range, port: EVERY_PORT } => write!(f, "{range}"),
            Self::Range { range: IpNet::V6(range), port } => write!(f, "[{range}]:{port}"),
            Self::Range { range, port } => write!(f, "{range}:{port}"),
            Self::Name { pattern, port: EVERY_PORT } => write!(f, "{pattern}"),
            Self::Name { pattern, port } => write!(f, "{pattern}:{port}"),
        }
    }
}

/// Validates the list in a service's meta, if it has one.
pub fn check_meta(meta: &BTreeMap<String, String>) -> Result<(), ValidationError> {
    meta.get(KEY).map_or(Ok(()), |text| EgressPolicy::parse(text, DEFAULT).map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(text: &str) -> Vec<String> {
        EgressPolicy::parse(text, "shop").expect("valid").rules.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn entries_are_services_ranges_or_names() {
        assert_eq!(entries(" none "), [""; 0]);
        assert_eq!(entries("db, default/my.api, db"), ["shop/db", "default/my.api"]);
        assert_eq!(entries("192.0.2.7:443,\n10.0.0.0/8"), ["10.0.0.0/8", "192.0.2.7/32:443"]);
        assert_eq!(entries("[2001:db8::/32]:53, ::/0, [::2]"), ["::/0", "::2/128", "[2001:db8::/32]:53"]);
        assert_eq!(entries("API.Example.com.:443, *.example.org"), ["*.example.org", "api.example.com:443"]);
    }

    #[test]
    fn an_invalid_entry_is_refused_with_a_hint() {
        let cases = [
            ("", "separated by commas"),
            ("db,", "separated by commas"),
            ("db, none", "only \"none\""),
            ("db api", "one service"),
            ("*", "one service"),
            ("db@shop", "one service"),
            ("db:5432", "without a port"),
            ("db.cluster", "names alone"),
            ("db.service.consul:80", "names alone"),
            ("10.0.0.256", "an address or a range"),
            ("10.0.0.0/33", "an address or a range"),
            ("2001:db8::/32:443", "an address or a range"),
            (":443", "an address or a range"),
            ("10.1.2.3/8", "beyond the prefix"),
            ("::ffff:10.0.0.1", "as IPv4"),
            ("10.0.0.1:0", "one port"),
            ("10.0.0.1:80-90", "one port"),
            ("a.*.example.com", "DNS name"),
            ("*example.com", "DNS name"),
            ("bücher.example", "ASCII"),
            ("example.com/path", "without a path"),
            ("https://example.com", "without a scheme"),
            ("${meta.peer}", "references"),
        ];
        for (text, hint) in cases {
            let error = EgressPolicy::parse(text, DEFAULT).expect_err(text);
            assert!(error.as_str().contains(hint), "{text}: {error}");
        }
        assert!(EgressPolicy::parse(&["db"; RULES_MAX + 1].join(","), DEFAULT).is_err());
    }

    #[test]
    fn a_wildcard_stands_for_whole_labels() {
        let matches = |name| name_matches("*.example.com", name);
        assert!(matches("a.example.com") && matches("a.b.example.com"));
        assert!(!matches("example.com") && !matches("badexample.com") && !matches("a.example.com.org"));
        assert!(name_matches("example.com", "example.com") && !name_matches("example.com", "a.example.com"));
    }
}
