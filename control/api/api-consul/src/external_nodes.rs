//! Nodes, services and checks that Consul's clients write into the catalog, mostly for machines without an agent:
//! conversion of requests, and their authorization. Everything else in the catalog is registered by allocations and agents.

use crate::datacenters;
use crate::errors::invalid_duration;
use acl::{Kind, Permission, Verb};
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use api_core::views::instances::{Host, Registration, external_check};
use catalog::Catalog;
use cluster_state::{ExternalChange, ExternalCheck, ExternalId, ExternalRecord};
use consul_api::{
    CatalogCheckRequest, CatalogNodeRequest, CatalogServiceRequest, ServiceAddress, Style, TxnResult, VIRTUAL_ADDRESS,
    parse_status,
};
use model::discovery::external::external_instance_id;
use model::discovery::validation::CHECK_BYTES_MAX;
use model::namespace::split;
use model::node::consul_node::{ID_KEY, LOCALITY_KEY};
use model::service::validation;
use model::{
    CatalogEntry, ExternalNode, ExternalService, Health, Index, NodeCheck, NodeId, TaggedAddress, Verbatim, Weights,
};
use ordered::CollectMap;
use serde_json::{Map, Value};
use server::ServerState;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Defaults the datacenter to this server's, and rejects those of other clusters. A node with an agent keeps what the
/// agent says about it.
pub(crate) fn with_defaults(
    state: &ServerState,
    catalog: &Catalog,
    mut node: CatalogNodeRequest,
) -> Result<CatalogNodeRequest, HttpError> {
    if node.datacenter.is_empty() {
        datacenters::consul_name(catalog, state.datacenter()).clone_into(&mut node.datacenter);
    }
    if !datacenters::is_known(catalog, state.datacenter(), &node.datacenter) {
        return Err(HttpError::bad_request(datacenters::no_path(&node.datacenter).text()));
    }
    if state.compatibility_mode() && !node.id.is_empty() && node.id.parse::<NodeId>().is_err() {
        return Err(HttpError::bad_request(format!("Bad node ID `{}`: expected a UUID; or omit it", node.id)));
    }

    match catalog.nodes().named(&node.node) {
        Some(agent) => Ok(record_beside(agent)),
        None => Ok(node),
    }
}

/// The record that holds what is written to the catalog for a node with an agent. It names the agent, and goes with it.
pub(crate) fn record_beside(agent: &model::Node) -> CatalogNodeRequest {
    CatalogNodeRequest {
        node: agent.name.clone(),
        address: agent.address.to_string(),
        datacenter: agent.consul_datacenter().to_owned(),
        meta: [(ID_KEY.to_owned(), agent.id.to_string())].into(),
        ..CatalogNodeRequest::default()
    }
}

pub(crate) fn has_agent(node: &str) -> HttpError {
    HttpError::bad_request(format!(
        "node {node} has an agent; change its services and checks through that agent's /v1/agent"
    ))
}

pub(crate) fn set_node(node: CatalogNodeRequest) -> Result<ExternalChange, HttpError> {
    let CatalogNodeRequest { id, node: name, address, datacenter, mut meta, tagged_addresses, locality, .. } = node;
    if name.is_empty() {
        return Err(HttpError::bad_request("Must provide node"));
    }

    meta.extend(locality.map(|locality| (LOCALITY_KEY.to_owned(), serde_json::json!(locality).to_string())));
    Ok(ExternalChange::SetNode(ExternalNode {
        id: id.to_ascii_lowercase(),
        name,
        address,
        datacenter,
        meta,
        tagged_addresses,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }))
}

