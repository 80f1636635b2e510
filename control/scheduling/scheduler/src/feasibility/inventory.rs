//! Indivisible resources of a group: cores, devices and volumes. Checks whether a node has them and
//! whether they are free, and chooses them.

use crate::cluster::proposed::ProposedNode;
use crate::feasibility::constraint::Checker;
use crate::rank::score;
use cluster_state::scheduling::capacity::Exhausted;
use cluster_state::scheduling::claims::{self, VolumeClaimant};
use cluster_state::scheduling::inventory::InventoryUsage;
use model::node::inventory::Unmountable;
use model::{Device, DeviceName, DeviceRequest, GrantedDevice, Grants, Job, Node, Task, TaskGroup, VolumeRequest};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) struct InventoryDemand<'a> {
    /// Tasks with reserved cores, and how many.
    cores: Vec<(&'a Task, usize)>,
    devices: Vec<DeviceDemand<'a>>,
    group: &'a TaskGroup,
    /// The job's namespace, to which the volume names refer.
    namespace: &'a str,
    /// The slot of the allocation to place; `None` stands for any slot of the group.
    slot: Option<u32>,
}

struct DeviceDemand<'a> {
    task: &'a str,
    request: &'a DeviceRequest,
    constraints: Vec<Checker<'a>>,
    affinities: Vec<(Checker<'a>, f64)>,
}

impl<'a> InventoryDemand<'a> {
    pub(crate) fn of(job: &'a Job, group: &'a TaskGroup) -> Self {
        let cores = group.tasks.iter().filter(|task| task.resources.cores > 0);
        let devices =
            group.tasks.iter().flat_map(|task| task.devices.iter().map(|request| DeviceDemand::new(task, request)));
        Self {
            cores: cores.map(|task| (task, task.resources.cores as usize)).collect(),
            devices: devices.collect(),
            group,
            namespace: job.id.namespace(),
            slot: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.cores.is_empty() && self.devices.is_empty() && self.group.volumes.is_empty()
    }

    /// Prepares for another slot. Returns whether the nodes have to be examined again: the slot needs a
    /// different volume, or the previous allocation took a CSI volume that may now be unavailable everywhere.
    pub(crate) fn select_slot(&mut self, slot: u32) -> bool {
        let another = self.slot != Some(slot) && self.group.volumes.iter().any(|volume| volume.per_alloc);
        self.slot = Some(slot);
        another || self.group.csi_volumes().next().is_some()
    }

    /// The reasons why the node cannot mount the group's CSI volumes.
    pub(crate) fn unmountable(&self, proposed: &ProposedNode<'_>) -> impl Iterator<Item = String> + use<> {
        let slot = self.slot.unwrap_or_default();
        let demand = VolumeClaimant { namespace: self.namespace, group: self.group, slot };
        let reasons =
            claims::unavailable_volumes(proposed.volumes, proposed.node(), proposed.inventory_usage(), demand);
        reasons.into_iter().map(|reason| reason.to_string())
    }

    /// CPU capacity in MHz of the reserved cores on this node.
    pub(crate) fn cpu_mhz(&self, node: &Node) -> u64 {
        if self.cores.is_empty() { 0 } else { node.core_mhz().saturating_mul(self.core_count() as u64) }
    }

    /// How well the node's devices match the affinities, from -1 to 1; 0 if there are none.
    pub(crate) fn affinity(&self, node: &Node) -> f64 {
        let with_affinities = self.devices.iter().filter(|demand| !demand.affinities.is_empty());
        let scores = with_affinities.map(|demand| {
            let known = node.inventory.devices.iter().filter(|(name, device)| demand.matches(name, device));
            known.map(|(name, device)| demand.score(name, device)).max_by(f64::total_cmp).unwrap_or(0.0)
        });
        score::mean_of(scores)
    }

    /// What the node lacks altogether, whether in use or not; empty if it has everything.
    pub(crate) fn missing(&self, node: &Node) -> Vec<String> {
        let cores = (self.core_count() > node.inventory.cores.len()).then(|| format!("{} cores", self.core_count()));
        let devices = self.devices.iter().filter(|demand| !demand.is_offered(node));
        let devices = devices.map(|demand| format!("device {}", demand.request.name));
        let volumes = self.group.host_volumes().filter_map(|volume| self.missing_volume(node, volume));
        cores.into_iter().chain(devices).chain(volumes).collect()
    }

    fn core_count(&self) -> usize {
        self.cores.iter().map(|(_, count)| count).sum()
    }

    fn missing_volume(&self, node: &Node, volume: &VolumeRequest) -> Option<String> {
        let check = |name: &str| node.inventory.check_mount(name, self.namespace, volume);
        let name = self.slot.map_or_else(|| volume.source.clone(), |slot| volume.source_of(slot));
        let outcome = if self.slot.is_none() && volume.per_alloc {
            // The volume of any slot will do.
            let prefix = format!("{name}[");
            let of_slots = node.inventory.volume_names().filter(|name| name.starts_with(&prefix));
            of_slots.map(|name| check(name)).reduce(Result::or).unwrap_or(Err(Unmountable::Missing))
        } else {
            check(&name)
        };
        Some(match outcome.err()? {
            Unmountable::Missing => format!("host volume {name}"),
            Unmountable::ReadOnly => format!("writable host volume {name}"),
            Unmountable::AccessMode => format!("host volume {name} with access mode {}", volume.access.as_str()),
        })
    }

    /// What the node has, but with too little of it free.
    pub(crate) fn exhausted(&self, node: &Node, usage: &InventoryUsage) -> Vec<Exhausted> {
        let free = node.inventory.cores.difference(&usage.cores).count();
        let cores = (self.core_count() > free).then_some(Exhausted::Cores);
        let devices = self.choose_devices(node, usage).is_none().then_some(Exhausted::Devices);
        let slot = self.slot.unwrap_or_default();
        let held = self.group.host_volumes().filter(|volume| usage.has_write_conflict(volume, slot));
        let held = held.map(|volume| Exhausted::Volume(volume.source_of(slot)));
        cores.into_iter().chain(devices).chain(held).collect()
    }

    /// Chooses free cores and device units; `None` if the group needs none.
    pub(crate) fn choose(&self, node: &Node, usage: &InventoryUsage) -> Option<Box<Grants>> {
        let mut free = node.inventory.cores.difference(&usage.cores).copied();
        let mut cores: BTreeMap<String, BTreeSet<u16>> = BTreeMap::new();
        for (task, count) in &self.cores {
            cores.insert(task.name.clone(), free.by_ref().take(*count).collect());
        }
        let devices = self.choose_devices(node, usage).unwrap_or_default();
        let grants = Grants { cpu_mhz: self.cpu_mhz(node), cores, devices, ..Grants::default() };
        (!grants.is_empty()).then(|| Box::new(grants))
    }

    /// Chooses devices for each request in turn, with the best-matching units first.
    fn choose_devices(&self, node: &Node, usage: &InventoryUsage) -> Option<Vec<GrantedDevice>> {
        let mut chosen: Vec<GrantedDevice> = Vec::with_capacity(self.devices.len());
        for demand in &self.devices {
            // A unit that an earlier request of this group has got is not in `usage` yet.
            let is_free = |name: &DeviceName, unit: &String| {
                let here = chosen.iter().any(|granted| granted.device == *name && granted.units.contains(unit));
                !here && !usage.has_unit(name, unit)
            };

            // All units of one request come from the same device.
            let count = demand.request.count as usize;
            let offers = node.inventory.devices.iter().filter(|(name, device)| demand.matches(name, device));
            let offers = offers.filter_map(|(name, device)| {
                let units: BTreeSet<String> =
                    device.units.iter().filter(|unit| is_free(name, unit)).take(count).cloned().collect();
                (units.len() == count).then(|| (demand.score(name, device), name, units))
            });

            // Take the first of equal offers, so that the remaining units stay together.
            let (_, name, units) = offers.reduce(|best, next| if next.0 > best.0 { next } else { best })?;
            chosen.push(GrantedDevice { task: demand.task.to_owned(), device: name.clone(), units });
        }
        Some(chosen)
    }
}

impl<'a> DeviceDemand<'a> {
    fn new(task: &'a Task, request: &'a DeviceRequest) -> Self {
        let constraints = request.constraints.iter().map(Checker::of).collect();
        let affinities = request.affinities.iter();
        let affinities = affinities.map(|affinity| {
            let checker = Checker::new(&affinity.attribute, affinity.operator, &affinity.value);
            (checker, f64::from(affinity.weight))
        });
        Self { task: &task.name, request, constraints, affinities: affinities.collect() }
    }

