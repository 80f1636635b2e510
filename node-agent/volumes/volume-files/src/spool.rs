//! Sets the content of files aside on a local disk, as fast as it can be read.
//!
//! A file is cloned where the file system can do that. Otherwise it is copied beforehand, and only the blocks whose hashes have
//! changed since are written again. The copies have no names, so they vanish with the process.

use crate::{DiskSpace, Entry, FileError, failed_to};
use rustix::fs::{self, Mode, OFlags};
use std::collections::HashMap;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use twox_hash::XxHash3_128;

const BLOCK_BYTES: usize = 16 << 10;
/// Files are read, and get their places in the spool, in segments that fit into the processor's cache.
const SEGMENT_BYTES: usize = 256 << 10;
/// Each clone keeps a descriptor open, so only large files are cloned.
const CLONES_MAX: usize = 400;
const CLONE_BYTES_MIN: u64 = 4 << 20;
/// Tasks write to the same disk. They keep this much of it, or a tenth of a small one.
const RESERVED_BYTES: u64 = 2 << 30;
const BYTES_BETWEEN_CHECKS: u64 = 4 << 20;

pub struct Spool {
    directory: PathBuf,
    blocks: Arc<File>,
    /// Where the next segment goes.
    end: u64,
    /// By device and inode.
    copies: HashMap<(u64, u64), Vec<Segment>>,
    clones: HashMap<(u64, u64), Arc<File>>,
    /// It is random, so that no content can be made to collide.
    seed: u64,
    hash_of_zeroes: u128,
    buffer: Vec<u8>,
    bytes_until_check: u64,
}

struct Segment {
    offset: u64,
    hashes: [u128; SEGMENT_BYTES / BLOCK_BYTES],
}

/// Reads what a file had when it was last saved.
pub struct SpooledFile {
    file: Arc<File>,
    /// The offsets of the segments. A clone has none.
    segments: Vec<u64>,
    position: u64,
    size: u64,
}

/// Creating it does not change the directory.
pub fn unnamed_file(directory: &Path) -> Result<File, FileError> {
    let opened = fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    opened.map(File::from).map_err(failed_to("create a temporary file in", directory))
}

