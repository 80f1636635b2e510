//! Hands the disk of a replaced allocation on to its successor: `alloc/data` and each task's `local`.
//!
//! On the same node (`sticky`) the directories are renamed one by one, so an interrupted agent can
//! continue. From another node (`migrate`) they are first downloaded through the servers into a
//! directory beside them, and then moved in the same way.

use super::Shell;
use crate::datadir::{DataDir, task_dirs};
use crate::lookup::{ClusterData, Withheld};
use artifact::ArtifactError;
use drivers::Directories;
use futures::{Stream, StreamExt};
use kernel::one_line;
use model::{AllocId, Allocation, UpdateOrder};
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::time::sleep;

const POLL: Duration = Duration::from_millis(100);
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// How long to wait for the previous node to come back before its disk counts as lost.
const AWAY_MAX: Duration = Duration::from_secs(300);
/// Directory for a download in progress. No task's name begins with a dot.
const ARRIVING: &str = ".arriving";
/// File with the id of the allocation whose disk is still to be taken over. It lies beside the tasks' directories,
/// where they cannot write.
const AWAITED: &str = ".awaited";
/// Received parts that may wait to be written.
const PARTS_MAX: usize = 8;

/// An event for the task history: kind and message.
type Told = (&'static str, String);

/// The previous allocation whose data this one takes over, if its group asks for that.
pub fn source(alloc: &Allocation) -> Option<AllocId> {
    alloc.previous.filter(|_| is_handed_on(alloc))
}

/// Whether a successor may want the allocation's disk once it has ended.
pub fn is_handed_on(alloc: &Allocation) -> bool {
    alloc.task_group().is_some_and(|group| group.disk_sticky || group.disk_migrate)
}

/// Whether a successor on another node gets the disk, too.
fn may_migrate(alloc: &Allocation) -> bool {
    alloc.task_group().is_some_and(|group| group.disk_migrate)
}

/// Notes whose disk the allocation waits for. One that replaces it meanwhile takes the disk over from there.
pub fn note_source(data: &DataDir, alloc: &Allocation) -> io::Result<()> {
    let here = source(alloc).filter(|before| data.alloc(*before).is_dir());
    here.map_or(Ok(()), |before| fs::write(data.alloc(alloc.id).join(AWAITED), before.to_string()))
}

/// The directories of the previous allocation and of those whose disks never reached it, the newest first.
fn sources(data: &DataDir, alloc: &Allocation) -> Vec<PathBuf> {
    let awaited =
        |id: &AllocId| -> Option<AllocId> { fs::read_to_string(data.alloc(*id).join(AWAITED)).ok()?.parse().ok() };
    std::iter::successors(source(alloc), awaited).map(|id| data.alloc(id)).collect()
}

/// Takes over the previous allocation's data, and returns when that is done. If its node is lost, that
/// is noted in the task history and is no failure.
pub async fn take_over<T: Future<Output = ()>>(
    shell: &Shell,
    alloc: &Allocation,
    tell: impl Fn(Told) -> T,
) -> Result<(), String> {
    let failed = |error: io::Error| {
        format!("the data of the allocation before it cannot be taken over: {error}; look at its directory on the node")
    };
    let Some(before) = source(alloc) else { return Ok(()) };
    if shell.data.alloc(before).is_dir() {
        await_end(&shell.data, alloc).await;
        take_from_node(&shell.data, alloc).map_err(failed)?;
        // If it stays, a successor finds nothing more there.
        let _ = fs::remove_file(shell.data.alloc(alloc.id).join(AWAITED));
        return Ok(());
    }
    if !may_migrate(alloc) {
        return Ok(());
    }
    let arriving = shell.data.alloc(alloc.id).join(ARRIVING);
    let fetched = fetch(shell, alloc, &arriving).await;
    let moved = fetched.as_ref().map_or(Ok(()), |_| move_parts(&arriving, &shell.data, alloc));
    clear(&arriving).and(moved).map_err(failed)?;
    tell(match fetched {
        Ok(bytes) => ("Disk Migrated", format!("{} KB came from the node of allocation {before}", bytes >> 10)),
        Err(reason) => ("Disk Missing", format!("it begins with an empty disk: {reason}")),
    })
    .await;
    Ok(())
}

/// Whether the new allocation starts before the old one has ended (canaries and `start_first` updates),
/// and so must not wait for its disk. System jobs always replace the old allocation first.
fn runs_beside(alloc: &Allocation) -> bool {
    let update = alloc.task_group().and_then(|group| group.update.as_ref());
    let starts_first = update.is_some_and(|update| update.order == UpdateOrder::StartFirst);
    !alloc.job.kind.is_on_every_node() && (alloc.is_canary() || starts_first)
}

/// Waits until no task uses the disk any more.
async fn await_end(data: &DataDir, alloc: &Allocation) {
    while !runs_beside(alloc) && sources(data, alloc).iter().any(|before| is_in_use(before)) {
        sleep(POLL).await;
    }
}

/// Moves the data of allocations on this node. One that is still running keeps its data.
fn take_from_node(data: &DataDir, alloc: &Allocation) -> io::Result<()> {
    let sources = sources(data, alloc);
    sources.iter().filter(|before| !is_in_use(before)).try_for_each(|before| move_parts(before, data, alloc))
}

fn move_parts(from: &Path, data: &DataDir, alloc: &Allocation) -> io::Result<()> {
    let own = data.alloc(alloc.id);
    parts(alloc).iter().try_for_each(|part| move_dir(&from.join(part), &own.join(part)))
}

/// Whether tasks still use the directory: a task's control directory exists until its end has been
/// recorded.
fn is_in_use(alloc: &Path) -> bool {
    task_dirs(alloc).iter().any(|task| task.join("control").exists())
}

/// The directories to hand on, relative to the allocation's.
fn parts(alloc: &Allocation) -> Vec<PathBuf> {
    let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
    parts_of(tasks.map(|task| task.name.as_str()))
}

fn parts_of<'a>(tasks: impl Iterator<Item = &'a str>) -> Vec<PathBuf> {
    let under = |task: &str| Directories::under(Path::new(""), task);
    [under("").alloc.join("data")].into_iter().chain(tasks.map(|task| under(task).local)).collect()
}

