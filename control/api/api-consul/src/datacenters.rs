//! The cluster's datacenters as Consul's clients know them. A node may have another one there than in Nomad's API;
//! requests may use either name.

use api_core::response::HttpError;
use catalog::Catalog;
use std::collections::BTreeSet;

/// Consul's name for the datacenter that Nomad's API calls `datacenter`.
pub(crate) fn consul_name<'a>(catalog: &'a Catalog, datacenter: &'a str) -> &'a str {
    catalog
        .nodes()
        .iter()
        .find(|node| node.datacenter == datacenter)
        .map_or(datacenter, |node| node.consul_datacenter())
}

/// Those of the nodes, and `of_servers`.
pub(crate) fn all<'a>(catalog: &'a Catalog, of_servers: &'a str) -> BTreeSet<&'a str> {
    catalog.nodes().iter().map(|node| node.consul_datacenter()).chain([consul_name(catalog, of_servers)]).collect()
}

pub fn is_known(catalog: &Catalog, of_servers: &str, wanted: &str) -> bool {
    wanted == of_servers
        || catalog.nodes().iter().any(|node| node.datacenter == wanted || node.consul_datacenter() == wanted)
}

/// Rejects unknown datacenters, so that a typo does not look like a service without instances.
pub(crate) fn check(catalog: &Catalog, of_servers: &str, wanted: Option<&str>) -> Result<(), HttpError> {
    wanted.filter(|wanted| !is_known(catalog, of_servers, wanted)).map_or(Ok(()), |wanted| Err(no_path(wanted)))
}

pub fn no_path(datacenter: &str) -> HttpError {
    HttpError::internal(format!("No path to datacenter `{datacenter}`; /v1/catalog/datacenters lists the known ones"))
}
