//! Measures how much disk allocations use, to enforce the `ephemeral_disk` of their groups.
//!
//! Directories are scanned periodically, because few file systems support directory quotas, and only if
//! they were set up for it. Task logs do not count: they have limits of their own.

use crate::node::data_dir::task_dirs;
use crate::node::store::StoredAlloc;
use config::DiskLimits;
use drivers::Directories;
use model::{AllocId, TaskGroup};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Pause between two scans: short enough that a runaway task does not fill the disk.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit of the first scan, which delays the node's registration.
const STARTUP_SCAN_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a scan is at least so many times as long as the scan: scanning never takes more than
/// 5 % of one core.
const PAUSE_FACTOR: u32 = 20;

/// Result of one scan of all allocations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskScan {
    /// Allocations over their limit, with the bytes that they use.
    pub over_limit: BTreeMap<AllocId, u64>,
    /// How long to wait before the next scan.
    pub pause: Duration,
}

impl DiskScan {
    /// Lengthens the pause to account for `engine_time`, spent querying container engines, which also loads the node.
    pub fn including_engine_time(self, engine_time: Duration) -> Self {
        Self { pause: self.pause.max(engine_time * PAUSE_FACTOR), ..self }
    }
}

/// The size that is enforced for a group, if any.
pub fn limit_bytes(group: &TaskGroup, limits: DiskLimits) -> Option<u64> {
    let is_enforced = match limits {
        DiskLimits::Off => false,
        DiskLimits::Explicit => group.sets_disk_size(),
        DiskLimits::All => true,
    };
    is_enforced.then(|| group.disk_mb.saturating_mul(1 << 20))
}

/// Scans the allocations in `limits` (bytes each). `root` holds their directories. If containers' writable layers count,
/// `in_engines` has the sizes of those that are not in these directories.
pub fn scan(root: &Path, limits: &BTreeMap<AllocId, u64>, in_engines: Option<&BTreeMap<AllocId, u64>>) -> DiskScan {
    let started = Instant::now();
    let of = |id: &AllocId| {
        let dir = root.join(id.to_string());
        match in_engines {
            Some(sizes) => used_bytes(&dir, None).saturating_add(sizes.get(id).copied().unwrap_or(0)),
            None => used_bytes_without_containers(&dir),
        }
    };
    let used = limits.iter().map(|(id, limit)| (*id, of(id), limit));
    let over_limit = used.filter(|(_, used, limit)| used > *limit).map(|(id, used, _)| (id, used)).collect_map();
    DiskScan { over_limit, pause: SCAN_INTERVAL.max(started.elapsed() * PAUSE_FACTOR) }
}

/// Megabytes of their reserved disk that live allocations already use. The scan stops after a second,
/// because the agent's start waits for it.
pub fn used_by_live_allocs_mb(data_dir: &Path, stored: &BTreeMap<AllocId, StoredAlloc>) -> u64 {
    let deadline = Instant::now() + STARTUP_SCAN_TIMEOUT;
    let live = stored.iter().filter(|(_, stored)| !stored.has_ended());
    let taken = live.filter_map(|(id, stored)| {
        let reserved = stored.alloc.task_group()?.disk_mb.saturating_mul(1 << 20);
        Some(used_bytes(&data_dir.join("alloc").join(id.to_string()), Some(deadline)).min(reserved))
    });
    taken.sum::<u64>() >> 20
}

/// The bytes in an allocation's directory that count towards its limit.
fn used_bytes(top: &Path, deadline: Option<Instant>) -> u64 {
    measure(top, &[Directories::under(top, "").logs], deadline).bytes
}

/// The same without what containers of the built-in runtime have written to their roots.
fn used_bytes_without_containers(top: &Path) -> u64 {
    let layers = task_dirs(top).into_iter().map(|task| task.join("control").join(drivers::SCRATCH_DIR));
    measure(top, &layers.chain([Directories::under(top, "").logs]).collect::<Vec<_>>(), None).bytes
}

#[derive(Default)]
pub(super) struct Used {
    pub bytes: u64,
    pub inodes: u64,
}