/// The service has the node's address unless it has one of its own.
pub(crate) fn set_service(
    request: CatalogServiceRequest,
    node: &CatalogNodeRequest,
) -> Result<ExternalChange, HttpError> {
    if request.service.is_empty() {
        return Err(HttpError::bad_request("Must provide service name with ID; set Service.Service"));
    }
    if request.address.parse().is_ok_and(|address: IpAddr| address.is_unspecified()) {
        return Err(HttpError::bad_request(format!("Invalid service address `{}`; omit it", request.address)));
    }

    let extras = request.extras().checked(request.port).map_err(|error| HttpError::bad_request(error.to_string()))?;
    let id = request.id().to_owned();
    let port = extras.default_port().unwrap_or(request.port);

    // The instance can be routed only if its address, or else its node's, is an IP address.
    let CatalogServiceRequest { service, tags, meta, address, enable_tag_override, weights, tagged_addresses, .. } =
        request;
    let ip = if address.is_empty() { &node.address } else { &address }.parse::<IpAddr>().ok();
    let verbatim = Verbatim { address, enable_tag_override, overridden_tags: None, extras: extras.encode() };
    let verbatim = Some(Arc::new(verbatim));

    let vip_port = validation::requested_vip_port(&meta).map_err(HttpError::bad_request)?.unwrap_or(port);
    // Clients send back what they have read, including the virtual address.
    let tagged = tagged_addresses.into_iter().filter(|(name, _)| name != VIRTUAL_ADDRESS);
    let tagged_addresses =
        tagged.map(|(name, ServiceAddress { address, port })| (name, TaggedAddress { address, port })).collect_map();
    Ok(ExternalChange::Register(ExternalService {
        service,
        address: ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
        port,
        vip_port,
        tags,
        weights: with_default_weights(weights),
        datacenter: node.datacenter.clone(),
        catalog_entry: Some(CatalogEntry { node: node.node.clone(), id, meta, tagged_addresses, verbatim }),
    }))
}

/// Clients send zeros if no weights are set.
fn with_default_weights(consul_api::Weights { passing, warning }: consul_api::Weights) -> Weights {
    let is_set = passing > 0 || warning > 0;
    Weights { passing: passing.max(1), warning: if is_set { warning } else { 1 } }
}

pub(crate) fn set_check(request: CatalogCheckRequest, node: &str) -> Result<ExternalChange, HttpError> {
    if !request.node.is_empty() && request.node != node {
        let message = format!("check node {:?} does not match node {node:?}; omit Check.Node", request.node);
        return Err(HttpError::bad_request(message));
    }

    let id = request.id().to_owned();
    let CatalogCheckRequest { name, notes, status, mut output, service_id, kind, definition, .. } = request;
    output.truncate(output.floor_char_boundary(CHECK_BYTES_MAX));
    // As in Consul, a check without a status is critical.
    let health = if status.is_empty() { Ok(Health::Critical) } else { parse_status(&status) };
    let health = health.map_err(|error| HttpError::bad_request(error.to_string()))?;

    let (kind, definition) = match definition {
        Value::Null => (kind, String::new()),
        Value::Object(fields) => {
            (if kind.is_empty() { kind_of(&fields).to_owned() } else { kind }, Value::Object(fields).to_string())
        }
        _ => return Err(HttpError::bad_request("invalid Check.Definition: expected an object")),
    };
    let name = if name.is_empty() { id.clone() } else { name };
    Ok(ExternalChange::SetCheck(ExternalCheck {
        node: node.to_owned(),
        service_id,
        check: NodeCheck { id, name, kind, notes, health, output },
        definition,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }))
}

/// The type of a check that names none, from what it probes.
fn kind_of(definition: &Map<String, Value>) -> &'static str {
    let is_set = |kind: &&str| {
        let is_text = |value: &Value| value.as_str().is_some_and(|text| !text.is_empty());
        definition.iter().any(|(name, value)| name.eq_ignore_ascii_case(kind) && is_text(value))
    };
    ["http", "tcp", "udp", "grpc", "h2ping"].into_iter().find(is_set).unwrap_or_default()
}

/// Rejects durations that Consul's clients could not decode when they read the check back.
pub(crate) fn check_durations(check: &CatalogCheckRequest) -> Result<(), HttpError> {
    let is_duration = |name: &str| {
        ["Interval", "Timeout", "DeregisterCriticalServiceAfter"].iter().any(|known| known.eq_ignore_ascii_case(name))
    };
    let fields = check.definition.as_object().into_iter().flatten().filter(|(name, _)| is_duration(name));
    let mut texts = fields.filter_map(|(_, value)| value.as_str());
    match texts.find(|text| !text.is_empty() && http_util::parse_duration(text).is_none()) {
        Some(text) => Err(HttpError::bad_request(format!("Request decode failed: {}", invalid_duration(text)))),
        None => Ok(()),
    }
}

