//! `/v1/catalog`, and the summaries of `/v1/internal/ui`.

use crate::{EmptyObject, HealthCheck, Service, ServiceAddress, Weights};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    /// Empty for an external node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The node's name.
    pub node: String,
    pub address: String,
    pub datacenter: String,
    #[serde(deserialize_with = "crate::or_default")]
    pub tagged_addresses: BTreeMap<String, String>,
    #[serde(deserialize_with = "crate::or_default")]
    pub meta: BTreeMap<String, String>,
    pub create_index: u64,
    pub modify_index: u64,
}

impl Node {
    /// The tagged addresses of a node that has only this one.
    pub fn default_addresses(address: &str) -> BTreeMap<String, String> {
        ["lan", "wan", "lan_ipv4", "wan_ipv4"].map(|name| (name.to_owned(), address.to_owned())).into()
    }
}

/// `/v1/catalog/node/<name>`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogNode {
    pub node: Node,
    /// By service id.
    #[serde(deserialize_with = "crate::or_default")]
    pub services: BTreeMap<String, Service>,
}

/// `/v1/catalog/node-services/<name>`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogNodeServices {
    pub node: Node,
    #[serde(deserialize_with = "crate::or_default")]
    pub services: Vec<Service>,
}

/// An element of `/v1/catalog/service/<name>`: the fields of a node and of its service in one object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogService {
    #[serde(rename = "ID")]
    pub id: String,
    pub node: String,
    pub address: String,
    pub datacenter: String,
    #[serde(deserialize_with = "crate::or_default")]
    pub tagged_addresses: BTreeMap<String, String>,
    #[serde(deserialize_with = "crate::or_default")]
    pub node_meta: BTreeMap<String, String>,
    pub service_kind: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    pub service_name: String,
    #[serde(deserialize_with = "crate::or_default")]
    pub service_tags: Vec<String>,
    #[serde(deserialize_with = "crate::or_default")]
    pub service_meta: BTreeMap<String, String>,
    pub service_address: String,
    pub service_port: u16,
    #[serde(deserialize_with = "crate::or_default")]
    pub service_tagged_addresses: BTreeMap<String, ServiceAddress>,
    pub service_weights: Weights,
    pub service_enable_tag_override: bool,
    pub service_socket_path: String,
    #[serde(deserialize_with = "crate::or_default")]
    pub service_proxy: EmptyObject,
    #[serde(deserialize_with = "crate::or_default")]
    pub service_connect: EmptyObject,
    pub create_index: u64,
    pub modify_index: u64,
}

impl CatalogService {
    pub fn new(node: Node, service: Service) -> Self {
        Self {
            id: node.id,
            node: node.node,
            address: node.address,
            datacenter: node.datacenter,
            tagged_addresses: node.tagged_addresses,
            node_meta: node.meta,
            service_kind: service.kind,
            service_id: service.id,
            service_name: service.service,
            service_tags: service.tags,
            service_meta: service.meta,
            service_address: service.address,
            service_port: service.port,
            service_tagged_addresses: service.tagged_addresses,
            service_weights: service.weights,
            service_enable_tag_override: service.enable_tag_override,
            service_socket_path: service.socket_path,
            service_proxy: service.proxy,
            service_connect: service.connect,
            create_index: service.create_index.unwrap_or_default(),
            modify_index: service.modify_index.unwrap_or_default(),
        }
    }
}

/// An element of `/v1/internal/ui/services`. The counts include the checks of each instance's node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSummary {
    pub kind: String,
    pub name: String,
    pub datacenter: String,
    #[serde(deserialize_with = "crate::or_default")]
    pub tags: BTreeSet<String>,
    #[serde(deserialize_with = "crate::or_default")]
    pub nodes: BTreeSet<String>,
    pub instance_count: usize,
    pub checks_passing: usize,
    pub checks_warning: usize,
    pub checks_critical: usize,
    pub external_sources: Option<Vec<String>>,
}

/// An element of `/v1/internal/ui/nodes`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSummary {
    #[serde(flatten)]
    pub node: Node,
    #[serde(deserialize_with = "crate::or_default")]
    pub services: Vec<Service>,
    #[serde(deserialize_with = "crate::or_default")]
    pub checks: Vec<HealthCheck>,
}

/// An external node in `/v1/catalog/register` or a transaction. Unknown fields are ignored here and in the other
/// requests of the catalog, because clients send back what they have read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogNodeRequest {
    pub node: String,
    pub address: String,
    pub datacenter: String,
    #[serde(alias = "NodeMeta")]
    pub meta: BTreeMap<String, String>,
    pub tagged_addresses: BTreeMap<String, String>,
    pub modify_index: u64,
}

/// The rest of the body of `/v1/catalog/register`. The fields of the [`CatalogNodeRequest`] are in the same object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogRegistration {
    pub skip_node_update: bool,
    pub service: Option<CatalogServiceRequest>,
    pub check: Option<CatalogCheckRequest>,
    pub checks: Vec<CatalogCheckRequest>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogServiceRequest {
    #[serde(rename = "ID")]
    pub id: String,
    pub service: String,
    pub tags: Vec<String>,
    pub meta: BTreeMap<String, String>,
    pub address: String,
    pub port: u16,
    pub kind: String,
    pub weights: Weights,
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    pub modify_index: u64,
}

impl CatalogServiceRequest {
    /// The id defaults to the name.
    pub fn id(&self) -> &str {
        if self.id.is_empty() { &self.service } else { &self.id }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogCheckRequest {
    pub node: String,
    #[serde(rename = "CheckID")]
    pub check_id: String,
    pub name: String,
    pub notes: String,
    pub status: String,
    pub output: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    #[serde(rename = "Type")]
    pub kind: String,
    pub definition: Value,
    pub modify_index: u64,
}

impl CatalogCheckRequest {
    /// The id defaults to the name.
    pub fn id(&self) -> &str {
        if self.check_id.is_empty() { &self.name } else { &self.check_id }
    }
}

/// The body of `/v1/catalog/deregister`. Without an id, it removes the whole node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogDeregistration {
    pub node: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    #[serde(rename = "CheckID")]
    pub check_id: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_catalog_service_has_the_fields_of_its_node_and_the_indices_of_its_service() {
        let node = Node { node: "n1".to_owned(), create_index: 1, modify_index: 2, ..Node::default() };
        let service = Service { port: 80, create_index: Some(7), modify_index: Some(7), ..Service::default() };
        let expected = json!({
            "ID": "", "Node": "n1", "Address": "", "Datacenter": "", "TaggedAddresses": {}, "NodeMeta": {},
            "ServiceKind": "", "ServiceID": "", "ServiceName": "", "ServiceTags": [], "ServiceMeta": {},
            "ServiceAddress": "", "ServicePort": 80, "ServiceTaggedAddresses": {},
            "ServiceWeights": { "Passing": 0, "Warning": 0 }, "ServiceEnableTagOverride": false,
            "ServiceSocketPath": "", "ServiceProxy": {}, "ServiceConnect": {}, "CreateIndex": 7, "ModifyIndex": 7,
        });
        assert_eq!(json!(CatalogService::new(node, service)), expected);
    }
}
