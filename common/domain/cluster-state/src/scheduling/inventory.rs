//! Which of a node's cores, devices and volumes its allocations use.

use crate::scheduling::claims::claims_of;
use model::{Allocation, DeviceName, TaskGroup, VolumeAccess, VolumeRequest};
use std::collections::{BTreeMap, BTreeSet};

/// The part of a node's inventory that is in use.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct InventoryUsage {
    pub cores: BTreeSet<u16>,
    pub units: BTreeSet<(DeviceName, String)>,
    pub writers: BTreeMap<String, Writers>,
    /// How many allocations use each CSI volume.
    pub csi_volumes: BTreeMap<String, u32>,
}

/// How many allocations write to a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Writers {
    pub all: u32,
    /// How many of them want to be the only writer.
    pub exclusive: u32,
}

impl Writers {
    /// Whether another allocation may write as well.
    pub fn admit(self, access: VolumeAccess) -> bool {
        self.exclusive == 0 && (access != VolumeAccess::SingleWriter || self.all == 0)
    }
}

impl InventoryUsage {
    /// Whether the allocation uses anything of this kind.
    pub fn applies_to(alloc: &Allocation) -> bool {
        alloc.grants.is_some() || alloc.task_group().is_some_and(|group| !group.volumes.is_empty())
    }

    pub fn add(&mut self, alloc: &Allocation) {
        if let Some(grants) = &alloc.grants {
            self.cores.extend(grants.all_cores());
            self.units.extend(grants.all_units().map(|(device, unit)| (device.clone(), unit.clone())));
        }
        for volume in writable_volumes(alloc) {
            let writers = self.writers.entry(volume.source_of(alloc.slot)).or_default();
            writers.all += 1;
            writers.exclusive += u32::from(volume.access == VolumeAccess::SingleWriter);
        }
        for (id, _) in claims_of(alloc) {
            *self.csi_volumes.entry(id).or_default() += 1;
        }
    }

    /// Removes what [`InventoryUsage::add`] of the same allocation added.
    pub fn remove(&mut self, alloc: &Allocation) {
        if let Some(grants) = &alloc.grants {
            for core in grants.all_cores() {
                self.cores.remove(&core);
            }
            for (device, unit) in grants.all_units() {
                self.units.remove(&(device.clone(), unit.clone()));
            }
        }
        for volume in writable_volumes(alloc) {
            let source = volume.source_of(alloc.slot);
            let Some(writers) = self.writers.get_mut(&source) else { continue };
            writers.all = writers.all.saturating_sub(1);
            writers.exclusive =
                writers.exclusive.saturating_sub(u32::from(volume.access == VolumeAccess::SingleWriter));
            if writers.all == 0 {
                self.writers.remove(&source);
            }
        }
        for (id, _) in claims_of(alloc) {
            let Some(count) = self.csi_volumes.get_mut(&id) else { continue };
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.csi_volumes.remove(&id);
            }
        }
    }

    pub fn has_unit(&self, device: &DeviceName, unit: &str) -> bool {
        // Few devices are in use on any node, so a linear search is cheaper than building a key.
        self.units.iter().any(|(usage, id)| usage == device && id == unit)
    }

    /// Whether current writers keep this request from writing to the volume.
    pub fn has_write_conflict(&self, volume: &VolumeRequest, slot: u32) -> bool {
        let writers = || self.writers.get(&volume.source_of(slot)).copied().unwrap_or_default();
        volume.writes() && !writers().admit(volume.access)
    }
}

fn writable_volumes(alloc: &Allocation) -> impl Iterator<Item = &VolumeRequest> {
    alloc.task_group().into_iter().flat_map(TaskGroup::host_volumes).filter(|volume| volume.writes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_writer_excludes_other_writers() {
        let check = |all, only, access, expected| assert_eq!(Writers { all, exclusive: only }.admit(access), expected);
        check(0, 0, VolumeAccess::SingleWriter, true);
        check(3, 0, VolumeAccess::Writer, true);
        check(1, 0, VolumeAccess::SingleWriter, false);
        check(1, 1, VolumeAccess::Writer, false);
    }
}
