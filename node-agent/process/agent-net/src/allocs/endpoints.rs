//! Local allocations and containers with a network, by the short id in the names of their interfaces.

use super::ipam;
use agent_core::datapath::{NetworkRequest, TaskContainer};
use dataplane::{LocalEndpoint, MapImage};
use ipnet::IpNet;
use model::{AllocId, AllocatedPort, PortGuard, RoutedAlloc, RoutedAllocs, RoutingSnapshot};
use netlink::{Attached, Attachment, ExistingNetwork};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalAlloc {
    /// `None` for an adopted network until the agent has requested it again.
    pub id: Option<AllocId>,
    pub address: IpAddr,
    pub netns: PathBuf,
    pub ifindex: u32,
    pub mac: netlink::Mac,
    pub host_mac: netlink::Mac,
    /// Cookie of the network namespace, by which the socket programs recognize it.
    pub cookie: Option<u64>,
    pub ports: Vec<AllocatedPort>,
    /// Access restrictions of its services. The routing takes precedence, but it omits an allocation whose tasks are
    /// not all running yet, or that was declared lost, and its ports may be open nevertheless.
    pub guards: Vec<PortGuard>,
    /// `None` for an adopted network until the agent has requested it again.
    pub set_up: Option<SetUp>,
}

/// How an allocation's network was set up, and has to stay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetUp {
    pub request: NetworkRequest,
    pub attachment: Attachment,
    pub attached: Attached,
}

impl LocalAlloc {
    pub fn new(set_up: SetUp, cookie: u64) -> Self {
        let Attached { netns, ifindex, host_mac, mac, .. } = set_up.attached.clone();
        let NetworkRequest { ports, guards, .. } = set_up.request.clone();
        let Attachment { alloc_id, address, .. } = set_up.attachment;
        let cookie = Some(cookie);
        Self { id: Some(alloc_id), address, netns, ifindex, mac, host_mac, cookie, ports, guards, set_up: Some(set_up) }
    }

    pub fn request(&self) -> Option<&NetworkRequest> {
        self.set_up.as_ref().map(|set_up| &set_up.request)
    }

    pub fn container(&self) -> Option<&TaskContainer> {
        self.request()?.container.as_ref()
    }

    /// The allocation to which the network belongs.
    fn owner(&self) -> Option<AllocId> {
        self.container().map(|container| container.alloc_id).or(self.id)
    }

    /// Whether one of these services restricts its clients.
    pub fn is_guarded_by_any(&self, services: &BTreeSet<String>) -> bool {
        self.guards.iter().any(|guard| services.contains(&guard.at.service))
    }

    pub fn is_enforcing(&self) -> bool {
        self.guards.iter().any(|guard| guard.is_enforced)
    }

    /// The allowlists of services whose instances here are not in the routing, by port.
    pub fn allow(&self, routing: &RoutingSnapshot) -> Vec<(u16, Vec<IpNet>)> {
        let is_listed = |guard: &PortGuard| {
            let service = routing.services.get(&guard.at.service);
            let mut instances = service.into_iter().flat_map(|service| &service.instances);
            instances.any(|one| Some(one.alloc_id) == self.owner() && one.address == self.address)
        };
        let unlisted = self.guards.iter().filter(|guard| !guard.allow.is_empty() && !is_listed(guard));
        unlisted.map(|guard| (guard.at.port, guard.allow.clone())).collect()
    }

    /// The allocation as intentions see it, as far as they apply to its ports.
    fn enforcing(&self) -> Option<RoutedAlloc> {
        let guarded = self.guards.iter().filter(|guard| guard.is_enforced).map(|guard| guard.at.clone()).collect();
        // Other nodes do not know its services as those of a client either.
        let routed = RoutedAlloc {
            id: self.id?,
            address: self.address,
            services: Vec::new(),
            guarded,
            namespace: String::new(),
            open_ports: Vec::new(),
            is_lost: false,
            announced_ports: Vec::new(),
        };
        Some(routed).filter(|routed| !routed.guarded.is_empty())
    }
}

#[derive(Debug, Default)]
pub struct LocalAllocs {
    by_id: BTreeMap<String, LocalAlloc>,
    /// The keys of `by_id`, oldest first.
    arrivals: Vec<String>,
    /// The address that was assigned last.
    last_address: Option<IpAddr>,
}

