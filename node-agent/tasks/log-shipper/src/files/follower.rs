//! All streams of one allocation, and their checkpoint.

use super::checkpoint::{Checkpoint, Position};
use super::cursor::Cursor;
use super::log_dir::LogDir;
use crate::record::{AllocLogs, Chunk, Stream};
use ordered::CollectMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

pub(super) struct Follower {
    alloc: Arc<AllocLogs>,
    alloc_dir: PathBuf,
    /// `None` until the first task's directories exist.
    pub dir: Option<LogDir>,
    /// Each with its task's name.
    cursors: Vec<(String, Stream, Cursor)>,
    pub has_ended: bool,
    /// Whether the checkpoint is missing, or behind the cursors.
    is_unsaved: bool,
}

impl Follower {
    /// Continues at the sink's checkpoint. Without one, it begins with the oldest output that exists.
    pub fn new(alloc: AllocLogs, allocs_dir: &Path, sink: &str) -> Self {
        let alloc_dir = allocs_dir.join(&alloc.id);
        let saved = Checkpoint::load(&alloc_dir, sink).map(|checkpoint| checkpoint.positions);
        let is_unsaved = saved.is_none();
        let positions = saved.unwrap_or_else(|| {
            let files = LogDir::open(&alloc_dir).and_then(|dir| dir.list()).unwrap_or_default().into_iter();
            let oldest =
                |file: Option<&u64>| Position { file: file.copied().unwrap_or_default(), ..Position::default() };
            files.map(|(name, numbers)| (name, oldest(numbers.first()))).collect_map()
        });
        let streams = alloc.tasks.iter().flat_map(|task| [(task, Stream::Stdout), (task, Stream::Stderr)]);
        let cursors = streams.map(|(task, stream)| {
            let name = format!("{}.{}", task.name, stream.as_str());
            let position = positions.get(&name).copied().filter(|position| position.file <= u32::MAX.into());
            (task.name.clone(), stream, Cursor::new(name, task.file_bytes, position.unwrap_or_default()))
        });
        let cursors = cursors.collect();
        Self { alloc: Arc::new(alloc), alloc_dir, dir: None, cursors, has_ended: false, is_unsaved }
    }

    /// Returns whether the log directory exists by now.
    pub fn open(&mut self) -> bool {
        self.dir = self.dir.take().or_else(|| LogDir::open(&self.alloc_dir).ok());
        self.dir.is_some()
    }

    /// Looks at which files exist, and how large they are.
    pub fn refresh(&mut self) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let mut files = dir.list()?;
        for (_, _, cursor) in &mut self.cursors {
            cursor.refresh(dir, &files.remove(&cursor.name).unwrap_or_default());
        }
        Ok(())
    }

    /// Reads once from each stream that is due.
    pub fn read(&mut self, now: Instant, chunks: &mut Vec<Chunk>) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        for (task, stream, cursor) in &mut self.cursors {
            if cursor.due_at(now, self.has_ended).is_none_or(|at| at > now) {
                continue;
            }
            let lines = cursor.read(dir, now, self.has_ended)?;
            if !lines.is_empty() {
                self.is_unsaved = true;
                chunks.push(Chunk { alloc: Arc::clone(&self.alloc), task: task.clone(), stream: *stream, lines });
            }
        }
        Ok(())
    }

    /// When there is something to read; `None` if that takes more output.
    pub fn due_at(&self, now: Instant) -> Option<Instant> {
        self.cursors.iter().filter_map(|(_, _, cursor)| cursor.due_at(now, self.has_ended)).min()
    }

    pub fn backlog_bytes(&self) -> u64 {
        self.cursors.iter().fold(0, |sum, (_, _, cursor)| sum.saturating_add(cursor.backlog_bytes()))
    }

    pub fn save(&mut self, sink: &str) -> io::Result<()> {
        if self.dir.is_none() || !std::mem::take(&mut self.is_unsaved) {
            return Ok(());
        }
        let positions = self.cursors.iter().map(|(_, _, cursor)| (cursor.name.clone(), cursor.position)).collect_map();
        match (Checkpoint { alloc: AllocLogs::clone(&self.alloc), positions }).save(&self.alloc_dir, sink) {
            // The allocation was garbage collected.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            saved => saved,
        }
    }
}
