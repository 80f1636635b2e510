//! Decides about the established connections of this node's instances: which instances have a policy for them, and how
//! many HTTP connections an overloaded instance has to give up.
//!
//! An instance sheds its excess load. A client that reconnects is sent to an instance by the ring, possibly the same
//! one, so the next rounds correct the remaining imbalance.

use crate::routes::BackendState;
use crate::{Failing, tags};
use model::{
    AllocId, ConnectionPolicy, Instance, InstanceNetwork, NodeId, RoutedNodes, RoutedService, TaskGroup,
    overlay_address,
};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

/// An instance is starved below this part of its share, and overloaded above the next one.
const STARVED: f64 = 0.7;
const OVERLOADED: f64 = 1.5;
/// While another instance is starved, those above this part of their share give up connections.
const COMFORTABLE: f64 = 1.05;
/// A difference counts from this many standard deviations of a random number of requests.
const DEVIATIONS: f64 = 2.5;

/// An instance on this node whose policy is not passive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedInstance {
    pub alloc_id: AllocId,
    pub address: SocketAddrV4,
    pub is_in_host_network: bool,
    pub policy: ConnectionPolicy,
    pub state: BackendState,
    pub weight: u16,
    pub slow_start: Duration,
}

/// An instance that shares its clients with one of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The overlay address of its node.
    pub node: IpAddr,
    pub address: SocketAddrV4,
    pub weight: u16,
}

/// The requests that an instance got in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    pub requests: u64,
    pub weight: u16,
}

/// The service's meta, overridden by the options of its kernel ports' tags.
pub fn policy_of(instance: &Instance) -> ConnectionPolicy {
    policy(&instance.meta, &instance.tags)
}

/// Whether an instance of this group will declare HTTP, as a canary or otherwise.
pub fn declares_http(group: &TaskGroup) -> bool {
    group.all_services().any(|service| {
        let canary_tags = service.canary_tags.as_deref().unwrap_or_default();
        policy(&service.meta, &service.tags).is_http || policy(&service.canary_meta, canary_tags).is_http
    })
}

fn policy(meta: &BTreeMap<String, String>, tags: &[String]) -> ConnectionPolicy {
    tags.iter().fold(ConnectionPolicy::of_meta(meta), |policy, tag| tags::connection_policy(tag, policy))
}

/// The service's instances on this node whose connections need attention.
pub fn managed(service: &RoutedService, node: NodeId) -> Vec<ManagedInstance> {
    let local = service.instances.iter().filter(|instance| instance.node_id == node);
    let managed = local.filter_map(|instance| {
        Some(ManagedInstance {
            alloc_id: instance.alloc_id,
            address: managed_address(instance)?,
            is_in_host_network: instance.network == InstanceNetwork::Host,
            policy: policy_of(instance),
            state: match BackendState::of(instance) {
                // Only a failing check is a reason to ask keep-alive clients to leave. Nothing is reset either way.
                BackendState::Avoided if Failing::of(instance) != Some(Failing::Check) => BackendState::Active,
                state => state,
            },
            weight: instance.weight,
            slow_start: instance.balancing.slow_start,
        })
    });
    managed.collect()
}

/// The instances whose nodes count their connections.
pub fn counted<'a>(service: &'a RoutedService, nodes: &'a RoutedNodes) -> impl Iterator<Item = Peer> + 'a {
    service.instances.iter().filter_map(|instance| peer(instance, nodes))
}

/// The other active instances that the clients of the one at `own` could just as well be sent to. There are none if the
/// service has affinity.
pub fn peers(service: &RoutedService, nodes: &RoutedNodes, own: SocketAddrV4) -> Vec<Peer> {
    let own = service.instances.iter().find(|instance| address_of(instance) == Some(own));
    let Some(own) = own.filter(|own| own.balancing.affinity.is_zero()) else { return Vec::new() };
    let zone = |instance: &Instance| nodes.get(instance.node_id).map(|node| &node.zone);
    let is_alike = |other: &&Arc<Instance>| {
        address_of(other) != address_of(own)
            && BackendState::of(other) == BackendState::Active
            && other.vip_port == own.vip_port
            && route_tags(other).eq(route_tags(own))
            && (own.balancing.zone_spill.is_none() || zone(other) == zone(own))
    };
    service.instances.iter().filter(is_alike).filter_map(|instance| peer(instance, nodes)).collect()
}

