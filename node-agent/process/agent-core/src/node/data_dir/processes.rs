//! Lists the processes of tasks, from the cgroups or sessions that their supervisors have recorded.

use super::task_dirs;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The processes of all tasks of the allocation in this directory.
pub fn of_alloc(alloc: &Path) -> BTreeSet<u32> {
    task_dirs(alloc).iter().flat_map(|task| of_task(&task.join("control"))).collect()
}

/// The processes of the task with this control directory.
pub fn of_task(control: &Path) -> BTreeSet<u32> {
    let mut pids = BTreeSet::new();
    if let Ok(Some(state)) = drivers::State::read(control)
        && matches!(state.phase, drivers::Phase::Running { .. })
    {
        state.cgroup.v2.iter().chain(state.cgroup.v1.values()).for_each(|cgroup| add_processes(cgroup, &mut pids));
        let of_session = state.session.iter().flat_map(drivers::Session::processes);
        pids.extend(of_session.map(|process| process.pid.cast_unsigned()));
    }
    pids
}

/// Includes cgroups below, where containers may keep their processes.
fn add_processes(cgroup: &Path, pids: &mut BTreeSet<u32>) {
    let listed = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    pids.extend(listed.lines().filter_map(|pid| pid.parse::<u32>().ok()));
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    for child in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        add_processes(&child.path(), pids);
    }
}
