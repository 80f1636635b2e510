//! Lists the store's images, and removes unused ones with the layers that only they have.

use crate::error::Error;
use crate::image::Image;
use crate::store::{IMAGES, LAYERS, Layer, PULLS, STAGING, Store};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// How long the result of a pull is kept for those who have waited for it.
const PULL_RESULT_RETENTION: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug)]
pub struct Listed {
    pub image: Image,
    /// The size of its files, including layers that it shares with other images.
    pub bytes: u64,
    pub last_used: SystemTime,
    pub is_in_use: bool,
    dir: PathBuf,
}

#[derive(Clone, Debug, Default)]
pub struct Removed {
    pub images: Vec<Listed>,
    /// The size of the layers that went with them.
    pub bytes: u64,
}

/// When unused images are removed, in percent of the file system.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Thresholds {
    pub disk_usage_max: f64,
    pub inode_usage_max: f64,
}

impl Store {
    /// All complete images, the least recently used first.
    pub fn list(&self) -> Result<Vec<Listed>, Error> {
        if !self.settings().root.exists() {
            return Ok(Vec::new());
        }
        let _lock = self.lock()?;
        let mut listed: Vec<Listed> = self.entries(IMAGES).into_iter().filter_map(|dir| self.describe(dir)).collect();
        listed.sort_by_key(|listed| listed.last_used);
        Ok(listed)
    }

    /// Removes the images that have not been used for so long.
    pub fn prune(&self, unused_for: Duration) -> Result<Removed, Error> {
        self.remove_while(unused_for, || true)
    }

    /// The periodic work: syncs new layers, and removes leftovers. While the disk is above a threshold, it also removes
    /// images that have not been used for `unused_for`, unless that is `None`.
    pub fn collect_garbage(&self, thresholds: Thresholds, unused_for: Option<Duration>) -> Result<Removed, Error> {
        if !self.settings().root.exists() {
            return Ok(Removed::default());
        }
        let removed = self.remove_while(unused_for.unwrap_or(Duration::MAX), || self.is_above(thresholds))?;
        self.remove_old_pull_results();
        self.sync_layers()?;
        Ok(removed)
    }

    fn remove_while(&self, unused_for: Duration, is_needed: impl Fn() -> bool) -> Result<Removed, Error> {
        let mut removed = Removed::default();
        if !self.settings().root.exists() {
            return Ok(removed);
        }
        removed.bytes += self.remove_leftovers()?;
        for listed in self.list()? {
            if listed.is_in_use || listed.last_used.elapsed().unwrap_or_default() < unused_for || !is_needed() {
                continue;
            }
            if self.remove_image(&listed.dir)? {
                removed.images.push(listed);
                removed.bytes += self.remove_leftovers()?;
            }
        }
        Ok(removed)
    }

    /// Must be called with the store's lock, because it takes the image's own for a moment.
    fn describe(&self, dir: PathBuf) -> Option<Listed> {
        let image = Self::read_image(&dir)?;
        let distinct: BTreeSet<&String> = image.layers.iter().collect();
        let bytes = distinct.into_iter().map(|hex| Some(self.layer(hex)?.bytes)).sum::<Option<u64>>()?;
        let file = File::open(&dir).ok()?;
        let is_in_use = file.try_lock().is_err();
        if is_in_use {
            // Nobody records when a task ends, so the time is kept current while it runs. This fails on a full disk.
            let _ = file.set_modified(SystemTime::now());
        }
        let last_used = file.metadata().and_then(|metadata| metadata.modified()).ok()?;
        Some(Listed { image, bytes, last_used, is_in_use, dir })
    }

    /// Returns `false` if the image is in use.
    fn remove_image(&self, dir: &Path) -> Result<bool, Error> {
        let _lock = self.lock()?;
        remove_unless_locked(dir)
    }

