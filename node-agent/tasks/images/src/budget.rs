//! The limits and the progress that all layers of one fetch share.

use crate::error::Error;
use crate::pacing::Pacer;
use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The free space is checked whenever this much has been written.
const DISK_CHECK_BYTES: u64 = 4 << 20;
/// A fetch leaves this much of the disk to the agent and to tasks, but at most a twentieth of it.
const DISK_RESERVE_BYTES: u64 = 128 << 20;

/// How far a download is. It can be read while the download runs.
#[derive(Debug, Default)]
pub struct Progress {
    pub(crate) layers: AtomicU64,
    pub(crate) layers_done: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) bytes_done: AtomicU64,
}

impl Progress {
    /// Whether it is known what has to be downloaded.
    pub fn has_begun(&self) -> bool {
        self.layers.load(Relaxed) > 0
    }

    pub(crate) fn begin(&self, layers: u64, bytes: u64) {
        self.layers.store(layers, Relaxed);
        self.layers_done.store(0, Relaxed);
        self.bytes.store(bytes, Relaxed);
        self.bytes_done.store(0, Relaxed);
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [done, total] = [&self.bytes_done, &self.bytes].map(|bytes| bytes.load(Relaxed) as f64 / 1e6);
        let [layers_done, layers] = [&self.layers_done, &self.layers].map(|layers| layers.load(Relaxed));
        write!(f, "{done:.1} of {total:.1} MB, {layers_done} of {layers} layers")
    }
}

/// How much a fetch may still write.
pub(crate) struct Budget {
    store: PathBuf,
    bytes_max: u64,
    spent: AtomicU64,
    is_canceled: AtomicBool,
}

/// A reader that charges what it returns to a budget.
pub(crate) struct Metered<'a, R> {
    from: R,
    budget: &'a Budget,
    pacer: Pacer,
}

impl Budget {
    pub fn new(store: &Path, bytes_max: u64) -> Self {
        Self { store: store.to_owned(), bytes_max, spent: AtomicU64::new(0), is_canceled: AtomicBool::new(false) }
    }

    /// Makes all further charges fail.
    pub fn cancel(&self) {
        self.is_canceled.store(true, Relaxed);
    }

    /// Accounts for bytes that are about to be written.
    pub fn charge(&self, bytes: u64) -> Result<(), Error> {
        if self.is_canceled.load(Relaxed) {
            return Err(Error::Canceled);
        }
        let before = self.spent.fetch_add(bytes, Relaxed);
        let after = before.saturating_add(bytes);
        if after > self.bytes_max {
            return Err(Error::TooLarge { bytes_max: self.bytes_max });
        }
        if before.div_ceil(DISK_CHECK_BYTES) != after.div_ceil(DISK_CHECK_BYTES) {
            self.check_disk()?;
        }
        Ok(())
    }

    pub fn meter<R: Read>(&self, from: R) -> Metered<'_, R> {
        Metered { from, budget: self, pacer: Pacer::new() }
    }

    fn check_disk(&self) -> Result<(), Error> {
        let disk = rustix::fs::statvfs(&self.store).map_err(io::Error::from);
        let disk = disk.map_err(Error::io("read the free space of", &self.store))?;
        let reserve = DISK_RESERVE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 20);
        if disk.f_bavail.saturating_mul(disk.f_frsize) < reserve {
            return Err(Error::DiskFull(self.store.clone()));
        }
        Ok(())
    }
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.pacer.pause_if_contended();
        let count = self.from.read(buffer)?;
        self.budget.charge(count as u64).map_err(io::Error::other)?;
        Ok(count)
    }
}
