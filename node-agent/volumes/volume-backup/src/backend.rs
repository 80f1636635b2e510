//! One repository in a [`Store`], in the form that `rustic_core` needs.

use crate::store::Store;
use crate::{BackupError, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Small files lie side by side in their pack. Fetching them in spans of this size saves a request for each.
const SPAN_BYTES: u64 = 1 << 20;
const SPANS_KEPT: usize = 16;

/// A span's pack and offset, and its content. The lock makes readers of one span share a request.
type Span = ((Id, u64), Arc<Mutex<Option<Bytes>>>);

pub(crate) struct Backend {
    pub store: Arc<Store>,
    /// The repository's name in the store.
    name: String,
    /// Snapshots that the library has saved. They stay in memory until [`Self::publish`], so that the store never lists the
    /// result of an early or a failed pass.
    drafts: Mutex<BTreeMap<Id, Bytes>>,
    spans: Mutex<VecDeque<Span>>,
    /// Packs that the library must not see, and so neither uses nor deletes.
    pub hidden: Mutex<BTreeSet<Id>>,
    staged: Mutex<Option<Staged>>,
    pub first_error: FirstError,
}

/// Changes that only this process sees so far.
#[derive(Default)]
struct Staged {
    indexes: BTreeMap<Id, Bytes>,
    removed: BTreeMap<Id, FileType>,
}

/// The library replaces some errors by vaguer ones and only logs others, so their causes are kept here.
#[derive(Clone, Default)]
pub(crate) struct FirstError(Arc<Mutex<Option<BackupError>>>);

impl FirstError {
    /// Returns an error for the library.
    pub fn record(&self, error: BackupError) -> Box<RusticError> {
        let for_library = RusticError::new(ErrorKind::InputOutput, error.to_string());
        self.0.lock().get_or_insert(error);
        for_library
    }

    pub fn is_set(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Fails if the library has, or if it has passed over an error.
    pub fn check<T>(&self, result: RusticResult<T>) -> Result<T> {
        match self.0.lock().take() {
            Some(cause) => Err(cause),
            None => result.map_err(|error| BackupError::Repository(without_backtrace(&error.display_log()))),
        }
    }
}

/// The library's errors have several lines, and may end with a backtrace.
fn without_backtrace(text: &str) -> String {
    text.split("Backtrace").next().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
}

impl Backend {
    pub fn new(store: Arc<Store>, name: &str) -> Self {
        let name = name.to_owned();
        Self {
            store,
            name,
            drafts: Mutex::default(),
            spans: Mutex::default(),
            hidden: Mutex::default(),
            staged: Mutex::default(),
            first_error: FirstError::default(),
        }
    }

    /// From now on, new index files and all removals stay in memory.
    pub fn stage(&self) {
        self.staged.lock().get_or_insert_default();
    }

    /// Lets the index files and removals of `work` reach the store only if it succeeds, and in an order that may be interrupted.
    pub fn transaction<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        if self.staged.lock().is_some() {
            return work();
        }
        self.stage();
        let result = work();
        let Staged { indexes, removed } = self.staged.lock().take().unwrap_or_default();
        let result = result?;
        for (id, content) in indexes {
            self.store.write(&self.object(FileType::Index, &id), &[content])?;
        }
        for wanted in [FileType::Snapshot, FileType::Index, FileType::Pack] {
            for (id, kind) in removed.iter().filter(|(_, kind)| **kind == wanted) {
                self.store.remove(&self.object(*kind, id))?;
            }
        }
        Ok(result)
    }

    /// The files with their sizes, as the library sees them.
    pub fn files(&self, kind: FileType) -> Result<BTreeMap<Id, u32>> {
        Ok(self.first_error.check(self.list_with_size(kind))?.into_iter().collect())
    }

    /// A pack's name is the hash of its content.
    pub fn is_intact(&self, pack: &Id) -> Result<bool> {
        Ok(Id::new(pki::sha256(&self.store.read(&self.object(FileType::Pack, pack), None)?)) == *pack)
    }

    pub fn discard_drafts(&self) {
        self.drafts.lock().clear();
    }

    /// Writes the drafts to the store, and returns their IDs.
    pub fn publish(&self) -> Result<Vec<Id>> {
        let drafts = std::mem::take(&mut *self.drafts.lock());
        for (id, content) in &drafts {
            self.store.write(&self.object(FileType::Snapshot, id), std::slice::from_ref(content))?;
        }
        Ok(drafts.into_keys().collect())
    }

    fn object(&self, kind: FileType, id: &Id) -> String {
        let id = id.to_hex();
        match kind {
            FileType::Config => format!("{}/config", self.name),
            FileType::Pack => format!("{}/data/{}/{}", self.name, &id[..2], id.as_str()),
            _ => format!("{}/{}/{}", self.name, kind.dirname(), id.as_str()),
        }
    }

    fn read_span(&self, pack: &Id, start: u64) -> Result<Bytes> {
        let span = {
            let mut spans = self.spans.lock();
            let known = spans.iter().position(|(key, _)| *key == (*pack, start)).and_then(|at| spans.remove(at));
            let span = known.map(|(_, span)| span).unwrap_or_default();
            spans.push_front(((*pack, start), Arc::clone(&span)));
            spans.truncate(SPANS_KEPT);
            span
        };
        let mut content = span.lock();
        if content.is_none() {
            *content = Some(self.store.read(&self.object(FileType::Pack, pack), Some(start..start + SPAN_BYTES))?);
        }
        Ok(content.clone().unwrap_or_default())
    }

    pub fn read_range(&self, kind: FileType, id: &Id, offset: u64, length: u64) -> Result<Bytes> {
        let within = offset % SPAN_BYTES;
        let data = if self.store.is_remote() && kind == FileType::Pack && within + length <= SPAN_BYTES {
            let span = self.read_span(id, offset - within)?;
            span.slice(span.len().min(within as usize)..span.len().min((within + length) as usize))
        } else {
            self.store.read(&self.object(kind, id), Some(offset..offset + length))?
        };
        if data.len() as u64 != length {
            let object = self.store.describe(&self.object(kind, id));
            let reason = "it does not have the recorded size; run `meshctl volume verify`".to_owned();
            return Err(BackupError::Store { operation: "read", object, reason });
        }
        Ok(data)
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.store.describe(&self.name)
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let objects = self.store.list(&format!("{}/{}", self.name, kind.dirname()));
        let mut files = Vec::new();
        for (name, size) in objects.map_err(|error| self.first_error.record(error))? {
            let id = if kind == FileType::Config { (name == "config").then(Id::default) } else { name.parse().ok() };
            files.extend(id.map(|id| (id, size as u32)));
        }
        if kind == FileType::Snapshot {
            files.extend(self.drafts.lock().iter().map(|(id, content)| (*id, content.len() as u32)));
        }
        if let Some(staged) = &*self.staged.lock() {
            files.retain(|(id, _)| !staged.removed.contains_key(id));
            if kind == FileType::Index {
                files.extend(staged.indexes.iter().map(|(id, content)| (*id, content.len() as u32)));
            }
        }
        let hidden = self.hidden.lock();
        files.retain(|(id, _)| !hidden.contains(id));
        Ok(files)
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        if let Some(draft) = self.drafts.lock().get(id) {
            return Ok(draft.clone());
        }
        if let Some(index) = self.staged.lock().as_ref().and_then(|staged| staged.indexes.get(id)) {
            return Ok(index.clone());
        }
        self.store.read(&self.object(kind, id), None).map_err(|error| self.first_error.record(error))
    }

    fn read_partial(&self, kind: FileType, id: &Id, _cacheable: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        self.read_range(kind, id, offset.into(), length.into()).map_err(|error| self.first_error.record(error))
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        self.object(kind, id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _cacheable: bool, content: BytesList) -> RusticResult<()> {
        if kind == FileType::Snapshot {
            self.drafts.lock().insert(*id, content.slice().concat().into());
            return Ok(());
        }
        if let Some(staged) = self.staged.lock().as_mut().filter(|_| kind == FileType::Index) {
            staged.indexes.insert(*id, content.slice().concat().into());
            return Ok(());
        }
        self.store.write(&self.object(kind, id), content.slice()).map_err(|error| self.first_error.record(error))
    }

    fn remove(&self, kind: FileType, id: &Id, _cacheable: bool) -> RusticResult<()> {
        if let Some(staged) = self.staged.lock().as_mut() {
            if staged.indexes.remove(id).is_none() {
                staged.removed.insert(*id, kind);
            }
            return Ok(());
        }
        self.store.remove(&self.object(kind, id)).map_err(|error| self.first_error.record(error))
    }
}
