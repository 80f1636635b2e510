//! The ports that a node's own firewall closes to every client outside the cluster, as the node's attributes tell.

use super::Node;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Followed by `tcp` or `udp`.
pub const ATTRIBUTE_PREFIX: &str = "unique.network.closed_ports.";
/// Further ranges are left out, and so lead to no warning.
const RANGES_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClosedPorts {
    pub tcp: Vec<RangeInclusive<u16>>,
    pub udp: Vec<RangeInclusive<u16>>,
}

impl ClosedPorts {
    /// Such as `0-21,23-65535`, by what follows [`ATTRIBUTE_PREFIX`].
    pub fn attributes(&self) -> BTreeMap<String, String> {
        let mut attributes = BTreeMap::new();
        for (protocol, ranges) in [("tcp", &self.tcp), ("udp", &self.udp)] {
            let texts: Vec<String> =
                ranges.iter().take(RANGES_MAX).map(|range| format!("{}-{}", range.start(), range.end())).collect();
            if !texts.is_empty() {
                attributes.insert(protocol.to_owned(), texts.join(","));
            }
        }
        attributes
    }
}

impl Node {
    /// `protocol` is `tcp` or `udp`.
    pub fn firewall_closes(&self, protocol: &str, port: u16) -> bool {
        let Some(ranges) = self.attributes.get(&format!("{ATTRIBUTE_PREFIX}{protocol}")) else { return false };
        let parse = |range: &str| {
            let (first, last) = range.split_once('-')?;
            Some(first.parse().ok()?..=last.parse().ok()?)
        };
        ranges.split(',').filter_map(parse).any(|range: RangeInclusive<u16>| range.contains(&port))
    }
}
