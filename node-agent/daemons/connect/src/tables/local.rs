//! What tunnels can reach on this node.

use crate::net::Netns;
use crate::protocol::{AllocListeners, Target};
use crate::tables::{Protection, every_port};
use foldhash::HashMap;
use model::mesh::restrictions::unnamed_in;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

#[derive(Default)]
pub struct Local {
    /// Several services may share a port.
    targets: HashMap<SocketAddr, Vec<Arc<LocalTarget>>>,
    allocs: HashMap<IpAddr, LocalAlloc>,
}

struct LocalAlloc {
    netns: Arc<Netns>,
    /// What stands for its ports that are no service's.
    unnamed: Arc<str>,
    open_ports: Vec<u16>,
    has_only_listed_ports: bool,
}

pub struct LocalTarget {
    pub target: Target,
    pub protection: Protection,
    pub netns: Arc<Netns>,
}

impl Local {
    /// Adds an allocation's instances, and its address if it has one.
    pub fn add_alloc(&mut self, netns: &Arc<Netns>, alloc: &AllocListeners) {
        let address = alloc.address.filter(|_| !netns.is_host());
        if let Some(address) = address {
            let unnamed = unnamed_in(&alloc.namespace).into();
            let open_ports = alloc.open_ports.clone();
            self.allocs.insert(
                address,
                LocalAlloc {
                    netns: Arc::clone(netns),
                    unnamed,
                    open_ports,
                    has_only_listed_ports: alloc.has_only_listed_ports,
                },
            );
        }
        self.add_targets(netns, address, &alloc.targets);
    }

    /// Adds the instances of a network namespace, which may have an address of its own.
    pub fn add_targets(&mut self, netns: &Arc<Netns>, address: Option<IpAddr>, targets: &[Target]) {
        for target in targets {
            let service: Arc<str> = target.service.as_str().into();
            let closed_as = (!target.is_published).then(|| Arc::clone(&service));
            let protection = Protection { service, closed_as, enforce: target.enforce, admits_infrastructure: true };
            let local = Arc::new(LocalTarget { target: target.clone(), protection, netns: Arc::clone(netns) });
            // An instance that is listed at a host port must not be open to everybody at the port behind it.
            if target.to != target.address && Some(target.to.ip()) == address {
                self.targets.entry(target.to).or_default().push(Arc::clone(&local));
            }
            self.targets.entry(target.address).or_default().push(local);
        }
    }

    /// Those of this port, and then those that have every port of the address.
    pub fn targets_at(&self, address: SocketAddr) -> impl Iterator<Item = &Arc<LocalTarget>> {
        let places = (address.port() != 0).then_some(address).into_iter().chain([every_port(address)]);
        places.filter_map(|place| self.targets.get(&place)).flatten()
    }

    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.targets.keys().copied()
    }

    /// The network and the protection of an allocation's port that is no service's.
    pub fn unnamed_port(&self, address: SocketAddr) -> Option<(&Arc<Netns>, Protection)> {
        let alloc = self.allocs.get(&address.ip())?;
        let is_listed = alloc.open_ports.contains(&address.port());
        if alloc.has_only_listed_ports && !is_listed {
            return None;
        }
        let closed_as = (!is_listed).then(|| Arc::clone(&alloc.unnamed));
        let protection = Protection { service: Arc::default(), closed_as, enforce: false, admits_infrastructure: true };
        Some((&alloc.netns, protection))
    }
}
