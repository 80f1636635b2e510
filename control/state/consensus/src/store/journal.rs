//! The journal: writes are appended to `raft.journal`, so that a commit costs one small write and one sync.
//!
//! The file is a ring of segments, and each use of a segment has a number, its *generation*. Only when the ring wraps
//! around is the oldest segment checkpointed into the database. By then a snapshot has usually removed its entries, so
//! they never reach the database.
//!
//! ```text
//!   segment 0  [ head | record | record | …        ]   generations 8, 16, …
//!   segment 1  [ head | record | …                 ]   generations 1, 9, …
//!   …
//!   record     [ length | !length | checksum | masked content | zeros up to the next sector ]
//! ```
//!
//! The database records which generations continue it. Before it adds a generation, that generation's segment is
//! emptied and synced. Each record starts in a new sector, so sectors that are already durable are never rewritten.

use std::io;
use std::path::Path;

use protobuf_raft::Message;
use raft::eraftpb::{Entry, HardState, Snapshot};
use redb::backends::InMemoryBackend;
use redb::{BackendError, StorageBackend};

use super::direct::DirectFile;
use super::{LogBase, SnapshotWrite, Write, crc, files};
use crate::api::StoreError;

/// Size of one segment. Writes wait while the next one is emptied.
pub(super) const SEGMENT_BYTES: usize = 2 << 20;
/// Number of segments in the ring. All but one may hold writes that the database lacks. That is room for 28,000 small
/// commands that were synced one by one, which is more than the log keeps between snapshots.
pub(super) const SEGMENTS: u64 = 8;
const SECTOR: usize = 512;
const MAGIC: &[u8; 8] = b"raftjrnl";
/// Size of a record's first two fields: the content's length and its bitwise complement.
const LENGTHS_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 4;
const HEADER_BYTES: usize = LENGTHS_BYTES + CHECKSUM_BYTES;
/// Contents are XORed with this byte, so that zeros in a command do not look like a sector that never reached the disk.
const MASK: u8 = 0x5a;

/// The tags of a write's parts within a record.
mod tag {
    pub const END_OF_WRITE: u8 = 0;
    pub const HARD_STATE: u8 = 1;
    pub const ENTRY: u8 = 2;
    pub const BASE: u8 = 3;
    pub const SNAPSHOT: u8 = 4;
    pub const SNAPSHOT_REPLACES_LOG: u8 = 5;
}

/// What the journal is stored on: a file, or a simulated disk.
pub(super) type Medium = Box<dyn StorageBackend>;

pub(super) struct Journal {
    medium: Medium,
    server_id: u64,
    segment_bytes: usize,
    /// Number of segments in the ring, which is smaller in the journals of earlier releases.
    ring_size: u64,
    /// The generation that is being filled.
    generation: u64,
    /// Offset of the next record within the current segment.
    next_offset: usize,
}

/// The journal cannot be accessed, or does not hold what was written to it.
#[derive(Debug, thiserror::Error)]
pub(super) enum JournalError {
    #[error("{0}")]
    Damaged(&'static str),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<BackendError> for JournalError {
    fn from(error: BackendError) -> Self {
        Self::Io(error.into())
    }
}

/// What the complete records of a segment hold.
struct SegmentContents {
    writes: Vec<Write>,
    /// The offset after the last complete record.
    next_offset: usize,
}

/// Opens or creates the journal file.
pub(super) fn open_file(path: &Path) -> Result<Medium, StoreError> {
    let medium = DirectFile::open(path).map_err(files::io_error("open", path))?;
    files::sync_parent(path)?;
    Ok(Box::new(medium))
}

impl Journal {
    /// Does not read or write anything yet.
    pub fn new(medium: Medium, server_id: u64, segment_bytes: usize) -> Journal {
        Journal { medium, server_id, segment_bytes, ring_size: SEGMENTS, generation: 0, next_offset: segment_bytes }
    }

    /// Adopts the generation and the ring size that the database has recorded. The segment counts as full until
    /// [`Journal::switch_to`] or [`Journal::reopen`].
    pub fn resume(&mut self, generation: u64, ring_size: u64) {
        self.generation = generation;
        self.ring_size = ring_size;
        self.next_offset = self.segment_bytes;
    }

    /// Empties the segment of the next generation and returns that generation's number. Records still go to the current
    /// segment until [`Journal::switch_to`].
    pub fn prepare_next_segment(&self) -> io::Result<u64> {
        let next = self.generation + 1;
        let mut segment = vec![0; self.segment_bytes];
        segment[..SECTOR].copy_from_slice(&self.head(next));
        // The file grows during the first pass around the ring.
        if self.medium.len()? < self.segment_end(next) {
            self.medium.set_len(self.segment_end(next))?;
        }
        self.medium.write(self.segment_start(next), &segment)?;
        self.medium.sync_data()?;
        Ok(next)
    }

