//! Gives the library the entries of one pass, from the volume itself or from what a pause has set aside.

use crate::Result;
use crate::backend::FirstError;
use crate::node::node_of;
use crate::pause::Pause;
use crate::repository::ROOT_NAME;
use parking_lot::Mutex;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::Node;
use rustic_core::{ReadSource, ReadSourceEntry, ReadSourceOpen, RusticResult};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use volume_files::{ChangeCutoff, Entry, Kind, SpooledFile, failed_to};

pub(crate) type Items = Box<dyn Iterator<Item = Result<Item>> + Send>;

pub(crate) struct Item {
    pub path: PathBuf,
    pub node: Node,
    /// Its share of the space that the volume takes.
    pub disk_bytes: u64,
    pub origin: Origin,
}

pub(crate) enum Origin {
    Volume(Box<Entry>),
    Spool(SpooledFile),
    /// An earlier pass has stored the content, or there is none.
    Stored,
}

#[derive(Default)]
pub(crate) struct Totals {
    pub files: AtomicU64,
    pub disk_bytes: AtomicU64,
}

/// What the entries and the open files of one pass share. When the last of them is gone, everything has been read.
pub(crate) struct Reading {
    pub errors: FirstError,
    pub pause: Pause,
    pub totals: Arc<Totals>,
    pub progress: Arc<AtomicU64>,
}

/// Can be read once.
pub(crate) struct Source(pub Mutex<Option<(Items, Arc<Reading>)>>);

pub(crate) struct Content {
    path: PathBuf,
    origin: Origin,
    reading: Arc<Reading>,
}

pub(crate) struct ContentReader {
    file: io::BufReader<Box<dyn Read + Send>>,
    path: PathBuf,
    reading: Arc<Reading>,
}

impl Item {
    pub fn of(entry: Entry, cutoff: ChangeCutoff) -> Result<Self> {
        let mut node = node_of(&entry)?;
        // The next pass must read this file again even if it looks the same, so it gets a time that it will not have.
        if entry.kind == Kind::File && !cutoff.is_settled(&entry) {
            node.meta.ctime = Some(Timestamp::now());
        }
        let disk_bytes = entry.allocated_bytes / node.meta.links.max(1);
        Ok(Self { path: entry.path.clone(), node, disk_bytes, origin: Origin::Volume(Box::new(entry)) })
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.pause.end();
    }
}

impl Reading {
    fn has_failed(&self) -> bool {
        self.errors.is_set() || self.pause.check().is_err()
    }

    fn entry_of(self: &Arc<Self>, Item { path, node, disk_bytes, origin }: Item) -> ReadSourceEntry<Content> {
        self.totals.files.fetch_add(u64::from(!node.is_dir()), Ordering::Relaxed);
        self.totals.disk_bytes.fetch_add(disk_bytes, Ordering::Relaxed);
        self.progress.fetch_add(node.meta.size, Ordering::Relaxed);
        ReadSourceEntry {
            path: Path::new("/").join(ROOT_NAME).join(&path),
            open: node.is_file().then(|| Content { path, origin, reading: Arc::clone(self) }),
            node,
        }
    }
}

impl ReadSource for Source {
    type Open = Content;
    type Iter = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<Content>>> + Send>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let mut state = self.0.lock().take();
        Box::new(std::iter::from_fn(move || {
            // The state is put back only if there is another entry.
            let (mut items, reading) = state.take().filter(|(_, reading)| !reading.has_failed())?;
            let entry = match items.next()? {
                Ok(item) => Ok(reading.entry_of(item)),
                Err(error) => Err(reading.errors.record(error)),
            };
            state = Some((items, reading));
            Some(entry)
        }))
    }
}

impl ReadSourceOpen for Content {
    type Reader = ContentReader;

    fn open(self) -> RusticResult<ContentReader> {
        let Self { path, origin, reading } = self;
        let file: Box<dyn Read + Send> = match origin {
            // It gives exactly as many bytes as the file's node says, also if a task changes its length meanwhile.
            Origin::Volume(entry) => {
                let file = entry.open().map_err(|error| reading.errors.record(error.into()))?;
                Box::new(file.chain(io::repeat(0)).take(entry.size))
            }
            Origin::Spool(file) => Box::new(file),
            Origin::Stored => return Err(reading.errors.record(crate::BackupError::Lost)),
        };
        Ok(ContentReader { file: io::BufReader::with_capacity(64 << 10, file), path, reading })
    }
}

impl Read for ContentReader {
    /// Fills the buffer. After each short read, the library's chunker shrinks its own for good, down to a single byte.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            if self.file.buffer().is_empty() && self.reading.has_failed() {
                return Err(io::Error::other("the backup has failed"));
            }
            match self.file.read(&mut buffer[filled..]) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) => {
                    return Err(io::Error::other(
                        self.reading.errors.record(failed_to("read", &self.path)(error).into()),
                    ));
                }
            }
        }
        Ok(filled)
    }
}