/// What is used below `top`, without `skipped`. Other file systems mounted there do not count, nor do files that
/// vanish during the scan.
pub(super) fn measure(top: &Path, skipped: &[PathBuf], deadline: Option<Instant>) -> Used {
    let Ok(device) = fs::symlink_metadata(top).map(|meta| meta.dev()) else { return Used::default() };
    let mut pending_dirs = vec![top.to_owned()];
    let mut linked = BTreeSet::new();
    let mut used = Used::default();
    while let Some(dir) = pending_dirs.pop().filter(|_| deadline.is_none_or(|deadline| Instant::now() < deadline)) {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(meta) = entry.metadata() else { continue };
            if meta.dev() != device || !is_first_link(&meta, &mut linked) || skipped.contains(&entry.path()) {
                continue;
            }
            used.bytes = used.bytes.saturating_add(meta.blocks().saturating_mul(512));
            used.inodes += 1;
            if meta.is_dir() {
                pending_dirs.push(entry.path());
            }
        }
    }
    used
}

/// Whether this is the first hard link to a file, or the first mount of a directory: its space counts once.
fn is_first_link(meta: &Metadata, linked: &mut BTreeSet<u64>) -> bool {
    (!meta.is_dir() && meta.nlink() < 2) || linked.insert(meta.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hard_links_count_once_and_symlinks_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let id = AllocId::from_random(1);
        let other = AllocId::from_random(2);
        let alloc_dir = dir.path().join(id.to_string());
        fs::create_dir_all(alloc_dir.join("alloc/data")).unwrap();
        fs::create_dir_all(alloc_dir.join("alloc/logs")).unwrap();
        fs::write(alloc_dir.join("alloc/logs/server.stdout.0"), vec![1; 4 << 20]).unwrap();
        fs::create_dir_all(dir.path().join(other.to_string())).unwrap();
        fs::write(alloc_dir.join("alloc/data/a"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(alloc_dir.join("alloc/data/a"), alloc_dir.join("alloc/data/b")).unwrap();
        fs::File::create(alloc_dir.join("alloc/data/sparse")).unwrap().set_len(1 << 30).unwrap();
        std::os::unix::fs::symlink("/usr", alloc_dir.join("alloc/data/link")).unwrap();
        let limits = |limit: u64| BTreeMap::from([(id, limit), (other, limit)]);
        let over_limit = |limit: u64| scan(dir.path(), &limits(limit), None).over_limit;
        assert_eq!(over_limit(2 << 20), BTreeMap::new());
        let used = over_limit(1 << 19);
        assert_eq!(used.keys().collect::<Vec<_>>(), [&id]);
        assert!((1 << 20..1 << 21).contains(&used[&id]), "{used:?}");
        fs::create_dir_all(alloc_dir.join("web/control/container/upper")).unwrap();
        fs::write(alloc_dir.join("web/control/container/upper/a"), vec![1; 2 << 20]).unwrap();
        assert_eq!(over_limit(2 << 20), BTreeMap::new(), "a container's root counts only on request");
        assert_eq!(scan(dir.path(), &limits(2 << 20), Some(&BTreeMap::new())).over_limit.len(), 1);
        fs::remove_dir_all(alloc_dir.join("web")).unwrap();
        let in_containers = BTreeMap::from([(id, 1 << 20), (other, 1 << 20)]);
        let used = scan(dir.path(), &limits(2 << 20), Some(&in_containers)).over_limit;
        assert_eq!(used.keys().collect::<Vec<_>>(), [&id], "the sum exceeds the limit");
    }

    #[test]
    fn only_a_size_that_the_job_or_the_operator_sets_is_enforced() {
        let limits = |group| [DiskLimits::Off, DiskLimits::Explicit, DiskLimits::All].map(|on| limit_bytes(group, on));
        let default = TaskGroup::named("g");
        let sized = TaskGroup { disk_mb: 20, ..TaskGroup::named("g") };
        let explicit = TaskGroup { disk_explicit: Some(true), ..default.clone() };
        assert_eq!(limits(&default), [None, None, Some(300 << 20)]);
        assert_eq!(limits(&explicit), [None, Some(300 << 20), Some(300 << 20)]);
        assert_eq!(limits(&sized), [None, Some(20 << 20), Some(20 << 20)]);
    }
}
