//! Describes the maps that an earlier agent has left, for reports until the first routing arrives. Frontends, backends
//! and shares are the kernel's. An older routing only supplies the names, which the maps do not have.

use super::{Compilation, HOST_PORT, service_tag};
use crate::image::MapImage;
use crate::routes::{BackendRoute, BackendState, FrontendRoute, FrontendSource, ServiceRoutes};
use crate::tags::Proto;
use abi::{Backend, VipKey};
use model::{AllocId, EVERY_PORT, RoutedService, RoutingSnapshot};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

const UNKNOWN: &str = "<unknown>";

impl Compilation {
    /// A compilation that lists the services in the image of `indices`. It is for reports only, and must not be
    /// updated.
    pub fn adopted(indices: crate::Indices, names: &RoutingSnapshot) -> Self {
        Self {
            services: services(indices.image(), names),
            indices,
            problems: Vec::new(),
            host_ports: Default::default(),
            kernel_ports: Default::default(),
            allowlists: Default::default(),
            snat_services: Default::default(),
            sharing_services: Default::default(),
            next_changes: Default::default(),
            peers: Default::default(),
            placements: Default::default(),
        }
    }
}

fn services(image: &MapImage, names: &RoutingSnapshot) -> Vec<ServiceRoutes> {
    // The maps know a service only by its tag, which is a hash of its name.
    let named: BTreeMap<u32, &RoutedService> =
        names.services.values().map(|service| (service_tag(&service.name), &**service)).collect();
    let mut backends: BTreeMap<u32, Vec<BackendRoute>> = BTreeMap::new();
    let is_listed = |backend: &Backend| backend.service != HOST_PORT && backend.flags & abi::BACKEND_DOWN == 0;
    for (id, backend) in image.backends.iter().filter(|(_, backend)| is_listed(backend)) {
        let route = backend_route(image, *id, backend, named.get(&backend.service).copied());
        backends.entry(backend.service).or_default().push(route);
    }

    let mut frontends_by_tag = frontends(image);
    let mut services: Vec<ServiceRoutes> = Vec::with_capacity(backends.len());
    for (tag, backends) in backends {
        let frontends = frontends_by_tag.remove(&tag).unwrap_or_default();
        let named = named.get(&tag);
        let at_vip = frontends.iter().find(|frontend| frontend.source == FrontendSource::Vip);
        let vip = at_vip.map(|frontend| frontend.address).or(named.map(|service| service.vip));
        let vip = vip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let name = named.map_or_else(|| format!("<unknown {tag:08x}>"), |service| service.name.clone());
        services.push(ServiceRoutes { name, vip, frontends, backends, vip_keys: Vec::new() });
    }
    services.sort_by(|one, other| one.name.cmp(&other.name));
    services
}

/// The frontends that have backends, by the tag of their service; virtual addresses first.
fn frontends(image: &MapImage) -> BTreeMap<u32, Vec<FrontendRoute>> {
    let mut found: BTreeMap<u32, Vec<FrontendRoute>> = BTreeMap::new();
    // The entries for IPv6 repeat those for IPv4.
    let is_listed = |key: &VipKey| key.proto & VipKey::IPV6 == 0 && !image.external_addrs.contains_key(&key.addr);
    for (key, vip) in image.vips.iter().filter(|(key, vip)| is_listed(key) && vip.flags & abi::VIP_ECHO == 0) {
        // A frontend's entry does not name its service, but the backends in its ring do.
        let first = image.rings.get(&vip.ring).and_then(|ring| image.backends.get(ring.slots.first()?));
        let Some(backend) = first else { continue };
        if vip.flags & abi::VIP_CLUSTER_IP != 0 && image.node_by_addr.contains_key(&key.addr) {
            continue; // a host port of another node
        }
        let source = if vip.flags & abi::VIP_NODE_ADDR == 0 { FrontendSource::Vip } else { FrontendSource::KernelPort };
        let address = IpAddr::V4(key.addr.into());
        let port = key.port.get();
        let proto = Proto::of(key.proto);
        found.entry(backend.service).or_default().push(FrontendRoute { address, port, proto, source, ring: vip.ring });
    }

    for frontends in found.values_mut() {
        frontends.sort_by_key(|frontend| frontend.source != FrontendSource::Vip);
    }
    found
}

fn backend_route(image: &MapImage, id: u32, backend: &Backend, service: Option<&RoutedService>) -> BackendRoute {
    let external = image.external_ipv6.get(&backend.addr).map(|address| IpAddr::V6((*address).into()));
    let address = external.unwrap_or(IpAddr::V4(backend.addr.into()));
    let port = backend.port.get();
    let mut instances = service.into_iter().flat_map(|service| &service.instances);
    let instance = instances.find(|one| one.address == address && (one.port == port || port == EVERY_PORT));

    // A critical backend also has the flag for draining, so it is tested for first.
    let state = match backend.flags {
        flags if flags & abi::BACKEND_CRITICAL != 0 => BackendState::Critical,
        flags if flags & abi::BACKEND_DRAINING != 0 => BackendState::Draining,
        _ => BackendState::Active,
    };
    BackendRoute {
        id,
        alloc_id: instance.map_or(AllocId::from_random(0), |one| one.alloc_id),
        node: instance.map_or(UNKNOWN, |one| &one.node_name).to_owned(),
        address,
        port: instance.map_or(port, |one| one.port),
        proto: Proto::of(backend.proto),
        weight: instance.map_or(1, |one| one.weight),
        state,
    }
}
