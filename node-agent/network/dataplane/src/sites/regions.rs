//! Remote endpoints for other regions' instances. Their address is a virtual address of the import, which the socket
//! hooks redirect to the mesh proxy.

use super::Layout;
use model::federation::{Destination, RegionPlan, RemoteTarget, RoutedFederation};
use model::node::topology::SITE_KEY;
use model::{AllocId, Balancing, EVERY_PORT, Health, Index, Instance, InstanceNetwork, JobId, NodeId, RoutedService};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// What the weights of a service's destinations add up to. Large, so that thousands of instances can share it.
pub const WHOLE: u16 = 60_000;

/// Each destination's part of [`WHOLE`]. Regions that no gateway leads to are passed over.
pub(super) fn shares(
    plan: &RegionPlan,
    has_healthy_local: bool,
    federation: &RoutedFederation,
    layout: &Layout,
) -> BTreeMap<Destination, u16> {
    let is_usable = |destination: &Destination| {
        let Destination::Remote(target) = destination else { return true };
        let gateways = federation.regions.get(&target.region).into_iter().flat_map(|region| &region.gateways);
        let import = federation.import(&target.region, &target.service);
        import.is_some_and(|import| import.vips.contains_key(&target.scope))
            && layout.reaches(gateways.map(|gateway| gateway.address.is_some()))
    };
    let mut plan = plan.clone();
    for share in &mut plan.shares {
        share.order.retain(is_usable);
    }

    let chosen = plan.resolve(has_healthy_local, federation);
    let total = chosen.iter().map(|(_, weight)| u64::from(*weight)).sum();
    chosen.into_iter().map(|(destination, weight)| (destination, part(WHOLE, weight.into(), total))).collect()
}

/// The remote endpoints by which a local service's connections reach the target. Those for one port of the service
/// share `weight`. They have the local service's tags and allowed clients: nothing of another region configures a route
/// here.
pub fn remote_endpoints(
    service: &RoutedService,
    target: &RemoteTarget,
    federation: &RoutedFederation,
    weight: u16,
) -> Vec<Instance> {
    let Some(import) = federation.import(&target.region, &target.service) else { return Vec::new() };
    let Some(vip) = import.vips.get(&target.scope) else { return Vec::new() };

    // List the target's ports, each with whether an active instance serves it.
    let mut remote = BTreeMap::<u16, bool>::new();
    for group in import.groups_in(&target.scope).filter(|group| group.port != 0) {
        *remote.entry(group.port).or_default() |= group.is_active();
    }

    // A local port that the target also has leads to that port, and any other to all of the target's ports. The
    // former come first, and keep their remote endpoint.
    let local = vip_ports(service);
    let mut made = BTreeMap::<u16, Instance>::new();
    let (common, others): (Vec<_>, Vec<_>) =
        local.iter().copied().partition(|port| port.is_some_and(|port| remote.contains_key(&port)));
    let mappings = common.iter().map(|port| (*port, *port)).chain(others.into_iter().map(|port| (port, None)));
    for (vip_port, remote_port) in mappings {
        let ports = || remote.iter().filter(|(port, _)| remote_port.is_none_or(|only| only == **port));
        let active = ports().filter(|(_, is_active)| **is_active).count() as u64;
        let template = template(service, target, federation, (*vip, vip_port), local.len() > 1);
        for (port, is_active) in ports() {
            let health = if *is_active { Health::Passing } else { Health::Critical };
            let alloc_id = alloc_id(*vip, *port);
            let weight = part(weight, u64::from(*is_active), active);
            made.entry(*port).or_insert_with(|| Instance { alloc_id, port: *port, health, weight, ..template.clone() });
        }
    }

    // If both sides serve every port, one more remote endpoint stands for all ports.
    let serves_all = service.ports.iter().any(|declared| declared.port == EVERY_PORT);
    let mut alike = import.groups_in(&target.scope).filter(|group| serves_all && group.has_every_port).peekable();
    if let Some(first) = made.values().next().filter(|_| alike.peek().is_some()).cloned() {
        let weight = if alike.any(|group| group.is_active()) { weight } else { 0 };
        let alloc_id = alloc_id(*vip, EVERY_PORT);
        let health = Health::Passing;
        made.insert(EVERY_PORT, Instance { alloc_id, port: EVERY_PORT, health, weight, ..first });
    }
    made.into_values().collect()
}

/// `whole * numerator / denominator`, and at least 1 unless that is exactly 0.
pub(super) fn part(whole: u16, numerator: u64, denominator: u64) -> u16 {
    match u64::from(whole) * numerator {
        0 => 0,
        product => u16::try_from(product / denominator.max(1)).unwrap_or(u16::MAX).max(1),
    }
}

/// The ports of the service's virtual address, or `None` if it has no single ones.
fn vip_ports(service: &RoutedService) -> BTreeSet<Option<u16>> {
    let of_instances = service.instances.iter().filter_map(|instance| instance.vip_port);
    let ports = of_instances.chain(service.ports.iter().map(|declared| declared.port));
    let ports: BTreeSet<_> = ports.filter(|port| *port != EVERY_PORT).map(Some).collect();
    if ports.is_empty() { [None].into() } else { ports }
}

fn template(
    service: &RoutedService,
    target: &RemoteTarget,
    federation: &RoutedFederation,
    (address, vip_port): (IpAddr, Option<u16>),
    has_several_ports: bool,
) -> Instance {
    let alike = || service.instances.iter().filter(|one| !has_several_ports || one.vip_port == vip_port);
    let declared = federation.policies.get(&service.name).filter(|_| service.instances.is_empty());
    let tags = alike().flat_map(|one| &one.tags).chain(declared.iter().flat_map(|declared| &declared.tags));
    let allow = declared.map(|declared| declared.allow.clone()).unwrap_or_default();
    let datacenter = target.scope.datacenter.as_ref().unwrap_or(&target.region);
    Instance {
        service: service.name.clone(),
        job_id: JobId::in_default(""),
        alloc_id: alloc_id(address, 0),
        node_id: NodeId::from_random(0),
        node_name: String::new(),
        // `$DC` in a tag means the local one.
        datacenter: alike().next().map_or(datacenter, |one| &one.datacenter).clone(),
        address,
        port: 0,
        vip_port,
        tags: tags.collect::<BTreeSet<_>>().into_iter().cloned().collect(),
        meta: [(SITE_KEY.to_owned(), target.region.clone())].into(),
        weight: 0,
        network: InstanceNetwork::External,
        health: Health::Passing,
        draining: false,
        modified_at_index: Index::default(),
        balancing: Balancing { allow, ..Balancing::default() },
        advertised_addr: None,
        connect_port: None,
    }
}

fn alloc_id(vip: IpAddr, port: u16) -> AllocId {
    let bits = crate::compile::be32(vip).map_or(0, |address| address.get());
    AllocId::from_random(u128::from(bits) << 16 | u128::from(port))
}
