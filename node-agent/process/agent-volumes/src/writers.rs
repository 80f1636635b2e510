//! The tasks that write to a volume: who they are, whether any has started since, and commands inside them.

use crate::local::LocalVolume;
use crate::{Result, VolumeData, VolumeError, blocking};
use agent_allocs::AllocSnapshot;
use agent_allocs::host_volumes::Record;
use agent_core::util::task_exec::{self, ExecResult};
use cgroups::Cgroup;
use drivers::TaskHandle;
use model::{AllocId, BackupPolicy, HostVolumeId, Task, TaskDriver, TaskPhase, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use usertext::one_line;

/// A task's start takes a moment to appear in its allocation's report.
pub(crate) const REPORT_DELAY: Duration = Duration::from_millis(250);
/// How long `after` waits for a task that restarts.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(30);
/// Another job's path may be on a share that hangs, which must not hold up a backup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Writer {
    alloc: AllocId,
    task: String,
    started_at: Timestamp,
    is_running: bool,
    is_isolated: bool,
}

/// The writers of a volume at one moment, including those that have ended. Those of one allocation are in the job's order.
#[derive(Clone, Debug)]
pub(crate) struct Writers(Vec<Writer>);

/// What has to be undone if the agent ends during a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Undo {
    pub frozen: Vec<Cgroup>,
    /// The allocations and tasks in which `after` has to run.
    pub prepared: Vec<(String, String)>,
    pub after: Vec<String>,
    pub timeout: Duration,
}

impl Record for Undo {
    const FOLDER: &str = "writers";
}

impl Writers {
    pub fn running(&self) -> impl Iterator<Item = &Writer> {
        self.0.iter().filter(|writer| writer.is_running)
    }

    pub fn allocs(&self) -> BTreeSet<AllocId> {
        self.running().map(|writer| writer.alloc).collect()
    }

    pub fn any_runs(&self) -> bool {
        self.running().next().is_some()
    }

    fn has_start_since(&self, earlier: &Self) -> bool {
        let runs = |writers: &Self| -> BTreeSet<_> {
            writers.0.iter().map(|writer| (writer.alloc, writer.task.clone(), writer.started_at)).collect()
        };
        !runs(self).is_subset(&runs(earlier))
    }
}

impl VolumeData {
    /// Those that write to any of the volumes.
    pub(crate) async fn writers(&self, volumes: &[LocalVolume]) -> Writers {
        let mut writers = Vec::new();
        let mut allocs = self.allocs.list().await;
        let has_ended =
            |one: &AllocSnapshot| one.report.task_states.values().all(|task| task.phase != TaskPhase::Running);
        allocs
            .extend(volumes.iter().filter_map(|volume| self.holds.last_removed_writer(&volume.name)).filter(has_ended));
        let paths_written = paths_reaching(&allocs, volumes).await;
        for AllocSnapshot { alloc, report } in allocs {
            let writes = |task: &&Task| {
                alloc.host_volumes_written_by(task).any(|name| volumes.iter().any(|volume| volume.name == name))
                    || task.written_host_paths().into_iter().any(|path| paths_written.contains(path))
            };
            let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
            for task in tasks.filter(writes) {
                let Some(state) =
                    report.task_states.get(&task.name).filter(|state| state.started_at != Timestamp::NEVER)
                else {
                    continue;
                };
                writers.push(Writer {
                    alloc: alloc.id,
                    task: task.name.clone(),
                    started_at: state.started_at,
                    is_running: state.phase == TaskPhase::Running,
                    is_isolated: !matches!(task.driver, TaskDriver::RawExec(_)),
                });
            }
        }
        Writers(writers)
    }

