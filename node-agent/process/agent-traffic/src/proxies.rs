//! Turns what the ingress and the mesh proxy have counted into observations. Both reset their counts when they are
//! taken, so a restart of either makes no spike.

use super::directory::Directory;
use super::observation::{Connections, Observation};
use super::workloads::Callers;
use bpf_loader::KernelCaller;
use model::{NodeId, RoutingSnapshot};
use std::net::SocketAddr;
use traffic::{Caller, Counters, FlowKey, NO_SERVICE, Source, Stats, Transport};

pub fn observe(
    of_ingress: Vec<ingress::TrafficEntry>,
    of_mesh: Vec<connect::TrafficEntry>,
    routing: &RoutingSnapshot,
    local: &Callers,
    node: NodeId,
) -> Vec<Observation> {
    let instances = of_ingress.iter().map(|entry| entry.instance).chain(of_mesh.iter().map(|entry| entry.instance));
    let clients = of_ingress.iter().filter_map(|entry| match entry.caller {
        ingress::Caller::Allocation(address) => Some(address),
        _ => None,
    });
    let directory = Directory::new(routing, instances.flatten().map(|instance| instance.ip()).chain(clients));
    let of_ingress = of_ingress.into_iter().map(|entry| from_ingress(entry, &directory, local, node));
    of_ingress.chain(of_mesh.into_iter().filter_map(|entry| from_mesh(entry, &directory, node))).collect()
}

fn from_ingress(entry: ingress::TrafficEntry, directory: &Directory<'_>, local: &Callers, node: NodeId) -> Observation {
    let caller = match entry.caller {
        ingress::Caller::Allocation(address) => {
            local.get(&KernelCaller::Address(address)).cloned().or_else(|| directory.caller_at(address))
        }
        _ => None,
    };
    let instance = entry.instance.and_then(|address| directory.instance_of(&entry.service, address));
    let is_redirected = entry.is_via_mesh && was_carried(&entry.stats);
    let direct = entry.instance.filter(|_| !entry.is_via_mesh && was_carried(&entry.stats));
    let key = FlowKey {
        source: Source::Ingress,
        caller: caller.unwrap_or(Caller::Ingress),
        service: if entry.service.is_empty() { NO_SERVICE.into() } else { entry.service.into() },
        route: (!entry.route.is_empty()).then(|| entry.route.into()),
        instance: instance.map(|instance| instance.alloc_id),
        transport: direct.map_or(Transport::Unknown, |address| unencrypted(address, directory, node)),
        region: entry.instance.and_then(|address| directory.region_at(address.ip())).map(Into::into),
    };
    let Counters { connections, connections_failed: failed, .. } = entry.stats.counters;
    let connections = Connections { established: connections.saturating_sub(failed), failed, ..Connections::default() };
    Observation { key, stats: entry.stats, connections, is_redirected }
}

/// `None` for a port that is no service's.
fn from_mesh(entry: connect::TrafficEntry, directory: &Directory<'_>, node: NodeId) -> Option<Observation> {
    if entry.destination.is_empty() {
        return None;
    }
    let connect::TrafficCounts { established, failed, no_instance, denied, resets, connect_us, bytes_in, bytes_out } =
        entry.counts;
    let connections = Connections { established, failed, no_instance, denied, timed: established, connect_us };
    let mut stats = Stats::from(Counters { resets, bytes_in, bytes_out, ..connections.counters() });
    stats.add(&entry.http);
    let transport = match (entry.transport, entry.instance) {
        _ if bytes_in + bytes_out == 0 && !was_carried(&stats) => Transport::Unknown,
        // The HTTP engine cannot tell a tunnel from a stream within its own process.
        (_, Some(address)) if unencrypted(address, directory, node) == Transport::SameNode => Transport::SameNode,
        (other, _) => other,
    };
    let instance = entry.instance.and_then(|address| directory.instance_of(&entry.destination, address));
    let key = FlowKey::new(Source::Mesh, Caller::of_identity(&entry.source), entry.destination);
    let region = (!entry.region.is_empty()).then(|| entry.region.into());
    let key = FlowKey { instance: instance.map(|instance| instance.alloc_id), transport, region, ..key };
    Some(Observation { connections, ..Observation::new(key, stats) })
}

/// Whether anything reached the instance. Bytes alone do not tell, because a proxy's own 502 has a body.
fn was_carried(Stats { counters, .. }: &Stats) -> bool {
    counters.calls() == 0 || counters.calls() > counters.unavailable + counters.connections_failed
}

