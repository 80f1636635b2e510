//! Measures the volumes and their disks in the background, so that reading the result costs nothing.

use crate::VolumeData;
use agent_core::util::clock::{every, now};
use model::Timestamp;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use usertext::one_line;
use volume_files::{DiskSpace, used_bytes};

const TICK: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// The pause after a walk is this many times as long as the walk: an hour for a million files.
const PAUSE_FACTOR: u32 = 500;
/// Disks that hang keep their threads, and the others still get some.
const PARALLEL_MEASUREMENTS: usize = 4;

/// By the volumes' directories.
#[derive(Default)]
pub(crate) struct Usage(Mutex<BTreeMap<PathBuf, Measured>>);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Measured {
    pub disk: Option<DiskSpace>,
    pub used_bytes: Option<u64>,
    pub measured_at: Timestamp,
    /// What the whole disk had in use at the last walk, and the earliest time for the next one.
    walked: Option<(u64, Instant)>,
    is_running: bool,
}

impl Usage {
    pub fn of(&self, path: &Path) -> Measured {
        self.0.lock().get(path).copied().unwrap_or_default()
    }

    /// Has the volume measured again soon.
    pub fn forget(&self, path: &Path) {
        self.change(path, |measured| measured.walked = None);
    }

    fn change(&self, path: &Path, change: impl FnOnce(&mut Measured)) {
        if let Some(measured) = self.0.lock().get_mut(path) {
            change(measured);
        }
    }

    /// Blocks.
    fn measure(&self, path: &Path) {
        let disk = DiskSpace::of(path).ok();
        self.change(path, |measured| measured.disk = disk);
        let Some(disk) = disk.filter(|disk| self.of(path).needs_walk(disk, Instant::now())) else { return };

        let began = Instant::now();
        let used = used_bytes(path);
        if let Err(error) = &used {
            tracing::debug!(path = %path.display(), error = one_line(error), "failed to measure a host volume");
        }
        let next_walk = Instant::now() + PAUSE_MIN.max(began.elapsed() * PAUSE_FACTOR);
        self.change(path, |measured| {
            measured.used_bytes = used.ok();
            measured.measured_at = now();
            measured.walked = Some((disk.used_bytes, next_walk));
        });
    }
}

impl Measured {
    /// A volume on a disk whose use has not changed is not walked at all.
    fn needs_walk(&self, disk: &DiskSpace, now: Instant) -> bool {
        self.walked.is_none_or(|(disk_used, next_walk)| now >= next_walk && disk.used_bytes != disk_used)
    }
}

impl VolumeData {
    pub(crate) async fn measure_usage(self: Arc<Self>) {
        let threads = Arc::new(Semaphore::new(PARALLEL_MEASUREMENTS));
        let mut ticks = every(TICK);
        loop {
            ticks.tick().await;
            self.transfers.end_forgotten();
            let paths: Vec<PathBuf> = self.local_volumes().into_iter().map(|volume| volume.path).collect();
            let mut all = self.usage.0.lock();
            all.retain(|path, _| paths.contains(path));
            for path in paths {
                if !std::mem::replace(&mut all.entry(path.clone()).or_default().is_running, true) {
                    tokio::spawn(Arc::clone(&self).measure_one(path, Arc::clone(&threads)));
                }
            }
        }
    }

    async fn measure_one(self: Arc<Self>, path: PathBuf, threads: Arc<Semaphore>) {
        let permit = threads.acquire_owned().await;
        tokio::task::spawn_blocking(move || {
            self.host_volumes.withdraw_if_missing(&path);
            self.usage.measure(&path);
            self.usage.change(&path, |measured| measured.is_running = false);
            drop(permit);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_is_walked_again_only_after_its_pause_and_a_change_on_its_disk() {
        let now = Instant::now();
        let disk = |used_bytes| DiskSpace { used_bytes, ..DiskSpace::default() };
        let measured = Measured { walked: Some((7, now + PAUSE_MIN)), ..Measured::default() };
        assert!(Measured::default().needs_walk(&disk(7), now));
        assert!(!measured.needs_walk(&disk(8), now));
        assert!(!measured.needs_walk(&disk(7), now + PAUSE_MIN));
        assert!(measured.needs_walk(&disk(8), now + PAUSE_MIN));
    }
}
