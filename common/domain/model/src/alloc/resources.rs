//! The processor capacity, memory, disk space and ports that an allocation takes from its node.

use crate::alloc::Allocation;
use crate::job::TaskGroup;
use crate::node::NodeResources;
use std::net::IpAddr;

/// A port of a node with its address, which is `None` for the node's own.
pub type HostPort = (Option<IpAddr>, u16);

/// What one allocation of the group uses. Cores of its own are left out, as their capacity depends on the
/// node.
pub fn demand(group: &TaskGroup) -> NodeResources {
    let resources = group.resources();
    NodeResources { cpu_mhz: resources.cpu_mhz, memory_mb: resources.memory_mb, disk_mb: group.disk_mb }
}

/// What the allocation uses, according to the job that it was placed for and the cores that it was given.
pub fn demand_of(alloc: &Allocation) -> NodeResources {
    with_cores(alloc.task_group().map(demand).unwrap_or_default(), alloc)
}

/// Adds the capacity of the allocation's own cores to its `shared` resources.
pub fn with_cores(shared: NodeResources, alloc: &Allocation) -> NodeResources {
    match &alloc.grants {
        Some(grants) => NodeResources { cpu_mhz: shared.cpu_mhz.saturating_add(grants.cpu_mhz), ..shared },
        None => shared,
    }
}
