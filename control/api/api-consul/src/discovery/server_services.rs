//! The services `consul` and `nomad`, whose instances are the servers.

use crate::datacenters;
use api_core::views::instances::{Host, Registration};
use catalog::Catalog;
use cluster_state::{ServerRecord, Table};
use model::discovery::builtin::{CONSUL, NOMAD};
use model::{Instance, Node};
use ordered::CollectMap;
use std::collections::BTreeMap;

/// The built-in service that a name means, in any case.
pub(super) fn named(name: &str) -> Option<&'static str> {
    [CONSUL, NOMAD].into_iter().find(|builtin| builtin.eq_ignore_ascii_case(name))
}

/// Empty unless the name is that of a built-in service, and no registered service has it.
pub(super) fn registrations<'a>(catalog: &'a Catalog, name: &str, of_servers: &'a str) -> Vec<Registration<'a>> {
    let is_free =
        |name: &&str| catalog.services().instances_of(catalog.services().registered_name(name)).next().is_none();
    let Some(name) = named(name).filter(is_free) else { return Vec::new() };

    let datacenter = datacenters::consul_name(catalog, of_servers);
    let index = catalog.table_index(Table::Servers);
    let instances = catalog.routed_servers().instances(name, datacenter, index);
    let versions = [("version", model::CONSUL_VERSION), ("raft_version", "3")].into_iter().filter(|_| name == CONSUL);
    let meta: BTreeMap<_, _> = versions.map(|(key, value)| (key.to_owned(), value.to_owned())).collect_map();
    let registration = |(server, instance)| {
        let instance = Instance { meta: meta.clone(), ..instance };
        let host = node_of(catalog, server).map_or(Host::Server { server, datacenter, index }, Host::Node);
        Registration::of_server(catalog, instance, host)
    };
    catalog.cluster().servers().zip(instances).map(registration).collect()
}

/// The node on the server's machine.
fn node_of<'a>(catalog: &'a Catalog, server: &ServerRecord) -> Option<&'a Node> {
    let at_its_address = || catalog.nodes().iter_named().find(|node| node.address == server.rpc_address.ip());
    catalog.nodes().named(&server.name).or_else(at_its_address).map(AsRef::as_ref)
}
