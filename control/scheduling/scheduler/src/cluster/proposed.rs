//! The cluster during planning: a thin layer over the scheduler's state, with what the current plan
//! has taken and released.

use crate::cluster::state::{ClusterState, NodeState};
use crate::placement::ports::Ports;
use cluster_state::scheduling::capacity;
use cluster_state::scheduling::claims::{self, Claim, Claims, Volumes};
use cluster_state::scheduling::inventory::InventoryUsage;
use cluster_state::{CsiVolume, OverQuota, QuotaBudget, QuotaUsage};
use model::alloc::resources::{self, HostPort};
use model::node::inventory::DYNAMIC_PORTS;
use model::{AllocId, AllocatedPort, Allocation, DesiredStatus, Job, JobId, Node, NodeId, NodeResources};
use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

#[derive(Clone)]
pub(crate) struct ProposedState<'a> {
    pub(crate) state: &'a ClusterState,
    job: &'a JobId,
    /// Group names of the evaluated job. Counts refer to groups by position.
    groups: Vec<&'a str>,
    deltas: HashMap<NodeId, NodeDelta>,
    changes: Vec<Change>,
    /// Claims of the CSI volumes that the plan has changed.
    claims: HashMap<String, Claims>,
    /// What the quota of the job's namespace still allows.
    quota: Option<QuotaBudget>,
}

/// A change on a node, usually one allocation more or less. Requests use these to update their scores.
#[derive(Clone, Copy)]
pub(crate) struct Change {
    pub(crate) node: NodeId,
    /// The group of the evaluated job to which the allocation belongs.
    pub(crate) group: Option<usize>,
    pub(crate) by: i32,
}

#[derive(Clone, Default)]
struct NodeDelta {
    added: Footprint,
    freed: Footprint,
    /// Number of allocations that stay or are placed here, by group.
    of_group: Vec<u32>,
    /// Cores, devices and volumes in use on the node, if the plan has changed any of them.
    inventory: Option<InventoryUsage>,
}

#[derive(Clone, Default)]
struct Footprint {
    resources: NodeResources,
    addresses: u64,
    ports: Vec<HostPort>,
}

/// A node with its free capacity.
#[derive(Clone, Copy)]
pub(crate) struct ProposedNode<'f> {
    pub(crate) state: &'f NodeState,
    deltas: Option<&'f NodeDelta>,
    job: &'f JobId,
    pub(crate) volumes: &'f dyn Volumes,
}

impl Volumes for ProposedState<'_> {
    fn volume(&self, id: &str) -> Option<&CsiVolume> {
        self.state.volumes.get(id).map(AsRef::as_ref)
    }

    fn claims(&self, id: &str) -> Option<&Claims> {
        self.claims.get(id).or_else(|| self.state.claims.get(id))
    }
}

impl<'a> ProposedState<'a> {
    /// Creates the layer. `kept` are the evaluated job's allocations that hold a slot.
    pub(crate) fn new(state: &'a ClusterState, job: &'a Job, kept: &[&'a Allocation]) -> Self {
        let groups = job.groups.iter().map(|group| group.name.as_str()).collect();
        let mut proposed = Self {
            state,
            job: &job.id,
            groups,
            deltas: HashMap::new(),
            changes: Vec::new(),
            claims: HashMap::new(),
            quota: None,
        };
        for alloc in kept {
            proposed.count(alloc.node_id, &alloc.group, 1);
        }
        proposed
    }

    /// Applies a quota. Allocations in `lost` no longer count towards it.
    pub(crate) fn with_quota<'l>(
        mut self,
        quota: Option<QuotaBudget>,
        lost: impl Iterator<Item = &'l Allocation>,
    ) -> Self {
        self.quota = quota;
        if let Some(quota) = &mut self.quota {
            for alloc in lost {
                quota.release(QuotaUsage::of(alloc));
            }
        }
        self
    }

    /// Takes the allocation's share of the quota, or fails if there is no capacity. Call this before
    /// [`ProposedState::add`].
    pub(crate) fn admit(&mut self, alloc: &Allocation) -> Result<(), OverQuota> {
        let Some(quota) = &mut self.quota else { return Ok(()) };
        quota.reserve(QuotaUsage::of(alloc))
    }

