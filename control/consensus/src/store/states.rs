//! The files that hold the states behind snapshots: a checksum, then the state.
//!
//! ```text
//!  own snapshot ─── write_out ──> writer ─finish──> snapshot-TERM-INDEX ──read──> state machine, or another server
//!  a leader's ───── receive ───────┘
//! ```
//!
//! A state may be hundreds of megabytes large. Raft and the log hold only a placeholder of a few bytes, its size, and
//! receive that only once the file is on disk. So a large state never delays log writes or messages.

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

use super::files;
use crate::api::{SnapshotWriter, StoreError};
use crate::core::Position;

/// Bytes written between two syncs. This bounds how long an fsync of the log may have to wait for them.
const CHUNK_BYTES: usize = 1 << 20;
const SUM_BYTES: u64 = 4;
/// How often a full disk is checked for free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Reserves that must stay free when a state is written: twice that of the log, so that the log can
/// still grow when states no longer fit.
const RESERVES: u64 = 2;
const TEMP_PREFIX: &str = "draft-";
/// Exists if this server's disk has lost what was synced. Contains what was noticed.
const DATA_LOST_MARKER: &str = "raft.lost";

/// The directory of the state files.
#[derive(Clone)]
pub(crate) struct StateFiles {
    directory: PathBuf,
    gate: Gate,
}

/// Keeps writers on other threads out of the directory after a shutdown, when it may be deleted or opened again.
#[derive(Clone, Default)]
struct Gate {
    is_closed: Arc<RwLock<bool>>,
}

impl Gate {
    /// Runs `change` unless the gate is closed. Closing waits for it.
    fn pass<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_closed = self.is_closed.read();
        if *is_closed { Err(io::Error::other("the server has stopped")) } else { change() }
    }

    fn check_open(&self) -> io::Result<()> {
        self.pass(|| Ok(()))
    }
}

impl StateFiles {
    /// Opens the directory and removes unfinished files of an earlier run.
    pub(crate) fn open(directory: &Path) -> Result<StateFiles, StoreError> {
        fs::create_dir_all(directory).map_err(files::io("create", directory))?;
        files::remove_where(directory, |name| name.starts_with(TEMP_PREFIX));
        Ok(StateFiles { directory: directory.to_owned(), gate: Gate::default() })
    }

    /// Makes the writes in progress and all later ones fail. No file appears in the directory after this returns.
    pub(crate) fn close(&self) {
        *self.gate.is_closed.write() = true;
    }

    /// Records that this server must not start again.
    pub(crate) fn mark_data_lost(&self, reason: &str) -> Result<(), StoreError> {
        files::replace(&self.directory.join(DATA_LOST_MARKER), reason.as_bytes())
    }

    /// Fails after [`StateFiles::mark_data_lost`].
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
            Err(error) if error.kind() != ErrorKind::NotFound => Err(files::io("remove", &path)(error)),
            _ => Ok(()),
        }
    }

    /// Writes a state to its file and returns the placeholder for it. Waits until the disk has space; a file that runs
    /// out of space is deleted, because the log needs the space more, and started again later.
    pub(crate) fn write_out(&self, at: Position, state: &SnapshotWriter) -> Result<Vec<u8>, StoreError> {
        let mut needed = CHUNK_BYTES;
        loop {
            while !files::has_space(&self.directory, needed, RESERVES) {
                self.gate.check_open().map_err(files::io("write", &self.directory))?;
                thread::sleep(SPACE_CHECK_INTERVAL);
            }
            let mut writer = self.writer(at)?;
            match state(&mut writer).and_then(|()| writer.flush()) {
                Ok(()) => return writer.finish().map(placeholder),
                Err(error) if error.kind() == ErrorKind::StorageFull => needed = writer.bytes as usize + CHUNK_BYTES,
                Err(error) => return Err(files::io("write", &writer.target)(error)),
            }
        }
    }

    /// Like [`StateFiles::write_out`], but fails if the disk has no space.
    pub(crate) fn write_once(&self, at: Position, state: &SnapshotWriter) -> Result<Vec<u8>, StoreError> {
        let mut writer = self.writer(at)?;
        match state(&mut writer).and_then(|()| writer.flush()) {
            Ok(()) => writer.finish().map(placeholder),
            Err(error) => Err(files::io("write", &writer.target)(error)),
        }
    }

    /// Creates the writer for the state that belongs to a peer's snapshot message.
    pub(crate) fn receive(&self, message: &[u8]) -> Result<StateWriter, StoreError> {
        let (at, bytes) = describe_snapshot(message);
        let writer = StateWriter { expected: Some(bytes), ..self.writer(at)? };
        if files::has_space(&self.directory, usize::try_from(bytes).unwrap_or(usize::MAX), RESERVES) {
            Ok(writer)
        } else {
            Err(files::io("write", &writer.target)(ErrorKind::StorageFull.into()))
        }
    }

    pub(crate) fn read(&self, at: Position) -> Result<StateReader, StoreError> {
        let path = files::snapshot_path(&self.directory, at);
        StateReader::open(&path).map_err(|error| damage_or(&path, error))
    }

    /// Reads a whole state to verify its checksum.
    pub(crate) fn check(&self, at: Position) -> Result<(), StoreError> {
        let mut state = self.read(at)?;
        let read = io::copy(&mut state, &mut io::sink());
        read.map(drop).map_err(|error| damage_or(&files::snapshot_path(&self.directory, at), error))
    }

    pub(crate) fn contains(&self, at: Position) -> bool {
        files::snapshot_path(&self.directory, at).exists()
    }

    fn writer(&self, at: Position) -> Result<StateWriter, StoreError> {
        let target = files::snapshot_path(&self.directory, at);
        let begin = || {
            let mut file = tempfile::Builder::new().prefix(TEMP_PREFIX).tempfile_in(&self.directory)?;
            file.write_all(&[0; SUM_BYTES as usize])?;
            Ok(file)
        };
        let file = self.gate.pass(begin).map_err(files::io("write", &target))?;
        let (gate, sum) = (self.gate.clone(), crc32fast::Hasher::new());
        Ok(StateWriter { file, target, gate, sum, bytes: 0, unsynced: 0, expected: None })
    }
}

