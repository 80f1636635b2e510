//! Copies a tree over a stream in several passes, each of which sends only what has changed.
//!
//! A pass lists every entry, so that the receiver can remove the others. A large file is compared in windows: both sides
//! hash its blocks, and only those that differ are sent. The receiver reads back what it has written, and checks it against
//! the sender's hashes. After the last pass, both sides list their trees again and compare them.
//!
//! The format is not stored. [`VERSION`] keeps releases apart that do not understand each other.

mod receiver;
mod sender;

pub use receiver::receive;
pub use sender::Sender;

use crate::{Attributes, FileError, HardLinks, Kind, Walk};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use twox_hash::XxHash3_128;

const VERSION: u32 = 1;
const BLOCK_BYTES: u64 = 64 << 10;
const WINDOW_BYTES: u64 = 1024 * BLOCK_BYTES;
const MESSAGE_BYTES_MAX: usize = 4 << 20;
const BUFFER_BYTES: usize = 256 << 10;

/// Detects accidents, not attacks: a task that crafts a collision damages only its own data.
type Hash = u128;

#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("the connection between the nodes failed")]
    Connection(#[from] io::Error),
    #[error("the other node uses version {0} of the transfer, and this one {VERSION}; upgrade the older agent")]
    Version(u32),
    #[error("the other node sent an unexpected message")]
    Protocol,
    #[error("the copy of {0:?} differs from what was sent; check the disk")]
    ContentDiffers(PathBuf),
    #[error(
        "the copy differs from the volume; check that no program on the node writes to the volume, and that both file \
         systems support the same attributes"
    )]
    TreeDiffers,
}

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    BeginPass {
        version: u32,
        root: Attributes,
    },
    Entry {
        depth: usize,
        name: Vec<u8>,
        change: Change,
    },
    /// Begins a window of the current file. With `compare`, the receiver answers with [`Reply::Hashes`].
    Window {
        offset: u64,
        compare: bool,
    },
    /// The block with this number in the window. Its bytes follow the message.
    Block(u64),
    /// Ends the window with the hash of its blocks' hashes.
    Check(Hash),
    /// A part of the current file that has no data.
    Hole {
        offset: u64,
        length: u64,
    },
    /// The receiver answers with [`Reply::Done`] when the pass is on its disk.
    EndPass,
    /// The receiver answers with [`Reply::Summary`].
    Summarize,
    /// The copy is equal to the volume. The receiver answers with [`Reply::Done`] when it has recorded that.
    Verified,
}

#[derive(Debug, Serialize, Deserialize)]
enum Change {
    None,
    Link { first: Vec<u8> },
    File { attributes: Attributes, size: u64, has_holes: bool, compare: bool },
    Other { attributes: Attributes, kind: Kind },
}

#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    /// Empty if the receiver has no earlier content of the file.
    Hashes(Vec<Hash>),
    Summary(Hash),
    Done,
}

/// Messages over a stream, each preceded by its length.
struct Channel<S> {
    stream: BufReader<S>,
    unsent: Vec<u8>,
}

impl<S: Read + Write> Channel<S> {
    fn new(stream: S) -> Self {
        Self { stream: BufReader::with_capacity(BUFFER_BYTES, stream), unsent: Vec::new() }
    }

    fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let encoded = postcard::to_vec(message).map_err(io::Error::other)?;
        self.unsent.extend((encoded.len() as u32).to_be_bytes());
        self.send_bytes(&encoded)
    }

    fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.unsent.extend_from_slice(bytes);
        if self.unsent.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(&self.unsent)?;
        self.unsent.clear();
        self.stream.get_mut().flush()
    }

    fn receive<T: DeserializeOwned>(&mut self) -> Result<T, TransferError> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length) as usize;
        if length > MESSAGE_BYTES_MAX {
            return Err(TransferError::Protocol);
        }
        let mut encoded = vec![0; length];
        self.stream.read_exact(&mut encoded)?;
        postcard::from_bytes(&encoded).map_err(|_| TransferError::Protocol)
    }
}

/// Up to [`WINDOW_BYTES`] of a file.
#[derive(Clone, Copy, Default)]
struct Window {
    offset: u64,
    length: u64,
}

impl Window {
    fn at(offset: u64, file_size: u64) -> Self {
        Self { offset, length: file_size.saturating_sub(offset).min(WINDOW_BYTES) }
    }

    fn blocks(self) -> u64 {
        self.length.div_ceil(BLOCK_BYTES)
    }

    /// The block's offset in the file, and its length.
    fn block(self, number: u64) -> (u64, usize) {
        let start = number * BLOCK_BYTES;
        (self.offset + start, (self.length - start).min(BLOCK_BYTES) as usize)
    }

    /// Reads a block into the buffer. What a task has cut off the file meanwhile reads as zeroes.
    fn read<'b>(self, file: &File, number: u64, buffer: &'b mut [u8]) -> io::Result<&'b [u8]> {
        let (offset, length) = self.block(number);
        let mut filled = 0;
        while filled < length {
            match file.read_at(&mut buffer[filled..length], offset + filled as u64)? {
                0 => break,
                count => filled += count,
            }
        }
        buffer[filled..length].fill(0);
        Ok(&buffer[..length])
    }
}

fn hash(bytes: &[u8]) -> Hash {
    XxHash3_128::oneshot(bytes)
}

fn hash_of_hashes(hashes: &[Hash]) -> Hash {
    hash(&hashes.iter().flat_map(|hash| hash.to_le_bytes()).collect::<Vec<u8>>())
}

fn hash_of_value(value: &impl Serialize) -> Hash {
    hash(&postcard::to_vec(value).expect("numbers and byte strings can be encoded"))
}

/// A hash of everything about a tree but its files' contents, access times and fractions of seconds, which not every file
/// system stores. `visit` is called for each entry.
fn summarize(root: &Path, mut visit: impl FnMut(&crate::Entry)) -> Result<Hash, FileError> {
    let mut links = HardLinks::default();
    let mut summary: Hash = 0;
    for entry in Walk::new(root)? {
        let entry = entry?;
        visit(&entry);
        let first = links.first_path(&entry).unwrap_or_default();
        let Attributes { mode, uid, gid, modified, xattrs, accessed: _ } = &entry.attributes;
        let paths = (entry.path.as_os_str().as_bytes(), first.as_os_str().as_bytes());
        summary = hash_of_value(&(summary, paths, &entry.kind, entry.size, mode, uid, gid, modified.seconds, xattrs));
    }
    Ok(summary)
}
