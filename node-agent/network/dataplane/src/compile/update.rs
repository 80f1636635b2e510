//! Incremental compilation: recompiles only what has changed, if that cannot affect anything else.
//!
//! The entries of changed services and allocations are removed from the current image, compiled again
//! and inserted; the difference is what has to be written. So the cost depends on the size of the
//! change, not on what else the node serves.

use super::ports::{HostPorts, name_of, port_mappings};
use super::{Compilation, Compiler};
use crate::image::{MapDelta, MapImage};
use crate::indices::Table;
use crate::intentions::Affected;
use crate::problem::{RouteProblem, RouteProblemKind};
use crate::routes::ServiceRoutes;
use crate::snapshot::Snapshot;
use abi::{Be16, Be32, IntentionKey, Ip6, Source, VipKey};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// What may differ from the snapshot that a compilation was made from. Listing too much does no harm.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Names of added, changed and removed services.
    pub services: BTreeSet<String>,
    /// Addresses of changed allocations on this node.
    pub endpoints: BTreeSet<IpAddr>,
    /// Whether any node, or its next hop, has changed.
    pub nodes: bool,
    /// Whether allocations have other services, or the rules between services differ.
    pub intentions: bool,
}

impl Changes {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Updates `current` and returns what must be written. `None`, with `current` unchanged, if the changes
/// affect more than `changes` lists: then a full compilation is needed.
pub fn update(snapshot: &Snapshot, current: &mut Compilation, changes: &Changes) -> Option<MapDelta> {
    let mut compiler = Compiler::new(snapshot, &current.indices);

    // Only a full compilation writes the uplink. The comparison ignores the flags that follow from other entries,
    // because those are not compiled yet.
    compiler.add_uplink();
    let derived = abi::UPLINK_WILDCARD_PORTS | abi::UPLINK_INTENTIONS;
    let comparable = |uplink: abi::Uplink| abi::Uplink { flags: uplink.flags | derived, ..uplink };
    if comparable(compiler.image.uplink) != comparable(current.image().uplink)
        || compiler.image.external_addrs != current.image().external_addrs
    {
        return None;
    }

    // The clients of guarded host ports depend on this node's ranges. If those change, all such ports do.
    let concerns_callers = changes.intentions || changes.nodes || !changes.services.is_empty();
    let affected = if concerns_callers { compiler.intentions.update(snapshot) } else { Affected::default() };
    let has_moved = !compiler.intentions.own_ranges().eq(current.indices.intentions.own_ranges());
    if has_moved {
        return None;
    }

    // Compile the nodes, and find the services that have to follow.
    let mut services = changes.services.clone();
    compiler.peers = current.peers.clone();
    let mut old_nodes = MapImage::default();
    if changes.nodes {
        old_nodes = compiler.update_nodes(current.image());
        for node in current.peers.changed_nodes(&compiler.peers)? {
            services.extend(current.placements.services_on(node).map(str::to_owned));
        }
    }
    if current.has_freed_slots(snapshot.now) {
        for waiting in current.waiting_for_slots() {
            // A host port is no service, and is retried by a full compilation.
            services.insert(current.service(waiting)?.name.clone());
        }
    }
    if has_port_conflict(current, &services) || !current.sharing_services.is_disjoint(&services) {
        return None;
    }

    // Compile those services, and the local allocations that depend on them.
    for service in services.iter().filter_map(|name| snapshot.routing.services.get(name)) {
        compiler.add_service(service);
    }
    let mut endpoints = endpoints(snapshot, current, &services, changes, &compiler);
    // Intentions may have restricted their host ports to this node, or lifted that restriction.
    let with_intentions = affected.addresses.iter().map(|address| IpAddr::V4((*address).into()));
    endpoints.extend(with_intentions.filter(|address| snapshot.endpoints.contains_key(address)));
    for (address, endpoint) in endpoints.iter().filter_map(|address| snapshot.endpoints.get_key_value(address)) {
        // The compiler has seen only the changed services, but the others may shadow or restrict a host port, too.
        let ports = snapshot.uplink.iter().flat_map(|uplink| port_mappings(uplink, endpoint));
        for (frontend_key, owner) in ports.filter_map(|port| current.kernel_ports.get_key_value(&port.frontend_key)) {
            if !services.contains(&owner.service) {
                compiler.kernel_ports.entry(*frontend_key).or_insert_with(|| owner.clone());
            }
        }
        compiler.allowlists.extend(current.allowlists.of_others(*address, &services));
        compiler.add_endpoint(*address, endpoint);
    }

    // Check that the new entries can replace the old ones without any effect on the rest.
    let mut old = extract_entries(current, &services, &endpoints, old_nodes)?;
    compiler.replace_intentions(current.image(), &affected, &mut old)?;
    if affects_others(current.image(), &old, &compiler) || !compiler.sharing_services.is_empty() {
        return None;
    }

    // An entry that was left out of a table may fit after this change, and only a full compilation finds that out.
    let concerns_nodes = changes.nodes || affected.all || !affected.addresses.is_empty();
    let concerns_shared_tables = concerns_nodes || uses_shared_tables(&old) || uses_shared_tables(&compiler.image);
    let mut contested = current.problems.iter().filter(|problem| is_contested(&problem.kind));
    if contested.any(|problem| concerns_shared_tables || services.contains(&problem.service)) {
        return None;
    }

    // Replace the entries. `current` changes from here on, so no later step may return `None`.
    compiler.count_overflow();
    let Compiler {
        mut image,
        assigner,
        intentions,
        problems,
        services: compiled,
        host_ports,
        kernel_ports,
        allowlists,
        snat_services,
        next_changes,
        peers,
        ..
    } = compiler;
    // The uplink has not changed, but the compiler's copy may lack the derived flags.
    image.uplink = old.uplink;
    let delta = current.indices.replace(&old, assigner.finish_partial(image));
    current.indices.intentions = intentions;

    // Replace what the compilation keeps beside the image.
    current.forget(&services, &endpoints);
    current.problems.extend(problems);
    // Existing services are replaced in place: shifting ten thousand others for each would take a second.
    for name in services.iter().filter(|name| snapshot.routing.services.get(*name).is_none()) {
        current.remove(name);
    }
    for service in compiled {
        current.put(service);
    }
    current.host_ports.extend(host_ports);
    current.kernel_ports.extend(kernel_ports);
    current.allowlists.extend(allowlists);
    current.snat_services.extend(snat_services);
    current.next_changes.extend(next_changes);
    current.peers = peers;
    current.placements.update(&snapshot.routing.services);
    Some(delta)
}

impl Compiler<'_> {
    /// Adds the entries that a change affects, and the current ones to `old`. `None` if they may not all fit.
    fn replace_intentions(&mut self, current: &MapImage, affected: &Affected, old: &mut MapImage) -> Option<()> {
        if !self.intentions.is_known() {
            return Some(());
        }
        // The first protected port, and the removal of the last one, change a flag of the uplink.
        if self.intentions.is_needed() == current.intentions.is_empty() {
            return None;
        }

        let entries = if affected.all {
            old.workloads = current.workloads.clone();
            old.intentions = current.intentions.clone();
            let local = self.snapshot.endpoints.keys().filter_map(|address| super::be32(*address)).collect();
            self.intentions.entries(&local)
        } else {
            for address in &affected.addresses {
                let attempt = |port| IntentionKey { addr: *address, port: Be16::new(port), pad: 0, source: 0 };
                let last = IntentionKey { source: u32::MAX, ..attempt(u16::MAX) };
                let verdicts = current.intentions.range((attempt(0), 0)..=(last, u8::MAX));
                old.intentions.extend(verdicts.map(|(attempt, allowed)| (*attempt, *allowed)));
                // A node that has only loopback lists instances at its overlay address, whose entry follows the nodes.
                let identity = current.workloads.get_key_value(&(*address, u32::BITS as u8));
                let identity = identity.filter(|(_, identity)| **identity != abi::WORKLOAD_NODE);
                old.workloads.extend(identity.map(|(address, identity)| (*address, *identity)));
            }
            self.intentions.entries_of(&affected.addresses)
        };

        let grown = |current: usize, old: usize, new: usize| current - old + new;
        let workloads = grown(current.workloads.len(), old.workloads.len(), entries.workloads.len());
        let intentions = grown(current.intentions.len(), old.intentions.len(), entries.verdicts.len());
        // In a full table, clients may lack an entry, which changes the default verdict.
        let fits = workloads < abi::maps::WORKLOADS_MAX as usize && intentions <= abi::maps::INTENTIONS_MAX as usize;
        self.image.workloads = entries.workloads;
        self.image.intentions = entries.verdicts;
        (fits && entries.overflowed.is_empty()).then_some(())
    }
}