/// A state that is being written to its file. Dropping it before [`StateWriter::finish`] deletes the file.
pub struct StateWriter {
    file: NamedTempFile,
    target: PathBuf,
    gate: Gate,
    sum: crc32fast::Hasher,
    bytes: u64,
    unsynced: usize,
    /// The size announced by the sender, if the state comes from another server.
    expected: Option<u64>,
}

impl StateWriter {
    /// Appends a chunk received from another server. `checksum` covers the whole state up to the end of this chunk.
    pub fn add(&mut self, chunk: &[u8], checksum: u32) -> io::Result<()> {
        self.write_all(chunk)?;
        if self.sum.clone().finalize() == checksum && self.expected.is_none_or(|expected| self.bytes <= expected) {
            Ok(())
        } else {
            Err(io::Error::new(ErrorKind::InvalidData, "checksum or size mismatch in a snapshot chunk"))
        }
    }

    /// Whether as many bytes have arrived as were announced.
    pub fn is_complete(&self) -> bool {
        self.expected == Some(self.bytes)
    }

    /// Syncs the file and gives it its final name. Returns the size of the state.
    pub fn finish(self) -> Result<u64, StoreError> {
        let StateWriter { file, target, gate, sum, bytes, .. } = self;
        let finish = || {
            file.as_file().write_all_at(&sum.finalize().to_le_bytes(), 0)?;
            file.as_file().sync_all()?;
            gate.pass(|| file.persist(&target).map_err(|error| error.error))
        };
        finish().map_err(files::io("write", &target))?;
        files::sync_parent(&target)?;
        Ok(bytes)
    }
}

impl Write for StateWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES - self.unsynced)];
        if self.unsynced == 0 {
            self.gate.check_open()?;
            if !files::has_space(self.file.path(), CHUNK_BYTES, RESERVES) {
                return Err(ErrorKind::StorageFull.into());
            }
        }
        self.file.write_all(chunk)?;
        self.sum.update(chunk);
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

/// Reads a state from its file. The last bytes are returned only if the checksum of the whole state
/// matches, so a reader that reaches the end has read valid data.
pub struct StateReader {
    file: File,
    remaining: u64,
    sum: crc32fast::Hasher,
    expected: u32,
}

impl StateReader {
    fn open(path: &Path) -> io::Result<StateReader> {
        let mut file = File::open(path)?;
        let mut expected = [0; SUM_BYTES as usize];
        file.read_exact(&mut expected)?;
        let left = file.metadata()?.len() - SUM_BYTES;
        Ok(StateReader { file, remaining: left, sum: crc32fast::Hasher::new(), expected: u32::from_le_bytes(expected) })
    }

    /// Number of bytes still to be read.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Checksum of everything read so far.
    pub fn checksum(&self) -> u32 {
        self.sum.clone().finalize()
    }
}

impl Read for StateReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = (&self.file).take(self.remaining).read(into)?;
        self.sum.update(&into[..read]);
        self.remaining -= read as u64;
        match read {
            0 if self.remaining > 0 && !into.is_empty() => Err(ErrorKind::UnexpectedEof.into()),
            1.. if self.remaining == 0 && self.checksum() != self.expected => {
                Err(io::Error::new(ErrorKind::InvalidData, "checksum mismatch"))
            }
            read => Ok(read),
        }
    }
}

