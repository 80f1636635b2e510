//! Warns where a job will be more or less reachable than its file suggests.

use catalog::Catalog;
use model::{Balancing, Job, Node, TaskGroup};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Warns of the job's kernel ports and static ports that the firewall of a node closes to all clients outside the cluster.
pub(super) fn firewall_warnings(catalog: &Catalog, job: &Job) -> Vec<String> {
    let reachable = || catalog.nodes().iter().map(AsRef::as_ref).filter(|node| node.status.is_reachable());
    let mut closing: BTreeMap<(u16, &str), BTreeSet<&str>> = BTreeMap::new();

    // Every node opens a kernel port, unless the tag names one node's address.
    let tags = job.groups.iter().flat_map(TaskGroup::all_services).flat_map(|service| &service.tags);
    for route in tags.filter_map(|tag| route_tags::edge::parse(tag)?.ok()) {
        let port = route.port.port;
        let protocol = route.port.proto.as_str();
        let only = route.address.filter(|address| catalog.nodes().iter().any(|node| node.address == *address));
        let opening = reachable().filter(|node| only.is_none_or(|only| node.address == only));
        for node in opening.filter(|node| node.firewall_closes(protocol, port)) {
            closing.entry((port, protocol)).or_default().insert(&node.name);
        }
    }

    // A static port opens only where the job runs.
    let may_run = |node: &&Node| job.groups.iter().any(|group| scheduler::may_run(job, group, node));
    for port in job.mapped_static_ports() {
        for node in reachable().filter(|node| node.firewall_closes("tcp", port)).filter(may_run) {
            closing.entry((port, "tcp")).or_default().insert(&node.name);
        }
    }

    let mut warnings = host_network_warnings(catalog, job);
    for ((port, protocol), names) in closing {
        let Some(name) = names.first() else { continue };
        let others = match names.len() - 1 {
            0 => String::new(),
            more => format!(" and of {more} more"),
        };
        warnings.push(format!(
            "The firewall of node {name}{others} closes port {port}/{protocol} to clients outside the cluster. Open it there \
             if they need it; `meshctl route ports -node {name}` shows whom each port admits"
        ));
    }
    warnings
}

/// Services that share a port lead to the same program.
pub(super) fn guard_warnings(job: &Job) -> Vec<String> {
    let mut by_port: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for group in &job.groups {
        for service in group.all_services() {
            by_port.entry((&group.name, &service.port_label)).or_default().extend_from_slice(&service.tags);
        }
    }
    let warning =
        |((group, _), tags): ((_, _), Vec<_>)| Some(format!("Group `{group}`: {}", slots::guard_bypass(&tags)?));
    by_port.into_iter().filter_map(warning).collect()
}

/// A kernel port's clients pass the firewall a second time at a task in the node's network.
fn host_network_warnings(catalog: &Catalog, job: &Job) -> Vec<String> {
    let mut warnings = Vec::new();
    for group in &job.groups {
        for service in group.all_services().filter(|service| !group.serves_in_overlay(service)) {
            let Some(route) = service.tags.iter().find_map(|tag| route_tags::edge::parse(tag)?.ok()) else { continue };
            let Some(port) = group.ports().iter().find(|port| Some(&port.label) == service.port_label.as_ref()) else {
                continue;
            };
            let protocol = route.port.proto.as_str();
            let closes_it = |node: &&Arc<Node>| {
                let number = port.static_port.unwrap_or(*node.inventory.ports.dynamic.start());
                node.status.is_reachable()
                    && node.firewall_closes(protocol, number)
                    && scheduler::may_run(job, group, node)
            };
            let Some(node) = catalog.nodes().iter().find(closes_it) else { continue };
            let closed =
                port.static_port.map_or("its dynamic ports".to_owned(), |port| format!("port {port}/{protocol}"));
            warnings.push(format!(
                "The firewall of node {} closes {closed}, where service `{}` listens in the node's network. Open that too, or \
                 port {} serves no client outside the cluster from there",
                node.name, service.name, route.port.port
            ));
        }
    }
    warnings
}

/// Warns of services' meta keys that would be valid settings in another spelling, such as `mesh_allow`. They are no error,
/// because a job from Nomad may have them for its own use.
pub(super) fn misspelled_settings(job: &Job) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in job.groups.iter().flat_map(TaskGroup::all_services) {
        for (key, value) in &service.meta {
            let lowercase = key.to_lowercase();
            let Some(("mesh", name)) = lowercase.split_once(['.', '_', '-']) else { continue };
            let setting = format!("mesh.{name}");
            if setting != *key && Balancing::parse(&BTreeMap::from([(setting.clone(), value.clone())])).is_ok() {
                let service = &service.name;
                warnings.push(format!("The meta key `{key}` of service `{service}` has no effect; write `{setting}`"));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::{Network, NetworkMode, PortRequest, Service};

    #[test]
    fn a_static_port_is_judged_only_where_the_job_may_run() {
        let mut node = Node { pool: "edge".to_owned(), ..server::state::fixtures::node(1) };
        node.attributes.insert("unique.network.closed_ports.tcp".to_owned(), "1-1000".to_owned());
        let catalog = Catalog::from_image(CatalogImage { nodes: vec![Arc::new(node)], ..CatalogImage::default() });
        let port = PortRequest { label: "http".to_owned(), static_port: Some(80), to: Some(8080), host_network: None };
        let group = TaskGroup { network: Some(Network::of(NetworkMode::Host, vec![port])), ..TaskGroup::named("web") };
        let warnings_in = |pool: &str| {
            let job = Job { node_pool: pool.to_owned(), groups: vec![group.clone()], ..Job::named("web") };
            firewall_warnings(&catalog, &job).len()
        };
        assert_eq!(["edge", "default"].map(warnings_in), [1, 0]);
    }

    #[test]
    fn a_kernel_port_is_judged_again_at_a_task_in_the_nodes_network() {
        let mut node = server::state::fixtures::node(1);
        node.attributes.insert("unique.network.closed_ports.tcp".to_owned(), "7601-65535".to_owned());
        let catalog = Catalog::from_image(CatalogImage { nodes: vec![Arc::new(node)], ..CatalogImage::default() });
        let warnings_in = |mode| {
            let port = PortRequest { label: "http".to_owned(), static_port: None, to: None, host_network: None };
            let tags = vec!["urlprefix-:7600 proto=tcp".to_owned()];
            let services = vec![Service { tags, ..Service::named("web", Some("http")) }];
            let group = TaskGroup { network: Some(Network::of(mode, vec![port])), services, ..TaskGroup::named("web") };
            firewall_warnings(&catalog, &Job { groups: vec![group], ..Job::named("web") }).concat()
        };
        assert!(warnings_in(NetworkMode::Host).contains("closes its dynamic ports"));
        assert_eq!(warnings_in(NetworkMode::Bridge), "");
    }

    #[test]
    fn a_setting_in_another_spelling_is_named() {
        let warnings_of = |key: &str| {
            let meta = BTreeMap::from([(key.to_owned(), "10.0.0.0/8".to_owned())]);
            let services = vec![Service { meta, ..Service::named("db", None) }];
            let groups = vec![TaskGroup { services, ..TaskGroup::named("db") }];
            misspelled_settings(&Job { groups, ..Job::named("db") }).concat()
        };
        for key in ["Mesh.Allow", "mesh_allow", "MESH-ALLOW"] {
            assert_eq!(
                warnings_of(key),
                format!("The meta key `{key}` of service `db` has no effect; write `mesh.allow`")
            );
        }
        assert_eq!(["mesh.allow", "mesh_team", "allow"].map(warnings_of), ["", "", ""]);
    }
}