impl Compilation {
    /// Frees the ids of backends that were removed long enough ago. Returns what must be written.
    pub fn sweep(&mut self, now: model::Timestamp) -> MapDelta {
        self.indices.sweep(now)
    }

    /// Whether something did not fit into a table. Any change may free capacity for it.
    pub fn waits_for_capacity(&self) -> bool {
        self.problems.iter().any(|problem| problem.kind.is_capacity_problem())
    }

    /// Whether a ring did not fit, and retired rings have freed slots since.
    pub fn has_freed_slots(&self, now: model::Timestamp) -> bool {
        self.indices.has_freed_slots(now) && self.waiting_for_slots().next().is_some()
    }

    /// The services that have a ring that did not fit.
    pub fn waiting_for_slots(&self) -> impl Iterator<Item = &str> {
        self.problems.iter().filter(|problem| problem.kind.is_out_of_slots()).map(|problem| problem.service.as_str())
    }

    fn service(&self, name: &str) -> Option<&ServiceRoutes> {
        self.services.get(self.position_of(name).ok()?)
    }

    fn position_of(&self, name: &str) -> Result<usize, usize> {
        self.services.binary_search_by(|service| service.name.as_str().cmp(name))
    }

    fn put(&mut self, service: ServiceRoutes) {
        match self.position_of(&service.name) {
            Ok(at) => self.services[at] = service,
            Err(at) => self.services.insert(at, service),
        }
    }

