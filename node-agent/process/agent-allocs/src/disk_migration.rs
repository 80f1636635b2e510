//! Moves the ephemeral disk of a replaced allocation to its successor: `alloc/data` and each task's `local`.
//!
//! On the same node (`sticky`) the directories are renamed one by one, so an interrupted agent can
//! continue. From another node (`migrate`) they are first downloaded through the servers into a
//! directory beside them, and then moved in the same way.

use super::{AllocContext, EventMessage};
use agent_core::cluster::client::{DiskTransferError, ServerClient};
use agent_core::node::data_dir::{DataDir, has_tasks};
use agent_core::node::disk_usage;
use artifact::ArtifactError;
use drivers::Directories;
use futures::{Stream, StreamExt};
use model::{AllocId, Allocation};
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::time::sleep;
use usertext::one_line;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the previous node to come back before its disk counts as lost.
const NODE_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Directory for a download in progress. No task's name begins with a dot.
const DOWNLOAD_DIR: &str = ".arriving";
/// File with the id of the allocation whose disk is still to be taken over. It lies beside the tasks' directories,
/// where they cannot write.
const SOURCE_FILE: &str = ".awaited";
/// File with the name of a service that scales to zero. While that sleeps, the directory is kept for the next allocation.
const SLEEPER_FILE: &str = ".sleeper";
/// Received chunks that may wait to be written.
const CHUNKS_MAX: usize = 8;

/// The previous allocation whose data this one takes over, if its group asks for that.
pub fn source(alloc: &Allocation) -> Option<AllocId> {
    alloc.previous.filter(|_| is_sticky(alloc))
}

/// Whether a successor may want the allocation's disk once it has ended.
pub fn is_sticky(alloc: &Allocation) -> bool {
    alloc.task_group().is_some_and(|group| group.disk_sticky || group.disk_migrate)
}

/// Whether a successor on another node gets the disk, too.
fn may_migrate(alloc: &Allocation) -> bool {
    alloc.task_group().is_some_and(|group| group.disk_migrate)
}

/// Records whose disk the allocation waits for, so that an allocation that replaces it meanwhile can take that disk.
pub fn record_source(data: &DataDir, alloc: &Allocation) -> io::Result<()> {
    let local = source(alloc).filter(|previous| data.alloc(*previous).is_dir());
    local.map_or(Ok(()), |previous| fs::write(data.alloc(alloc.id).join(SOURCE_FILE), previous.to_string()))
}

/// Marks a sticky disk whose successor may come after any length of time.
pub fn record_sleeper(data: &DataDir, alloc: &Allocation) -> io::Result<()> {
    let group = alloc.task_group().filter(|group| is_sticky(alloc) && group.scales_to_zero() && alloc.slot == 0);
    let Some(service) = group.and_then(|group| group.services_with_port().next()) else { return Ok(()) };
    let name = model::namespace::key(alloc.job_id().namespace(), &service.name);
    fs::write(data.alloc(alloc.id).join(SLEEPER_FILE), &*name)
}

/// Whether the directory of an ended allocation has the disk of a service that is at zero. Without a routing, it may.
pub fn is_of_sleeper(dir: &Path, routing: Option<&model::RoutingSnapshot>) -> bool {
    let Ok(name) = fs::read_to_string(dir.join(SLEEPER_FILE)) else { return false };
    routing.is_none_or(|routing| routing.services.get(&name).is_some_and(|service| service.standby().is_some()))
}

/// The directories of the previous allocation and of those whose disks never reached it, the newest first.
fn sources(data: &DataDir, alloc: &Allocation) -> Vec<PathBuf> {
    let awaited =
        |id: &AllocId| -> Option<AllocId> { fs::read_to_string(data.alloc(*id).join(SOURCE_FILE)).ok()?.parse().ok() };
    std::iter::successors(source(alloc), awaited).map(|id| data.alloc(id)).collect()
}