impl Spool {
    pub fn new(directory: &Path) -> Result<Self, FileError> {
        let seed = RandomState::new().hash_one(0);
        Ok(Self {
            directory: directory.to_owned(),
            blocks: Arc::new(unnamed_file(directory)?),
            end: 0,
            copies: HashMap::new(),
            clones: HashMap::new(),
            seed,
            hash_of_zeroes: XxHash3_128::oneshot_with_seed(seed, &[0; BLOCK_BYTES]),
            buffer: vec![0; SEGMENT_BYTES],
            bytes_until_check: 0,
        })
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Removing a clone takes time, so this is done before the round in which time counts.
    pub fn drop_clones(&mut self) {
        self.clones.clear();
    }

    pub fn save(&mut self, entry: &Entry) -> Result<(), FileError> {
        let key = (entry.device, entry.inode);
        let file = entry.open()?;
        self.clones.remove(&key);
        if entry.size >= CLONE_BYTES_MIN && self.clones.len() < CLONES_MAX && !self.copies.contains_key(&key) {
            let clone = unnamed_file(&self.directory)?;
            if fs::ioctl_ficlone(&clone, &file).is_ok() {
                self.clones.insert(key, Arc::new(clone));
                return Ok(());
            }
            self.check_room(entry.allocated_bytes)?;
        }

        let mut segments = self.copies.remove(&key).unwrap_or_default();
        for (number, start) in (0..entry.size).step_by(SEGMENT_BYTES).enumerate() {
            if number == segments.len() {
                segments.push(Segment { offset: self.end, hashes: [self.hash_of_zeroes; _] });
                self.end += SEGMENT_BYTES as u64;
            }
            let length = (entry.size - start).min(SEGMENT_BYTES as u64) as usize;
            read_or_zero(&file, &mut self.buffer[..length], start).map_err(failed_to("read", &entry.path))?;
            self.update(&mut segments[number], length)?;
        }
        segments.shrink_to_fit();
        self.copies.insert(key, segments);
        Ok(())
    }

    /// `size` is that of the entry which was saved last.
    pub fn open(&self, device: u64, inode: u64, size: u64) -> Option<SpooledFile> {
        if let Some(clone) = self.clones.get(&(device, inode)) {
            return Some(SpooledFile { file: Arc::clone(clone), segments: Vec::new(), position: 0, size });
        }
        let segments = self.copies.get(&(device, inode))?.iter().map(|segment| segment.offset).collect();
        Some(SpooledFile { file: Arc::clone(&self.blocks), segments, position: 0, size })
    }

    /// Writes the blocks of the buffer that the segment does not have.
    fn update(&mut self, segment: &mut Segment, length: usize) -> Result<(), FileError> {
        if self.bytes_until_check == 0 {
            self.check_room(BYTES_BETWEEN_CHECKS)?;
            self.bytes_until_check = BYTES_BETWEEN_CHECKS;
        }
        for (number, block) in self.buffer[..length].chunks(BLOCK_BYTES).enumerate() {
            let hash = XxHash3_128::oneshot_with_seed(self.seed, block);
            if segment.hashes[number] != hash {
                let written = self.blocks.write_all_at(block, segment.offset + (number * BLOCK_BYTES) as u64);
                written.map_err(failed_to("set files aside in", &self.directory))?;
                segment.hashes[number] = hash;
                self.bytes_until_check = self.bytes_until_check.saturating_sub(BLOCK_BYTES as u64);
            }
        }
        Ok(())
    }

    fn check_room(&self, bytes: u64) -> Result<(), FileError> {
        let disk = DiskSpace::of(&self.directory)?;
        if disk.free_bytes < bytes.saturating_add(RESERVED_BYTES.min(disk.total_bytes / 10)) {
            return Err(failed_to("set files aside in", &self.directory)(io::Error::other(
                "the disk has too little room",
            )));
        }
        Ok(())
    }
}

impl Read for SpooledFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        const SEGMENT: u64 = SEGMENT_BYTES as u64;
        let within = self.position % SEGMENT;
        let length = (self.size - self.position).min(SEGMENT - within).min(buffer.len() as u64);
        let offset =
            self.segments.get((self.position / SEGMENT) as usize).map_or(self.position, |start| start + within);
        read_or_zero(&self.file, &mut buffer[..length as usize], offset)?;
        self.position += length;
        Ok(length as usize)
    }
}

/// What lies beyond the file's end reads as zeroes.
fn read_or_zero(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len()
        && let count @ 1.. = file.read_at(&mut buffer[filled..], offset + filled as u64)?
    {
        filled += count;
    }
    buffer[filled..].fill(0);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn a_file_reads_as_it_was_when_it_was_last_saved() {
        let dir = tempfile::tempdir().unwrap();
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        let mut spool = Spool::new(dir.path()).unwrap();
        let files = ["a", "b"].map(|name| File::create(dir.path().join(name)).unwrap());
        for round in 0..100 {
            for (file, entry) in files.iter().zip(crate::Walk::new(dir.path()).unwrap().skip(1)) {
                let entry = entry.unwrap();
                spool.save(&entry).unwrap();
                let saved = std::fs::read(dir.path().join(&entry.path)).unwrap();
                file.set_len(rng.random_range(0..6 << 20)).unwrap();
                file.write_all_at(&vec![round % 3; rng.random_range(0..400_000)], rng.random_range(0..1 << 20))
                    .unwrap();

                let mut read = Vec::new();
                spool.open(entry.device, entry.inode, entry.size).unwrap().read_to_end(&mut read).unwrap();
                assert!(read == saved, "round {round}");
            }
        }
    }
}
