//! The files that hold snapshots: a checksum, followed by what the state machine has serialized.
//!
//! ```text
//!  own snapshot ─── write ───> writer ─finish──> snapshot-TERM-INDEX ──read──> state machine, or another server
//!  a leader's ───── receive ─────┘
//! ```
//!
//! A snapshot may be hundreds of megabytes large. Raft's log and messages hold only a *placeholder* of eight bytes, its
//! size, and get that only once the file is on disk. So a large snapshot never delays log writes or messages.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::RwLock;
use protobuf_raft::Message as _;
use raft::eraftpb::Message;
use tempfile::NamedTempFile;

use super::files::{self, KeepFree};
use crate::api::{SnapshotSerializer, StoreError};
use crate::core::Position;

/// Bytes written between two syncs. This bounds how long an fsync of the log may have to wait for them.
const CHUNK_BYTES: usize = 1 << 20;
const CHECKSUM_BYTES: u64 = 4;
/// How often a full disk is checked for free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The prefix of snapshot files that are still being written.
const TEMP_PREFIX: &str = "draft-";
/// This file exists if the server's disk has lost synced writes. It contains the message for the operator.
const DATA_LOST_MARKER: &str = "raft.lost";

/// The directory of the snapshot files.
#[derive(Clone)]
pub(crate) struct SnapshotFiles {
    directory: PathBuf,
    gate: ShutdownGate,
}

/// What a snapshot message says about its file.
#[derive(Clone, Copy)]
pub(crate) struct AnnouncedSnapshot {
    pub(crate) at: Position,
    bytes: u64,
}

/// Keeps writers on other threads out of the directory after a shutdown, when it may be deleted or opened again.
#[derive(Clone, Default)]
struct ShutdownGate {
    is_closed: Arc<RwLock<bool>>,
}

impl ShutdownGate {
    /// Runs `change` unless the gate is closed. Closing the gate waits until `change` has ended.
    fn run_if_open<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_closed = self.is_closed.read();
        if *is_closed { Err(io::Error::other("the server has stopped")) } else { change() }
    }

    fn check_open(&self) -> io::Result<()> {
        self.run_if_open(|| Ok(()))
    }
}

impl SnapshotFiles {
    /// Opens the directory and removes unfinished files of an earlier run.
    pub(crate) fn open(directory: &Path) -> Result<SnapshotFiles, StoreError> {
        fs::create_dir_all(directory).map_err(files::io_error("create", directory))?;
        files::remove_where(directory, |name| name.starts_with(TEMP_PREFIX));
        Ok(SnapshotFiles { directory: directory.to_owned(), gate: ShutdownGate::default() })
    }

    /// Makes the writes in progress and all later ones fail. No file appears in the directory after this returns.
    pub(crate) fn close(&self) {
        *self.gate.is_closed.write() = true;
    }

    /// Records that this server must not start again.
    pub(crate) fn mark_data_lost(&self, reason: &str) -> Result<(), StoreError> {
        files::replace(&self.directory.join(DATA_LOST_MARKER), reason.as_bytes())
    }

    /// Fails after [`SnapshotFiles::mark_data_lost`].
    pub(crate) fn check_no_data_lost(&self) -> Result<(), StoreError> {
        match files::read(&self.directory.join(DATA_LOST_MARKER))? {
            None => Ok(()),
            Some(_) => Err(StoreError::Damaged {
                path: self.directory.clone(),
                what: "its disk lost synced writes".to_owned(),
            }),
        }
    }