    pub(crate) fn node(&self, id: NodeId) -> Option<&'a Node> {
        self.state.state(id).map(|state| state.node.as_ref())
    }

    pub(crate) fn proposed_node(&self, id: NodeId) -> Option<ProposedNode<'_>> {
        self.state.state(id).map(|state| self.proposed(state))
    }

    pub(crate) fn proposed<'f>(&'f self, state: &'f NodeState) -> ProposedNode<'f> {
        ProposedNode { state, deltas: self.deltas.get(&state.node.id), job: self.job, volumes: self }
    }

    pub(crate) fn group_number(&self, name: &str) -> Option<usize> {
        self.groups.iter().position(|group| *group == name)
    }

    /// The changes after the first `seen` ones.
    pub(crate) fn changes_after(&self, seen: usize) -> &[Change] {
        self.changes.get(seen..).unwrap_or_default()
    }

    pub(crate) fn changes(&self) -> usize {
        self.changes.len()
    }

    /// Nodes with allocations of the evaluated job, and how many each has: of one group, or of all
    /// groups for `None`.
    pub(crate) fn counts(&self, group: Option<usize>) -> impl Iterator<Item = (NodeId, u32)> {
        self.deltas.iter().map(move |(id, delta)| (*id, delta.count(group))).filter(|(_, count)| *count > 0)
    }

    pub(crate) fn add(&mut self, alloc: &Allocation) {
        self.deltas.entry(alloc.node_id).or_default().added.add(alloc);
        self.change_inventory(alloc, InventoryUsage::add, Claims::add);
        self.count(alloc.node_id, &alloc.group, 1);
    }

    /// Whether node and quota have capacity to turn `alloc` into `resized`.
    pub(crate) fn can_resize(&self, alloc: &Allocation, resized: &Allocation) -> bool {
        let Some(node) = self.proposed_node(alloc.node_id) else { return false };
        let used = node.used().plus(resources::demand_of(resized)).minus(resources::demand_of(alloc));
        let more = QuotaUsage::of(resized).minus(QuotaUsage::of(alloc));
        // The reservation is tried on a copy of the quota, so that nothing is taken yet.
        used.fits_in(node.node().resources) && self.quota.clone().is_none_or(|mut quota| quota.reserve(more).is_ok())
    }

    /// Changes the resources of an allocation that stays on its node.
    pub(crate) fn resize(&mut self, alloc: &Allocation, resized: &Allocation) {
        let delta = self.deltas.entry(alloc.node_id).or_default();
        delta.added.resources = delta.added.resources.plus(resources::demand_of(resized));
        delta.freed.resources = delta.freed.resources.plus(resources::demand_of(alloc));
        if let Some(quota) = &mut self.quota {
            quota.release(QuotaUsage::of(alloc));
            quota.used = quota.used.plus(QuotaUsage::of(resized));
        }
        self.mark_changed(alloc.node_id);
    }

    /// Releases the slot of an allocation that is to be replaced. Its resources stay in use until it has ended.
    pub(crate) fn release_slot(&mut self, alloc: &Allocation) {
        if let Some(quota) = &mut self.quota {
            quota.release(QuotaUsage::of(alloc));
        }
        self.count(alloc.node_id, &alloc.group, -1);
    }

    /// Reverts [`ProposedState::release_slot`].
    pub(crate) fn hold_slot(&mut self, alloc: &Allocation) {
        if let Some(quota) = &mut self.quota {
            quota.used = quota.used.plus(QuotaUsage::of(alloc));
        }
        self.count_on_node(alloc);
    }

    /// The same, except for the quota.
    pub(crate) fn count_on_node(&mut self, alloc: &Allocation) {
        self.count(alloc.node_id, &alloc.group, 1);
    }

    /// Counts the allocation's resources as free; [`ProposedState::reclaim_resources`] reverts this.
    pub(crate) fn free_resources(&mut self, alloc: &Allocation) {
        self.deltas.entry(alloc.node_id).or_default().freed.add(alloc);
        self.change_inventory(alloc, InventoryUsage::remove, |claims, id, _| claims.remove(id));
        self.mark_changed(alloc.node_id);
    }

    pub(crate) fn reclaim_resources(&mut self, alloc: &Allocation) {
        if let Some(delta) = self.deltas.get_mut(&alloc.node_id) {
            delta.freed.remove(alloc);
        }
        self.change_inventory(alloc, InventoryUsage::add, Claims::add);
        self.mark_changed(alloc.node_id);
    }

    fn change_inventory(
        &mut self,
        alloc: &Allocation,
        change: fn(&mut InventoryUsage, &Allocation),
        change_claims: fn(&mut Claims, AllocId, Claim),
    ) {
        if !InventoryUsage::applies_to(alloc) {
            return;
        }

        // The node's inventory and the volumes' claims are copied from the cluster's state at their first change.
        let held = self.state.state(alloc.node_id).map(|state| &state.live.usage.inventory);
        let delta = self.deltas.entry(alloc.node_id).or_default();
        change(delta.inventory.get_or_insert_with(|| held.cloned().unwrap_or_default()), alloc);
        for (id, claim) in claims::claims_of(alloc) {
            let held = self.state.claims.get(&id);
            let claims = self.claims.entry(id).or_insert_with(|| held.cloned().unwrap_or_default());
            change_claims(claims, alloc.id, claim);
        }
    }

    fn mark_changed(&mut self, node: NodeId) {
        self.changes.push(Change { node, group: None, by: 0 });
    }

    fn count(&mut self, node: NodeId, group: &str, by: i32) {
        let group = self.group_number(group);
        if let Some(number) = group {
            let counts = &mut self.deltas.entry(node).or_default().of_group;
            if counts.len() <= number {
                counts.resize(number + 1, 0);
            }
            counts[number] = counts[number].saturating_add_signed(by);
        }
        self.changes.push(Change { node, group, by });
    }
}

