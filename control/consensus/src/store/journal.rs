//! The journal: writes are appended to `raft.journal`, so that a commit costs one small write and one sync. The file is
//! a ring of segments. Only when it wraps around is the oldest one checkpointed into the database. By then a snapshot
//! has mostly replaced its entries, which so never reach the database.
//!
//! ```text
//!   segment 0  [ head | record | record | …        ]   generations 8, 16, …
//!   segment 1  [ head | record | …                 ]   generations 1, 9, …
//!   …
//! ```
//!
//! The database records which generations continue it. Before it adds the next one, that one's segment is emptied and
//! synced. Each record starts in a new sector, so sectors that are already durable are never rewritten.

use std::io;
use std::path::Path;

use protobuf_raft::Message;
use raft::eraftpb::{Entry, HardState, Snapshot};
use redb::StorageBackend;
use redb::backends::InMemoryBackend;

use super::direct::DirectFile;
use super::{Base, SnapshotWrite, Write, crc, files};
use crate::api::StoreError;

/// Size of one segment. Writes wait while the next one is emptied.
pub(super) const SEGMENT_BYTES: usize = 2 << 20;
/// All but one hold what the database lacks: 28,000 small commands that came one by one, which is more than a log
/// keeps.
pub(super) const SEGMENTS: u64 = 8;
const SECTOR: usize = 512;
const MAGIC: &[u8; 8] = b"raftjrnl";
/// Size of a record's header: the content's length, its bitwise complement, and the checksum.
const FRAME_BYTES: usize = 12;
/// Contents are XORed with this byte, so that a sector of zeros can only mean that it never reached the disk.
const MASK: u8 = 0x5a;

pub(super) type Medium = Box<dyn StorageBackend>;

pub(super) struct Journal {
    medium: Medium,
    id: u64,
    segment_bytes: usize,
    segments: u64,
    generation: u64,
    /// Offset of the next record within the current segment.
    end: usize,
}

