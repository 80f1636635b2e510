//! A file whose writes are on disk when they return.
//!
//! Writes bypass the page cache where the file system allows it (`O_DIRECT | O_DSYNC`, see open(2)). Only the given
//! sectors are then written, whereas the page cache writes whole pages, and a disk that supports forced unit access
//! need not flush its whole cache.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::fcntl::OFlag;
use redb::{BackendError, StorageBackend};

/// Alignment of memory that any disk accepts for direct writes.
const PAGE: usize = 4096;

#[derive(Debug)]
pub(super) struct DirectFile {
    /// The file through the page cache, for reads and as the fallback for writes.
    cached: File,
    /// The same file with `O_DIRECT`, if the file system supports that.
    direct: Option<File>,
    /// Set once the kernel has refused a direct write, as it does if the disk's sectors are larger than what is
    /// written.
    is_refused: AtomicBool,
}

impl DirectFile {
    /// Opens or creates the file.
    pub fn open(path: &Path) -> io::Result<DirectFile> {
        let cached = open_with(path, OFlag::O_DSYNC)?;
        let direct = open_with(path, OFlag::O_DSYNC | OFlag::O_DIRECT).ok();
        Ok(DirectFile { cached, direct, is_refused: AtomicBool::new(false) })
    }
}

impl StorageBackend for DirectFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.cached.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.cached.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.cached.set_len(len)?;
        Ok(self.cached.sync_data()?)
    }

    /// Every change was synced when it was made.
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if let Some(direct) = &self.direct
            && !self.is_refused.load(Ordering::Relaxed)
        {
            match write_aligned(direct, offset, data) {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    self.is_refused.store(true, Ordering::Relaxed)
                }
                result => return Ok(result?),
            }
        }
        Ok(self.cached.write_all_at(data, offset)?)
    }
}

fn open_with(path: &Path, flags: OFlag) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).custom_flags(flags.bits()).open(path)
}

/// Copies the data to a page boundary in memory, as `O_DIRECT` requires, and writes it from there.
fn write_aligned(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    // The capacity suffices for any padding, so the buffer does not move.
    let mut buffer = Vec::<u8>::with_capacity(PAGE + data.len());
    let padding = buffer.as_ptr().addr().wrapping_neg() % PAGE;
    buffer.resize(padding, 0);
    buffer.extend_from_slice(data);
    file.write_all_at(&buffer[padding..], offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_written_directly_is_written_all_the_same() {
        let directory = tempfile::tempdir().unwrap();
        let file = DirectFile::open(&directory.path().join("file")).unwrap();
        file.set_len(3 * PAGE as u64).unwrap();
        let mut expected = vec![0; 3 * PAGE];
        for (byte, (offset, len)) in (1..).zip([(0, 2 * PAGE), (512, 512), (1000, 7), (PAGE, PAGE)]) {
            file.write(offset as u64, &vec![byte; len]).unwrap();
            expected[offset..offset + len].fill(byte);
            let mut found = vec![0; 3 * PAGE];
            file.read(0, &mut found).unwrap();
            assert!(found == expected, "after {len} bytes at {offset}");
        }
    }
}