/// The address of an instance that has just left the routing still tells its node.
fn unencrypted(address: SocketAddr, directory: &Directory<'_>, node: NodeId) -> Transport {
    let found = directory.instances_at(address).next();
    let its_node = found.map_or_else(|| directory.node_at(address.ip()), Directory::node_of);
    if address.ip().is_loopback() || its_node == Some(node) { Transport::SameNode } else { Transport::Plain }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{API, DB, WEB, alloc_id, here, routing};
    use model::MappedIpv6Prefix;

    #[test]
    fn the_ingress_is_the_caller_unless_an_allocation_is() {
        let prefix = MappedIpv6Prefix::from_bytes([0xfd; 12]);
        let mapped = (prefix.map_ip(API.ip()).unwrap(), API.port()).into();
        let entry = |service: &str, instance, caller| ingress::TrafficEntry {
            unrouted: Default::default(),
            route: service.to_owned(),
            service: service.to_owned(),
            instance,
            caller,
            is_via_mesh: false,
            stats: Counters { requests: 1, ..Counters::default() }.into(),
        };
        let entries = vec![
            entry("api", Some(API), ingress::Caller::Outside),
            entry("api", Some(mapped), ingress::Caller::Allocation(WEB.ip())),
            entry("", None, ingress::Caller::Allocation([10, 64, 0, 99].into())),
        ];
        let routing = RoutingSnapshot { ipv6_prefix: Some(prefix), ..routing() };
        let observed = observe(entries, Vec::new(), &routing, &Callers::new(), here());
        let keys: Vec<_> =
            observed.iter().map(|one| (one.key.caller.clone(), &*one.key.service, one.key.instance)).collect();
        let api = Some(alloc_id(API));
        assert_eq!(
            keys,
            [
                (Caller::Ingress, "api", api),
                (Caller::Service("web".into()), "api", api),
                (Caller::Ingress, NO_SERVICE, None)
            ]
        );
    }

    #[test]
    fn the_ingress_is_plain_only_on_its_own_connections_to_other_nodes() {
        let transport = |instance, is_via_mesh, unavailable| {
            let route = "/".to_owned();
            let service = "web".to_owned();
            let caller = ingress::Caller::Outside;
            let stats = Counters { requests: 1, unavailable, bytes_out: 9, ..Counters::default() }.into();
            let entry = ingress::TrafficEntry {
                unrouted: Default::default(),
                route,
                service,
                instance: Some(instance),
                caller,
                is_via_mesh,
                stats,
            };
            observe(vec![entry], Vec::new(), &routing(), &Callers::new(), here())[0].key.transport
        };
        assert_eq!([transport(WEB, false, 0), transport(API, false, 0)], [Transport::Plain, Transport::SameNode]);
        assert_eq!([transport(WEB, true, 0), transport(WEB, false, 1)], [Transport::Unknown; 2]);
    }

    #[test]
    fn what_the_mesh_proxy_carries_within_this_node_is_not_marked_as_mtls() {
        let transport = |destination: &str, instance| {
            let counts = connect::TrafficCounts { established: 1, ..Default::default() };
            let destination = destination.to_owned();
            let instance = Some(instance);
            let transport = Transport::Mtls;
            let entry = connect::TrafficEntry { destination, instance, transport, counts, ..Default::default() };
            observe(Vec::new(), vec![entry], &routing(), &Callers::new(), here())[0].key.transport
        };
        assert_eq!([transport("api", API), transport("web", WEB)], [Transport::SameNode, Transport::Mtls]);
    }

    #[test]
    fn denied_mesh_connections_are_errors_of_their_instance() {
        let counts = connect::TrafficCounts { established: 3, denied: 2, bytes_out: 9, ..Default::default() };
        let source = "web".to_owned();
        let destination = "db".to_owned();
        let entry = connect::TrafficEntry { source, destination, instance: Some(DB), counts, ..Default::default() };
        let [observed] = &observe(Vec::new(), vec![entry], &routing(), &Callers::new(), here())[..] else { panic!() };
        let counters = observed.stats.counters;
        assert_eq!((counters.calls(), counters.errors(), counters.bytes_out), (5, 2, 9));
        assert_eq!(observed.key.instance, Some(alloc_id(DB)));
    }
}