/// Like `parts`, for an allocation directory whose job is no longer known.
pub fn parts_in(alloc: &Path) -> io::Result<Vec<PathBuf>> {
    let names: Vec<String> = fs::read_dir(alloc)?
        .map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()))
        .collect::<io::Result<_>>()?;
    Ok(parts_of(names.iter().map(String::as_str).filter(|name| *name != "alloc" && !name.starts_with('.'))))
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
async fn fetch(shell: &Shell, alloc: &Allocation, into: &Path) -> Result<u64, String> {
    let cluster = shell.files.cluster.as_ref().ok_or("this agent has no servers to ask")?;
    let limit = alloc.task_group().and_then(|group| super::disk::limit_bytes(group, shell.disk_limits));
    let mut away_since = None;
    loop {
        match try_fetch(cluster, alloc.id, limit.unwrap_or(u64::MAX), into).await {
            Ok(bytes) => return Ok(bytes),
            Err(Withheld::Gone(reason)) => return Err(reason),
            Err(Withheld::InUse(_)) => away_since = None,
            Err(Withheld::Away(reason)) => {
                if away_since.get_or_insert_with(Instant::now).elapsed() >= AWAY_MAX {
                    return Err(reason);
                }
                tracing::info!(alloc = %alloc.id, reason, "the disk of the allocation before it has not come yet");
            }
        }
        sleep(ASK_AGAIN).await;
    }
}

async fn try_fetch(cluster: &ClusterData, id: AllocId, bytes_max: u64, into: &Path) -> Result<u64, Withheld> {
    let parts = cluster.inherit(id).await?;
    receive(parts, bytes_max, into).await.map_err(|error| {
        let reason = one_line(&error);
        if error.is_final() { Withheld::Gone(reason) } else { Withheld::Away(reason) }
    })
}

/// Unpacks a downloaded disk on a thread that may block.
async fn receive(
    parts: impl Stream<Item = io::Result<Vec<u8>>>,
    bytes_max: u64,
    into: &Path,
) -> Result<u64, ArtifactError> {
    let io = |source| ArtifactError::Io { action: "emptying", path: into.to_owned(), source };
    clear(into).map_err(io)?;
    let (to, from) = mpsc::channel(PARTS_MAX);
    let tree = into.to_owned();
    let written = tokio::task::spawn_blocking(move || {
        artifact::disk::unpack(Incoming { parts: from, part: io::Cursor::default() }, bytes_max, &tree)
    });
    tokio::pin!(parts);
    while let Some(part) = parts.next().await {
        // The unpacking side is done, or has failed.
        if to.send(part).await.is_err() {
            break;
        }
    }
    drop(to);
    written.await.unwrap_or_else(|error| Err(ArtifactError::Archive(error.to_string())))
}