/// The fraction of its busy connections that an instance should close now. `None` if the load is balanced well enough.
pub fn fraction_to_close(own: Load, peers: &[Load]) -> Option<f64> {
    // An instance's share is its part of all requests, by weight. Chance alone makes a count of requests deviate from
    // that by about its square root.
    let all = || peers.iter().chain([&own]);
    let requests: f64 = all().map(|load| load.requests as f64).sum();
    let weights: f64 = all().map(|load| f64::from(load.weight)).sum();
    let share = |load: &Load| requests * f64::from(load.weight) / weights.max(1.0);
    let noise = |load: &Load| DEVIATIONS * share(load).sqrt();
    let excess = |load: &Load| load.requests as f64 - share(load);

    // The instance sheds its excess if it is far above its share, or a little above it while a peer is starved.
    let is_starved = |load: &Load| (load.requests as f64) < STARVED * share(load) && -excess(load) > noise(load);
    let is_above = |fraction: f64| own.requests as f64 > fraction * share(&own);
    let is_overloaded = is_above(OVERLOADED) && excess(&own) > noise(&own);
    let must_shed = is_overloaded || (is_above(COMFORTABLE) && peers.iter().any(is_starved));
    (must_shed && !peers.is_empty()).then(|| excess(&own) / own.requests as f64)
}

fn peer(instance: &Instance, nodes: &RoutedNodes) -> Option<Peer> {
    let address = managed_address(instance)?;
    let node = nodes.get(instance.node_id).filter(|node| node.status.is_reachable())?;
    Some(Peer { node: overlay_address(&node.blocks)?, address, weight: instance.weight })
}

fn managed_address(instance: &Instance) -> Option<SocketAddrV4> {
    address_of(instance).filter(|_| !policy_of(instance).is_passive())
}

/// `None` for an instance whose packets no node sees.
fn address_of(instance: &Instance) -> Option<SocketAddrV4> {
    let IpAddr::V4(address) = instance.address else { return None };
    (instance.network != InstanceNetwork::External && instance.port != 0)
        .then_some(SocketAddrV4::new(address, instance.port))
}

