//! What tunnels can reach on this node.

use crate::net::Netns;
use crate::protocol::Target;
use crate::tables::{Protection, every_port};
use foldhash::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

#[derive(Default)]
pub struct Local {
    /// Several services may share a port.
    targets: HashMap<SocketAddr, Vec<Arc<LocalTarget>>>,
    allocs: HashMap<IpAddr, Arc<Netns>>,
}

pub struct LocalTarget {
    pub target: Target,
    pub protection: Protection,
    pub netns: Arc<Netns>,
}

impl Local {
    /// Adds the instances of a namespace, and its address if it has one.
    pub fn add(&mut self, netns: &Arc<Netns>, address: Option<IpAddr>, targets: &[Target]) {
        self.allocs.extend(address.map(|address| (address, Arc::clone(netns))));
        for target in targets {
            let service = target.service.as_str().into();
            let protection = Protection { service, enforce: target.enforce, admits_infrastructure: true };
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

    pub fn alloc_at(&self, address: IpAddr) -> Option<&Arc<Netns>> {
        self.allocs.get(&address)
    }
}