impl LocalAllocs {
    pub fn adopt(found: &BTreeMap<String, ExistingNetwork>, image: &MapImage) -> Self {
        let by_id = adopt(found, image);
        Self { arrivals: by_id.keys().cloned().collect(), by_id, last_address: None }
    }

    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    pub fn get(&self, short_id: &str) -> Option<&LocalAlloc> {
        self.by_id.get(short_id)
    }

    /// Records the new MTU of an allocation's network.
    pub fn set_attachment(&mut self, attachment: Attachment) {
        if let Some(set_up) = self.by_id.get_mut(&attachment.alloc_id.short()).and_then(|alloc| alloc.set_up.as_mut()) {
            set_up.attachment = attachment;
        }
    }

    /// Whether no other allocation has the address, and it is one of this node's.
    pub fn may_have(&self, id: AllocId, address: IpAddr, blocks: &[IpNet]) -> bool {
        let is_taken = self.by_id.iter().any(|(short_id, alloc)| alloc.address == address && *short_id != id.short());
        !is_taken && blocks.iter().any(|block| block.contains(&address))
    }

    pub fn all(&self) -> impl Iterator<Item = &LocalAlloc> {
        self.by_id.values()
    }

    /// Adds or replaces an allocation. Returns whether that changes anything.
    pub fn set(&mut self, id: AllocId, alloc: LocalAlloc) -> bool {
        let before = self.by_id.insert(id.short(), alloc);
        if before.is_none() {
            self.arrivals.push(id.short());
        }
        before.as_ref() != self.by_id.get(&id.short())
    }

    pub fn remove(&mut self, short_id: &str) -> Option<LocalAlloc> {
        self.arrivals.retain(|known| known != short_id);
        self.by_id.remove(short_id)
    }

    /// Short ids of all allocations except these.
    pub fn others(&self, ids: &BTreeSet<String>) -> Vec<String> {
        self.by_id.keys().filter(|short_id| !ids.contains(*short_id)).cloned().collect()
    }

    /// The address that `found`, what exists of any allocation's network, has for this one, or a free one.
    /// One that is `retired` comes last, because other nodes may still send there. `None` if all are in use.
    pub fn choose_address(
        &mut self,
        id: AllocId,
        found: &BTreeMap<String, ExistingNetwork>,
        blocks: &[IpNet],
        retired: &BTreeSet<IpAddr>,
    ) -> Option<IpAddr> {
        if let Some(address) = found.get(&id.short()).and_then(|existing| existing.address) {
            return Some(address);
        }
        // Addresses of incompletely removed networks are still in use.
        let left = found.values().filter_map(|existing| existing.address);
        let used: BTreeSet<IpAddr> = self.all().map(|alloc| alloc.address).chain(left).collect();
        let unknown_to_others = ipam::next_free(blocks, &(&used | retired), self.last_address);
        self.last_address = Some(unknown_to_others.or_else(|| ipam::next_free(blocks, &used, self.last_address))?);
        self.last_address
    }

    /// The allocations that intentions have to know: those that the servers list, and this node's own whose ports they
    /// protect.
    pub fn routed(&self, listed: &RoutedAllocs) -> RoutedAllocs {
        let mut all = listed.clone();
        let own = self.all().filter_map(LocalAlloc::enforcing).filter(|own| !listed.contains_key(&own.id));
        all.extend(own.map(|own| (own.id, Arc::new(own))));
        all
    }

    /// Each allocation with the host ports that lead to it. A network outlasts the start of its successor, so a static port
    /// belongs to the newest allocation that has it.
    pub fn with_host_ports(&self) -> Vec<(&LocalAlloc, Vec<AllocatedPort>)> {
        let mut all = Vec::new();
        let mut taken = BTreeSet::new();
        for alloc in self.arrivals.iter().rev().filter_map(|short_id| self.by_id.get(short_id)) {
            let ports = alloc.ports.iter().filter(|port| !taken.contains(&port.as_host_port())).cloned().collect();
            taken.extend(alloc.ports.iter().map(AllocatedPort::as_host_port));
            all.push((alloc, ports));
        }
        all
    }