/// The service that is registered under this id at the node, through its agent or through the catalog.
fn registered_service<'a>(catalog: &'a Catalog, node: &str, id: &str) -> Option<&'a str> {
    let of_agent = catalog.nodes().named(node).and_then(|node| catalog.registrations().node_service_by_id(node.id, id));
    let external =
        || Some(catalog.services().instances_of_alloc(external_instance_id(node, id)).first()?.service.as_str());
    of_agent.map(|service| service.service.as_str()).or_else(external)
}

/// Checks whether the caller may make the change. A change to a service or its checks needs write permission for that
/// service, and for the one that it replaces.
pub(crate) fn authorize_change(
    options: &QueryOptions,
    catalog: &Catalog,
    change: &ExternalChange,
) -> Result<(), HttpError> {
    match change {
        ExternalChange::Register(external) => {
            if let Some(entry) = &external.catalog_entry {
                require_instance(options, catalog, &entry.node, &entry.id, Verb::Write)?;
                // A proxy also needs the permission for the service that it stands in front of.
                if let Some(verbatim) = &entry.verbatim
                    && let Some(proxied) = consul_api::ServiceExtras::decode(&verbatim.extras).proxied_service()
                {
                    require_service(options, &proxied, Verb::Write)?;
                }
            }
            require_service(options, &external.service, Verb::Write)
        }
        ExternalChange::Deregister { id } => {
            for existing in catalog.services().instances_of_alloc(*id) {
                require_service(options, &existing.service, Verb::Write)?;
            }
            Ok(())
        }
        ExternalChange::SetNode(ExternalNode { name, .. }) | ExternalChange::RemoveNode { name } => {
            require_node(options, name, Verb::Write)
        }
        ExternalChange::SetCheck(check) => {
            // The check that it replaces may have another owner.
            if let Some(existing) = catalog.registrations().external_check(&check.node, &check.check.id) {
                require_check_owner(options, catalog, &check.node, &existing.service_id)?;
            }
            require_check_owner(options, catalog, &check.node, &check.service_id)
        }
        ExternalChange::RemoveCheck { node, id } => match catalog.registrations().external_check(node, id) {
            Some(existing) => require_check_owner(options, catalog, node, &existing.service_id),
            None => Ok(()),
        },
    }
}

/// Requires write permission for a check's service, or for its node if it has no service.
fn require_check_owner(
    options: &QueryOptions,
    catalog: &Catalog,
    node: &str,
    service_id: &str,
) -> Result<(), HttpError> {
    match service_id {
        "" => require_node(options, node, Verb::Write),
        // An unknown service passes here, but the catalog rejects a check of one.
        id => require_instance(options, catalog, node, id, Verb::Write),
    }
}

/// Requires the permission for the service that is registered under `id`, if there is one.
fn require_instance(
    options: &QueryOptions,
    catalog: &Catalog,
    node: &str,
    id: &str,
    verb: Verb,
) -> Result<(), HttpError> {
    let Some(name) = registered_service(catalog, node, id) else { return Ok(()) };
    require_service(options, name, verb)
}

fn require_node(options: &QueryOptions, name: &str, verb: Verb) -> Result<(), HttpError> {
    options.require(Permission::Resource { kind: Kind::Node, name, verb })
}

fn require_service(options: &QueryOptions, name: &str, verb: Verb) -> Result<(), HttpError> {
    options.require(Permission::Service { namespace: split(name).0, name, verb })
}

/// Checks whether the caller may read the record.
pub(crate) fn authorize_read(options: &QueryOptions, catalog: &Catalog, id: &ExternalId) -> Result<(), HttpError> {
    // Every record needs the permission for its node. A service, and a check of one, also need that for the service.
    let (ExternalId::Node { name: node } | ExternalId::Service { node, .. } | ExternalId::Check { node, .. }) = id;
    require_node(options, node, Verb::Read)?;
    match id {
        ExternalId::Node { .. } => Ok(()),
        ExternalId::Service { node, id } => require_instance(options, catalog, node, id, Verb::Read),
        ExternalId::Check { node, id } => {
            // The check may be registered through the node's agent, or through the catalog.
            if let Some(agent) = catalog.nodes().named(node) {
                for owner in catalog.registrations().node_services(agent.id) {
                    if owner.checks.iter().any(|check| check.id == *id) {
                        require_service(options, &owner.service, Verb::Read)?;
                    }
                }
            }
            let Some(check) = catalog.registrations().external_check(node, id) else { return Ok(()) };
            require_instance(options, catalog, node, &check.service_id, Verb::Read)
        }
    }
}

