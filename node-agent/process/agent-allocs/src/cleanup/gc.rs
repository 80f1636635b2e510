//! Garbage collection for the directories of ended allocations. They are kept for their logs and data
//! until limits are exceeded; the oldest go first.
//!
//! Removing a large directory takes long and runs in the background. The directory is renamed first, so
//! that others see either all of it or nothing.

use super::owners::Owners;
use crate::task_files;
use agent_core::config::GcLimits;
use nix::sys::statvfs::statvfs;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use usertext::one_line;

/// Free bytes below which a task cannot be started.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// Result of one garbage collection.
#[derive(Debug, Default)]
pub struct GcOutcome {
    pub removed: usize,
    /// Errors of directories that could not be removed.
    pub errors: Vec<String>,
}

/// Removes directories below `root` until the limits are met, sparing those that `owners` says are
/// needed.
pub fn collect(root: &Path, owners: &Owners, limits: &GcLimits) -> GcOutcome {
    let is_full =
        || usage(root).is_ok_and(|(disk, inodes)| disk > limits.disk_usage_max || inodes > limits.inode_usage_max);
    collect_while(root, owners, limits.allocs_max, is_full)
}

fn collect_while(root: &Path, owners: &Owners, keep_max: usize, is_full: impl Fn() -> bool) -> GcOutcome {
    let mut outcome = GcOutcome::default();
    let mut record = |path: &Path, removed: io::Result<()>| match removed {
        Ok(()) => outcome.removed += 1,
        Err(error) => outcome.errors.push(format!("{}: {error}", path.display())),
    };
    let (leftovers, ended) = match candidates(root, owners) {
        Ok(found) => found,
        Err(error) => {
            return GcOutcome { removed: 0, errors: vec![format!("{}: {}", root.display(), one_line(&error))] };
        }
    };
    leftovers.iter().for_each(|path| record(path, remove_marked(path)));
    for (index, path) in ended.iter().enumerate() {
        if ended.len() - index <= keep_max && !is_full() {
            break;
        }
        if let Some(marked) = owners.unless_needed(path, || mark_for_deletion(path)) {
            record(path, marked.and_then(|marked| remove_marked(&marked)));
        }
    }
    outcome
}

/// Removes the directory of one ended allocation.
pub fn remove(path: &Path) -> io::Result<()> {
    remove_marked(&mark_for_deletion(path)?)
}

/// Prefix of directories that are being removed; no allocation id begins with it.
const DELETING_PREFIX: &str = ".";

fn mark_for_deletion(path: &Path) -> io::Result<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let marked = path.with_file_name(format!("{DELETING_PREFIX}{name}"));
    fs::rename(path, &marked).map(|()| marked)
}

fn remove_marked(path: &Path) -> io::Result<()> {
    task_files::unmount_secrets(path);
    fs::remove_dir_all(path)
}

/// Leftovers of an interrupted collection, and the directories that are no longer needed, oldest first.
fn candidates(root: &Path, owners: &Owners) -> io::Result<(Vec<PathBuf>, Vec<PathBuf>)> {
    let mut leftovers = Vec::new();
    let mut ended = Vec::<(SystemTime, PathBuf)>::new();
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == task_files::PREFETCH_DIR {
            task_files::remove_unclaimed(root);
        } else if name.starts_with(DELETING_PREFIX) {
            leftovers.push(entry.path());
        } else if let Some(Ok(meta)) = owners.unless_needed(&entry.path(), || entry.metadata()) {
            ended.push((meta.modified()?, entry.path()));
        }
    }
    ended.sort();
    Ok((leftovers, ended.into_iter().map(|(_, path)| path).collect()))
}

/// Sets the directory's modification time to now, the end of its last task. Collection goes by it, so
/// that the newest failures can be examined longest.
pub fn record_end_time(path: &Path) {
    let result = File::open(path).and_then(|dir| dir.set_modified(SystemTime::now()));
    if let Err(error) = result {
        tracing::warn!(path = %path.display(), %error, "failed to record the allocation's end time; its files may be collected early");
    }
}

