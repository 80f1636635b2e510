//! Writes a backup into an empty directory.

use crate::node::{attributes_of, kind_of};
use crate::repository::{ROOT_NAME, Repositories};
use crate::survey::Indexed;
use crate::{BackupError, Result};
use bytes::Bytes;
use pariter::IteratorExt;
use rustic_core::repofile::{BlobType, Node};
use rustic_core::{BlobId, DataId, Id, RusticResult};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use volume_files::{HardLinks, TreeWriter, failed_to, write_with_holes};

/// They mostly wait for the store.
const FETCH_THREADS: usize = 6;
/// Steps are handed to the threads in batches of about this much data, because most files are small.
const BATCH_BYTES: u64 = 1 << 20;
const BATCH_STEPS_MAX: usize = 256;

enum Step {
    Entry {
        depth: usize,
        node: Box<Node>,
    },
    Link {
        depth: usize,
        node: Box<Node>,
        first: PathBuf,
    },
    /// The next part of the current file, before and after it is fetched.
    Fetch(DataId),
    Write(Bytes),
}

/// Lists the steps of a restore in the order that [`TreeWriter`] needs.
struct Steps<'r> {
    repository: &'r Indexed,
    /// The open directories, each with its path and its remaining nodes in reverse order.
    levels: Vec<(PathBuf, Vec<Node>)>,
    parts: std::vec::IntoIter<DataId>,
    links: HardLinks,
}

impl Repositories {
    /// `progress` counts the bytes that are written. Blocks of zeroes become holes.
    pub fn restore(&self, name: &str, id: &str, into: &Path, progress: &AtomicU64) -> Result<()> {
        let open = self.open_existing(name)?;
        let errors = &open.backend.first_error;
        let snapshot = open.snapshot(id)?;
        open.backend.stage();
        if !open.survey(std::slice::from_ref(&snapshot))?.is_complete(&snapshot) {
            return Err(open.report_broken(id));
        }
        let repository = open.indexed()?;
        let top = errors.check(repository.get_tree(&snapshot.tree))?;
        let root = top.nodes.iter().find(|node| node.name == ROOT_NAME && node.is_dir());
        let root = root.ok_or_else(|| BackupError::Foreign(id.to_owned()))?;

        let mut writer = TreeWriter::new(into, attributes_of(root))?;
        let mut steps = Steps {
            repository: &repository,
            levels: Vec::new(),
            parts: Vec::new().into_iter(),
            links: HardLinks::default(),
        };
        errors.check(steps.enter(PathBuf::new(), root))?;
        let unreadable_pack = OnceLock::new();
        std::thread::scope(|scope| {
            let batches = std::iter::from_fn(move || steps.next_batch().transpose());
            let fetched = batches.parallel_map_scoped_custom(
                scope,
                |options| options.threads(FETCH_THREADS).buffer_size(2 * FETCH_THREADS),
                |batch| fetch(&repository, batch?, &unreadable_pack),
            );
            let mut offset = 0;
            for batch in fetched {
                let Some(batch) = errors.check(Ok(batch.ok()))? else {
                    if let Some(pack) = unreadable_pack.get() {
                        open.read_back(*pack)?;
                    }
                    return Err(open.report_broken(id));
                };
                for step in batch {
                    let written = perform(&mut writer, step, &mut offset)?;
                    progress.fetch_add(written, Ordering::Relaxed);
                }
            }
            Ok::<(), BackupError>(())
        })?;
        Ok(writer.finish()?)
    }
}

impl Steps<'_> {
    fn enter(&mut self, path: PathBuf, directory: &Node) -> RusticResult<()> {
        let mut nodes = match &directory.subtree {
            Some(tree) => self.repository.get_tree(tree)?.nodes,
            None => Vec::new(),
        };
        nodes.sort_unstable_by(|a, b| b.name().cmp(&a.name()));
        self.levels.push((path, nodes));
        Ok(())
    }

    fn next_batch(&mut self) -> RusticResult<Option<Vec<Step>>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && batch.len() < BATCH_STEPS_MAX
            && let Some(step) = self.next_step()?
        {
            if let Step::Fetch(id) = &step {
                bytes += u64::from(self.repository.get_index_entry(id)?.data_length());
            }
            batch.push(step);
        }
        Ok((!batch.is_empty()).then_some(batch))
    }

    fn next_step(&mut self) -> RusticResult<Option<Step>> {
        if let Some(part) = self.parts.next() {
            return Ok(Some(Step::Fetch(part)));
        }
        while let Some((directory, nodes)) = self.levels.last_mut() {
            let Some(mut node) = nodes.pop() else {
                self.levels.pop();
                continue;
            };
            let path = directory.join(node.name());
            let depth = self.levels.len();
            if node.is_dir() {
                self.enter(path, &node)?;
            } else if let Some(first) =
                self.links.first_path_of((node.meta.device_id, node.meta.inode), node.meta.links, &path)
            {
                return Ok(Some(Step::Link { depth, node: Box::new(node), first }));
            }
            self.parts = node.content.take().unwrap_or_default().into_iter();
            return Ok(Some(Step::Entry { depth, node: Box::new(node) }));
        }
        Ok(None)
    }
}

fn fetch(repository: &Indexed, mut batch: Vec<Step>, unreadable_pack: &OnceLock<Id>) -> RusticResult<Vec<Step>> {
    for step in &mut batch {
        if let Step::Fetch(id) = step {
            let pack = *repository.get_index_entry(id)?.pack;
            let data = repository.get_blob_cached(&BlobId::from(*id), BlobType::Data);
            *step = Step::Write(data.inspect_err(|_| _ = unreadable_pack.set(pack))?);
        }
    }
    Ok(batch)
}

/// `offset` is the length of the current file so far. Returns the number of bytes written.
fn perform(writer: &mut TreeWriter, step: Step, offset: &mut u64) -> Result<u64> {
    match step {
        Step::Entry { depth, node } => {
            writer.add(depth, &node.name(), &kind_of(&node), attributes_of(&node))?;
            *offset = 0;
            if node.is_file() {
                let (file, path) = writer.file()?;
                file.set_len(node.meta.size).map_err(failed_to("write", path))?;
            }
        }
        Step::Link { depth, node, first } => writer.add_link(depth, &node.name(), &first)?,
        Step::Fetch(_) => unreachable!("batches are fetched before they are performed"),
        Step::Write(data) => {
            let (file, path) = writer.file()?;
            write_with_holes(file, *offset, &data, false).map_err(failed_to("write", path))?;
            *offset += data.len() as u64;
            return Ok(data.len() as u64);
        }
    }
    Ok(0)
}