    /// Lets the server start again, after an operator has decided to continue with what is left.
    pub(crate) fn clear_data_lost(&self) -> Result<(), StoreError> {
        let path = self.directory.join(DATA_LOST_MARKER);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(files::io_error("remove", &path)(error)),
            _ => Ok(()),
        }
    }

    /// Writes a snapshot to its file and returns its placeholder. Fails if the disk has no space.
    pub(crate) fn write(&self, at: Position, serializer: &SnapshotSerializer) -> Result<Vec<u8>, StoreError> {
        let mut writer = self.writer(at)?;
        writer.fill(serializer).map_err(files::io_error("write", &writer.target))?;
        writer.finish().map(placeholder)
    }

    /// Like [`SnapshotFiles::write`], but waits until the disk has space.
    pub(crate) fn write_when_space_allows(
        &self,
        at: Position,
        serializer: &SnapshotSerializer,
    ) -> Result<Vec<u8>, StoreError> {
        // The size is unknown until the snapshot has been written.
        let mut bytes_needed = CHUNK_BYTES;
        loop {
            while !files::has_space(&self.directory, bytes_needed, KeepFree::DoubleReserve) {
                self.gate.check_open().map_err(files::io_error("write", &self.directory))?;
                thread::sleep(SPACE_CHECK_INTERVAL);
            }
            let mut writer = self.writer(at)?;
            match writer.fill(serializer) {
                Ok(()) => return writer.finish().map(placeholder),
                // Dropping the writer deletes the partial file, because the log needs the space more. The next attempt
                // begins only when it can get further than this one.
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    bytes_needed = writer.bytes as usize + CHUNK_BYTES;
                }
                Err(error) => return Err(files::io_error("write", &writer.target)(error)),
            }
        }
    }

    /// Creates the file for a snapshot that a peer is about to send. Fails if the disk has no space for all of it.
    pub(crate) fn receive(&self, announced: AnnouncedSnapshot) -> Result<SnapshotFileWriter, StoreError> {
        let mut writer = self.writer(announced.at)?;
        writer.announced_bytes = Some(announced.bytes);
        let bytes_needed = usize::try_from(announced.bytes).unwrap_or(usize::MAX);
        if !files::has_space(&self.directory, bytes_needed, KeepFree::DoubleReserve) {
            return Err(files::io_error("write", &writer.target)(ErrorKind::StorageFull.into()));
        }
        Ok(writer)
    }

    pub(crate) fn read(&self, at: Position) -> Result<SnapshotFileReader, StoreError> {
        let path = files::snapshot_path(&self.directory, at);
        SnapshotFileReader::open(&path).map_err(|error| read_error(&path, error))
    }

    /// Reads a whole snapshot to verify its checksum.
    pub(crate) fn verify(&self, at: Position) -> Result<(), StoreError> {
        let mut file = self.read(at)?;
        match io::copy(&mut file, &mut io::sink()) {
            Ok(_) => Ok(()),
            Err(error) => Err(read_error(&files::snapshot_path(&self.directory, at), error)),
        }
    }

    pub(crate) fn contains(&self, at: Position) -> bool {
        files::snapshot_path(&self.directory, at).exists()
    }

    fn writer(&self, at: Position) -> Result<SnapshotFileWriter, StoreError> {
        let target = files::snapshot_path(&self.directory, at);
        let created = self.gate.run_if_open(|| {
            let mut file = tempfile::Builder::new().prefix(TEMP_PREFIX).tempfile_in(&self.directory)?;
            // Leave room for the checksum, which is known only at the end.
            file.write_all(&[0; CHECKSUM_BYTES as usize])?;
            Ok(file)
        });
        Ok(SnapshotFileWriter {
            file: created.map_err(files::io_error("write", &target))?,
            target,
            gate: self.gate.clone(),
            hasher: crc32fast::Hasher::new(),
            bytes: 0,
            unsynced: 0,
            announced_bytes: None,
        })
    }
}

/// A snapshot file that is being written. Dropping it before [`SnapshotFileWriter::finish`] deletes the file.
pub struct SnapshotFileWriter {
    file: NamedTempFile,
    /// The name that the file gets once it is complete.
    target: PathBuf,
    gate: ShutdownGate,
    hasher: crc32fast::Hasher,
    /// Bytes written so far, without the checksum.
    bytes: u64,
    /// Bytes written since the last sync.
    unsynced: usize,
    /// The size announced by the sender, if the snapshot comes from another server.
    announced_bytes: Option<u64>,
}

impl SnapshotFileWriter {
    /// Appends a chunk received from another server. `checksum` covers the whole snapshot up to the end of this chunk.
    pub fn add(&mut self, chunk: &[u8], checksum: u32) -> io::Result<()> {
        self.write_all(chunk)?;
        let is_too_long = self.announced_bytes.is_some_and(|announced| self.bytes > announced);
        if is_too_long || self.hasher.clone().finalize() != checksum {
            return Err(io::Error::new(ErrorKind::InvalidData, "checksum or size mismatch in a snapshot chunk"));
        }
        Ok(())
    }