/// The journal cannot be read, or does not hold what was written to it.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("{0}")]
    Damaged(&'static str),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Opens or creates the journal file.
pub(super) fn on_file(path: &Path) -> Result<Medium, StoreError> {
    let medium = DirectFile::open(path).map_err(files::io("open", path))?;
    files::sync_parent(path)?;
    Ok(Box::new(medium))
}

impl Journal {
    /// The journal of server `id`. Does not read or write anything yet.
    pub fn new(medium: Medium, id: u64, segment_bytes: usize) -> Journal {
        Journal { medium, id, segment_bytes, segments: SEGMENTS, generation: 0, end: segment_bytes }
    }

    /// Continues after `generation` in a ring of this many segments, as a database says. Nothing can be appended until
    /// [`Journal::switch_to`].
    pub fn resume(&mut self, generation: u64, segments: u64) {
        (self.generation, self.segments, self.end) = (generation, segments, self.segment_bytes);
    }

    /// Empties the segment of the next generation and returns that generation's number. Records still
    /// go to the current one until [`Journal::switch_to`].
    pub fn prepare(&self) -> io::Result<u64> {
        let next = self.generation + 1;
        let mut segment = vec![0; self.segment_bytes];
        segment[..SECTOR].copy_from_slice(&self.head(next));
        if self.medium.len()? < self.end_of(next) {
            self.medium.set_len(self.end_of(next))?;
        }
        self.medium.write(self.begin_of(next), &segment)?;
        self.medium.sync_data()?;
        Ok(next)
    }

    pub fn switch_to(&mut self, generation: u64) {
        (self.generation, self.end) = (generation, SECTOR);
    }

    /// Continues the current generation after its last complete record, which needs no more space on the disk. Erases
    /// what an interrupted write left behind that record.
    pub fn reopen(&mut self) -> Result<(), ReadError> {
        let (_, end) = self.read_to_end(self.generation)?;
        if end < self.segment_bytes {
            self.medium.write(self.begin_of(self.generation) + end as u64, &vec![0; self.segment_bytes - end])?;
            self.medium.sync_data()?;
        }
        self.end = end;
        Ok(())
    }

    /// Free space in the current segment.
    pub fn bytes_left(&self) -> usize {
        self.segment_bytes - self.end
    }

    /// Whether a record with this content fits into an empty segment.
    pub fn fits_empty_segment(&self, content: &[u8]) -> bool {
        SECTOR + FRAME_BYTES + content.len() <= self.segment_bytes
    }

    /// Appends a record and syncs it. Returns false, without writing, if it does not fit into the current segment.
    pub fn append(&mut self, content: &[u8]) -> io::Result<bool> {
        let end = self.end + FRAME_BYTES + content.len();
        if end > self.segment_bytes {
            return Ok(false);
        }
        let masked: Vec<u8> = content.iter().map(|byte| byte ^ MASK).collect();
        let length = content.len() as u32;
        let mut record = [length.to_le_bytes(), (!length).to_le_bytes()].concat();
        record.extend(crc::seal(&key(self.generation, self.end), &masked));
        record.resize(record.len().next_multiple_of(SECTOR), 0);
        self.medium.write(self.begin_of(self.generation) + self.end as u64, &record)?;
        self.medium.sync_data()?;
        self.end = end.next_multiple_of(SECTOR);
        Ok(true)
    }

    /// Simulates a power failure in which the sectors after the head that `is_lost` picks never reached the disk.
    pub fn lose_sectors(&self, mut is_lost: impl FnMut() -> bool) -> io::Result<()> {
        let begin = self.begin_of(self.generation);
        let mut lost = (SECTOR..self.segment_bytes).step_by(SECTOR).filter(|_| is_lost());
        lost.try_for_each(|at| self.medium.write(begin + at as u64, &[0; SECTOR]))
    }

    /// Reads the writes of a generation, in order. Those of a record that was interrupted by a power failure are left
    /// out.
    pub fn read(&self, generation: u64) -> Result<Vec<Write>, ReadError> {
        Ok(self.read_to_end(generation)?.0)
    }

    /// Like [`Journal::read`], and returns the offset for the next record, too.
    fn read_to_end(&self, generation: u64) -> Result<(Vec<Write>, usize), ReadError> {
        if self.medium.len()? < self.end_of(generation) {
            return Err(ReadError::Damaged("it is missing or truncated"));
        }
        let mut segment = vec![0; self.segment_bytes];
        self.medium.read(self.begin_of(generation), &mut segment)?;
        if segment[..SECTOR] != self.head(generation) {
            return Err(ReadError::Damaged("it does not belong to the database"));
        }
        let (mut writes, mut at) = (Vec::new(), SECTOR);
        while let Some(content) = record(&segment, generation, at)? {
            at = (at + FRAME_BYTES + content.len()).next_multiple_of(SECTOR);
            writes.extend(decode(&content).ok_or(ReadError::Damaged("failed to decode a record"))?);
        }
        Ok((writes, at))
    }

    fn head(&self, generation: u64) -> [u8; SECTOR] {
        let fields = [MAGIC.as_slice(), &generation.to_le_bytes(), &self.id.to_le_bytes()].concat();
        let sealed = crc::seal(b"head", &fields);
        let mut head = [0; SECTOR];
        head[..sealed.len()].copy_from_slice(&sealed);
        head
    }

    fn begin_of(&self, generation: u64) -> u64 {
        (generation % self.segments) * self.segment_bytes as u64
    }

    fn end_of(&self, generation: u64) -> u64 {
        self.begin_of(generation) + self.segment_bytes as u64
    }
}

fn record(segment: &[u8], generation: u64, at: usize) -> Result<Option<Vec<u8>>, ReadError> {
    let Some((lengths, rest)) = segment.get(at..).and_then(|rest| rest.split_first_chunk::<8>()) else {
        return Ok(None);
    };
    let lengths = u64::from_le_bytes(*lengths);
    if lengths == 0 {
        return Ok(None);
    }
    let (length, complement) = (lengths as u32, (lengths >> 32) as u32);
    let sealed = rest.get(..length as usize + FRAME_BYTES - 8).filter(|_| length == !complement);
    let sealed = sealed.ok_or(ReadError::Damaged("invalid record length"))?;
    if let Some(masked) = crc::open(&key(generation, at), sealed) {
        return Ok(Some(masked.iter().map(|byte| byte ^ MASK).collect()));
    }
    let end = at + FRAME_BYTES + length as usize;
    let was_cut_off = segment[at..end].chunks(SECTOR).any(is_empty) && segment[end..].iter().all(|byte| *byte == 0);
    if was_cut_off { Ok(None) } else { Err(ReadError::Damaged("checksum mismatch in a record")) }
}

/// Binds a record's checksum to its generation and offset, so that a stale or misplaced record
/// does not pass.
fn key(generation: u64, at: usize) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&generation.to_le_bytes());
    key[8..].copy_from_slice(&(at as u64).to_le_bytes());
    key
}

