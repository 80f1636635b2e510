//! Which instances depend on a dynamic host volume, and which other volumes therefore have to stay beside it.

use crate::Catalog;
use cluster_state::{DynamicVolume, HostVolumeState};
use model::{Job, TaskGroup};
use std::sync::Arc;

impl Catalog {
    /// Whether its node is out of reach, or no longer has it.
    pub fn is_volume_lost(&self, volume: &DynamicVolume) -> bool {
        match volume.state {
            HostVolumeState::Unavailable => true,
            HostVolumeState::Deleting => false,
            _ => self.nodes.get(volume.node_id).is_none_or(|node| !node.status.is_reachable()),
        }
    }

    /// The job's groups and slots that no other volume can serve, whether they run or not.
    pub fn slots_needing<'j>(&self, job: &'j Job, volume: &DynamicVolume) -> Vec<(&'j TaskGroup, u32)> {
        if job.stopped || job.id.namespace() != volume.namespace {
            return Vec::new();
        }
        let name = &volume.spec.name;
        let has_namesake = std::cell::LazyCell::new(|| {
            let is_namesake = |other: &Arc<DynamicVolume>| {
                other.id != volume.id && other.spec.name == *name && other.namespace == volume.namespace
            };
            self.volumes.host_volumes().any(is_namesake)
                || self.nodes.iter().any(|node| node.inventory.volumes.contains_key(name))
        });
        let mut slots = Vec::new();
        for group in
            job.groups.iter().filter(|group| group.host_volumes().any(|request| name.starts_with(&request.source)))
        {
            for slot in (0..group.count.max(1))
                .filter(|slot| group.host_volumes().any(|request| request.source_of(*slot) == *name))
            {
                let claim = self.binding_claims(job, group, slot).into_iter().find(|claim| claim.volume == *name);
                let claimed = claim.and_then(|claim| self.volumes.host_volume(claim.volume_id?));
                if claimed.map_or_else(|| !*has_namesake, |claimed| claimed.id == volume.id) {
                    slots.push((group, slot));
                }
            }
        }
        slots
    }

    /// The same for all jobs, except for batch work that has ended.
    pub fn dependents_of(&self, volume: &DynamicVolume) -> Vec<(&Arc<Job>, &TaskGroup, u32)> {
        let mut dependents = Vec::new();
        for job in self.jobs.iter() {
            let has_work = || {
                !job.kind.is_batch() || job.is_template() || self.allocs.of_job(&job.id).any(|alloc| alloc.is_live())
            };
            let slots = self.slots_needing(job, volume).into_iter().filter(|_| has_work());
            dependents.extend(slots.map(|(group, slot)| (job, group, slot)));
        }
        dependents
    }

    /// The volume itself, and those of its node that share a dependent instance with it, directly or not.
    pub fn volumes_used_with<'a>(&'a self, volume: &'a DynamicVolume) -> Vec<&'a DynamicVolume> {
        let mut found = vec![volume];
        let mut visited = 0;
        while let Some(next) = found.get(visited) {
            visited += 1;
            for (job, group, slot) in self.dependents_of(next) {
                for request in group.host_volumes() {
                    if let Some(other) = self.volumes.host_volume_named(volume.node_id, &request.source_of(slot))
                        && found.iter().all(|known| known.id != other.id)
                        && self
                            .slots_needing(job, other)
                            .iter()
                            .any(|(its, number)| its.name == group.name && *number == slot)
                    {
                        found.push(other);
                    }
                }
            }
        }
        found
    }

    /// The volumes of the volume's node that are in the same move, including itself.
    pub fn volumes_moving_with<'a>(&'a self, volume: &DynamicVolume) -> Vec<&'a DynamicVolume> {
        let move_of =
            |volume: &DynamicVolume| volume.relocation.current.as_ref().map(|current| (current.generation, current.to));
        let on_node = self.volumes.host_volumes_on(volume.node_id).map(AsRef::as_ref);
        on_node
            .filter(|other| other.id == volume.id || (move_of(other).is_some() && move_of(other) == move_of(volume)))
            .collect()
    }
}
