//! Records the state of a volume during a pause, without the store: all attributes, and the content that is not stored yet.

use crate::Result;
use crate::pause::Pause;
use crate::source::{Item, Items, Origin};
use parking_lot::Mutex;
use rustic_core::repofile::Node;
use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::File;
use std::hash::BuildHasher;
use std::io::{BufRead, BufReader, BufWriter, Seek, Write};
use std::path::Path;
use std::sync::Arc;
use volume_files::{ChangeCutoff, Entry, Kind, Spool, TreeState, Walk, failed_to, unnamed_file};

/// The path, the node, the space on the disk, and whether the content is in the spool.
type Line = (OsString, Node, u64, bool);

/// The files that the first pass has stored, as hashes. A collision would fail the backup, not falsify it.
#[derive(Clone, Default)]
pub(crate) struct StoredFiles(Arc<Mutex<HashSet<u64>>>);

pub(crate) struct Capture {
    stored: StoredFiles,
    spool: Arc<Mutex<Spool>>,
    /// One [`Line`] for each entry. A million of them would not fit into memory.
    listing: File,
}

impl StoredFiles {
    pub fn insert(&self, entry: &Entry) {
        let key = self.key_of(entry);
        self.0.lock().insert(key);
    }

    fn lack(&self, entry: &Entry) -> bool {
        let key = self.key_of(entry);
        entry.kind == Kind::File && !self.0.lock().contains(&key)
    }

    fn key_of(&self, entry: &Entry) -> u64 {
        self.0.lock().hasher().hash_one((
            &entry.path,
            entry.inode,
            entry.size,
            entry.changed,
            entry.attributes.modified,
        ))
    }
}

impl Capture {
    /// Copies what is changing to the disk of `directory`, so that a pause has to write only the latest changes.
    pub fn prepare(root: &Path, directory: &Path, stored: StoredFiles) -> Result<Self> {
        let mut spool = Spool::new(directory)?;
        // The first round takes a while, and the second catches up with that.
        for _ in 0..2 {
            for entry in Walk::new(root)? {
                let entry = entry?;
                if stored.lack(&entry) {
                    spool.save(&entry)?;
                }
            }
            spool.drop_clones();
        }
        Ok(Self { stored, spool: Arc::new(Mutex::new(spool)), listing: unnamed_file(directory)? })
    }

    pub fn take(&mut self, root: &Path, cutoff: ChangeCutoff, pause: &Pause) -> Result<TreeState> {
        let mut state = TreeState::default();
        let mut spool = self.spool.lock();
        self.listing = unnamed_file(spool.directory())?;
        let mut listing = BufWriter::new(&self.listing);
        for entry in Walk::new(root)? {
            pause.check()?;
            let entry = entry?;
            state.add(&entry);
            let is_spooled = self.stored.lack(&entry);
            if is_spooled {
                spool.save(&entry)?;
            }
            let item = Item::of(entry, cutoff)?;
            let line: Line = (item.path.into(), item.node, item.disk_bytes, is_spooled);
            serde_json::to_writer(&mut listing, &line).map_err(failed_to("write to", spool.directory()))?;
            writeln!(listing).map_err(failed_to("write to", spool.directory()))?;
        }
        listing.flush().map_err(failed_to("write to", spool.directory()))?;
        Ok(state)
    }

    pub fn items(&self) -> Result<Items> {
        let spool = Arc::clone(&self.spool);
        let directory = spool.lock().directory().to_owned();
        let mut listing = self.listing.try_clone().map_err(failed_to("read from", &directory))?;
        listing.rewind().map_err(failed_to("read from", &directory))?;
        Ok(Box::new(BufReader::new(listing).lines().map(move |line| {
            let line = line.map_err(failed_to("read from", &directory))?;
            let (path, node, disk_bytes, is_spooled): Line =
                serde_json::from_str(&line).map_err(failed_to("read from", &directory))?;
            let file = spool.lock().open(node.meta.device_id, node.meta.inode, node.meta.size).filter(|_| is_spooled);
            Ok(Item { path: path.into(), node, disk_bytes, origin: file.map_or(Origin::Stored, Origin::Spool) })
        })))
    }
}