/// The result of an operation that has read or written the record.
pub(crate) fn txn_result(catalog: &Catalog, record: &ExternalRecord, style: Style) -> TxnResult {
    match record {
        ExternalRecord::Node(node) => {
            let host = catalog.nodes().named(&node.name).map_or(Host::ExternalNode(node), |node| Host::Node(node));
            TxnResult::Node(host.to_node(style))
        }
        ExternalRecord::Service { service, modified_at_index } => {
            let instance = catalog.external_instance(service, Health::Passing, *modified_at_index);
            TxnResult::Service(Box::new(Registration::from_external(catalog, service, &instance).to_service(style)))
        }
        ExternalRecord::Check { check, service: None } => TxnResult::Check(external_check(check)),
        ExternalRecord::Check { check, service: Some(service) } => {
            TxnResult::Check(external_check(check).for_service(&check.service_id, &service.service, &service.tags))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_util::read_body;

    #[test]
    fn service_address_defaults_to_node_address() {
        let node_at = |address: &str| CatalogNodeRequest {
            node: "legacy".to_owned(),
            address: address.to_owned(),
            ..CatalogNodeRequest::default()
        };
        let body = br#"{"Service": "db", "Port": 5432, "Weights": {"Passing": 0, "Warning": 0}, "CreateIndex": 0}"#;
        let read = |address: &str| CatalogServiceRequest {
            address: address.to_owned(),
            ..read_body(body).expect("a service")
        };
        for (node, own, expect) in [
            ("192.0.2.1", "", Some("192.0.2.1")),
            ("db.example", "192.0.2.2", Some("192.0.2.2")),
            ("db.example", "", Some("0.0.0.0")),
            ("192.0.2.1", "0.0.0.0", None),
            ("192.0.2.1", "fd00::1", Some("fd00::1")),
        ] {
            let found = set_service(read(own), &node_at(node)).ok();
            let found = found.map(|change| match change {
                ExternalChange::Register(found) => {
                    (found.address.to_string(), found.weights, found.catalog_entry.expect("a catalog entry").id)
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
        for ((passing, warning), expect) in [((10, 2), (10, 2)), ((10, 0), (10, 0)), ((0, 0), (1, 1))] {
            let weights = with_default_weights(consul_api::Weights { passing, warning });
            assert_eq!((weights.passing, weights.warning), expect, "{passing} {warning}");
        }
    }

    #[test]
    fn check_keeps_definition_and_status() {
        let read = |body: &str| set_check(read_body(body.as_bytes()).expect("a check"), "legacy");
        let body =
            r#"{"Name": "up", "status": "passing", "Definition": {"http": "http://db.example", "interval": "30s"}}"#;
        let Ok(ExternalChange::SetCheck(check)) = read(body) else { panic!("no check") };
        assert_eq!(
            (check.check.id.as_str(), check.check.health, check.service_id.as_str()),
            ("up", Health::Passing, "")
        );
        assert_eq!(check.definition, r#"{"http":"http://db.example","interval":"30s"}"#);
        let Ok(ExternalChange::SetCheck(check)) = read(r#"{"CheckID": "a"}"#) else { panic!("no check") };
        assert_eq!((check.check.name.as_str(), check.check.health), ("a", Health::Critical));
        for (body, word) in [
            (r#"{"Name": "up", "Status": "well"}"#, "`well`"),
            (r#"{"Name": "up", "Node": "other"}"#, "\"other\""),
            (r#"{"Name": "up", "Definition": []}"#, "Definition"),
        ] {
            assert!(read(body).is_err_and(|error| error.text().contains(word)), "{body}");
        }
    }
}