/// Takes over the previous allocation's data, and returns when that is done. If its node is lost, that is recorded as a
/// task event and is not an error.
pub async fn migrate<T: Future<Output = ()>>(
    context: &AllocContext,
    alloc: &Allocation,
    emit: impl Fn(EventMessage) -> T,
) -> io::Result<()> {
    let Some(previous) = source(alloc) else { return Ok(()) };
    let data_dir = &context.data_dir;
    if data_dir.alloc(previous).is_dir() {
        wait_for_previous(data_dir, alloc).await;
        move_local(data_dir, alloc)?;
        // A stale file is harmless: a successor finds nothing more to move there.
        let _ = fs::remove_file(data_dir.alloc(alloc.id).join(SOURCE_FILE));
        return Ok(());
    }
    if !may_migrate(alloc) {
        return Ok(());
    }
    let download_dir = data_dir.alloc(alloc.id).join(DOWNLOAD_DIR);
    let fetched = fetch(context, alloc, &download_dir).await;
    let moved = fetched.as_ref().map_or(Ok(()), |_| move_dirs(&download_dir, data_dir, alloc));
    clear(&download_dir).and(moved)?;
    emit(match fetched {
        Ok(bytes) => ("Disk Migrated", format!("Migrated {} KB from allocation {previous}", bytes >> 10)),
        Err(error) => ("Disk Missing", format!("Starting with an empty disk: {error}")),
    })
    .await;
    Ok(())
}

/// Whether the new allocation starts before the old one has ended (canaries and `start_first` updates),
/// and so must not wait for its disk. System jobs always replace the old allocation first.
fn overlaps_previous(alloc: &Allocation) -> bool {
    let starts_first = alloc.task_group().is_some_and(model::TaskGroup::starts_first);
    !alloc.job.kind.is_system() && (alloc.is_canary() || starts_first)
}

/// Waits until no task uses the disk any more.
async fn wait_for_previous(data: &DataDir, alloc: &Allocation) {
    while !overlaps_previous(alloc) && sources(data, alloc).iter().any(|previous| has_tasks(previous)) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Moves the data of allocations on this node. One that is still running keeps its data.
fn move_local(data: &DataDir, alloc: &Allocation) -> io::Result<()> {
    let sources = sources(data, alloc);
    for previous in sources.iter().filter(|previous| !has_tasks(previous)) {
        move_dirs(previous, data, alloc)?;
        // Most directories have none.
        let _ = fs::remove_file(previous.join(SLEEPER_FILE));
    }
    Ok(())
}

fn move_dirs(from: &Path, data: &DataDir, alloc: &Allocation) -> io::Result<()> {
    let alloc_dir = data.alloc(alloc.id);
    migrated_dirs(alloc).iter().try_for_each(|part| move_dir(&from.join(part), &alloc_dir.join(part)))
}

/// The directories that are migrated, relative to the allocation's.
fn migrated_dirs(alloc: &Allocation) -> Vec<PathBuf> {
    let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
    migrated_dirs_of(tasks.map(|task| task.name.as_str()))
}

fn migrated_dirs_of<'a>(tasks: impl Iterator<Item = &'a str>) -> Vec<PathBuf> {
    let under = |task: &str| Directories::under(Path::new(""), task);
    [under("").alloc.join("data")].into_iter().chain(tasks.map(|task| under(task).local)).collect()
}

/// Like `parts`, for an allocation directory whose job is no longer known.
pub fn migrated_dirs_in(alloc: &Path) -> io::Result<Vec<PathBuf>> {
    let names: Vec<String> = fs::read_dir(alloc)?
        .map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()))
        .collect::<io::Result<_>>()?;
    Ok(migrated_dirs_of(names.iter().map(String::as_str).filter(|name| *name != "alloc" && !name.starts_with('.'))))
}

