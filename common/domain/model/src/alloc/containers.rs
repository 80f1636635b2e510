//! Containers in the default network mode. Each is attached to the overlay as a group in mode `bridge` is, with a network
//! namespace and an address of its own. Programs still find it at its node's address and its host port.

use crate::alloc::{Allocation, TaskPhase};
use crate::ids::AllocId;
use crate::job::driver::TaskDriver;
use crate::job::{NetworkMode, Task, TaskGroup};
use crate::service::validation::requested_vip_port;
use crate::service::{EVERY_PORT, Service};
use crate::{Balancing, Families};
use std::net::IpAddr;
use uuid::Uuid;

/// A container whose node has reported its overlay address.
#[derive(Clone, Copy, Debug)]
pub struct AttachedContainer<'a> {
    pub task: &'a Task,
    pub address: IpAddr,
}

impl Task {
    pub fn is_container(&self) -> bool {
        matches!(&self.driver, TaskDriver::Plugin(config) if config.driver.is_engine())
    }

    /// The `network_mode` of a container, as the job writes it.
    pub fn network_mode(&self) -> Option<&str> {
        let TaskDriver::Plugin(config) = &self.driver else { return None };
        config.text("network_mode")
    }

    fn asks_for_default_network(&self) -> bool {
        self.is_container() && matches!(self.network_mode(), None | Some("" | "default" | "bridge"))
    }
}

impl TaskGroup {
    /// The tasks that get a network of their own because the group has none.
    pub fn default_containers(&self) -> impl Iterator<Item = &Task> {
        let has_no_network = self.network_mode() == NetworkMode::Host;
        self.tasks.iter().filter(move |task| has_no_network && task.asks_for_default_network())
    }

    /// The one of [`Self::default_containers`] to which a host port leads. Jobs often repeat the `ports` of their main task
    /// in one that only prepares it.
    pub fn container_at_port(&self, label: &str) -> Option<&Task> {
        let publishing = self.default_containers().filter(|task| task.driver.publishes(label));
        publishing.min_by_key(|task| (!task.is_long_running(), &task.name))
    }

    /// Whether the service's port is at an overlay address.
    pub fn serves_in_overlay(&self, service: &Service) -> bool {
        self.network_mode() == NetworkMode::Bridge
            || service.port_label.as_ref().is_some_and(|label| self.container_at_port(label).is_some())
    }

    /// Whether the group has a setting that is enforced only for containers that are attached to the overlay.
    pub fn needs_attached_containers(&self) -> bool {
        self.network_mode() == NetworkMode::Host
            && (self.is_guarded()
                || self.has_egress_policy()
                || self.socket_lb_disabled()
                || self.all_services().any(Service::has_every_port))
    }
}

impl Service {
    /// Whether any of its instances gets all ports of the virtual address.
    pub fn has_every_port(&self) -> bool {
        [&self.meta, &self.canary_meta].into_iter().any(|meta| requested_vip_port(meta) == Ok(Some(EVERY_PORT)))
    }
}

impl Allocation {
    /// The id under which the data path and the routing know the network of one of the allocation's containers.
    ///
    /// Namespaces and veths are named after the first eight digits. The main container of a group without a network shares
    /// those with its allocation, so that operators find them as they do in mode `bridge`.
    pub fn network_id(&self, task: &str) -> AllocId {
        // FNV-1a. Networks outlive the agent, so the result must be the same in every release.
        let hash = task.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        let hash = u128::from(hash.max(1));
        let containers = self.task_group().into_iter().flat_map(TaskGroup::default_containers);
        let main = containers.min_by_key(|task| (task.lifecycle.is_some(), &task.name));
        let difference = if main.is_some_and(|main| main.name == task) { hash } else { hash << 96 | hash };
        AllocId(Uuid::from_u128(self.id.0.as_u128() ^ difference))
    }

    /// The ids of all networks that the allocation may have, its own first.
    pub fn network_ids(&self) -> impl Iterator<Item = AllocId> {
        let tasks = self.task_group().into_iter().flat_map(|group| &group.tasks);
        let of_containers = tasks.filter(|task| task.is_container()).map(|task| self.network_id(&task.name));
        [self.id].into_iter().chain(of_containers)
    }

    /// Leaves out those that have ended: after a reboot, another allocation may have their address.
    pub fn attached_containers(&self) -> impl Iterator<Item = AttachedContainer<'_>> {
        self.task_states.iter().filter_map(|(name, state)| {
            let address = state.address.filter(|_| state.phase != TaskPhase::Dead)?.into();
            let task = self.task_group()?.tasks.iter().find(|task| task.name == **name)?;
            Some(AttachedContainer { task, address })
        })
    }

    /// The attached container to which a host port leads.
    pub fn container_at_port(&self, label: &str) -> Option<AttachedContainer<'_>> {
        let owner = || self.task_group()?.container_at_port(label);
        self.attached_containers().find(|container| owner().is_some_and(|owner| owner.name == container.task.name))
    }

    /// The attached container that listens for the service.
    pub fn container_of(&self, service: &Service) -> Option<AttachedContainer<'_>> {
        self.container_at_port(service.port_label.as_ref()?)
    }

    /// Whether an attached container gets an IPv6 address. It has none unless a service asks, as in an engine's network:
    /// programs prefer IPv6 where they can, and their peers' lists of IPv4 clients would lock them out.
    pub fn container_has_ipv6(&self, task: &str) -> bool {
        let asks = |meta| Balancing::parse(meta).is_ok_and(|balancing| balancing.families == Families::Ipv6);
        self.services_in(Some(task)).any(|service| asks(&service.meta) || asks(&service.canary_meta))
    }

    /// The services whose ports lead to this container, or with `None` to the group's own network.
    pub fn services_in(&self, container: Option<&str>) -> impl Iterator<Item = &Service> {
        self.task_group().into_iter().flat_map(move |group| {
            group.all_services().filter(move |service| {
                let owner = service.port_label.as_ref().and_then(|label| group.container_at_port(label));
                owner.map(|task| task.name.as_str()) == container
            })
        })
    }
}
