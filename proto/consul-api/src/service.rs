//! Service instances, as the catalog and the agents list them.

use crate::EmptyObject;
use model::{Instance, NodeService, TaggedAddress};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The tagged address under which clients find a service's virtual address.
pub const VIRTUAL_ADDRESS: &str = "consul-virtual";

/// An instance in `/v1/health/service`, `/v1/catalog/node` and `/v1/agent/services`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    #[serde(rename = "ID")]
    pub id: String,
    pub service: String,
    #[serde(deserialize_with = "crate::or_default")]
    pub tags: Vec<String>,
    #[serde(deserialize_with = "crate::or_default")]
    pub meta: BTreeMap<String, String>,
    pub address: String,
    pub port: u16,
    #[serde(deserialize_with = "crate::or_default")]
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    pub weights: Weights,
    pub enable_tag_override: bool,
    pub datacenter: String,
    /// Only Consul's own proxies fill this field and the next three, but clients filter by them.
    pub kind: String,
    pub socket_path: String,
    #[serde(deserialize_with = "crate::or_default")]
    pub proxy: EmptyObject,
    #[serde(deserialize_with = "crate::or_default")]
    pub connect: EmptyObject,
    /// Not known to an agent for the services that are registered with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub create_index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub modify_index: Option<u64>,
    /// Only in `/v1/agent/service/<id>`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_hash: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceAddress {
    pub address: String,
    pub port: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Weights {
    pub passing: u16,
    pub warning: u16,
}

/// What a [`Service`] needs besides its [`Instance`].
pub struct InstanceDetails<'a> {
    pub id: String,
    pub datacenter: &'a str,
    pub weights: model::Weights,
    /// The addresses that the job or the registration has named.
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    pub vip: Option<IpAddr>,
}

impl Service {
    /// An instance of the catalog.
    pub fn from_instance(instance: &Instance, details: InstanceDetails<'_>) -> Self {
        let InstanceDetails { id, datacenter, weights, tagged_addresses, vip } = details;
        let advertised = instance.advertised_addr();
        let at = |address: IpAddr, port| ServiceAddress { address: address.to_string(), port };
        let family = if advertised.is_ipv4() { "lan_ipv4" } else { "lan_ipv6" };
        let mut addresses = BTreeMap::from([(family.to_owned(), at(advertised.ip(), advertised.port()))]);
        addresses.extend(service_addresses(tagged_addresses));
        addresses.extend(vip.zip(instance.vip_port).map(|(vip, port)| (VIRTUAL_ADDRESS.to_owned(), at(vip, port))));
        Self {
            id,
            service: instance.service.clone(),
            tags: instance.tags.clone(),
            meta: instance.meta.clone(),
            address: advertised.ip().to_string(),
            port: advertised.port(),
            tagged_addresses: addresses,
            weights: weights.into(),
            datacenter: datacenter.to_owned(),
            create_index: Some(instance.modified_at_index.0),
            modify_index: Some(instance.modified_at_index.0),
            ..Self::default()
        }
    }

    /// A service as it is registered with the agent of the node at `node_address`.
    pub fn from_node_service(service: &NodeService, datacenter: &str, node_address: IpAddr) -> Self {
        Self {
            id: service.id.clone(),
            service: service.service.clone(),
            tags: service.tags.clone(),
            meta: service.meta.clone(),
            address: service.address.unwrap_or(node_address).to_string(),
            port: service.port,
            tagged_addresses: service_addresses(service.tagged_addresses.clone()).collect(),
            weights: service.weights.into(),
            datacenter: datacenter.to_owned(),
            ..Self::default()
        }
    }
}

fn service_addresses(tagged: BTreeMap<String, TaggedAddress>) -> impl Iterator<Item = (String, ServiceAddress)> {
    tagged.into_iter().map(|(name, TaggedAddress { address, port })| (name, ServiceAddress { address, port }))
}

impl From<model::Weights> for Weights {
    fn from(model::Weights { passing, warning }: model::Weights) -> Self {
        Self { passing, warning }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_registered_service_has_the_fields_of_proxies_and_no_indices() {
        let registered = NodeService {
            node_id: model::NodeId::from_random(1),
            id: "web-1".to_owned(),
            service: "web".to_owned(),
            tags: Vec::new(),
            meta: BTreeMap::new(),
            address: None,
            port: 80,
            weights: model::Weights { passing: 2, warning: 1 },
            checks: Vec::new(),
            tagged_addresses: [("wan".to_owned(), TaggedAddress { address: "a.example".to_owned(), port: 81 })].into(),
        };
        let expected = json!({
            "ID": "web-1", "Service": "web", "Tags": [], "Meta": {}, "Address": "10.0.0.1", "Port": 80,
            "TaggedAddresses": { "wan": { "Address": "a.example", "Port": 81 } },
            "Weights": { "Passing": 2, "Warning": 1 }, "EnableTagOverride": false, "Datacenter": "dc1",
            "Kind": "", "SocketPath": "", "Proxy": {}, "Connect": {},
        });
        assert_eq!(json!(Service::from_node_service(&registered, "dc1", [10, 0, 0, 1].into())), expected);
    }

    #[test]
    fn null_lists_and_missing_fields_are_empty() {
        let service: Service = serde_json::from_value(json!({ "Tags": null, "Meta": null })).unwrap();
        assert_eq!(service, Service::default());
    }
}