/// Moves a directory unless the target has content, which an earlier attempt moved or the new task
/// wrote. Symbolic links are not followed: a task may have replaced the directory by one.
fn move_dir(from: &Path, to: &Path) -> io::Result<()> {
    let is_empty = |dir: &Path| fs::read_dir(dir).map_or(true, |mut entries| entries.next().is_none());
    if !from.symlink_metadata().is_ok_and(|found| found.is_dir()) || !is_empty(to) {
        return Ok(());
    }
    to.parent().map_or(Ok(()), fs::create_dir_all)?;
    // A rename can replace an empty directory.
    fs::rename(from, to)
}

/// Downloads the previous allocation's disk from its node, retrying until that allocation has ended.
/// The error says why there is nothing to take over.
async fn fetch(context: &AllocContext, alloc: &Allocation, into: &Path) -> Result<u64, DiskTransferError> {
    let cluster = context
        .sources
        .cluster
        .as_ref()
        .ok_or_else(|| DiskTransferError::Lost("this agent has no servers".to_owned()))?;
    let limit = alloc.task_group().and_then(|group| disk_usage::limit_bytes(group, context.disk_limits));
    let mut unreachable_since = None;
    loop {
        match try_fetch(cluster, alloc.id, limit.unwrap_or(u64::MAX), into).await {
            Ok(bytes) => return Ok(bytes),
            Err(error @ DiskTransferError::Lost(_)) => return Err(error),
            Err(DiskTransferError::InUse(_)) => unreachable_since = None,
            Err(error @ DiskTransferError::Unreachable(_)) => {
                if unreachable_since.get_or_insert_with(Instant::now).elapsed() >= NODE_UNREACHABLE_TIMEOUT {
                    return Err(error);
                }
                tracing::info!(%error, "failed to fetch the previous allocation's disk; will retry");
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn try_fetch(cluster: &ServerClient, id: AllocId, bytes_max: u64, into: &Path) -> Result<u64, DiskTransferError> {
    let chunks = cluster.fetch_previous_disk(id).await?;
    receive(chunks, bytes_max, into).await.map_err(|error| {
        let reason = one_line(&error);
        if error.is_final() { DiskTransferError::Lost(reason) } else { DiskTransferError::Unreachable(reason) }
    })
}

/// Unpacks a downloaded disk on a thread that may block.
async fn receive(
    chunks: impl Stream<Item = io::Result<Vec<u8>>>,
    bytes_max: u64,
    into: &Path,
) -> Result<u64, ArtifactError> {
    let io = |source| ArtifactError::Io { action: "empty", path: into.to_owned(), source };
    clear(into).map_err(io)?;
    let (to, from) = mpsc::channel(CHUNKS_MAX);
    let tree = into.to_owned();
    let written = tokio::task::spawn_blocking(move || {
        artifact::disk_migration::unpack(ChunkReader { chunks: from, current: io::Cursor::default() }, bytes_max, &tree)
    });
    tokio::pin!(chunks);
    while let Some(chunk) = chunks.next().await {
        // The unpacking side is done, or has failed.
        if to.send(chunk).await.is_err() {
            break;
        }
    }
    drop(to);
    written.await.unwrap_or_else(|error| Err(ArtifactError::Archive(error.to_string())))
}

/// Presents the downloaded chunks as one reader.
struct ChunkReader {
    chunks: mpsc::Receiver<io::Result<Vec<u8>>>,
    current: io::Cursor<Vec<u8>>,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.current.read(buffer)? {
                0 => match self.chunks.blocking_recv() {
                    Some(chunk) => self.current = io::Cursor::new(chunk?),
                    None => return Ok(0),
                },
                count => return Ok(count),
            }
        }
    }
}

fn clear(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::fixtures::allocation;
    use futures::stream;
    use model::{AllocDeployment, DeploymentId, JobKind, Timestamp, UpdatePolicy};
    use std::sync::Arc;

    fn write_marker(dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("kept"), "kept").unwrap();
    }

    #[test]
    fn sticky_disk_moves_once_and_only_if_the_group_asks() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(&dir.path().join("data")).unwrap();
        let previous = allocation(1);
        let mut alloc = allocation(2);
        alloc.previous = Some(previous.id);
        assert_eq!(source(&alloc), None, "its group's disk is not sticky");
        Arc::make_mut(&mut alloc.job).groups[0].disk_sticky = true;
        assert_eq!(source(&alloc), Some(previous.id));
        let shared = data.alloc(previous.id).join("alloc/data");
        write_marker(&shared);
        write_marker(&data.alloc(previous.id).join("server/local"));
        write_marker(&data.alloc(previous.id).join("alloc/control")); // a task's own
        move_local(&data, &alloc).unwrap();
        let alloc_dir = data.alloc(alloc.id);
        assert!(
            alloc_dir.join("alloc/data/kept").exists()
                && alloc_dir.join("server/local/kept").exists()
                && !shared.exists()
        );
        fs::create_dir_all(&shared).unwrap();
        fs::write(alloc_dir.join("alloc/data/newer"), "").unwrap();
        move_local(&data, &alloc).unwrap();
        assert!(alloc_dir.join("alloc/data/newer").exists() && alloc_dir.join("alloc/data/kept").exists());
    }

    #[test]
    fn disk_skips_an_allocation_that_was_replaced_while_waiting() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(&dir.path().join("data")).unwrap();
        let after = |number: u128| {
            let mut alloc = allocation(number);
            Arc::make_mut(&mut alloc.job).groups[0].disk_sticky = true;
            alloc.previous = Some(allocation(number - 1).id);
            data.create_alloc_dir(&alloc).unwrap();
            alloc
        };
        write_marker(&data.alloc(allocation(1).id).join("alloc/data"));
        record_source(&data, &after(2)).unwrap();
        let newest = after(3);
        move_local(&data, &newest).unwrap();
        assert!(data.alloc(newest.id).join("alloc/data/kept").exists());
    }

    #[test]
    fn only_canaries_and_start_first_updates_overlap_the_previous_allocation() {
        let with = |kind, update, canary| {
            let mut alloc = allocation(1);
            let job = Arc::make_mut(&mut alloc.job);
            (job.kind, job.groups[0].update) = (kind, Some(update));
            let id = DeploymentId::from_random(1);
            alloc.deployment = Some(AllocDeployment { id, healthy: None, changed_at: Timestamp::NEVER, canary });
            overlaps_previous(&alloc)
        };
        let canaries = UpdatePolicy { canary: 1, ..UpdatePolicy::default() };
        assert!(with(JobKind::Service, canaries, true));
        // Allocations placed after the canary's promotion replace the old ones.
        assert!(!with(JobKind::Service, canaries, false));
        let starts_first = UpdatePolicy { order: model::UpdateOrder::StartFirst, ..canaries };
        assert!(with(JobKind::Service, starts_first, false));
        assert!(!with(JobKind::System, starts_first, true));
    }

    #[tokio::test]
    async fn remote_disk_is_unpacked_and_a_broken_stream_is_retryable() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        write_marker(&from.join("alloc/data"));
        write_marker(&from.join("server/local"));
        write_marker(&from.join("server/secrets"));
        let mut archive = Vec::new();
        artifact::disk_migration::pack(&from, &migrated_dirs_in(&from).unwrap(), &mut archive).unwrap();
        let parts = |most: usize| archive.chunks(700).take(most).map(|part| Ok(part.to_vec())).collect::<Vec<_>>();
        receive(stream::iter(parts(usize::MAX)), 1 << 20, &to).await.unwrap();
        assert!(to.join("alloc/data/kept").exists() && to.join("server/local/kept").exists());
        assert!(!to.join("server/secrets").exists());
        let mut broken = parts(2);
        broken.push(Err(io::Error::other("the node went away")));
        let error = receive(stream::iter(broken), 1 << 20, &to).await.unwrap_err();
        assert!(!error.is_final() && error.to_string().contains("went away"), "{error}");
    }
}