/// Presents the downloaded parts as one reader.
struct Incoming {
    parts: mpsc::Receiver<io::Result<Vec<u8>>>,
    part: io::Cursor<Vec<u8>>,
}

impl Read for Incoming {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.part.read(buffer)? {
                0 => match self.parts.blocking_recv() {
                    Some(part) => self.part = io::Cursor::new(part?),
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
    use crate::allocs::fixtures::allocation;
    use futures::stream;
    use model::{AllocDeployment, DeploymentId, JobKind, Timestamp, UpdatePolicy};
    use std::sync::Arc;

    fn kept(dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("kept"), "kept").unwrap();
    }

    #[test]
    fn data_move_once_and_only_where_the_group_wants_it() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(&dir.path().join("data")).unwrap();
        let before = allocation(1);
        let mut alloc = allocation(2);
        alloc.previous = Some(before.id);
        assert_eq!(source(&alloc), None, "its group's disk is not sticky");
        Arc::make_mut(&mut alloc.job).groups[0].disk_sticky = true;
        assert_eq!(source(&alloc), Some(before.id));
        let shared = data.alloc(before.id).join("alloc/data");
        kept(&shared);
        kept(&data.alloc(before.id).join("server/local"));
        kept(&data.alloc(before.id).join("alloc/control")); // a task's own
        take_from_node(&data, &alloc).unwrap();
        let own = data.alloc(alloc.id);
        assert!(own.join("alloc/data/kept").exists() && own.join("server/local/kept").exists() && !shared.exists());
        fs::create_dir_all(&shared).unwrap();
        fs::write(own.join("alloc/data/newer"), "").unwrap();
        take_from_node(&data, &alloc).unwrap();
        assert!(own.join("alloc/data/newer").exists() && own.join("alloc/data/kept").exists());
    }

    #[test]
    fn data_come_past_an_allocation_that_was_replaced_while_it_waited_for_them() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(&dir.path().join("data")).unwrap();
        let after = |number: u128| {
            let mut alloc = allocation(number);
            Arc::make_mut(&mut alloc.job).groups[0].disk_sticky = true;
            alloc.previous = Some(allocation(number - 1).id);
            data.make_alloc(&alloc).unwrap();
            alloc
        };
        kept(&data.alloc(allocation(1).id).join("alloc/data"));
        note_source(&data, &after(2)).unwrap();
        let newest = after(3);
        take_from_node(&data, &newest).unwrap();
        assert!(data.alloc(newest.id).join("alloc/data/kept").exists());
    }

    #[test]
    fn only_canaries_and_what_starts_first_run_beside_the_one_before() {
        let with = |kind, update, canary| {
            let mut alloc = allocation(1);
            let job = Arc::make_mut(&mut alloc.job);
            (job.kind, job.groups[0].update) = (kind, Some(update));
            let id = DeploymentId::from_random(1);
            alloc.deployment = Some(AllocDeployment { id, healthy: None, changed_at: Timestamp::NEVER, canary });
            runs_beside(&alloc)
        };
        let canaries = UpdatePolicy { canary: 1, ..UpdatePolicy::default() };
        assert!(with(JobKind::Service, canaries, true));
        // Allocations placed after the canary's promotion replace the old ones.
        assert!(!with(JobKind::Service, canaries, false));
        let starts_first = UpdatePolicy { order: UpdateOrder::StartFirst, ..canaries };
        assert!(with(JobKind::Service, starts_first, false));
        assert!(!with(JobKind::System, starts_first, true));
    }

    #[tokio::test]
    async fn what_another_node_packs_arrives_and_a_broken_way_is_no_end() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        kept(&from.join("alloc/data"));
        kept(&from.join("server/local"));
        kept(&from.join("server/secrets"));
        let mut archive = Vec::new();
        artifact::disk::pack(&from, &parts_in(&from).unwrap(), &mut archive).unwrap();
        let parts = |most: usize| archive.chunks(700).take(most).map(|part| Ok(part.to_vec())).collect::<Vec<_>>();
        receive(stream::iter(parts(usize::MAX)), 1 << 20, &to).await.unwrap();
        assert!(to.join("alloc/data/kept").exists() && to.join("server/local/kept").exists());
        assert!(!to.join("server/secrets").exists());
        let mut broken = parts(2);
        broken.push(Err(io::Error::other("the node went away")));
        let refused = receive(stream::iter(broken), 1 << 20, &to).await.unwrap_err();
        assert!(!refused.is_final() && refused.to_string().contains("went away"), "{refused}");
    }
}