/// The data that represents a state of this size in a snapshot.
pub(crate) fn placeholder(bytes: u64) -> Vec<u8> {
    bytes.to_le_bytes().to_vec()
}

/// The size of the state that a placeholder represents.
pub(crate) fn bytes_of(placeholder: &[u8]) -> usize {
    placeholder.try_into().map_or(0, |bytes| u64::from_le_bytes(bytes) as usize)
}

/// Position and size of the state that a snapshot message refers to.
pub(crate) fn describe_snapshot(message: &[u8]) -> (Position, u64) {
    let snapshot = Message::decode(message).map(|mut message| message.take_snapshot()).unwrap_or_default();
    (snapshot.get_metadata().into(), bytes_of(&snapshot.data) as u64)
}

fn damage_or(path: &Path, error: io::Error) -> StoreError {
    let what = match error.kind() {
        ErrorKind::NotFound => "the snapshot is missing".to_owned(),
        ErrorKind::UnexpectedEof => "it is truncated".to_owned(),
        ErrorKind::InvalidData => error.to_string(),
        _ => return files::io("read", path)(error),
    };
    StoreError::Damaged { path: path.to_owned(), what }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Position = Position { index: 9, term: 2 };

    fn state() -> Vec<u8> {
        (0..2 * CHUNK_BYTES + 3).map(|at| (at % 251) as u8).collect()
    }

    fn written(directory: &Path) -> StateFiles {
        let states = StateFiles::open(directory).unwrap();
        let state: SnapshotWriter = Box::new(|to| to.write_all(&state()));
        let placeholder = states.write_out(AT, &state).unwrap();
        assert_eq!(bytes_of(&placeholder), 2 * CHUNK_BYTES + 3);
        states
    }

    fn read(states: &StateFiles) -> io::Result<Vec<u8>> {
        let mut read = Vec::new();
        states.read(AT).unwrap().read_to_end(&mut read).map(|_| read)
    }

    #[test]
    fn a_state_is_read_as_written() {
        let directory = tempfile::tempdir().unwrap();
        assert!(read(&written(directory.path())).unwrap() == state());
    }

    #[test]
    fn no_file_appears_after_closing() {
        let directory = tempfile::tempdir().unwrap();
        let states = StateFiles::open(directory.path()).unwrap();
        let (mut begun, mut written) = (states.writer(AT).unwrap(), states.writer(AT).unwrap());
        written.write_all(b"abc").unwrap();
        states.close();
        assert!(begun.write_all(b"abc").is_err());
        drop(begun);
        assert!(written.finish().is_err());
        let state: SnapshotWriter = Box::new(|to| to.write_all(b"abc"));
        assert!(states.write_out(AT, &state).is_err());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn the_file_of_an_earlier_release_is_read() {
        let directory = tempfile::tempdir().unwrap();
        files::replace(&directory.path().join("snapshot-0000000000000002-0000000000000009"), b"small").unwrap();
        assert_eq!(read(&StateFiles::open(directory.path()).unwrap()).unwrap(), b"small");
    }

    #[test]
    fn what_is_changed_cut_or_missing_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let states = written(directory.path());
        let path = files::snapshot_path(directory.path(), AT);
        let whole = fs::read(&path).unwrap();
        let assert_damaged = || match states.check(AT) {
            Err(error @ StoreError::Damaged { .. }) => assert!(error.to_string().contains("join again")),
            other => panic!("expected damage, got {other:?}"),
        };
        for at in [0, 4, CHUNK_BYTES, whole.len() - 1] {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            fs::write(&path, changed).unwrap();
            assert_damaged();
            assert!(read(&states).is_err());
        }
        for length in [0, 3, whole.len() - 1] {
            fs::write(&path, &whole[..length]).unwrap();
            assert_damaged();
        }
        fs::remove_file(&path).unwrap();
        assert_damaged();
    }

    #[test]
    fn a_state_from_a_peer_is_taken_in_whole_or_not_at_all() {
        let directory = tempfile::tempdir().unwrap();
        let states = StateFiles::open(directory.path()).unwrap();
        let writer = || StateWriter { expected: Some(6), ..states.writer(AT).unwrap() };
        assert!(writer().add(b"abc", crc32fast::hash(b"abd")).is_err());
        assert!(writer().add(b"more than that", crc32fast::hash(b"more than that")).is_err());
        let mut good = writer();
        good.add(b"abc", crc32fast::hash(b"abc")).unwrap();
        assert!(!good.is_complete() && !states.contains(AT));
        good.add(b"def", crc32fast::hash(b"abcdef")).unwrap();
        assert!(good.is_complete());
        good.finish().unwrap();
        assert_eq!(read(&states).unwrap(), b"abcdef");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
