//! The side of a transfer that has the volume.

use super::{
    BLOCK_BYTES, Change, Channel, Hash, Reply, Request, TransferError, VERSION, WINDOW_BYTES, Window, hash,
    hash_of_hashes, hash_of_value, summarize,
};
use crate::writer::is_zero;
use crate::{ChangeCutoff, Entry, HardLinks, Kind, Walk, failed_to};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// Smaller files are sent whole, which is faster than waiting for the receiver's hashes.
const COMPARE_FROM_BYTES: u64 = 4 * BLOCK_BYTES;

pub struct Sender<S> {
    channel: Channel<S>,
    root: PathBuf,
    /// The fingerprints of the entries that the receiver has, and whose next change will show. Sorted.
    settled: Vec<Hash>,
    buffer: Vec<u8>,
}

/// Called with the size of each block before it is sent. It may sleep to limit the rate.
type OnBlock<'a> = &'a mut dyn FnMut(u64);

impl<S: Read + Write> Sender<S> {
    pub fn new(stream: S, root: &Path) -> Self {
        let buffer = vec![0; BLOCK_BYTES as usize];
        Self { channel: Channel::new(stream), root: root.to_owned(), settled: Vec::new(), buffer }
    }

    /// Sends what has changed since the last pass. Tasks may write meanwhile.
    pub fn pass(&mut self, on_block: OnBlock<'_>) -> Result<(), TransferError> {
        let cutoff = ChangeCutoff::take(&self.root)?;
        let mut settled = Vec::new();
        self.send_tree(on_block, |entry, is_link| {
            if !is_link && cutoff.is_settled(entry) {
                settled.push(fingerprint(entry));
            }
        })?;
        settled.sort_unstable();
        self.settled = settled;
        Ok(())
    }

    /// Sends the rest, and returns once the receiver has recorded that its copy is equal. Nothing may write meanwhile.
    pub fn finish(mut self, on_block: OnBlock<'_>) -> Result<(), TransferError> {
        let mut as_sent: Hash = 0;
        self.send_tree(on_block, |entry, _| as_sent ^= fingerprint(entry))?;

        // Both sides list their trees at the same time.
        self.channel.send(&Request::Summarize)?;
        self.channel.flush()?;
        let mut as_found: Hash = 0;
        let own = summarize(&self.root, |entry| as_found ^= fingerprint(entry))?;
        let Reply::Summary(theirs) = self.channel.receive()? else { return Err(TransferError::Protocol) };
        if own != theirs || as_found != as_sent {
            return Err(TransferError::TreeDiffers);
        }
        self.confirmed(&Request::Verified)
    }

    /// `visit` gets each entry, and whether it is a further name of an earlier one.
    fn send_tree(&mut self, on_block: OnBlock<'_>, mut visit: impl FnMut(&Entry, bool)) -> Result<(), TransferError> {
        let mut links = HardLinks::default();
        for entry in Walk::new(&self.root)? {
            let entry = entry?;
            let first = links.first_path(&entry);
            visit(&entry, first.is_some());
            if entry.depth == 0 {
                self.channel.send(&Request::BeginPass { version: VERSION, root: entry.attributes })?;
                continue;
            }

            let change = self.change_of(&entry, first);
            let content = match change {
                Change::File { compare, size: 1.., .. } => Some(compare),
                _ => None,
            };
            self.channel.send(&Request::Entry {
                depth: entry.depth,
                name: entry.name().as_bytes().to_vec(),
                change,
            })?;
            if let Some(compare) = content {
                self.send_content(&entry, compare, on_block)?;
            }
        }
        self.confirmed(&Request::EndPass)
    }

    fn change_of(&self, entry: &Entry, first: Option<PathBuf>) -> Change {
        if let Some(first) = first {
            return Change::Link { first: first.into_os_string().into_vec() };
        }
        if entry.kind != Kind::Directory && self.settled.binary_search(&fingerprint(entry)).is_ok() {
            return Change::None;
        }
        let attributes = entry.attributes.clone();
        match &entry.kind {
            Kind::File => {
                let compare = entry.size >= COMPARE_FROM_BYTES;
                Change::File { attributes, size: entry.size, has_holes: entry.has_holes(), compare }
            }
            kind => Change::Other { attributes, kind: kind.clone() },
        }
    }

    fn send_content(&mut self, entry: &Entry, mut compare: bool, on_block: OnBlock<'_>) -> Result<(), TransferError> {
        let file = entry.open()?;
        let mut offset = 0;
        while offset < entry.size {
            let next_window = if entry.has_holes() { next_window_with_data(&file, offset, entry.size) } else { offset };
            if next_window > offset {
                self.channel.send(&Request::Hole { offset, length: next_window - offset })?;
                offset = next_window;
                continue;
            }
            let window = Window::at(offset, entry.size);
            compare = self.send_window(entry, &file, window, compare, on_block)?;
            offset += window.length;
        }
        Ok(())
    }

    /// Returns whether the receiver has earlier content of the file.
    fn send_window(
        &mut self,
        entry: &Entry,
        file: &File,
        window: Window,
        compare: bool,
        on_block: OnBlock<'_>,
    ) -> Result<bool, TransferError> {
        self.channel.send(&Request::Window { offset: window.offset, compare })?;
        let mut own = Vec::new();
        let mut theirs = Vec::new();
        if compare {
            // Both sides hash their blocks at the same time.
            self.channel.flush()?;
            for number in 0..window.blocks() {
                own.push(hash(window.read(file, number, &mut self.buffer).map_err(failed_to("read", &entry.path))?));
            }
            let Reply::Hashes(hashes) = self.channel.receive()? else { return Err(TransferError::Protocol) };
            theirs = hashes;
        }
        own.resize(window.blocks() as usize, 0);

        for (number, own) in (0..).zip(&mut own) {
            if theirs.get(number as usize) == Some(own) {
                continue;
            }
            // A task may have changed the block since it was hashed.
            let block = window.read(file, number, &mut self.buffer).map_err(failed_to("read", &entry.path))?;
            *own = hash(block);
            let stays_a_hole = theirs.is_empty() && entry.has_holes() && is_zero(block);
            if !stays_a_hole {
                on_block(block.len() as u64);
                self.channel.send(&Request::Block(number))?;
                self.channel.send_bytes(block)?;
            }
        }
        self.channel.send(&Request::Check(hash_of_hashes(&own)))?;
        Ok(!theirs.is_empty())
    }

    fn confirmed(&mut self, request: &Request) -> Result<(), TransferError> {
        self.channel.send(request)?;
        self.channel.flush()?;
        match self.channel.receive()? {
            Reply::Done => Ok(()),
            Reply::Hashes(_) | Reply::Summary(_) => Err(TransferError::Protocol),
        }
    }
}

/// Changes whenever the entry does, or another file takes its place.
fn fingerprint(entry: &Entry) -> Hash {
    let path = entry.path.as_os_str().as_bytes();
    hash_of_value(&(path, entry.device, entry.inode, entry.changed, entry.attributes.modified, entry.size))
}

/// The start of the first window from `offset` on that is not all hole, or the file's size.
fn next_window_with_data(file: &File, offset: u64, size: u64) -> u64 {
    match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Ok(data) => (data - data % WINDOW_BYTES).clamp(offset, size),
        Err(Errno::NXIO) => size,
        // The file system cannot tell, so everything is read.
        Err(_) => offset,
    }
}