    /// Appends to a prepared segment from now on.
    pub fn switch_to(&mut self, generation: u64) {
        self.generation = generation;
        self.next_offset = SECTOR;
    }

    /// Continues the current generation after its last complete record, which needs no more space on the disk.
    pub fn reopen(&mut self) -> Result<(), JournalError> {
        let next_offset = self.read_segment(self.generation)?.next_offset;
        // Erase what an interrupted append has left there, which could later pass for a damaged record.
        if next_offset < self.segment_bytes {
            let zeros = vec![0; self.segment_bytes - next_offset];
            self.medium.write(self.segment_start(self.generation) + next_offset as u64, &zeros)?;
            self.medium.sync_data()?;
        }
        self.next_offset = next_offset;
        Ok(())
    }

    /// Free space in the current segment.
    pub fn bytes_left(&self) -> usize {
        self.segment_bytes - self.next_offset
    }

    pub fn fits_current_segment(&self, content: &[u8]) -> bool {
        HEADER_BYTES + content.len() <= self.bytes_left()
    }

    pub fn fits_empty_segment(&self, content: &[u8]) -> bool {
        SECTOR + HEADER_BYTES + content.len() <= self.segment_bytes
    }

    /// Appends a record and syncs it. The content must fit into the current segment.
    pub fn append(&mut self, content: &[u8]) -> io::Result<()> {
        assert!(self.fits_current_segment(content), "a record would overwrite the next segment");
        let length = content.len() as u32;
        let mut record = [length.to_le_bytes(), (!length).to_le_bytes()].concat();
        record.extend(crc::seal(&checksum_key(self.generation, self.next_offset), &toggle_mask(content)));
        record.resize(record.len().next_multiple_of(SECTOR), 0);
        self.medium.write(self.segment_start(self.generation) + self.next_offset as u64, &record)?;
        self.medium.sync_data()?;
        self.next_offset += record.len();
        Ok(())
    }

    /// Reads the writes of a generation, in order. Those of a record that was interrupted by a power failure are left
    /// out.
    pub fn read(&self, generation: u64) -> Result<Vec<Write>, JournalError> {
        Ok(self.read_segment(generation)?.writes)
    }

    fn read_segment(&self, generation: u64) -> Result<SegmentContents, JournalError> {
        if self.medium.len()? < self.segment_end(generation) {
            return Err(JournalError::Damaged("it is missing or truncated"));
        }
        let mut segment = vec![0; self.segment_bytes];
        self.medium.read(self.segment_start(generation), &mut segment)?;
        if segment[..SECTOR] != self.head(generation) {
            return Err(JournalError::Damaged("it does not belong to the database"));
        }

        let mut writes = Vec::new();
        let mut offset = SECTOR;
        while let Some(content) = read_record(&segment, generation, offset)? {
            writes.extend(decode(&content).ok_or(JournalError::Damaged("failed to decode a record"))?);
            offset = (offset + HEADER_BYTES + content.len()).next_multiple_of(SECTOR);
        }
        Ok(SegmentContents { writes, next_offset: offset })
    }

    /// The first sector of a segment, which names its generation and its server.
    fn head(&self, generation: u64) -> [u8; SECTOR] {
        let fields = [MAGIC.as_slice(), &generation.to_le_bytes(), &self.server_id.to_le_bytes()].concat();
        let sealed = crc::seal(b"head", &fields);
        let mut head = [0; SECTOR];
        head[..sealed.len()].copy_from_slice(&sealed);
        head
    }

    fn segment_start(&self, generation: u64) -> u64 {
        (generation % self.ring_size) * self.segment_bytes as u64
    }

