//! External nodes with their services and checks, which Consul's clients write into the catalog for machines without an
//! agent: conversion of requests, and their authorization. Everything else in the catalog is registered by allocations
//! and agents.

use super::view::{Host, Registration, external_check};
use crate::request::params::QueryOptions;
use crate::response::HttpError;
use acl::{Kind, Permission, Verb};
use catalog::Catalog;
use consul_api::{
    CatalogCheckRequest, CatalogNodeRequest, CatalogServiceRequest, ServiceAddress, TxnResult, VIRTUAL_ADDRESS,
    parse_status,
};
use model::namespace::split;
use model::service::external::external_instance_id;
use model::{
    CatalogEntry, ExternalChange, ExternalCheck, ExternalId, ExternalNode, ExternalRecord, ExternalService, Health,
    Index, NodeCheck, TaggedAddress, Weights, validation,
};
use serde_json::Value;
use server::ServerState;
use std::net::IpAddr;

/// Defaults the datacenter to this server's, and rejects those of other clusters.
pub(super) fn with_datacenter(
    state: &ServerState,
    catalog: &Catalog,
    mut node: CatalogNodeRequest,
) -> Result<CatalogNodeRequest, HttpError> {
    reject_agent_node(catalog, &node.node)?;
    if node.datacenter.is_empty() {
        state.datacenter().clone_into(&mut node.datacenter);
    }
    if !state.regions().own_datacenters(catalog).contains(node.datacenter.as_str()) {
        let message = format!("Datacenter `{}` not found in this cluster; omit it", node.datacenter);
        return Err(HttpError::bad_request(message));
    }
    Ok(node)
}

/// A node's agent would at once overwrite what others register for it.
pub(super) fn reject_agent_node(catalog: &Catalog, node: &str) -> Result<(), HttpError> {
    match catalog.node_named(node) {
        Some(_) => Err(HttpError::bad_request(format!(
            "node {node} has an agent; change its services and checks through that agent's /v1/agent"
        ))),
        None => Ok(()),
    }
}

pub(super) fn set_node(node: CatalogNodeRequest) -> Result<ExternalChange, HttpError> {
    if node.node.is_empty() || node.address.is_empty() {
        return Err(HttpError::bad_request("Must provide node and address"));
    }
    Ok(ExternalChange::SetNode(ExternalNode {
        name: node.node,
        address: node.address,
        datacenter: node.datacenter,
        meta: node.meta,
        tagged_addresses: node.tagged_addresses,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }))
}

/// The service has the node's address unless it has one of its own.
pub(super) fn set_service(
    request: CatalogServiceRequest,
    node: &CatalogNodeRequest,
) -> Result<ExternalChange, HttpError> {
    let id = request.id().to_owned();
    let CatalogServiceRequest { service, tags, meta, address, port, kind, weights, tagged_addresses, .. } = request;
    if !kind.is_empty() {
        return Err(HttpError::not_implemented("Service.Kind is not supported yet; omit it"));
    }
    let address = if address.is_empty() { &node.address } else { &address };
    let invalid =
        |_| HttpError::bad_request(format!("invalid Address `{address}`: an external service needs an IP address"));
    let address: IpAddr = address.parse().map_err(invalid)?;
    let vip_port = validation::requested_vip_port(&meta).map_err(HttpError::bad_request)?.unwrap_or(port);
    // Clients send back what they have read, including the virtual address.
    let tagged = tagged_addresses.into_iter().filter(|(name, _)| name != VIRTUAL_ADDRESS);
    let tagged = tagged.map(|(name, ServiceAddress { address, port })| (name, TaggedAddress { address, port }));
    Ok(ExternalChange::Register(ExternalService {
        service,
        address,
        port,
        vip_port,
        tags,
        weights: with_default_weights(weights),
        datacenter: node.datacenter.clone(),
        catalog_entry: Some(CatalogEntry { node: node.node.clone(), id, meta, tagged_addresses: tagged.collect() }),
    }))
}

