//! `/v1/catalog`, and the summaries of `/v1/internal/ui`.

use crate::{HealthCheck, Locality, Nullable, Service, ServiceAddress, ServiceExtras, ServicePort, Style, Weights};
use model::node::consul_node::consul_meta;
use ordered::CollectMap;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    /// Empty for an external node that was registered without one.
    #[serde(rename = "ID")]
    pub id: String,
    /// The node's name.
    pub node: String,
    pub address: String,
    pub datacenter: String,
    pub tagged_addresses: Nullable<BTreeMap<String, String>>,
    pub meta: Nullable<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
    pub create_index: u64,
    pub modify_index: u64,
}

impl Node {
    /// The tagged addresses of a node that has only this one.
    pub fn default_addresses(address: &str) -> BTreeMap<String, String> {
        let of_family = if address.contains(':') { ["lan_ipv6", "wan_ipv6"] } else { ["lan_ipv4", "wan_ipv4"] };
        ["lan", "wan"].into_iter().chain(of_family).map(|name| (name.to_owned(), address.to_owned())).collect_map()
    }

    /// The `Meta` of a node with an agent. In compatibility mode, it has the keys that Consul's agents add, and lacks
    /// those with a dot, which only Nomad allows.
    pub fn meta_of(meta: &BTreeMap<String, String>, compatibility_mode: bool) -> BTreeMap<String, String> {
        let mut shown = consul_meta(meta);
        if compatibility_mode {
            shown.retain(|key, _| !key.contains('.'));
            shown.entry("consul-network-segment").or_default();
        }
        shown.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect_map()
    }

    /// A node with an agent.
    pub fn from_agent(node: &model::Node, style: Style) -> Self {
        let address = node.address.to_string();
        Self {
            id: node.consul_id(),
            node: node.name.clone(),
            datacenter: node.consul_datacenter().to_owned(),
            tagged_addresses: Self::default_addresses(&address).into(),
            address,
            meta: Self::agent_meta(node, style).into(),
            locality: None,
            create_index: node.created_at_index.0,
            modify_index: node.modified_at_index.0,
        }
    }

    /// [`Node::meta_of`], with the version of Consul that the agent reports.
    pub fn agent_meta(node: &model::Node, style: Style) -> BTreeMap<String, String> {
        let mut meta = Self::meta_of(&node.meta, style == Style::Consul);
        let version = node.attributes.get("consul.version").filter(|_| style == Style::Consul);
        meta.extend(version.map(|version| ("consul-version".to_owned(), version.clone())));
        meta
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
    /// `None` if it is unknown.
    pub node: Option<Node>,
    pub services: Nullable<Vec<Service>>,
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
    pub tagged_addresses: Nullable<BTreeMap<String, String>>,
    pub node_meta: Nullable<BTreeMap<String, String>>,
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
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "crate::or_default")]
    pub service_ports: Vec<ServicePort>,
    pub service_locality: Option<Locality>,
    pub service_proxy: Nullable<Map<String, Value>>,
    pub service_connect: Nullable<Map<String, Value>>,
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
            service_meta: service.meta.into_inner(),
            service_address: service.address,
            service_port: service.port,
            service_tagged_addresses: service.tagged_addresses,
            service_weights: service.weights,
            service_enable_tag_override: service.enable_tag_override,
            service_socket_path: service.socket_path,
            service_ports: service.ports,
            service_locality: service.locality,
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
    #[serde(rename = "ID")]
    pub id: String,
    pub node: String,
    pub address: String,
    pub datacenter: String,
    #[serde(alias = "NodeMeta")]
    pub meta: BTreeMap<String, String>,
    pub tagged_addresses: BTreeMap<String, String>,
    pub locality: Option<Locality>,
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
    pub enable_tag_override: bool,
    pub kind: String,
    pub socket_path: String,
    pub ports: Vec<ServicePort>,
    pub locality: Option<Locality>,
    pub proxy: Map<String, Value>,
    pub connect: Map<String, Value>,
    pub weights: Weights,
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    pub modify_index: u64,
}

impl CatalogServiceRequest {
    pub fn extras(&self) -> ServiceExtras {
        ServiceExtras {
            kind: self.kind.clone(),
            socket_path: self.socket_path.clone(),
            ports: self.ports.clone(),
            locality: self.locality.clone(),
            proxy: self.proxy.clone(),
            connect: self.connect.clone(),
        }
    }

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
    pub datacenter: String,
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
            "ServiceSocketPath": "", "ServiceLocality": null,
            "ServiceProxy": {}, "ServiceConnect": {}, "CreateIndex": 7, "ModifyIndex": 7,
        });
        assert_eq!(json!(CatalogService::new(node, service)), expected);
    }
}