    /// The allocations in the form that the compiler needs.
    pub fn endpoints(&self, routing: &RoutingSnapshot) -> BTreeMap<IpAddr, LocalEndpoint> {
        let mut endpoints = BTreeMap::new();
        for (alloc, ports) in self.with_host_ports() {
            let endpoint = LocalEndpoint {
                alloc_id: alloc.owner().unwrap_or(AllocId::from_random(0)),
                ifindex: alloc.ifindex,
                mac: alloc.mac,
                host_mac: alloc.host_mac,
                ports,
                allow: alloc.allow(routing),
            };
            endpoints.insert(alloc.address, endpoint);
        }
        endpoints
    }
}

/// Allocations of an earlier agent that can continue to be served, because the kernel's interfaces and
/// the maps agree on them. Others are completed by their next `create_network` or removed by `retain_networks`.
fn adopt(found: &BTreeMap<String, ExistingNetwork>, image: &MapImage) -> BTreeMap<String, LocalAlloc> {
    let ports = dataplane::host_ports(image);
    let adopted = found.iter().filter_map(|(short_id, existing)| {
        let address = existing.address?;
        let IpAddr::V4(v4) = address else { return None };
        let (_, ifindex) = existing.link.as_ref()?;
        let endpoint = image.endpoints.get(&v4.into()).filter(|endpoint| endpoint.ifindex == *ifindex)?;
        let alloc = LocalAlloc {
            id: None,
            address,
            netns: existing.netns.clone()?,
            ifindex: *ifindex,
            mac: endpoint.mac,
            host_mac: endpoint.host_mac,
            cookie: None,
            ports: ports.get(&address).cloned().unwrap_or_default(),
            guards: Vec::new(),
            set_up: None,
        };
        Some((short_id.clone(), alloc))
    });
    adopted.collect_map()
}

#[cfg(test)]
mod tests {
    use super::*;
    use abi::Endpoint;
    use std::net::Ipv4Addr;

    fn existing_network(address: [u8; 4], ifindex: u32) -> ExistingNetwork {
        ExistingNetwork {
            short_id: "aaaaaaaa".to_owned(),
            owner: None,
            netns: Some("/run/netns/x".into()),
            link: Some(("mcxxxxaaaaaaaa".to_owned(), ifindex)),
            address: Some(IpAddr::from(address)),
        }
    }

    fn image(address: [u8; 4], ifindex: u32) -> MapImage {
        let endpoint = Endpoint { ifindex, mac: [2; 6], host_mac: [4; 6] };
        MapImage { endpoints: BTreeMap::from([(Ipv4Addr::from(address).into(), endpoint)]), ..MapImage::default() }
    }

    #[test]
    fn a_static_port_belongs_to_the_newest_allocation_whatever_its_address() {
        let mut allocs = LocalAllocs::default();
        let ids = [1, 2].map(|number| AllocId::from_random(number << 100));
        for (id, address) in ids.into_iter().zip([[10, 64, 0, 9], [10, 64, 0, 2]]) {
            let found = BTreeMap::from([(id.short(), existing_network(address, 9))]);
            let mut alloc = adopt(&found, &image(address, 9)).remove(&id.short()).unwrap();
            alloc.ports = vec![AllocatedPort { label: "http".to_owned(), host_port: 80, to: 8080, address: None }];
            allocs.set(id, alloc);
        }
        let ports_by_address = |allocs: &LocalAllocs| -> Vec<usize> {
            allocs.endpoints(&RoutingSnapshot::default()).values().map(|endpoint| endpoint.ports.len()).collect()
        };
        assert_eq!(ports_by_address(&allocs), [1, 0]);
        allocs.remove(&ids[1].short());
        assert_eq!(ports_by_address(&allocs), [1]);
    }

    #[test]
    fn only_networks_that_match_the_maps_are_adopted() {
        let found = BTreeMap::from([("aaaaaaaa".to_owned(), existing_network([10, 64, 0, 2], 9))]);
        let adopted = adopt(&found, &image([10, 64, 0, 2], 9));
        assert_eq!(adopted["aaaaaaaa"].mac, [2; 6]);
        assert!(adopt(&found, &image([10, 64, 0, 2], 8)).is_empty(), "another interface has that index now");
        assert!(adopt(&found, &image([10, 64, 0, 3], 9)).is_empty(), "the maps do not know the address");
    }
}