impl NodeDelta {
    fn count(&self, group: Option<usize>) -> u32 {
        match group {
            Some(number) => self.of_group.get(number).copied().unwrap_or(0),
            None => self.of_group.iter().sum(),
        }
    }
}

impl Footprint {
    fn add(&mut self, alloc: &Allocation) {
        self.resources = self.resources.plus(resources::demand_of(alloc));
        self.addresses += u64::from(alloc.task_group().is_some_and(capacity::needs_address));
        self.ports.extend(alloc.ports.iter().map(AllocatedPort::as_host_port));
    }

    fn remove(&mut self, alloc: &Allocation) {
        self.resources = self.resources.minus(resources::demand_of(alloc));
        let addresses = u64::from(alloc.task_group().is_some_and(capacity::needs_address));
        self.addresses = self.addresses.saturating_sub(addresses);
        self.ports.retain(|port| alloc.ports.iter().all(|own| own.as_host_port() != *port));
    }
}

impl<'f> ProposedNode<'f> {
    pub(crate) fn node(&self) -> &'f Node {
        &self.state.node
    }

    pub(crate) fn used(&self) -> NodeResources {
        let used = self.state.live.usage.resources;
        self.deltas.map_or(used, |delta| used.plus(delta.added.resources).minus(delta.freed.resources))
    }

    /// Cores, devices and volumes in use on the node.
    pub(crate) fn inventory_usage(&self) -> &'f InventoryUsage {
        self.deltas.and_then(|delta| delta.inventory.as_ref()).unwrap_or(&self.state.live.usage.inventory)
    }

    pub(crate) fn addresses_used(&self) -> u64 {
        let used = self.state.live.usage.addresses;
        self.deltas.map_or(used, |delta| (used + delta.added.addresses).saturating_sub(delta.freed.addresses))
    }

    /// Number of allocations of the evaluated job on the node: of one group, or of all groups for `None`.
    pub(crate) fn of_job(&self, group: Option<usize>) -> u32 {
        self.deltas.map_or(0, |delta| delta.count(group))
    }

    /// Number of allocations of any job, or of its children, that are to run on the node.
    pub(crate) fn of_any_job(&self, name: &str) -> u32 {
        // The plan changes where the evaluated job runs, so the cluster's state is out of date for that job.
        if self.job.name() == name {
            return self.of_job(None);
        }

        let has_name = |id: &JobId| id.name() == name && id.namespace() == self.job.namespace();
        let matches = |job: &Job| has_name(&job.id) || job.parent.as_ref().is_some_and(has_name);
        let running = self.state.live.allocs.iter().filter(|alloc| alloc.desired == DesiredStatus::Run);
        let count = running.filter(|alloc| matches(&alloc.job)).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}

impl Ports for ProposedNode<'_> {
    fn address_of(&self, network: Option<&str>) -> Option<IpAddr> {
        self.node().address_of(network)
    }

    fn is_taken(&self, port: HostPort) -> bool {
        let mut taken = self.state.live.usage.has_port(port);
        if let Some(delta) = self.deltas {
            taken = delta.added.ports.contains(&port) || (taken && !delta.freed.ports.contains(&port));
        }
        let (address, number) = port;
        taken || self.node().ports_at(address).is_reserved(number)
    }

    fn dynamic(&self) -> RangeInclusive<u16> {
        self.node().inventory.ports.dynamic.clone()
    }

    fn dynamic_taken(&self, address: Option<IpAddr>) -> usize {
        // Count the ports that are held or reserved before this plan. For the default range without reserved ports, the
        // node's usage has that number already.
        let own = self.node().ports_at(address);
        let usage = &self.state.live.usage;
        let counts = |port: u16| own.dynamic.contains(&port) && !own.is_reserved(port);
        let held = match address {
            None if own.dynamic == DYNAMIC_PORTS && own.reserved.is_empty() => usage.dynamic_ports,
            None => usage.ports.iter().filter(|port| counts(**port)).count() + own.dynamic_reserved(),
            Some(address) => {
                let here = usage.network_ports.range((address, 0)..=(address, u16::MAX));
                here.filter(|(_, port)| counts(*port)).count() + own.dynamic_reserved()
            }
        };

        // Add the ports that the plan takes, and subtract those that it frees.
        let of = |ports: &[HostPort]| ports.iter().filter(|(at, port)| *at == address && counts(*port)).count();
        self.deltas.map_or(held, |delta| (held + of(&delta.added.ports)).saturating_sub(of(&delta.freed.ports)))
    }
}
