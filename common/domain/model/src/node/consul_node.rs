//! A node as Consul's clients see it. Consul's configuration may give the node another datacenter, id and metadata than
//! Nomad's. They travel in the node's meta under reserved keys, because the routing carries that to every DNS server.

use crate::node::Node;
use std::collections::BTreeMap;

pub const DATACENTER_KEY: &str = "consul.datacenter";
pub const ID_KEY: &str = "unique.consul.node_id";
/// The `Locality` of an external node, as JSON.
pub const LOCALITY_KEY: &str = "consul.locality";
/// Precedes each key of Consul's `node_meta`.
pub const META_PREFIX: &str = "consul.meta.";
/// The id under which clients know the check of a node's liveness.
pub const LIVENESS_CHECK_ID: &str = "serfHealth";

type Meta = BTreeMap<String, String>;

/// The node's meta without the reserved keys, and with Consul's `node_meta`, which takes precedence.
pub fn consul_meta(meta: &Meta) -> BTreeMap<&str, &str> {
    let mut visible = BTreeMap::new();
    for (key, value) in meta {
        if let Some(consul_key) = key.strip_prefix(META_PREFIX) {
            visible.insert(consul_key, value.as_str());
        } else if ![DATACENTER_KEY, ID_KEY, LOCALITY_KEY].contains(&key.as_str()) {
            visible.entry(key.as_str()).or_insert(value.as_str());
        }
    }
    visible
}

/// One value of [`consul_meta`].
pub fn consul_meta_value<'a>(meta: &'a Meta, key: &str) -> Option<&'a String> {
    meta.get(&[META_PREFIX, key].concat()).or_else(|| meta.get(key))
}

impl Node {
    pub fn consul_datacenter(&self) -> &str {
        self.meta.get(DATACENTER_KEY).unwrap_or(&self.datacenter)
    }

    pub fn consul_id(&self) -> String {
        self.meta.get(ID_KEY).cloned().unwrap_or_else(|| self.id.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_keys_are_hidden_and_consuls_meta_wins() {
        let pairs = [("rack", "nomad"), ("consul.meta.rack", "consul"), ("zone", "a"), (DATACENTER_KEY, "east")];
        let meta: Meta = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        assert_eq!(consul_meta(&meta), [("rack", "consul"), ("zone", "a")].into());
        assert_eq!(consul_meta_value(&meta, "rack").map(String::as_str), Some("consul"));
    }
}