    /// Whether as many bytes have arrived as were announced.
    pub fn is_complete(&self) -> bool {
        self.announced_bytes == Some(self.bytes)
    }

    /// Syncs the file and gives it its final name. Returns the size of the snapshot.
    pub fn finish(self) -> Result<u64, StoreError> {
        let target = self.target.clone();
        let bytes = self.bytes;
        self.seal_and_rename().map_err(files::io_error("write", &target))?;
        files::sync_parent(&target)?;
        Ok(bytes)
    }

    fn fill(&mut self, serializer: &SnapshotSerializer) -> io::Result<()> {
        serializer(self)?;
        self.flush()
    }

    fn seal_and_rename(self) -> io::Result<()> {
        let SnapshotFileWriter { file, target, gate, hasher, .. } = self;
        file.as_file().write_all_at(&hasher.finalize().to_le_bytes(), 0)?;
        file.as_file().sync_all()?;
        gate.run_if_open(|| file.persist(&target).map_err(|error| error.error))?;
        Ok(())
    }
}

impl Write for SnapshotFileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Before each chunk, check that writing may continue.
        if self.unsynced == 0 {
            self.gate.check_open()?;
            if !files::has_space(self.file.path(), CHUNK_BYTES, KeepFree::DoubleReserve) {
                return Err(ErrorKind::StorageFull.into());
            }
        }
        // Take no more than completes the chunk. The caller offers the rest again.
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES - self.unsynced)];
        self.file.write_all(chunk)?;
        self.hasher.update(chunk);
        self.bytes += chunk.len() as u64;
        self.unsynced += chunk.len();
        if self.unsynced == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unsynced = 0;
        self.file.as_file().sync_data()
    }
}

/// Reads a snapshot from its file. The last bytes are returned only if the checksum of the whole snapshot matches, so a
/// reader that reaches the end has read valid data.
pub struct SnapshotFileReader {
    file: File,
    remaining: u64,
    hasher: crc32fast::Hasher,
    stored_checksum: u32,
}

impl SnapshotFileReader {
    fn open(path: &Path) -> io::Result<SnapshotFileReader> {
        let mut file = File::open(path)?;
        let mut checksum = [0; CHECKSUM_BYTES as usize];
        file.read_exact(&mut checksum)?;
        let remaining = file.metadata()?.len() - CHECKSUM_BYTES;
        let stored_checksum = u32::from_le_bytes(checksum);
        Ok(SnapshotFileReader { file, remaining, hasher: crc32fast::Hasher::new(), stored_checksum })
    }

    /// Number of bytes still to be read.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Checksum of everything read so far.
    pub fn checksum(&self) -> u32 {
        self.hasher.clone().finalize()
    }
}

impl Read for SnapshotFileReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = (&self.file).take(self.remaining).read(into)?;
        self.hasher.update(&into[..read]);
        self.remaining -= read as u64;
        if read == 0 && self.remaining > 0 && !into.is_empty() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let has_reached_end = read > 0 && self.remaining == 0;
        if has_reached_end && self.checksum() != self.stored_checksum {
            return Err(io::Error::new(ErrorKind::InvalidData, "checksum mismatch"));
        }
        Ok(read)
    }
}

/// The data that stands for a snapshot of this size in Raft's log and messages.
pub(crate) fn placeholder(bytes: u64) -> Vec<u8> {
    bytes.to_le_bytes().to_vec()
}

/// The size of the snapshot that a placeholder stands for; 0 if it is not a placeholder.
pub(crate) fn size_in_placeholder(placeholder: &[u8]) -> usize {
    placeholder.try_into().map_or(0, |bytes| u64::from_le_bytes(bytes) as usize)
}

/// Decodes a snapshot message. A malformed one announces position 0, which no server needs.
pub(crate) fn describe_message(message: &[u8]) -> AnnouncedSnapshot {
    let snapshot = Message::decode(message).map(|mut message| message.take_snapshot()).unwrap_or_default();
    AnnouncedSnapshot { at: snapshot.get_metadata().into(), bytes: size_in_placeholder(&snapshot.data) as u64 }
}