/// What is read after a power failure during the append of these writes; see [`Journal::lose_sectors`].
pub(super) fn torn(writes: &[Write], is_lost: impl FnMut() -> bool) -> Result<Vec<Write>, ReadError> {
    let content = encode(writes);
    let segment_bytes = (SECTOR + FRAME_BYTES + content.len()).next_multiple_of(SECTOR);
    let mut journal = Journal::new(Box::new(InMemoryBackend::new()), 1, segment_bytes);
    journal.switch_to(journal.prepare()?);
    journal.append(&content)?;
    journal.lose_sectors(is_lost)?;
    journal.read(journal.generation)
}

fn is_empty(sector: &[u8]) -> bool {
    sector.iter().all(|byte| *byte == 0)
}

const END: u8 = 0;
const HARD_STATE: u8 = 1;
const ENTRY: u8 = 2;
const BASE: u8 = 3;
const SNAPSHOT: u8 = 4;
const SNAPSHOT_REPLACES_LOG: u8 = 5;

/// Encodes writes as one record: for each, its parts (a kind and a Raft message), followed by [`END`].
pub(super) fn encode(writes: &[Write]) -> Vec<u8> {
    let mut record = Vec::new();
    for write in writes {
        if let Some(installed) = &write.snapshot {
            put(
                &mut record,
                if installed.replaces_log { SNAPSHOT_REPLACES_LOG } else { SNAPSHOT },
                &installed.snapshot,
            );
            put(
                &mut record,
                BASE,
                &Entry { index: installed.base.index, term: installed.base.term, ..Entry::default() },
            );
        }
        write.entries.iter().for_each(|entry| put(&mut record, ENTRY, entry));
        if let Some(hard_state) = &write.hard_state {
            put(&mut record, HARD_STATE, hard_state);
        }
        record.push(END);
    }
    record
}

fn put(record: &mut Vec<u8>, kind: u8, message: &impl Message) {
    let content = message.encode_to_vec();
    record.push(kind);
    record.extend((content.len() as u32).to_le_bytes());
    record.extend(content);
}

/// Decodes a record; `None` if no release compatible with this one wrote it.
fn decode(mut record: &[u8]) -> Option<Vec<Write>> {
    let (mut writes, mut write) = (Vec::new(), Write::default());
    while let Some((kind, rest)) = record.split_first() {
        record = rest;
        if *kind == END {
            writes.push(std::mem::take(&mut write));
            continue;
        }
        let (length, rest) = record.split_first_chunk::<4>()?;
        let (content, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        record = rest;
        decode_part(&mut write, *kind, content)?;
    }
    Some(writes)
}

fn decode_part(write: &mut Write, kind: u8, content: &[u8]) -> Option<()> {
    match kind {
        HARD_STATE => write.hard_state = Some(HardState::decode(content).ok()?),
        ENTRY => write.entries.push(Entry::decode(content).ok()?),
        SNAPSHOT | SNAPSHOT_REPLACES_LOG => {
            let (snapshot, replaces_log) = (Snapshot::decode(content).ok()?, kind == SNAPSHOT_REPLACES_LOG);
            write.snapshot = Some(SnapshotWrite { snapshot, base: Base::default(), replaces_log });
        }
        BASE => {
            let base = Entry::decode(content).ok()?;
            write.snapshot.as_mut()?.base = Base { index: base.index, term: base.term };
        }
        _ => return None,
    }
    Some(())
}
