//! Which host volumes an allocation and its tasks use, by their names on the node.

use crate::{Allocation, Node, Task, TaskGroup};

impl Allocation {
    pub fn host_volume_names(&self) -> impl Iterator<Item = String> {
        self.task_group().into_iter().flat_map(TaskGroup::host_volumes).map(|request| request.source_of(self.slot))
    }

    /// Whether it writes to a dynamic host volume of its node. Another node's volume of that name has other data. Static
    /// volumes do not count, because they are often logs, sockets or shared mounts.
    pub fn has_data_on(&self, node: &Node) -> bool {
        let mut requests = self.task_group().into_iter().flat_map(TaskGroup::host_volumes);
        requests.any(|request| {
            request.writes() && node.inventory.dynamic_volumes.contains_key(&request.source_of(self.slot))
        })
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