    /// Removes damaged records, layers without an image, and what killed processes have left. Returns the layers' size.
    fn remove_leftovers(&self) -> Result<u64, Error> {
        let lock = self.lock()?;
        let mut needed = BTreeSet::new();
        for dir in self.entries(IMAGES) {
            let image = Self::read_image(&dir);
            let is_complete =
                image.as_ref().is_some_and(|image| image.layers.iter().all(|hex| self.layer(hex).is_some()));
            if is_complete || !remove_unless_locked(&dir)? {
                needed.extend(image.into_iter().flat_map(|image| image.layers));
            }
        }

        let mut bytes = 0;
        for dir in self.entries(LAYERS) {
            let hex = dir.file_name().unwrap_or_default().to_string_lossy();
            if !needed.contains(&*hex) {
                bytes += self.layer(&hex).map_or(0, |layer| layer.bytes);
                let target = self.path(STAGING).join(format!("{hex}-{}", crate::image::now_ns()));
                if fs::rename(&dir, target).is_err() {
                    // A full disk may have no room even for a name. Without its record, the layer counts as missing.
                    self.forget_layer(&hex)?;
                    fs::remove_dir_all(&dir).map_err(Error::io("remove", &dir))?;
                }
            }
        }

        // Deleting many files takes long, so it is done without the lock.
        let staged = self.entries(STAGING);
        drop(lock);
        for dir in staged {
            remove_unless_locked(&dir)?;
        }
        Ok(bytes)
    }

    fn remove_old_pull_results(&self) {
        for path in self.entries(PULLS) {
            let age = fs::metadata(&path).and_then(|file| file.modified()).ok().and_then(|time| time.elapsed().ok());
            if age.is_some_and(|age| age > PULL_RESULT_RETENTION)
                && File::open(&path).is_ok_and(|file| file.try_lock().is_ok())
                && let Err(error) = fs::remove_file(&path)
            {
                tracing::debug!(path = %path.display(), %error, "failed to remove the result of a pull; will retry");
            }
        }
    }

    /// Writes new layers to the disk, so that they survive a power failure.
    fn sync_layers(&self) -> Result<(), Error> {
        let unsynced = |dir: PathBuf| {
            let hex = dir.file_name()?.to_str()?.to_owned();
            self.layer(&hex)?.unsynced_in_boot.map(|_| hex)
        };
        let layers: Vec<String> = self.entries(LAYERS).into_iter().filter_map(unsynced).collect();
        if layers.is_empty() {
            return Ok(());
        }
        // The images are held, so that no layer is removed and unpacked again between the sync and its record.
        let held: Vec<File> = self.entries(IMAGES).iter().filter_map(|dir| lock_shared(dir).ok()).collect();
        let root = &self.settings().root;
        File::open(root).and_then(|root| Ok(rustix::fs::syncfs(root)?)).map_err(Error::io("sync", root))?;

        let _lock = self.lock()?;
        for hex in layers {
            if let Some(layer) = self.layer(&hex) {
                self.write_layer(&hex, &Layer { unsynced_in_boot: None, ..layer })?;
            }
        }
        drop(held);
        Ok(())
    }

    fn is_above(&self, thresholds: Thresholds) -> bool {
        let Ok(disk) = rustix::fs::statvfs(&self.settings().root) else { return false };
        let percent = |used: u64, free: u64| 100.0 * used as f64 / used.saturating_add(free).max(1) as f64;
        percent(disk.f_blocks.saturating_sub(disk.f_bfree), disk.f_bavail) > thresholds.disk_usage_max
            || percent(disk.f_files.saturating_sub(disk.f_ffree), disk.f_favail) > thresholds.inode_usage_max
    }
}

fn lock_shared(dir: &Path) -> io::Result<File> {
    let file = File::open(dir)?;
    file.lock_shared()?;
    Ok(file)
}

/// Returns whether the directory is gone.
fn remove_unless_locked(dir: &Path) -> Result<bool, Error> {
    let removed = File::open(dir).and_then(|file| match file.try_lock() {
        Ok(()) => fs::remove_dir_all(dir).map(|()| true),
        Err(_) => Ok(false),
    });
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        removed => removed.map_err(Error::io("remove", dir)),
    }
}