    fn remove(&mut self, name: &str) {
        if let Ok(at) = self.position_of(name) {
            self.services.remove(at);
        }
    }

    /// Removes the results for services and allocations that were compiled again, except their routes.
    fn forget(&mut self, services: &BTreeSet<String>, endpoints: &BTreeSet<IpAddr>) {
        let mut allocs = BTreeSet::new();
        for address in endpoints {
            if let Some(ports) = self.host_ports.remove(address) {
                allocs.insert(ports.alloc_id);
            }
        }

        // A shadowed host port is reported under the service's name, but is found when the allocation is compiled.
        let names: BTreeSet<String> = allocs.iter().copied().map(name_of).collect();
        let is_old = |problem: &RouteProblem| match &problem.kind {
            RouteProblemKind::HostPortShadowed { alloc_id, .. } => allocs.contains(alloc_id),
            _ => services.contains(&problem.service) || names.contains(&problem.service),
        };
        self.problems.retain(|problem| !is_old(problem));

        self.kernel_ports.retain(|_, owner| !services.contains(&owner.service));
        self.allowlists.remove(services);
        for name in services {
            self.snat_services.remove(name);
            self.next_changes.remove(name);
        }
    }
}

/// Whether a service competes with another one for an address or port. A change of one may then affect
/// the other.
fn has_port_conflict(current: &Compilation, services: &BTreeSet<String>) -> bool {
    use RouteProblemKind::{AddressTaken, PortTaken};
    current.problems.iter().any(|problem| match &problem.kind {
        AddressTaken { holder, .. } | PortTaken { holder, .. } => {
            services.contains(&problem.service) || services.contains(holder)
        }
        _ => false,
    })
}

