//! Enforces the fences that keep nodes with outdated routes away from retired addresses.

use super::{OWN_NETNS, Stack};
use agent_core::datapath::NetError;
use bpf_loader::HOST_NETNS;
use dataplane::Fences;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddrV4};
use std::path::PathBuf;

impl Stack {
    pub(super) fn set_fences(&mut self, fences: Fences) -> Result<(), NetError> {
        if !fences.stale.is_empty() || !self.fences.stale.is_empty() {
            self.datapath.publish_fences(&fences)?;
        }
        // Only a kernel port at one of these addresses needs a compilation.
        let before = self.fences.contested();
        let kernel_ports = dataplane::kernel_ports(self.publisher.image());
        let is_kernel_port = |at: &SocketAddrV4| kernel_ports.iter().any(|open| open.port == at.port());
        self.publisher.all_changed |= before.symmetric_difference(&fences.contested()).any(is_kernel_port);
        self.fences = fences;
        self.attach_enforcement()
    }

    pub(super) fn retired_addresses(&self) -> BTreeSet<IpAddr> {
        self.fences.retired.keys().map(|at| IpAddr::V4(*at.ip())).collect()
    }

    /// The network namespaces to which a retired address leads now.
    pub(super) fn fenced_namespaces(&self) -> BTreeMap<u32, PathBuf> {
        let mut namespaces = BTreeMap::new();
        if self.fences.stale.is_empty() || self.uplink.get().is_none() {
            return namespaces;
        }
        let addresses = self.retired_addresses();
        let mut host_ports = BTreeSet::new();
        for at in self.fences.retired.keys() {
            if !self.overlay.blocks.iter().any(|block| block.contains(&IpAddr::V4(*at.ip()))) {
                host_ports.insert(at.port());
            }
        }

        for alloc in self.allocs.all() {
            if addresses.contains(&alloc.address) || alloc.ports.iter().any(|port| host_ports.contains(&port.host_port))
            {
                namespaces.insert(alloc.ifindex, alloc.netns.clone());
            }
        }
        if !host_ports.is_empty() {
            namespaces.insert(HOST_NETNS, OWN_NETNS.into());
        }
        namespaces
    }
}
