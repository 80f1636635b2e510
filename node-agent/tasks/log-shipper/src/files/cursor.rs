//! Reads one stream of one task across its rotated files.
//!
//! An unfinished line stays in its file and is read again, so the position is the whole state. The file at the position
//! is kept open: rotation may delete it before its end is read.

use super::checkpoint::Position;
use super::lines::{LINE_BYTES_MAX, first_line};
use super::log_dir::LogDir;
use crate::record::{Line, LineKind};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, Instant, SystemTime};

/// How much one read takes, so that one task does not hold up the others.
const READ_BYTES_MAX: usize = 4 * LINE_BYTES_MAX;
const READ_LINES_MAX: usize = 512;
/// Rotation fills each file, so a read spans more only if somebody else has made them.
const OPEN_FILES_MAX: usize = 4;
/// How long an unfinished line waits for its end.
pub(super) const UNFINISHED_LINE_WAIT: Duration = Duration::from_secs(2);

pub(super) struct Cursor {
    /// The files' names without their number.
    pub name: String,
    pub position: Position,
    /// The size at which files are rotated.
    file_bytes: u64,
    /// Consecutive files, beginning with the one at the position.
    open: VecDeque<File>,
    /// The sizes of the files from the position on, as of the last listing.
    sizes: BTreeMap<u64, u64>,
    /// Deleted output that is still to be reported.
    lost_bytes: u64,
    /// Whether reading may yield something.
    has_news: bool,
    /// Since when the output has ended within a line.
    unfinished_since: Option<Instant>,
}

/// Output from the position on.
#[derive(Default)]
struct Window {
    bytes: Vec<u8>,
    /// For each open file, where its part of `bytes` ends and when it was last written.
    parts: Vec<(usize, SystemTime)>,
    /// Whether it reaches the end of the last of these files.
    is_at_end: bool,
}

impl Cursor {
    pub fn new(name: String, file_bytes: u64, position: Position) -> Self {
        let (open, sizes) = Default::default();
        Self { name, position, file_bytes, open, sizes, lost_bytes: 0, has_news: false, unfinished_since: None }
    }

    /// Takes the numbers of the stream's files. A file that has a successor here is complete when it is read later.
    pub fn refresh(&mut self, dir: &LogDir, numbers: &BTreeSet<u64>) {
        self.restart_if_replaced(dir, numbers);
        let size = |number: &u64| Some((*number, dir.info(&self.name, *number)?.bytes));
        let sizes: BTreeMap<_, _> = numbers.range(self.position.file..).filter_map(size).collect_map();
        // Rotation leaves a later file, by whose number the gap shows. Garbage collection leaves none.
        let unopened = self.position.file + self.open.len() as u64;
        if sizes.is_empty() && self.sizes.range(unopened..).next().is_some() {
            let offset = if self.open.is_empty() { self.position.offset } else { 0 };
            self.lost_bytes += self.bytes_from(unopened).saturating_sub(offset);
        }
        self.has_news |= sizes != self.sizes || sizes.is_empty() && !self.open.is_empty();
        self.sizes = sizes;
    }

    pub fn backlog_bytes(&self) -> u64 {
        let offset = self.sizes.get(&self.position.file).map_or(0, |size| self.position.offset.min(*size));
        self.bytes_from(self.position.file) - offset
    }

    /// When reading will yield something although nothing more was written.
    pub fn due_at(&self, now: Instant, has_ended: bool) -> Option<Instant> {
        let wait = if has_ended { Duration::ZERO } else { UNFINISHED_LINE_WAIT };
        if self.has_news || self.lost_bytes > 0 { Some(now) } else { self.unfinished_since.map(|since| since + wait) }
    }

    /// Returns the next lines, and moves past them.
    pub fn read(&mut self, dir: &LogDir, now: Instant, has_ended: bool) -> io::Result<Vec<Line>> {
        self.open_first(dir)?;
        let window = self.window(dir)?;
        let last = self.position.file + window.parts.len().saturating_sub(1) as u64;
        let is_before_gap = window.is_at_end && self.sizes.range(last + 1..).next().is_some();
        let has_waited = self.unfinished_since.is_some_and(|since| now >= since + UNFINISHED_LINE_WAIT);
        let rest = if has_ended || is_before_gap { LineKind::Complete } else { LineKind::Partial };
        let rest = Some(rest).filter(|rest| window.is_at_end && (*rest == LineKind::Complete || has_waited));

        let mut lines = Vec::new();
        if self.lost_bytes > 0 {
            lines.push(Line::gap(self.stamp(window.time_at(0)), std::mem::take(&mut self.lost_bytes)));
        }
        let mut consumed = 0;
        while lines.len() < READ_LINES_MAX {
            // Only a line that begins the window can be the one that has waited.
            let rest = rest.filter(|kind| *kind == LineKind::Complete || consumed == 0);
            let Some((text, kind, bytes)) = first_line(&window.bytes[consumed..], rest) else { break };
            consumed += bytes;
            lines.push(Line { time: self.stamp(window.time_at(consumed)), text, kind });
        }

        self.advance(&window, consumed);
        let is_drained = consumed == window.bytes.len();
        if is_before_gap && is_drained {
            self.open.clear();
            (self.position.file, self.position.offset) = (last + 1, 0);
        }
        self.has_news = !window.is_at_end || is_before_gap || lines.len() == READ_LINES_MAX;
        let since = self.unfinished_since.filter(|_| consumed == 0 && !has_waited).unwrap_or(now);
        self.unfinished_since = (!is_drained).then_some(since);
        Ok(lines)
    }

