//! Kills the tasks of a node whose agent is not running. They are found by their directories, not by the state file.

use crate::task_files;
use agent_core::node::data_dir::{DataDir, task_dirs};
use drivers::{HandleError, TaskHandle};
use futures::future::join_all;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use usertext::one_line;

/// Kills every task of the data directory and removes its supervisor, cgroup and secrets. Returns what
/// could not be removed.
pub async fn kill_tasks(data: &DataDir) -> Vec<String> {
    let kill = async |control: PathBuf| {
        let error = kill_task(&control).await.err()?;
        Some(format!("the task at {} ({})", control.display(), one_line(&error)))
    };
    let failures = join_all(control_directories(&data.allocs()).into_iter().map(kill)).await;
    task_files::unmount_secrets_of_ended(&data.allocs(), |_| false);
    failures.into_iter().flatten().collect()
}

/// All directories `alloc/<id>/<task>/control`.
pub fn control_directories(allocs: &Path) -> Vec<PathBuf> {
    let allocs = fs::read_dir(allocs).into_iter().flatten().flatten();
    let tasks = allocs.flat_map(|alloc| task_dirs(&alloc.path()));
    tasks.map(|task| task.join("control")).filter(|control| control.is_dir()).collect()
}

async fn kill_task(control: &Path) -> Result<(), HandleError> {
    let Some(handle) = TaskHandle::adopt(control).await? else { return Ok(()) };
    handle.kill("SIGKILL", Duration::ZERO).await?;
    handle.forget().await
}
