//! Removes what no live allocation of this node owns: leftover tasks, cgroups and networks. Runs at
//! every start and every minute.

use super::owners::Owners;
use crate::{AllocContext, task_files};
use agent_core::node::data_dir::task_dirs;
use agent_core::node::driver_set;
use cgroups::{Cgroup, Hierarchies};
use drivers::{HandleError, TaskHandle};
use ordered::CollectMap;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use usertext::one_line;

/// Removes leftovers and returns log lines of what was removed and what could not be. May take minutes,
/// because container engines and plugins are called.
pub async fn remove_all(context: &AllocContext, owners: &Owners) -> Vec<String> {
    if !context.node().runs_tasks() {
        return Vec::new();
    }
    let mut lines = kill_orphans(&context.data_dir.allocs(), owners).await;
    let node = context.node().id.short();
    let all_owners = owners.clone();
    let cgroups = tokio::task::spawn_blocking(move || clear_cgroups(&node, &all_owners)).await;
    lines.extend(cgroups.unwrap_or_else(|error| vec![format!("failed to scan cgroups: {error}")]));
    task_files::unmount_secrets_of_ended(&context.data_dir.allocs(), |name| owners.is_live_name(name));
    let is_live = |id| owners.is_live(id);
    lines.extend(context.csi.remove_leaks(&is_live).await);
    lines.extend(context.cni.remove_leaks(&is_live).await);
    lines.extend(driver_set::remove_leaks(&context.drivers, &context.node().id.short(), &is_live).await);
    lines
}

/// Kills tasks that belong to no live allocation.
pub async fn kill_orphans(allocs: &Path, owners: &Owners) -> Vec<String> {
    let mut lines = Vec::new();
    for control in orphans(allocs, owners) {
        match kill_task(&control).await {
            Ok(false) => {}
            Ok(true) => lines.push(format!("killed the task at {}", control.display())),
            Err(error) => lines.push(format!("failed to kill the task at {}: {}", control.display(), one_line(&error))),
        }
    }
    lines
}

fn orphans(allocs: &Path, owners: &Owners) -> Vec<PathBuf> {
    let foreign = children(allocs).into_iter().filter(|dir| !owners.is_live_name(&name_of(dir)));
    let controls = foreign.flat_map(|alloc| task_dirs(&alloc)).map(|task| task.join("control"));
    controls.filter(|control| control.is_dir()).collect()
}

fn children(dir: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[derive(Debug, thiserror::Error)]
enum KillError {
    #[error(transparent)]
    Supervisor(#[from] HandleError),
    #[error("failed to remove its control directory")]
    ControlDir(#[from] io::Error),
}

/// Kills the task of a control directory. Returns whether there was one.
async fn kill_task(control: &Path) -> Result<bool, KillError> {
    let Some(handle) = TaskHandle::adopt(control).await? else {
        // The directory was prepared, but no task was started.
        std::fs::remove_dir_all(control)?;
        return Ok(false);
    };
    handle.kill("SIGKILL", Duration::ZERO).await?;
    handle.forget().await?;
    Ok(true)
}

/// Removes cgroups of allocations that no longer run, killing the processes left in them.
fn clear_cgroups(node: &str, owners: &Owners) -> Vec<String> {
    let hierarchies = match Hierarchies::detect() {
        Ok(hierarchies) => hierarchies,
        Err(error) => return vec![format!("failed to scan cgroups: {error}")],
    };
    let mounts: BTreeSet<&PathBuf> = hierarchies.v1.values().chain(&hierarchies.v2).collect();
    let groups = mounts.iter().flat_map(|mount| children(&mount.join("meshctl").join(node)));
    let names: BTreeSet<String> = groups.filter(|path| path.is_dir()).map(|path| name_of(&path)).collect();
    // Other cgroups belong to the node itself or to container engines.
    let owner = |name: &str| name.split_once('.')?.0.parse().ok();
    let is_orphaned = |name: &String| owner(name).is_some_and(|alloc| !owners.is_live(alloc));
    names.into_iter().filter(is_orphaned).map(|name| clear_cgroup(&hierarchies, node, &name)).collect()
}

fn clear_cgroup(hierarchies: &Hierarchies, node: &str, name: &str) -> String {
    let path: PathBuf = ["meshctl", node, name].iter().collect();
    let v1 = hierarchies.v1.iter().map(|(name, mount)| (name.clone(), mount.join(&path))).collect_map();
    let cgroup = Cgroup { v2: hierarchies.v2.as_ref().map(|mount| mount.join(&path)), v1 };
    match cgroup.kill_all().and_then(|()| cgroup.remove()) {
        Ok(()) => format!("removed cgroup {}", path.display()),
        Err(error) => format!("failed to remove cgroup {}: {}", path.display(), one_line(&error)),
    }
}

fn name_of(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}
