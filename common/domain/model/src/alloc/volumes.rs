//! Which host volumes an allocation and its tasks use, by their names on the node.

use crate::{Allocation, Task, TaskGroup};

impl Allocation {
    pub fn host_volume_names(&self) -> impl Iterator<Item = String> {
        self.task_group().into_iter().flat_map(TaskGroup::host_volumes).map(|request| request.source_of(self.slot))
    }

    /// The host volumes that one of its tasks mounts for writing.
    pub fn host_volumes_written_by<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = String> + 'a {
        let requests = self.task_group().into_iter().flat_map(TaskGroup::host_volumes);
        let written = requests.filter(|request| {
            request.writes() && task.volume_mounts.iter().any(|mount| mount.volume == request.name && !mount.read_only)
        });
        written.map(|request| request.source_of(self.slot))
    }
}