    fn bytes_from(&self, file: u64) -> u64 {
        self.sizes.range(file..).fold(0, |sum, (_, size)| sum.saturating_add(*size))
    }

    /// If somebody deletes the files, the task's next run begins again with a lower number, or the same.
    fn restart_if_replaced(&mut self, dir: &LogDir, numbers: &BTreeSet<u64>) {
        let is_gone = match self.open.front().map(File::metadata) {
            Some(file) => file.is_ok_and(|file| file.nlink() == 0 && file.len() <= self.position.offset),
            None => !numbers.contains(&self.position.file),
        };
        if !is_gone || numbers.last().is_none_or(|last| *last > self.position.file) {
            return;
        }
        let read_until = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.position.time_ns);
        let is_new = |number: &&u64| dir.info(&self.name, **number).is_some_and(|file| file.modified > read_until);
        if let Some(first) = numbers.iter().find(is_new) {
            self.open.clear();
            (self.position.file, self.position.offset, self.has_news) = (*first, 0, true);
        }
    }

    /// Opens the file at the position or, if rotation has deleted that, the oldest one.
    fn open_first(&mut self, dir: &LogDir) -> io::Result<()> {
        while self.open.is_empty() {
            let Some((&number, _)) = self.sizes.range(self.position.file..).next() else { break };
            let Some(file) = dir.open_file(&self.name, number)? else {
                self.sizes.remove(&number);
                continue;
            };
            if number > self.position.file {
                let skipped = (number - self.position.file).saturating_mul(self.file_bytes);
                self.lost_bytes = self.lost_bytes.saturating_add(skipped.saturating_sub(self.position.offset));
                (self.position.file, self.position.offset) = (number, 0);
            }
            self.open.push_back(file);
        }
        Ok(())
    }

    fn window(&mut self, dir: &LogDir) -> io::Result<Window> {
        let mut window = Window::default();
        for index in 0..OPEN_FILES_MAX {
            let number = self.position.file + index as u64;
            if index == self.open.len() && self.sizes.contains_key(&number) {
                self.open.extend(dir.open_file(&self.name, number)?);
            }
            let Some(file) = self.open.get(index) else { break };
            let metadata = file.metadata()?;
            if index == 0 && metadata.len() < self.position.offset {
                // It was truncated, and the supervisor has begun at its start again.
                self.position.offset = 0;
            }
            let offset = if index == 0 { self.position.offset } else { 0 };
            let start = window.bytes.len();
            let available = metadata.len() - offset;
            let room = READ_BYTES_MAX - start;
            window.bytes.resize(start + available.min(room as u64) as usize, 0);
            let count = file.read_at(&mut window.bytes[start..], offset)?;
            window.bytes.truncate(start + count);
            window.parts.push((window.bytes.len(), metadata.modified()?));
            if (count as u64) < available {
                return Ok(window);
            }
        }
        Ok(Window { is_at_end: true, ..window })
    }

    /// Moves the position by `consumed` bytes of the window, and closes the files before it.
    fn advance(&mut self, window: &Window, consumed: usize) {
        let earlier_parts = &window.parts[..window.parts.len().saturating_sub(1)];
        let passed = earlier_parts.iter().take_while(|(end, _)| *end <= consumed).count();
        self.open.drain(..passed);
        self.position.file += passed as u64;
        self.position.offset = match passed.checked_sub(1) {
            Some(last) => (consumed - window.parts[last].0) as u64,
            None => self.position.offset + consumed as u64,
        };
    }

    /// The time of the next line. Times increase within a stream, because stores sort by them.
    fn stamp(&mut self, written: SystemTime) -> SystemTime {
        let now = SystemTime::now();
        let nanos =
            |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
        // Unless the clock was set back.
        let previous = Some(self.position.time_ns).filter(|previous| *previous < nanos(now)).unwrap_or(0);
        self.position.time_ns = nanos(written.min(now)).max(previous + 1);
        SystemTime::UNIX_EPOCH + Duration::from_nanos(self.position.time_ns)
    }
}

impl Window {
    /// When the file was last written in which the first `end` bytes end.
    fn time_at(&self, end: usize) -> SystemTime {
        self.parts.iter().find(|(part_end, _)| end <= *part_end).map_or_else(SystemTime::now, |(_, time)| *time)
    }
}