/// Whether the file system below `root` is practically full, in space or inodes.
pub fn is_disk_full(root: &Path) -> bool {
    statvfs(root).is_ok_and(|found| {
        found.blocks_available() * found.fragment_size() < FREE_BYTES_MIN
            || (found.files() > 0 && found.files_free() == 0)
    })
}

/// Percent of space and of inodes in use, calculated as `df` does.
fn usage(path: &Path) -> io::Result<(f64, f64)> {
    let found = statvfs(path)?;
    let percent =
        |used: u64, free: u64| if used + free == 0 { 0.0 } else { used as f64 * 100.0 / (used + free) as f64 };
    let disk = percent(found.blocks() - found.blocks_free(), found.blocks_available());
    Ok((disk, percent(found.files() - found.files_free(), found.files_free())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::fixtures::allocation;
    use model::AllocId;
    use nix::mount::{MntFlags, MsFlags, mount, umount2};
    use std::cell::Cell;
    use std::time::Duration;

    /// Creates directories of `count` ended allocations, the first one oldest.
    fn directories(count: u128) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..count {
            fs::create_dir(path(&dir, number)).unwrap();
            let ended = SystemTime::now() - Duration::from_secs(1000 - number as u64);
            File::open(path(&dir, number)).unwrap().set_modified(ended).unwrap();
        }
        dir
    }

    fn path(dir: &tempfile::TempDir, number: u128) -> PathBuf {
        dir.path().join(AllocId::from_random(number).to_string())
    }

    fn left(dir: &tempfile::TempDir) -> usize {
        fs::read_dir(dir.path()).unwrap().count()
    }

    #[test]
    fn oldest_allocations_beyond_the_limit_are_removed_first() {
        let dir = directories(14);
        let owners = Owners::default();
        owners.add(&allocation(0));
        record_end_time(&path(&dir, 1));
        let outcome = collect_while(dir.path(), &owners, 10, || false);
        assert_eq!((outcome.removed, left(&dir)), (3, 11), "{outcome:?}");
        assert!(path(&dir, 0).is_dir(), "it is live");
        assert!(path(&dir, 1).is_dir(), "it has just ended");
        assert!(!path(&dir, 2).exists());
    }

    #[test]
    fn collection_continues_until_the_disk_is_below_its_limit() {
        let dir = directories(8);
        let calls = Cell::new(0);
        let is_full = || {
            calls.set(calls.get() + 1);
            calls.get() <= 3
        };
        assert_eq!(collect_while(dir.path(), &Owners::default(), 50, is_full).removed, 3);
        assert_eq!(collect_while(dir.path(), &Owners::default(), 50, || true).removed, 5);
        assert_eq!(left(&dir), 0);
    }

    #[test]
    #[ignore = "needs root"]
    fn failure_to_remove_one_directory_does_not_block_others() {
        let dir = directories(3);
        let held = path(&dir, 0).join("held");
        fs::create_dir(&held).unwrap();
        let none = None::<&str>;
        mount(Some("tmpfs"), &held, Some("tmpfs"), MsFlags::empty(), none).unwrap();
        let outcome = collect_while(dir.path(), &Owners::default(), 0, || false);
        let marked = dir.path().join(format!("{DELETING_PREFIX}{}", AllocId::from_random(0)));
        umount2(&marked.join("held"), MntFlags::MNT_DETACH).unwrap();
        assert_eq!((outcome.removed, outcome.errors.len(), left(&dir)), (2, 1, 1), "{outcome:?}");
        assert_eq!(collect_while(dir.path(), &Owners::default(), 50, || false).removed, 1, "the removal is retried");
        assert_eq!(left(&dir), 0);
    }

    #[test]
    fn usage_is_a_percentage() {
        let (disk, inodes) = usage(Path::new("/")).unwrap();
        assert!((0.0..=100.0).contains(&disk) && (0.0..=100.0).contains(&inodes), "{disk} {inodes}");
    }
}