fn route_tags(instance: &Instance) -> impl Iterator<Item = &String> {
    instance.tags.iter().filter(|tag| route_tags::tag::Tag::parse(tag).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Balancing, Health, JobId};
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;

    const HTTP: &str = "urlprefix-:80 proto=tcp app_protocol=http";

    fn instance(number: u8, tag: &str) -> Instance {
        Instance {
            job_id: JobId::new("", "web"),
            alloc_id: AllocId::from_random(number.into()),
            node_name: String::new(),
            datacenter: String::new(),
            address: (*address(number).ip()).into(),
            tags: vec![tag.to_owned()],
            ..fixtures::instance()
        }
    }

    fn address(number: u8) -> SocketAddrV4 {
        SocketAddrV4::new(Ipv4Addr::new(10, 64, 0, number), 8080)
    }

    fn service(instances: impl IntoIterator<Item = Instance>) -> RoutedService {
        RoutedService::new("web", Ipv4Addr::new(10, 43, 0, 1), instances)
    }

    fn loads(requests: &[u64]) -> Vec<Load> {
        requests.iter().map(|&requests| Load { requests, weight: 1 }).collect()
    }

    #[test]
    fn only_local_instances_that_declare_something_are_managed() {
        let meta = BTreeMap::from([("mesh.on_critical".to_owned(), "reset".to_owned())]);
        let service = service([
            instance(2, HTTP),
            instance(3, "urlprefix-:80 proto=tcp"),
            instance(4, "urlprefix-/"),
            Instance { meta, ..instance(5, "") },
            Instance { node_id: NodeId::from_random(2), ..instance(6, HTTP) },
        ]);
        let managed = managed(&service, NodeId::from_random(1));
        let found: Vec<_> = managed.iter().map(|instance| (instance.address, instance.policy.is_http)).collect();
        assert_eq!(found, [(address(2), true), (address(5), false)]);
    }

    #[test]
    fn keep_alive_clients_leave_an_avoided_instance_only_for_a_failing_check() {
        for (failing, expected) in [(Failing::Check, BackendState::Avoided), (Failing::Gone, BackendState::Active)] {
            let mut avoided = Instance { health: Health::Critical, ..instance(2, HTTP) };
            failing.mark(&mut avoided);
            assert_eq!(managed(&service([avoided]), NodeId::from_random(1))[0].state, expected);
        }
    }

    #[test]
    fn load_is_compared_with_active_instances_behind_the_same_routes() {
        let nodes = RoutedNodes::from([Arc::new(model::RoutedNode {
            datacenter: String::new(),
            address: Ipv4Addr::new(192, 0, 2, 1).into(),
            blocks: vec!["10.64.0.0/26".parse().unwrap()],
            ..fixtures::routed_node()
        })]);
        let sticky = Balancing { affinity: Duration::from_secs(60), ..Balancing::default() };
        let service = service([
            instance(2, HTTP),
            instance(3, HTTP),
            instance(4, "urlprefix-:81 proto=tcp app_protocol=http"),
            Instance { health: Health::Critical, ..instance(5, HTTP) },
            Instance { draining: true, balancing: sticky, ..instance(6, HTTP) },
        ]);
        let expected = Peer { node: Ipv4Addr::new(10, 64, 0, 1).into(), address: address(3), weight: 1 };
        assert_eq!(peers(&service, &nodes, address(2)), [expected]);
        assert_eq!(peers(&service, &nodes, address(6)), []);
    }

    #[test]
    fn balanced_light_or_weighted_load_moves_nothing() {
        let own = |requests, weight| Load { requests, weight };
        assert_eq!(fraction_to_close(own(1200, 1), &loads(&[900, 900])), None);
        assert_eq!(fraction_to_close(own(4, 1), &loads(&[1, 1])), None, "health checks and a few requests");
        assert_eq!(fraction_to_close(own(3000, 3), &loads(&[1000])), None);
        assert_eq!(fraction_to_close(own(1000, 1), &[]), None);
        assert_eq!(fraction_to_close(own(900, 1), &loads(&[2000, 0])), None, "it is another instance's turn");
        assert_eq!(fraction_to_close(own(1000, 1), &loads(&[0])), Some(0.5));
    }

    /// 28 rounds are less than a minute.
    #[test]
    fn after_scaling_from_two_to_six_each_instance_gets_half_of_its_share() {
        for (connections, seed) in
            [12, 24, 50, 200].into_iter().flat_map(|count| (0..200).map(move |seed| (count, seed)))
        {
            let mut open: [u64; 6] = [connections / 2, connections / 2, 0, 0, 0, 0];
            let mut random: u64 = seed;
            for _ in 0..28 {
                let round = loads(&open.map(|open| open * 2000 / connections));
                for own in 0..6 {
                    let peers: Vec<Load> = (0..6).filter(|other| *other != own).map(|other| round[other]).collect();
                    let closed = fraction_to_close(round[own], &peers)
                        .map_or(0.0, |fraction| (fraction * open[own] as f64).ceil());
                    open[own] -= closed as u64;
                    for _ in 0..closed as u64 {
                        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                        open[(random >> 33) as usize % 6] += 1;
                    }
                }
            }
            assert!(open.iter().all(|open| open * 12 >= connections), "seed {seed}: {open:?}");
        }
    }
}