    /// The allocations that have to end before the volume's data is replaced, or leaves the node. Fails if a container writes
    /// to it by its path: the servers do not know that, and its successor would not wait.
    pub(crate) async fn users_to_stop(&self, volume: &LocalVolume) -> Result<Vec<AllocId>> {
        let writers = self.writers(std::slice::from_ref(volume)).await.allocs();
        let allocs = self.allocs.list().await;
        let mut by_path = allocs.iter().map(|one| &one.alloc).filter(|alloc| writers.contains(&alloc.id));
        match by_path.find(|alloc| !alloc.host_volume_names().any(|name| name == volume.name)) {
            Some(alloc) => Err(VolumeError::Refused(format!(
                "job {:?} writes to the volume by its path on the node; stop it first",
                alloc.job_id().name()
            ))),
            None => Ok(self.holds.users(&self.allocs, &volume.name).await),
        }
    }

    /// The servers have checked the allocations that ask for the volume by its name.
    pub async fn delete(self: Arc<Self>, id: HostVolumeId, name: String) -> Result<()> {
        if let Some(volume) = self.local_volumes().iter().find(|volume| volume.id == Some(id)) {
            self.users_to_stop(volume).await?;
        }
        Ok(self.host_volumes.delete(id, &name).await?)
    }

    pub(crate) async fn has_writer_started_since(&self, volumes: &[LocalVolume], earlier: &Writers) -> bool {
        tokio::time::sleep(REPORT_DELAY).await;
        self.writers(volumes).await.has_start_since(earlier)
    }

    /// Leaves out the tasks that run without a cgroup, and so cannot be frozen.
    pub(crate) async fn cgroups_of(&self, writers: &Writers) -> Result<Vec<Cgroup>> {
        let mut cgroups = Vec::new();
        for Writer { alloc, task, .. } in writers.running() {
            let status = self.handle(*alloc, task).await?.status().await.map_err(|error| {
                VolumeError::Failed(format!("failed to pause task {task:?} of {}: {}", alloc.short(), one_line(&error)))
            })?;
            cgroups.extend(Some(status.cgroup).filter(|cgroup| !cgroup.is_empty()));
        }
        Ok(cgroups)
    }

    /// One task of each allocation that writes. `is_trusted` says that the policy is from the node's own configuration.
    pub(crate) fn command_tasks(
        &self,
        writers: &Writers,
        policy: &BackupPolicy,
        is_trusted: bool,
    ) -> Result<Vec<(String, String)>> {
        let refuse = |reason: String| Err(VolumeError::Refused(format!("cannot run the backup's commands: {reason}")));
        let mut tasks = Vec::new();
        for alloc in writers.allocs() {
            let is_meant =
                |writer: &&Writer| writer.alloc == alloc && (policy.task.is_empty() || writer.task == policy.task);
            let Some(writer) = writers.running().find(is_meant) else {
                return refuse(format!(
                    "allocation {} has no running task {:?} that writes to the volume",
                    alloc.short(),
                    policy.task
                ));
            };
            if !is_trusted && !self.allows_commands {
                return refuse("the node has `disable_remote_exec`; use `pause`".to_owned());
            }
            if !is_trusted && !writer.is_isolated {
                return refuse(format!("task {:?} runs without isolation; use `pause`", writer.task));
            }
            tasks.push((alloc.to_string(), writer.task.clone()));
        }
        Ok(tasks)
    }

    /// `which` names the command in errors.
    pub(crate) async fn run_command(
        &self,
        which: &str,
        argv: &[String],
        (alloc, task): &(String, String),
        limit: Duration,
    ) -> Result<()> {
        if argv.is_empty() {
            return Ok(());
        }
        let failed = |reason: String| {
            VolumeError::Failed(format!("the command `{which}` failed in task {task:?} of {alloc:.8}: {reason}"))
        };
        let handle = self.handle(alloc.parse().map_err(|_| failed("invalid allocation ID".to_owned()))?, task).await?;
        match tokio::time::timeout(limit, task_exec::run(&handle, argv)).await {
            Ok(Ok(ExecResult { code: 0, .. })) => Ok(()),
            Ok(Ok(ExecResult { code, output })) => Err(failed(format!("exit code {code}: {output}"))),
            Ok(Err(error)) => Err(failed(one_line(&error))),
            Err(_) => Err(failed(format!("timed out after {limit:?}; raise `command_timeout`"))),
        }
    }