/// Clients send zeros if no weights are set.
fn with_default_weights(consul_api::Weights { passing, warning }: consul_api::Weights) -> Weights {
    let is_set = passing > 0 || warning > 0;
    Weights { passing: passing.max(1), warning: if is_set { warning } else { 1 } }
}

pub(super) fn set_check(request: CatalogCheckRequest, node: &str) -> Result<ExternalChange, HttpError> {
    if !request.node.is_empty() && request.node != node {
        let message = format!("invalid Check.Node `{}`: expected `{node}`, the node being registered", request.node);
        return Err(HttpError::bad_request(message));
    }
    let id = request.id().to_owned();
    let CatalogCheckRequest { name, notes, status, mut output, service_id, kind, definition, .. } = request;
    output.truncate(output.floor_char_boundary(validation::CHECK_BYTES_MAX));
    // As in Consul, a check without a status is critical.
    let health = if status.is_empty() { Ok(Health::Critical) } else { parse_status(&status) };
    let health = health.map_err(|error| HttpError::bad_request(error.to_string()))?;
    let definition = match definition {
        Value::Null => String::new(),
        definition @ Value::Object(_) => definition.to_string(),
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

/// Checks whether the caller may make the change. A change to a service or its checks needs write permission for that
/// service, and for the one that it replaces.
pub(super) fn authorize_change(
    options: &QueryOptions,
    catalog: &Catalog,
    change: &ExternalChange,
) -> Result<(), HttpError> {
    let write_node = |name: &str| options.require(Permission::Resource { kind: Kind::Node, name, verb: Verb::Write });
    let write_service = |name: &str| require_service(options, name, Verb::Write);
    let write_instance = |node: &str, id: &str| match catalog.instances_of_alloc(external_instance_id(node, id)).first()
    {
        Some(existing) => write_service(&existing.service),
        // The catalog rejects a check of an unknown service.
        None => Ok(()),
    };
    let write_check =
        |node: &str, id: &str| match catalog.external_check(node, id).map(|existing| existing.service_id.as_str()) {
            Some("") => write_node(node),
            Some(service) => write_instance(node, service),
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
                id => write_instance(&check.node, id),
            }
        }
        ExternalChange::RemoveCheck { node, id } => write_check(node, id),
    }
}

fn require_service(options: &QueryOptions, name: &str, verb: Verb) -> Result<(), HttpError> {
    options.require(Permission::Service { namespace: split(name).0, name, verb })
}

/// Checks whether the caller may read the record.
pub(super) fn authorize_read(options: &QueryOptions, catalog: &Catalog, id: &ExternalId) -> Result<(), HttpError> {
    let service = |node: &str, id: &str| {
        let mut existing = catalog.instances_of_alloc(external_instance_id(node, id)).iter();
        existing.try_for_each(|existing| require_service(options, &existing.service, Verb::Read))
    };
    let (ExternalId::Node { name: node } | ExternalId::Service { node, .. } | ExternalId::Check { node, .. }) = id;
    options.require(Permission::Resource { kind: Kind::Node, name: node, verb: Verb::Read })?;
    match id {
        ExternalId::Node { .. } => Ok(()),
        ExternalId::Service { node, id } => service(node, id),
        ExternalId::Check { node, id } => {
            catalog.external_check(node, id).map_or(Ok(()), |check| service(node, &check.service_id))
        }
    }
}

/// The result of an operation that has read or written the record.
pub(super) fn txn_result(catalog: &Catalog, record: &ExternalRecord) -> TxnResult {
    match record {
        ExternalRecord::Node(node) => TxnResult::Node(Host::ExternalNode(node).to_node()),
        ExternalRecord::Service { service, modified_at_index } => {
            let instance = service.instance(Health::Passing, *modified_at_index);
            TxnResult::Service(Registration::from_external(catalog, service, &instance).to_service())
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
            ("db.example", "", None),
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
            (r#"{"Name": "up", "Node": "other"}"#, "`other`"),
            (r#"{"Name": "up", "Definition": []}"#, "Definition"),
        ] {
            assert!(read(body).is_err_and(|error| error.text().contains(word)), "{body}");
        }
    }
}
