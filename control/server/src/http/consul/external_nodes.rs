//! Nodes, services and checks as Consul's clients write them into the catalog, which is possible for machines without an
//! agent. Everything else in the catalog is registered by allocations and agents.

use super::view::{Check, Host, Registration};
use crate::cluster::regions::own_datacenters;
use crate::http::answer::HttpError;
use crate::http::options::Options;
use crate::raft::replica::ServerState;
use acl::{Ask, Kind, Verb};
use catalog::Catalog;
use model::namespace::split;
use model::service::external::external_instance_id;
use model::{
    CatalogEntry, ExternalChange, ExternalCheck, ExternalId, ExternalNode, ExternalRecord, ExternalService, Health,
    Index, NodeCheck, TaggedAddress, Weights, features, validation,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Fields that only say what Consul's own servers know are ignored, as clients send them back.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(in crate::http) struct NodeBody {
    pub node: String,
    pub address: String,
    pub datacenter: String,
    #[serde(alias = "NodeMeta")]
    pub meta: BTreeMap<String, String>,
    pub tagged_addresses: BTreeMap<String, String>,
    pub modify_index: u64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(in crate::http) struct ServiceBody {
    #[serde(rename = "ID")]
    id: String,
    service: String,
    tags: Vec<String>,
    meta: BTreeMap<String, String>,
    address: String,
    port: u16,
    kind: String,
    weights: WeightsBody,
    tagged_addresses: BTreeMap<String, Tagged>,
    pub modify_index: u64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct WeightsBody {
    passing: u16,
    warning: u16,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Tagged {
    address: String,
    port: u16,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(in crate::http) struct CheckBody {
    pub node: String,
    #[serde(rename = "CheckID")]
    pub check_id: String,
    name: String,
    notes: String,
    status: String,
    output: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(rename = "Type")]
    kind: String,
    definition: Value,
    pub modify_index: u64,
}

impl NodeBody {
    /// Fills in this server's datacenter, and refuses those of others.
    pub fn located(mut self, member: &ServerState, catalog: &Catalog) -> Result<Self, HttpError> {
        reject_agent_node(catalog, &self.node)?;
        if self.datacenter.is_empty() {
            self.datacenter.clone_from(&member.datacenter);
        }
        match own_datacenters(member, catalog).contains(self.datacenter.as_str()) {
            true => Ok(self),
            false => {
                let message = format!("Datacenter: this cluster has no `{}`; leave it out", self.datacenter);
                Err(HttpError::bad_request(message))
            }
        }
    }

    pub fn change(self, catalog: &Catalog) -> Result<ExternalChange, HttpError> {
        if self.node.is_empty() || self.address.is_empty() {
            return Err(HttpError::bad_request("Must provide node and address"));
        }
        Ok(ExternalChange::SetNode(ExternalNode {
            name: self.node,
            address: self.address,
            datacenter: self.datacenter,
            meta: self.meta,
            tagged_addresses: if knows_tagged(catalog) { self.tagged_addresses } else { BTreeMap::new() },
            created_at_index: Index(0),
            modified_at_index: Index(0),
        }))
    }
}

/// Until all servers are upgraded, the names of addresses are left out, as before.
fn knows_tagged(catalog: &Catalog) -> bool {
    catalog.feature_level() >= features::TAGGED_ADDRESSES
}

/// Nodes with an agent would lose at once what others register for them.
pub(in crate::http) fn reject_agent_node(catalog: &Catalog, node: &str) -> Result<(), HttpError> {
    match catalog.node_named(node) {
        Some(_) => Err(HttpError::bad_request(format!(
            "Node: {node} has an agent; change its services and checks there, below /v1/agent"
        ))),
        None => Ok(()),
    }
}

impl ServiceBody {
    pub fn id(&self) -> &str {
        if self.id.is_empty() { &self.service } else { &self.id }
    }

    /// The service on the node, at whose address it is unless it has one of its own.
    pub fn change(self, catalog: &Catalog, node: &NodeBody) -> Result<ExternalChange, HttpError> {
        let id = self.id().to_owned();
        let Self { id: _, service, tags, meta, address, port, kind, weights, tagged_addresses, modify_index: _ } = self;
        if !kind.is_empty() {
            return Err(HttpError::not_implemented("Service.Kind is not built yet; leave it out"));
        }
        let address = if address.is_empty() { &node.address } else { &address };
        let address: IpAddr = address.parse().map_err(|_| {
            HttpError::bad_request(format!("Address: `{address}` is no IP address; services outside the mesh need one"))
        })?;
        let vip_port = validation::requested_vip_port(&meta).map_err(HttpError::bad_request)?.unwrap_or(port);
        // Clients write back what they have read, with the virtual address.
        let custom = tagged_addresses.into_iter().filter(|(name, _)| name != "consul-virtual" && knows_tagged(catalog));
        let tagged = |tagged: Tagged| TaggedAddress { address: tagged.address, port: tagged.port };
        let tagged_addresses = custom.map(|(name, at)| (name, tagged(at))).collect();
        Ok(ExternalChange::Register(ExternalService {
            service,
            address,
            port,
            vip_port,
            tags,
            weights: weights.read(catalog),
            datacenter: node.datacenter.clone(),
            catalog_entry: Some(CatalogEntry { node: node.node.clone(), id, meta, tagged_addresses }),
        }))
    }
}

impl WeightsBody {
    /// Clients that choose none write zeros. Until all servers are upgraded, there are no checks that could warn.
    fn read(self, catalog: &Catalog) -> Weights {
        let passing = self.passing.max(1);
        let is_chosen = self.passing > 0 || self.warning > 0;
        let is_known = catalog.feature_level() >= features::NODE_CHECKS;
        Weights { passing, warning: if is_chosen && is_known { self.warning } else { passing } }
    }
}

impl CheckBody {
    pub fn id(&self) -> &str {
        if self.check_id.is_empty() { &self.name } else { &self.check_id }
    }

    pub fn change(self, node: &str) -> Result<ExternalChange, HttpError> {
        if !self.node.is_empty() && self.node != node {
            let message = format!("Check.Node: `{}` is not `{node}`, which is registered; leave it out", self.node);
            return Err(HttpError::bad_request(message));
        }
        let mut output = self.output.clone();
        output.truncate(output.floor_char_boundary(validation::CHECK_BYTES_MAX));
        let check = NodeCheck {
            id: self.id().to_owned(),
            name: if self.name.is_empty() { self.id().to_owned() } else { self.name.clone() },
            kind: self.kind,
            notes: self.notes,
            health: health(&self.status)?,
            output,
        };
        let definition = match self.definition {
            Value::Null => String::new(),
            definition @ Value::Object(_) => definition.to_string(),
            _ => return Err(HttpError::bad_request("Check.Definition: write an object")),
        };
        Ok(ExternalChange::SetCheck(ExternalCheck {
            node: node.to_owned(),
            service_id: self.service_id,
            check,
            definition,
            created_at_index: Index(0),
            modified_at_index: Index(0),
        }))
    }
}

/// As in Consul, a check without a status is critical.
fn health(status: &str) -> Result<Health, HttpError> {
    match status {
        "passing" => Ok(Health::Passing),
        "warning" => Ok(Health::Warning),
        "critical" | "" => Ok(Health::Critical),
        other => Err(HttpError::bad_request(format!("Status: `{other}` is none of passing, warning, critical"))),
    }
}

/// Checks whether the caller may make the change. What is about a service needs permission for that, and for what it
/// replaces.
pub(in crate::http) fn authorize_change(
    options: &Options,
    catalog: &Catalog,
    change: &ExternalChange,
) -> Result<(), HttpError> {
    let write_node = |name: &str| options.require(Ask::Thing { kind: Kind::Node, name, verb: Verb::Write });
    let write_service = |name: &str| require_service(options, name, Verb::Write);
    let write_listed = |node: &str, id: &str| match catalog.instances_of_alloc(external_instance_id(node, id)).first() {
        Some(existing) => write_service(&existing.service),
        // Something else refuses what is of no service.
        None => Ok(()),
    };
    let write_check =
        |node: &str, id: &str| match catalog.external_check(node, id).map(|existing| existing.service_id.as_str()) {
            Some("") => write_node(node),
            Some(service) => write_listed(node, service),
            None => Ok(()),
        };
    match change {
        ExternalChange::Register(external) => {
            catalog
                .instances_of_alloc(external.id())
                .iter()
                .try_for_each(|existing| write_service(&existing.service))?;
            write_service(&external.service)
        }
        ExternalChange::Deregister { id } => {
            catalog.instances_of_alloc(*id).iter().try_for_each(|existing| write_service(&existing.service))
        }
        ExternalChange::SetNode(ExternalNode { name, .. }) | ExternalChange::RemoveNode { name } => write_node(name),
        ExternalChange::SetCheck(check) => {
            write_check(&check.node, &check.check.id)?;
            match check.service_id.as_str() {
                "" => write_node(&check.node),
                id => write_listed(&check.node, id),
            }
        }
        ExternalChange::RemoveCheck { node, id } => write_check(node, id),
    }
}

fn require_service(options: &Options, name: &str, verb: Verb) -> Result<(), HttpError> {
    options.require(Ask::Service { namespace: split(name).0, name, verb })
}

/// Checks whether the caller may read the record.
pub(in crate::http) fn authorize_read(options: &Options, catalog: &Catalog, id: &ExternalId) -> Result<(), HttpError> {
    let service = |node: &str, id: &str| {
        let mut existing = catalog.instances_of_alloc(external_instance_id(node, id)).iter();
        existing.try_for_each(|existing| require_service(options, &existing.service, Verb::Read))
    };
    let (ExternalId::Node { name: node } | ExternalId::Service { node, .. } | ExternalId::Check { node, .. }) = id;
    options.require(Ask::Thing { kind: Kind::Node, name: node, verb: Verb::Read })?;
    match id {
        ExternalId::Node { .. } => Ok(()),
        ExternalId::Service { node, id } => service(node, id),
        ExternalId::Check { node, id } => {
            catalog.external_check(node, id).map_or(Ok(()), |check| service(node, &check.service_id))
        }
    }
}

/// What a transaction has found or written, as its result.
pub(in crate::http) fn shown(catalog: &Catalog, record: &ExternalRecord) -> Value {
    match record {
        ExternalRecord::Node(node) => json!({ "Node": Host::ExternalNode(node).to_node() }),
        ExternalRecord::Service { service, modified_at_index } => {
            let instance = service.instance(Health::Passing, *modified_at_index);
            json!({ "Service": Registration::from_external(catalog, service, &instance).to_service() })
        }
        ExternalRecord::Check { check, service } => {
            let instance = service.as_ref().map(|service| service.instance(Health::Passing, check.modified_at_index));
            let service = instance.as_ref().map(|instance| (instance, check.service_id.clone()));
            json!({ "Check": Check::external(check, service).to_health_check() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_util::read_body;
    use model::CatalogImage;

    #[test]
    fn service_address_defaults_to_node_address() {
        let node_at =
            |address: &str| NodeBody { node: "legacy".to_owned(), address: address.to_owned(), ..NodeBody::default() };
        let body = br#"{"Service": "db", "Port": 5432, "Weights": {"Passing": 0, "Warning": 0}, "CreateIndex": 0}"#;
        let read = |address: &str| ServiceBody { address: address.to_owned(), ..read_body(body).expect("a service") };
        for (node, own, expect) in [
            ("192.0.2.1", "", Some("192.0.2.1")),
            ("db.example", "192.0.2.2", Some("192.0.2.2")),
            ("db.example", "", None),
            ("192.0.2.1", "fd00::1", Some("fd00::1")),
        ] {
            let found = read(own).change(&Catalog::default(), &node_at(node)).ok();
            let found = found.map(|change| match change {
                ExternalChange::Register(found) => {
                    (found.address.to_string(), found.weights, found.catalog_entry.expect("is listed").id)
                }
                other => panic!("{other:?}"),
            });
            assert_eq!(
                found,
                expect.map(|expect| (expect.to_owned(), Weights::default(), "db".to_owned())),
                "{node} {own}"
            );
        }
    }

    #[test]
    fn warning_weight_is_kept() {
        for (feature_level, (passing, warning), expect) in [
            (features::NODE_CHECKS, (10, 2), (10, 2)),
            (features::NODE_CHECKS, (10, 0), (10, 0)),
            (features::NODE_CHECKS, (0, 0), (1, 1)),
            (features::NODE_CHECKS - 1, (10, 2), (10, 10)),
        ] {
            let catalog = Catalog::from_image(CatalogImage { feature_level, ..CatalogImage::default() });
            let read = WeightsBody { passing, warning }.read(&catalog);
            assert_eq!((read.passing, read.warning), expect, "{passing} {warning} {feature_level}");
        }
    }

    #[test]
    fn check_keeps_definition_and_status() {
        let read = |message: &str| read_body::<CheckBody>(message.as_bytes()).expect("a check").change("legacy");
        let message =
            r#"{"Name": "up", "status": "passing", "Definition": {"http": "http://db.example", "interval": "30s"}}"#;
        let Ok(ExternalChange::SetCheck(check)) = read(message) else { panic!("no check") };
        assert_eq!(
            (check.check.id.as_str(), check.check.health, check.service_id.as_str()),
            ("up", Health::Passing, "")
        );
        assert_eq!(check.definition, r#"{"http":"http://db.example","interval":"30s"}"#);
        let Ok(ExternalChange::SetCheck(check)) = read(r#"{"CheckID": "a"}"#) else { panic!("no check") };
        assert_eq!((check.check.name.as_str(), check.check.health), ("a", Health::Critical));
        for (message, word) in [
            (r#"{"Name": "up", "Status": "well"}"#, "`well`"),
            (r#"{"Name": "up", "Node": "other"}"#, "`other`"),
            (r#"{"Name": "up", "Definition": []}"#, "Definition"),
        ] {
            assert!(read(message).is_err_and(|error| error.text().contains(word)), "{message}");
        }
    }
}