/// Tells a damaged file from a failure to read it.
fn read_error(path: &Path, error: io::Error) -> StoreError {
    let what = match error.kind() {
        ErrorKind::NotFound => "the snapshot is missing".to_owned(),
        ErrorKind::UnexpectedEof => "it is truncated".to_owned(),
        ErrorKind::InvalidData => error.to_string(),
        _ => return files::io_error("read", path)(error),
    };
    StoreError::Damaged { path: path.to_owned(), what }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Position = Position { index: 9, term: 2 };

    fn contents() -> Vec<u8> {
        (0..2 * CHUNK_BYTES + 3).map(|at| (at % 251) as u8).collect()
    }

    fn written(directory: &Path) -> SnapshotFiles {
        let snapshots = SnapshotFiles::open(directory).unwrap();
        let serializer: SnapshotSerializer = Box::new(|to| to.write_all(&contents()));
        let placeholder = snapshots.write_when_space_allows(AT, &serializer).unwrap();
        assert_eq!(size_in_placeholder(&placeholder), 2 * CHUNK_BYTES + 3);
        snapshots
    }

    fn read(snapshots: &SnapshotFiles) -> io::Result<Vec<u8>> {
        let mut read = Vec::new();
        snapshots.read(AT).unwrap().read_to_end(&mut read).map(|_| read)
    }

    #[test]
    fn a_snapshot_is_read_as_written() {
        let directory = tempfile::tempdir().unwrap();
        assert!(read(&written(directory.path())).unwrap() == contents());
    }

    #[test]
    fn no_file_appears_after_closing() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = SnapshotFiles::open(directory.path()).unwrap();
        let mut begun = snapshots.writer(AT).unwrap();
        let mut written = snapshots.writer(AT).unwrap();
        written.write_all(b"abc").unwrap();
        snapshots.close();
        assert!(begun.write_all(b"abc").is_err());
        drop(begun);
        assert!(written.finish().is_err());
        let serializer: SnapshotSerializer = Box::new(|to| to.write_all(b"abc"));
        assert!(snapshots.write_when_space_allows(AT, &serializer).is_err());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn the_file_of_an_earlier_release_is_read() {
        let directory = tempfile::tempdir().unwrap();
        files::replace(&directory.path().join("snapshot-0000000000000002-0000000000000009"), b"small").unwrap();
        assert_eq!(read(&SnapshotFiles::open(directory.path()).unwrap()).unwrap(), b"small");
    }

    #[test]
    fn what_is_changed_cut_or_missing_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = written(directory.path());
        let path = files::snapshot_path(directory.path(), AT);
        let whole = fs::read(&path).unwrap();
        let assert_damaged = || match snapshots.verify(AT) {
            Err(error @ StoreError::Damaged { .. }) => assert!(error.to_string().contains("join again")),
            other => panic!("expected damage, got {other:?}"),
        };
        for at in [0, 4, CHUNK_BYTES, whole.len() - 1] {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            fs::write(&path, changed).unwrap();
            assert_damaged();
            assert!(read(&snapshots).is_err());
        }
        for length in [0, 3, whole.len() - 1] {
            fs::write(&path, &whole[..length]).unwrap();
            assert_damaged();
        }
        fs::remove_file(&path).unwrap();
        assert_damaged();
    }

    #[test]
    fn a_snapshot_from_a_peer_is_taken_in_whole_or_not_at_all() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = SnapshotFiles::open(directory.path()).unwrap();
        let writer = || SnapshotFileWriter { announced_bytes: Some(6), ..snapshots.writer(AT).unwrap() };
        assert!(writer().add(b"abc", crc32fast::hash(b"abd")).is_err());
        assert!(writer().add(b"more than that", crc32fast::hash(b"more than that")).is_err());
        let mut good = writer();
        good.add(b"abc", crc32fast::hash(b"abc")).unwrap();
        assert!(!good.is_complete() && !snapshots.contains(AT));
        good.add(b"def", crc32fast::hash(b"abcdef")).unwrap();
        assert!(good.is_complete());
        good.finish().unwrap();
        assert_eq!(read(&snapshots).unwrap(), b"abcdef");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