/// Whether an entry was left out of a table whose places each full compilation hands out anew. Backends, frontends and rings
/// keep their places instead, so their tables can be full without any effect on the services that fit.
fn is_contested(kind: &RouteProblemKind) -> bool {
    match kind {
        RouteProblemKind::TableFull { table, .. } => {
            ![Table::Backends, Table::Frontends, Table::RingSlots].map(Table::name).contains(table)
        }
        RouteProblemKind::SurrogateCollision { .. } => true,
        _ => false,
    }
}

/// Whether any of these entries competes with those of other services; see [`is_contested`].
fn uses_shared_tables(entries: &MapImage) -> bool {
    !entries.sources.is_empty() || !entries.external_ipv6.is_empty() || !entries.endpoints.is_empty()
}

/// Allocations to compile again: changed ones, those that gain or lose a host port by them, and those whose host ports
/// are, or were, shadowed or restricted by the changed services.
fn endpoints(
    snapshot: &Snapshot,
    current: &Compilation,
    services: &BTreeSet<String>,
    changes: &Changes,
    compiler: &Compiler<'_>,
) -> BTreeSet<IpAddr> {
    let mut affected = changes.endpoints.clone();
    let numbers_at = |address: &IpAddr| {
        let compiled = current.host_ports.get(address).into_iter().flat_map(HostPorts::numbers);
        let wanted = snapshot.endpoints.get(address).into_iter().flat_map(|endpoint| &endpoint.ports);
        compiled.chain(wanted.map(|port| port.host_port))
    };
    let handed_over: BTreeSet<u16> = changes.endpoints.iter().flat_map(numbers_at).collect();
    if !handed_over.is_empty() {
        let has_one = |address: &&IpAddr| numbers_at(address).any(|number| handed_over.contains(&number));
        affected.extend(snapshot.endpoints.keys().filter(has_one));
    }

    let restricted = current.allowlists.addresses_of(services).chain(compiler.allowlists.addresses_of(services));
    affected.extend(restricted.filter(|address| snapshot.endpoints.contains_key(address)));

    let old_ports = current.kernel_ports.iter().filter(|(_, owner)| services.contains(&owner.service));
    let frontend_keys = old_ports.map(|(frontend_key, _)| frontend_key).chain(compiler.kernel_ports.keys());
    let kernel_ports: BTreeSet<u16> = frontend_keys.map(|frontend_key| frontend_key.port.get()).collect();
    if !kernel_ports.is_empty() {
        for (address, endpoint) in &snapshot.endpoints {
            if endpoint.ports.iter().any(|port| kernel_ports.contains(&port.host_port)) {
                affected.insert(*address);
            }
        }
    }
    affected
}

