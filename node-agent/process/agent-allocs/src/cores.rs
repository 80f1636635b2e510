//! Assigns CPU cores: tasks that reserved whole cores have them exclusively, and all other tasks share
//! the rest.

use agent_core::node::data_dir::DataDir;
use drivers::{Directories, State, core_list};
use model::{Allocation, Node, Task, TaskDriver};
use parking_lot::RwLock;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Default)]
pub struct Cores {
    /// Cores for tasks without reserved ones. `None` while no core is reserved.
    shared: RwLock<Option<Arc<BTreeSet<u16>>>>,
}

impl Cores {
    pub fn shared(&self) -> Option<Arc<BTreeSet<u16>>> {
        self.shared.read().clone()
    }

    /// Recomputes the shared cores from what live allocations have reserved. Returns whether they
    /// changed, so that running tasks have to be moved.
    pub fn recompute<'a>(&self, node: &Node, live: impl Iterator<Item = &'a Allocation>) -> bool {
        let remaining = unreserved(&node.inventory.cores, live);
        let mut shared = self.shared.write();
        if shared.as_deref() == remaining.as_ref() {
            return false;
        }
        *shared = remaining.map(Arc::new);
        true
    }

    /// Confines running tasks without reserved cores to the shared ones.
    pub fn confine_tasks(&self, node: &Node, data: &DataDir, live: &[Allocation]) {
        let shared = self.shared();
        let list = core_list(shared.as_deref().unwrap_or(&node.inventory.cores));
        for alloc in live {
            let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
            for task in tasks.filter(|task| uses_shared_cores(task)) {
                let control = Directories::under(&data.alloc(alloc.id), &task.name).control;
                // A task that is just starting gets its cores with its start.
                let Ok(Some(state)) = State::read(&control) else { continue };
                if let Err(error) = state.cgroup.set_cpuset(&list) {
                    tracing::warn!(alloc = %alloc.id, task = task.name, %error, "failed to move a task off reserved cores");
                }
            }
        }
    }
}

/// Whether the task runs on the shared cores: it has reserved none, and does not choose its own by
/// `cpuset_cpus` in the driver's `config`.
fn uses_shared_cores(task: &Task) -> bool {
    let has_cpuset = matches!(&task.driver, TaskDriver::Plugin(config)
        if config.text("cpuset_cpus").is_some_and(|cores| !cores.is_empty()));
    task.resources.cores == 0 && !has_cpuset
}

/// The cores that are not reserved. At least one is always left to share.
fn unreserved<'a>(all: &BTreeSet<u16>, live: impl Iterator<Item = &'a Allocation>) -> Option<BTreeSet<u16>> {
    let reserved: BTreeSet<u16> =
        live.filter_map(|alloc| alloc.grants.as_deref()).flat_map(|grants| grants.all_cores()).collect();
    let remaining: BTreeSet<u16> = all.difference(&reserved).copied().collect();
    (!reserved.is_empty() && !remaining.is_empty()).then_some(remaining)
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::fixtures::allocation;
    use model::{ConfigValue, Grants, Plugin, PluginConfig};
    use std::collections::BTreeMap;

    #[test]
    fn tasks_with_their_own_cpuset_are_not_moved() {
        let mut task = agent_core::fixtures::task("server");
        assert!(uses_shared_cores(&task));
        let mut named = |cores: &str| {
            let config = BTreeMap::from([("cpuset_cpus".to_owned(), ConfigValue::Text(cores.to_owned()))]);
            task.driver = TaskDriver::Plugin(PluginConfig { driver: Plugin::Docker, config });
            uses_shared_cores(&task)
        };
        assert_eq!((named("0-1"), named("")), (false, true));
    }

    #[test]
    fn reserved_cores_are_not_shared() {
        let all = BTreeSet::from([0, 1, 2, 3]);
        let mut alloc = allocation(1);
        assert_eq!(unreserved(&all, [&alloc].into_iter()), None);
        let cores = BTreeMap::from([("server".to_owned(), BTreeSet::from([1, 2]))]);
        alloc.grants = Some(Box::new(Grants { cores, ..Grants::default() }));
        assert_eq!(unreserved(&all, [&alloc].into_iter()), Some(BTreeSet::from([0, 3])));
        assert_eq!(unreserved(&BTreeSet::from([1, 2]), [&alloc].into_iter()), None, "at least one core stays shared");
    }
}