    fn segment_end(&self, generation: u64) -> u64 {
        self.segment_start(generation) + self.segment_bytes as u64
    }
}

/// Returns the content of the record at `offset`, or `None` if the segment's complete records end there.
fn read_record(segment: &[u8], generation: u64, offset: usize) -> Result<Option<Vec<u8>>, JournalError> {
    // The records end where the segment does, or where nothing has been written.
    let rest = segment.get(offset..).unwrap_or_default();
    let Some((lengths, rest)) = rest.split_first_chunk::<LENGTHS_BYTES>() else { return Ok(None) };
    if is_zeroed(lengths) {
        return Ok(None);
    }

    // Both lengths are in one sector, which a disk writes atomically, so they cannot be torn.
    let lengths = u64::from_le_bytes(*lengths);
    let length = lengths as u32;
    let complement = (lengths >> 32) as u32;
    let sealed = match rest.get(..CHECKSUM_BYTES + length as usize) {
        Some(sealed) if length == !complement => sealed,
        _ => return Err(JournalError::Damaged("invalid record length")),
    };
    if let Some(masked) = crc::open(&checksum_key(generation, offset), sealed) {
        return Ok(Some(toggle_mask(masked)));
    }

    // The checksum does not match. If a sector of the record was never written and nothing follows it, a power failure
    // has interrupted the append, which was therefore never acknowledged. Anything else is damage to synced data.
    let end = offset + HEADER_BYTES + length as usize;
    let lacks_a_sector = segment[offset..end].chunks(SECTOR).any(is_zeroed);
    if lacks_a_sector && is_zeroed(&segment[end..]) {
        Ok(None)
    } else {
        Err(JournalError::Damaged("checksum mismatch in a record"))
    }
}

/// Binds a record's checksum to its generation and offset, so that a stale or misplaced record does not pass.
fn checksum_key(generation: u64, offset: usize) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&generation.to_le_bytes());
    key[8..].copy_from_slice(&(offset as u64).to_le_bytes());
    key
}

fn toggle_mask(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().map(|byte| byte ^ MASK).collect()
}

fn is_zeroed(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Returns what is read after a power failure during the append of these writes. `is_lost` decides for each sector of
/// the record whether it failed to reach the disk.
pub(super) fn simulate_torn_append(
    writes: &[Write],
    mut is_lost: impl FnMut() -> bool,
) -> Result<Vec<Write>, JournalError> {
    let content = encode(writes);
    let segment_bytes = (SECTOR + HEADER_BYTES + content.len()).next_multiple_of(SECTOR);
    let mut journal = Journal::new(Box::new(InMemoryBackend::new()), 1, segment_bytes);
    let generation = journal.prepare_next_segment()?;
    journal.switch_to(generation);
    journal.append(&content)?;
    for offset in (SECTOR..segment_bytes).step_by(SECTOR) {
        if is_lost() {
            journal.medium.write(journal.segment_start(generation) + offset as u64, &[0; SECTOR])?;
        }
    }
    journal.read(generation)
}

/// Encodes writes as the content of one record. Each write is a sequence of parts and ends with [`tag::END_OF_WRITE`].
pub(super) fn encode(writes: &[Write]) -> Vec<u8> {
    let mut content = Vec::new();
    for write in writes {
        if let Some(SnapshotWrite { snapshot, base, replaces_log }) = &write.snapshot {
            let snapshot_tag = if *replaces_log { tag::SNAPSHOT_REPLACES_LOG } else { tag::SNAPSHOT };
            encode_part(&mut content, snapshot_tag, snapshot);
            encode_part(&mut content, tag::BASE, &base.to_entry());
        }
        for entry in &write.entries {
            encode_part(&mut content, tag::ENTRY, entry);
        }
        if let Some(hard_state) = &write.hard_state {
            encode_part(&mut content, tag::HARD_STATE, hard_state);
        }
        content.push(tag::END_OF_WRITE);
    }
    content
}

/// A part is a tag, a length and a protobuf message.
fn encode_part(content: &mut Vec<u8>, part_tag: u8, message: &impl Message) {
    let encoded = message.encode_to_vec();
    content.push(part_tag);
    content.extend((encoded.len() as u32).to_le_bytes());
    content.extend(encoded);
}

/// Decodes the content of a record; `None` if no release compatible with this one wrote it.
fn decode(mut content: &[u8]) -> Option<Vec<Write>> {
    let mut writes = Vec::new();
    let mut write = Write::default();
    while let Some(&part_tag) = content.split_off_first() {
        if part_tag == tag::END_OF_WRITE {
            writes.push(std::mem::take(&mut write));
            continue;
        }
        let (length, rest) = content.split_first_chunk::<4>()?;
        let (encoded, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        decode_part(&mut write, part_tag, encoded)?;
        content = rest;
    }
    Some(writes)
}

fn decode_part(write: &mut Write, part_tag: u8, encoded: &[u8]) -> Option<()> {
    match part_tag {
        tag::HARD_STATE => write.hard_state = Some(HardState::decode(encoded).ok()?),
        tag::ENTRY => write.entries.push(Entry::decode(encoded).ok()?),
        tag::SNAPSHOT | tag::SNAPSHOT_REPLACES_LOG => {
            let snapshot = Snapshot::decode(encoded).ok()?;
            let replaces_log = part_tag == tag::SNAPSHOT_REPLACES_LOG;
            // The base follows as the next part.
            write.snapshot = Some(SnapshotWrite { snapshot, base: LogBase::default(), replaces_log });
        }
        tag::BASE => write.snapshot.as_mut()?.base = LogBase::from_entry(&Entry::decode(encoded).ok()?),
        _ => return None,
    }
    Some(())
}