/// The entries of the services and the allocations in the current image, added to those of `nodes`.
/// `None` if some of them have been taken over by others.
fn extract_entries(
    current: &Compilation,
    services: &BTreeSet<String>,
    endpoints: &BTreeSet<IpAddr>,
    nodes: MapImage,
) -> Option<MapImage> {
    let image = current.image();
    let mut entries = MapImage { uplink: image.uplink, external_addrs: image.external_addrs.clone(), ..nodes };
    let services = || services.iter().filter_map(|name| current.service(name));
    let ports = || endpoints.iter().filter_map(|address| current.host_ports.get(address));

    // Copy the allocations' veths and all backends.
    let addresses = endpoints.iter().filter_map(|address| super::be32(*address));
    entries.endpoints.extend(addresses.filter_map(|address| Some((address, *image.endpoints.get(&address)?))));
    let backends = services().flat_map(|service| service.backends.iter().map(|backend| backend.id));
    let backends = backends.chain(ports().flat_map(|ports| ports.backends.iter().copied()));
    entries.backends.extend(backends.filter_map(|id| Some((id, *image.backends.get(&id)?))));

    // A surrogate has to stay while a backend of another service has the same address.
    let external = entries.backends.values().filter_map(|backend| image.external_ipv6.get_key_value(&backend.addr));
    let unshared = external.filter(|(surrogate, _)| !current.indices.has_others_at(**surrogate, &entries.backends));
    entries.external_ipv6 = unshared.map(|(surrogate, address)| (*surrogate, *address)).collect();

    // Copy the frontends, each with its ring, its policy and its allowed clients.
    let vip_keys = services().flat_map(|service| &service.vip_keys).chain(ports().flat_map(|ports| &ports.vip_keys));
    for (key, ring) in vip_keys {
        let value = image.vips.get(key).filter(|value| value.ring == *ring)?;
        entries.vips.insert(*key, *value);
        if let Some(current) = image.rings.get(ring) {
            entries.rings.insert(*ring, current.clone());
            if let Some(policy) = image.policies.get(ring) {
                entries.policies.insert(*ring, *policy);
            }
            entries.sources.extend(sources(image, *ring));
        }
    }
    Some(entries)
}

fn sources(image: &MapImage, frontend: u32) -> impl Iterator<Item = &(Source, u8)> {
    let of = |word| Source { frontend: frontend.into(), addr: Ip6 { high: word, low: word } };
    image.sources.range((of(0), 0)..=(of(u64::MAX), u8::MAX))
}

/// Whether the new entries conflict with existing ones, or the old ones include entries that others
/// share.
fn affects_others(current: &MapImage, old: &MapImage, compiler: &Compiler<'_>) -> bool {
    use RouteProblemKind::{AddressTaken, PortTaken};
    let new = &compiler.image;

    // Only a full compilation decides who gets an address, a port or a place in a contested table.
    let is_conflict = |kind: &RouteProblemKind| matches!(kind, AddressTaken { .. } | PortTaken { .. });
    if compiler.problems.iter().any(|problem| is_conflict(&problem.kind) || is_contested(&problem.kind)) {
        return true;
    }

    // The compiler has checked the new entries only against each other, so check them against those that stay.
    let collides = |(surrogate, address): (&Be32, &Ip6)| {
        current.external_ipv6.get(surrogate).is_some_and(|current| current != address)
    };
    let is_taken = |key: &VipKey| current.vips.contains_key(key) && !old.vips.contains_key(key);
    let external = current.external_ipv6.len() - old.external_ipv6.len() + new.external_ipv6.len();
    let sources = current.sources.len() - old.sources.len() + new.sources.len();
    if new.external_ipv6.iter().any(collides)
        || external > abi::maps::EXTERNAL_BACKENDS_MAX as usize
        || sources > abi::maps::SOURCES_MAX as usize
        || new.vips.keys().any(is_taken)
    {
        return true;
    }

    // Services at the same address share the entry that answers pings.
    for echo in old.vips.keys().chain(new.vips.keys()).filter(|key| key.proto == abi::PROTO_ICMP) {
        let first = VipKey { port: Be16::new(0), proto: 0, ..*echo };
        let last = VipKey { port: Be16::new(u16::MAX), proto: u8::MAX, ..*echo };
        if current.vips.range(first..=last).any(|(key, _)| !old.vips.contains_key(key)) {
            return true;
        }
    }

    // The uplink's entry has a flag that says whether any frontend serves every port.
    wildcard_frontends(old) != wildcard_frontends(new)
}

fn wildcard_frontends(image: &MapImage) -> BTreeSet<VipKey> {
    image.vips.iter().filter(|(_, vip)| vip.flags & abi::VIP_WILDCARD_PORT != 0).map(|(key, _)| *key).collect()
}
