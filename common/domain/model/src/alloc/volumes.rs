//! Which volumes an allocation and its tasks use, by their names on the node.

use crate::job::data::{COMPOSE_SERVICE_KEY, IMAGE_CACHE};
use crate::{AllocId, Allocation, Findings, Node, Task, TaskGroup, Timestamp};
use std::time::Duration;

/// Many images declare a `VOLUME` that they never fill. Redis, which is slow to fill its own, saves an hour after a change.
const FIRST_WRITE_WITHIN: Duration = Duration::from_secs(2 * 3600);

impl Allocation {
    pub fn host_volume_names(&self) -> impl Iterator<Item = String> {
        self.task_group().into_iter().flat_map(TaskGroup::host_volumes).map(|request| request.source_of(self.slot))
    }

    /// See [`TaskGroup::written_data`]. The allocations of a system job belong to their nodes, and have none.
    pub fn written_data(&self) -> Vec<String> {
        let group = self.task_group().filter(|_| !self.job.kind.is_system());
        group.map(|group| group.written_data(self.slot)).unwrap_or_default()
    }

    /// Whether it writes data to a dynamic host volume of its node.
    pub fn has_data_on(&self, node: &Node) -> bool {
        self.written_data().iter().any(|name| node.inventory.dynamic_volumes.contains_key(name))
    }

    /// The host volumes that one of its tasks can write to.
    pub fn host_volumes_written_by<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = String> + 'a {
        let requests = self.task_group().into_iter().flat_map(TaskGroup::host_volumes);
        requests.filter(|request| task.can_write_to(request)).map(|request| request.source_of(self.slot))
    }

    /// Names the directory with its images' `VOLUME`s, after the first allocation that has had it. `None` if they end with the
    /// allocation.
    pub fn image_volumes(&self) -> Option<AllocId> {
        // Each run of other batch work expects what the image has.
        let is_lasting = !self.job.kind.is_batch() || self.job.meta.contains_key(COMPOSE_SERVICE_KEY);
        let is_kept = is_lasting && !self.task_group()?.is_cache(IMAGE_CACHE);
        is_kept.then(|| self.grants.as_ref().and_then(|grants| grants.image_volumes).unwrap_or(self.id))
    }

    /// Whether its node has reported that an image declares a `VOLUME`.
    pub fn has_image_volumes(&self) -> bool {
        self.findings().any(|findings| findings.has_image_volumes)
    }

    /// Whether it may get a claim on an image's `VOLUME` only with its end. Redis, for example, saves when it is stopped.
    pub fn may_write_at_stop(&self) -> bool {
        self.has_image_volumes() && !self.has_written_image_volumes() && !self.job.kind.is_system()
    }

    /// Whether the first file in an image's `VOLUME` is still to be expected, or may be there without the servers' knowing.
    pub fn awaits_first_write(&self, now: Timestamp) -> bool {
        self.may_write_at_stop() && self.image_volumes().is_some() && now.since(self.created_at) < FIRST_WRITE_WITHIN
    }

    pub fn has_written_image_volumes(&self) -> bool {
        self.findings().any(|findings| findings.has_written_image_volumes)
    }

    fn findings(&self) -> impl Iterator<Item = &Findings> {
        self.task_states.values().filter_map(|state| state.findings.as_deref())
    }
}