    fn matches(&self, name: &DeviceName, device: &Device) -> bool {
        name.matches(&self.request.name)
            && self.constraints.iter().all(|constraint| constraint.holds_in(|text| lookup(name, device, text)))
    }

    fn is_offered(&self, node: &Node) -> bool {
        let enough = |device: &Device| device.units.len() >= self.request.count as usize;
        node.inventory.devices.iter().any(|(name, device)| enough(device) && self.matches(name, device))
    }

    fn score(&self, name: &DeviceName, device: &Device) -> f64 {
        let total: f64 = self.affinities.iter().map(|(_, weight)| weight.abs()).sum();
        let holds = |checker: &Checker<'_>| checker.holds_in(|text| lookup(name, device, text));
        let matching = self.affinities.iter().filter(|(checker, _)| holds(checker));
        if total == 0.0 { 0.0 } else { matching.map(|(_, weight)| weight).sum::<f64>() / total }
    }
}

/// Resolves a reference `${device.…}`.
fn lookup<'n>(name: &'n DeviceName, device: &'n Device, key: &str) -> Option<Cow<'n, str>> {
    let text = match key.strip_prefix("device.")? {
        "vendor" => &name.vendor,
        "type" => &name.kind,
        "model" => &name.model,
        "ids" => return Some(Cow::Owned(device.units.iter().cloned().collect::<Vec<_>>().join(","))),
        other => device.attributes.get(other.strip_prefix("attr.")?)?,
    };
    Some(Cow::Borrowed(text))
}