    /// Resumes the writers and runs `after` in them. All steps are tried; the first error is returned.
    pub(crate) async fn undo(&self, key: &str, undo: &Undo) -> Result<()> {
        let mut result = Ok(());
        for cgroup in &undo.frozen {
            let thawed = cgroup
                .thaw()
                .map_err(|error| VolumeError::Failed(format!("failed to resume a task: {}", one_line(&error))));
            result = result.and(thawed);
        }
        for task in &undo.prepared {
            result = result.and(self.run_command("after", &undo.after, task, undo.timeout).await);
        }
        result.and(self.records.remove::<Undo>(key).map_err(VolumeError::from))
    }

    /// Runs `after` in the tasks that take the place of those `earlier` writers that have ended.
    pub(crate) async fn run_after_in_successors(
        &self,
        volume: &LocalVolume,
        policy: &BackupPolicy,
        earlier: &Writers,
    ) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < SUCCESSOR_TIMEOUT {
            tokio::time::sleep(REPORT_DELAY).await;
            let now = self.writers(std::slice::from_ref(volume)).await;
            if earlier.running().all(|writer| now.0.contains(writer)) {
                return Ok(());
            }
            let is_successor = |writer: &&Writer| {
                !earlier.0.contains(writer) && (policy.task.is_empty() || writer.task == policy.task)
            };
            let successors = Writers(now.running().filter(is_successor).cloned().collect());
            if successors.any_runs() {
                for task in self.command_tasks(&successors, policy, volume.id.is_none())? {
                    self.run_command("after", &policy.after, &task, policy.command_timeout).await?;
                }
                return Ok(());
            }
        }
        Err(VolumeError::Failed(format!("no writer has started within {SUCCESSOR_TIMEOUT:?}")))
    }

    async fn handle(&self, alloc: AllocId, task: &str) -> Result<TaskHandle> {
        let handle = self.allocs.task(alloc, Some(task.to_owned())).await;
        handle.map_err(|error| VolumeError::Failed(format!("a writer of the volume has just ended: {}", error.text())))
    }
}

/// The paths of the node by which containers can write to any of the volumes.
async fn paths_reaching(allocs: &[AllocSnapshot], volumes: &[LocalVolume]) -> BTreeSet<String> {
    let tasks = allocs.iter().filter_map(|one| one.alloc.task_group()).flat_map(|group| &group.tasks);
    let paths: BTreeSet<&str> = tasks.flat_map(Task::written_host_paths).collect();
    let pairs = paths.into_iter().flat_map(|path| volumes.iter().map(move |volume| (path, &volume.path)));
    let lookups = pairs.map(|(path, volume)| async move {
        if Path::new(path).starts_with(volume) || volume.starts_with(path) {
            return Some(path.to_owned());
        }
        let mounted = PathBuf::from(path);
        let volume = volume.clone();
        let lookup = blocking(move || Ok(contains(&volume, &mounted) || contains(&mounted, &volume)));
        matches!(tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await, Ok(Ok(true))).then(|| path.to_owned())
    });
    futures::future::join_all(lookups).await.into_iter().flatten().collect()
}

/// Whether `inner` is the directory `outer` or lies below it, also through links and bind mounts. Blocks.
fn contains(outer: &Path, inner: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let Some((outer, inner)) = identity(outer).zip(inner.canonicalize().ok()) else { return false };
    inner.ancestors().any(|ancestor| identity(ancestor) == Some(outer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_reaches_the_volume_that_it_points_into() {
        let root = tempfile::tempdir().unwrap();
        let [volume, other, link] = ["volume", "other", "link"].map(|name| root.path().join(name));
        std::fs::create_dir_all(volume.join("inner")).unwrap();
        std::fs::create_dir(&other).unwrap();
        std::os::unix::fs::symlink(volume.join("inner"), &link).unwrap();
        assert!(contains(&volume, &link));
        assert!(!contains(&other, &link) && !contains(&link, &volume));
    }
}
