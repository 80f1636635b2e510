//! Reads files that may grow meanwhile: a task's output across its rotated files, and plain files.
//!
//! Only one chunk is in memory at a time, so a slow reader costs no memory.

use axum::body::{Body, Bytes};
use futures::stream;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CHUNK_BYTES: usize = 32 * 1024;
/// How often a followed file is checked for new output.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);
/// Load balancers close connections that carry nothing for a minute or two.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Where reading begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// This many bytes after the first one that still exists.
    Start(u64),
    /// This many bytes before the end.
    End(u64),
    /// This many lines before the end.
    Lines(u64),
    /// At the start of the newest file.
    NewestFile,
}

/// How much to read, and whether to wait for more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    pub bytes_max: u64,
    pub follow: bool,
}

/// The result of one read, with its position. The default value is a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    pub data: Vec<u8>,
    /// Name of the file that the data is from.
    pub file: String,
    /// Position of the data's end in that file.
    pub offset: u64,
    /// Nomad's term for what happened to the file, for example that it was deleted.
    pub event: Option<&'static str>,
}

pub trait Source: Send + 'static {
    /// Reads at most `bytes_max` bytes; returns none if there are no more for now.
    fn read(&mut self, bytes_max: usize) -> io::Result<Chunk>;

    /// Whether more data may ever be added.
    fn may_grow(&self) -> bool;
}

/// Streams the source as a response body, as fast as it is read. `held` is dropped with the stream. An
/// error aborts the connection, so that the client does not mistake a part for the whole.
pub fn body(
    source: impl Source,
    extent: Extent,
    write: impl Fn(Chunk) -> Bytes + Send + 'static,
    held: impl Send + 'static,
) -> Body {
    let reader = Reader { source: Some(source), left: extent.bytes_max, follow: extent.follow, write, _held: held };
    Body::from_stream(stream::unfold(reader, |mut reader| async move {
        let next = reader.next().await?;
        Some((next, reader))
    }))
}

struct Reader<S, W, H> {
    /// `None` after an error.
    source: Option<S>,
    left: u64,
    follow: bool,
    write: W,
    _held: H,
}

impl<S: Source, W: Fn(Chunk) -> Bytes, H> Reader<S, W, H> {
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        let heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        while self.left > 0 {
            let chunk = match self.read().await? {
                Ok(chunk) => chunk,
                Err(error) => return Some(Err(error)),
            };
            if !chunk.data.is_empty() || chunk.event.is_some() {
                self.left -= chunk.data.len() as u64;
                return Some(Ok((self.write)(chunk)));
            }
            if !self.follow || !self.source.as_ref()?.may_grow() {
                return None;
            }
            if Instant::now() >= heartbeat_at {
                return Some(Ok((self.write)(Chunk::default())));
            }
            sleep(FOLLOW_INTERVAL).await;
        }
        None
    }

    async fn read(&mut self) -> Option<io::Result<Chunk>> {
        let mut source = self.source.take()?;
        let bytes_max = usize::try_from(self.left).unwrap_or(usize::MAX).min(CHUNK_BYTES);
        let read = tokio::task::spawn_blocking(move || {
            let chunk = source.read(bytes_max);
            (source, chunk)
        });
        Some(match read.await {
            Ok((source, Ok(chunk))) => {
                self.source = Some(source);
                Ok(chunk)
            }
            Ok((_, Err(error))) => Err(error),
            Err(error) => Err(io::Error::other(error)),
        })
    }
}

/// A single file that is already open.
#[derive(Debug)]
pub struct PlainFile {
    file: File,
    name: String,
    offset: u64,
    removed: bool,
}

impl PlainFile {
    pub fn open(mut file: File, name: &str, origin: Origin) -> io::Result<Self> {
        let length = file.metadata()?.len();
        let offset = match origin {
            // An offset beyond the end yields nothing; it must not wrap around to the beginning.
            Origin::Start(offset) => offset.min(length),
            Origin::End(back) => length.saturating_sub(back),
            Origin::NewestFile => 0,
            Origin::Lines(mut lines) => line_start(&file, length, true, &mut lines)?.unwrap_or(0),
        };
        file.seek(SeekFrom::Start(offset))?;
        Ok(Self { file, name: name.to_owned(), offset, removed: false })
    }

    fn event_chunk(&mut self, event: &'static str) -> Chunk {
        Chunk { file: self.name.clone(), offset: self.offset, event: Some(event), ..Chunk::default() }
    }
}

impl Source for PlainFile {
    fn read(&mut self, bytes_max: usize) -> io::Result<Chunk> {
        let mut data = vec![0; bytes_max];
        let count = self.file.read(&mut data)?;
        data.truncate(count);
        self.offset += count as u64;
        if count > 0 {
            return Ok(Chunk { data, file: self.name.clone(), offset: self.offset, event: None });
        }
        let found = self.file.metadata()?;
        if found.len() < self.offset {
            self.offset = self.file.seek(SeekFrom::Start(0))?;
            return Ok(self.event_chunk("file truncated"));
        }
        if found.nlink() == 0 && !self.removed {
            self.removed = true;
            return Ok(self.event_chunk("file deleted"));
        }
        Ok(Chunk::default())
    }

    fn may_grow(&self) -> bool {
        !self.removed
    }
}

/// A position in a task's output, which consists of the files `<task>.<stream>.<number>` in ascending
/// order.
#[derive(Debug)]
pub struct TaskLog {
    dir: PathBuf,
    /// `<task>.<stream>.`
    prefix: String,
    file: Option<(u64, File)>,
    offset: u64,
}

impl TaskLog {
    /// Opens a task's output; `stream` is `stdout` or `stderr`. With `follow`, it need not exist yet.
    pub fn open(dir: &Path, task: &str, stream: &str, origin: Origin, follow: bool) -> io::Result<Self> {
        if task.contains(['/', '\0']) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid task name: must not contain `/`"));
        }
        let mut log = Self { dir: dir.to_owned(), prefix: format!("{task}.{stream}."), file: None, offset: 0 };
        let numbers = log.numbers()?;
        if numbers.is_empty() && !follow {
            return Err(io::Error::new(io::ErrorKind::NotFound, "no log files found for this task and stream"));
        }
        let offset = match origin {
            Origin::Start(offset) => offset,
            Origin::End(back) => log.length(&numbers)?.saturating_sub(back),
            Origin::NewestFile => log.length(&numbers[..numbers.len().saturating_sub(1)])?,
            Origin::Lines(lines) => log.last_lines(&numbers, lines)?,
        };
        log.seek(&numbers, offset)?;
        Ok(log)
    }

    /// Continues at an offset in the file with this number, or with the next file if that one is gone.
    pub fn resume(&mut self, number: u64, offset: u64) -> io::Result<()> {
        let numbers: Vec<u64> = self.numbers()?.into_iter().filter(|found| *found >= number).collect();
        self.seek(&numbers, if numbers.first() == Some(&number) { offset } else { 0 })
    }

    fn length(&self, numbers: &[u64]) -> io::Result<u64> {
        let mut length = 0;
        for number in numbers {
            length += match self.open_file(*number)? {
                Some(file) => file.metadata()?.len(),
                None => 0,
            };
        }
        Ok(length)
    }

    /// Where the last `lines` lines begin, as an offset from the first byte that still exists.
    fn last_lines(&self, numbers: &[u64], mut lines: u64) -> io::Result<u64> {
        let mut is_last = true;
        for (at, number) in numbers.iter().enumerate().rev() {
            let Some(file) = self.open_file(*number)? else { continue };
            let length = file.metadata()?.len();
            if let Some(start) = line_start(&file, length, is_last, &mut lines)? {
                return Ok(self.length(&numbers[..at])? + start);
            }
            is_last &= length == 0;
        }
        Ok(0)
    }

    fn seek(&mut self, numbers: &[u64], mut offset: u64) -> io::Result<()> {
        for number in numbers {
            let Some(mut file) = self.open_file(*number)? else { continue };
            let length = file.metadata()?.len();
            let is_last = numbers.last() == Some(number);
            if offset < length || is_last {
                self.offset = file.seek(SeekFrom::Start(offset.min(length)))?;
                self.file = Some((*number, file));
                return Ok(());
            }
            offset -= length;
        }
        Ok(())
    }

    fn next_number(&self) -> io::Result<Option<u64>> {
        let here = self.file.as_ref().map(|(number, _)| *number);
        Ok(self.numbers()?.into_iter().find(|number| here.is_none_or(|here| *number > here)))
    }

    /// Numbers of the existing files in ascending order; none if the directory does not exist.
    fn numbers(&self) -> io::Result<Vec<u64>> {
        let entries = match fs::read_dir(&self.dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let number = |name: &str| name.strip_prefix(&self.prefix)?.parse().ok();
        let mut numbers: Vec<u64> =
            entries.flatten().filter_map(|entry| number(&entry.file_name().to_string_lossy())).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Opens a file; `None` if rotation has removed it. Links and pipes are refused, because a supervisor
    /// does not create them.
    fn open_file(&self, number: u64) -> io::Result<Option<File>> {
        let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
        let path = self.dir.join(format!("{}{number}", self.prefix));
        match OpenOptions::new().read(true).custom_flags(flags).open(path) {
            Ok(file) if file.metadata()?.is_file() => Ok(Some(file)),
            Ok(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "the log is not a regular file")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Source for TaskLog {
    fn read(&mut self, bytes_max: usize) -> io::Result<Chunk> {
        loop {
            // Determined before reading, so that data written to the old file before the new one appeared is not
            // missed.
            let next = self.next_number()?;
            let mut data = vec![0; bytes_max];
            if let Some((number, file)) = &mut self.file {
                let count = file.read(&mut data)?;
                data.truncate(count);
                self.offset += count as u64;
                if count > 0 {
                    return Ok(Chunk {
                        data,
                        file: format!("{}{number}", self.prefix),
                        offset: self.offset,
                        event: None,
                    });
                }
            }
            match next {
                Some(number) => (self.file, self.offset) = (self.open_file(number)?.map(|file| (number, file)), 0),
                None => return Ok(Chunk::default()),
            }
        }
    }

    /// Always, because the task may be started again.
    fn may_grow(&self) -> bool {
        true
    }
}

/// A source that stops growing once `has_ended` says so.
pub struct UntilEnd<S, F> {
    source: S,
    has_ended: F,
    /// As of before the last read, so that nothing written just before the end is missed.
    had_ended: bool,
}

impl<S, F> UntilEnd<S, F> {
    pub fn new(source: S, has_ended: F) -> Self {
        Self { source, has_ended, had_ended: false }
    }
}

impl<S: Source, F: Fn() -> bool + Send + 'static> Source for UntilEnd<S, F> {
    fn read(&mut self, bytes_max: usize) -> io::Result<Chunk> {
        self.had_ended = (self.has_ended)();
        self.source.read(bytes_max)
    }

    fn may_grow(&self) -> bool {
        !self.had_ended && self.source.may_grow()
    }
}

/// Searches backwards for the start of the last `lines` lines, and decreases `lines` by those found.
/// `None` if the file has fewer. With `is_last`, the final byte ends a line and does not begin one.
fn line_start(file: &File, length: u64, is_last: bool, lines: &mut u64) -> io::Result<Option<u64>> {
    if *lines == 0 {
        return Ok(Some(length));
    }
    let mut end = if is_last { length.saturating_sub(1) } else { length };
    let mut block = vec![0; CHUNK_BYTES];
    while end > 0 {
        let start = end.saturating_sub(block.len() as u64);
        let part = &mut block[..(end - start) as usize];
        file.read_exact_at(part, start)?;
        for (at, _) in part.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            *lines -= 1;
            if *lines == 0 {
                return Ok(Some(start + at as u64 + 1));
            }
        }
        end = start;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use std::io::Write;

    struct Harness {
        dir: tempfile::TempDir,
    }

    const ALL: Extent = Extent { bytes_max: u64::MAX, follow: false };

    impl Harness {
        fn new() -> Self {
            Self { dir: tempfile::tempdir().expect("a directory") }
        }

        fn write(&self, number: u64, text: &str) {
            let path = self.dir.path().join(format!("server.stdout.{number}"));
            let mut file = OpenOptions::new().append(true).create(true).open(path).expect("it opens");
            file.write_all(text.as_bytes()).expect("it is written");
        }

        fn open(&self, task: &str, origin: Origin, follow: bool) -> io::Result<TaskLog> {
            TaskLog::open(self.dir.path(), task, "stdout", origin, follow)
        }

        async fn read(&self, origin: Origin, bytes_max: u64) -> String {
            let log = self.open("server", origin, false).expect("it opens");
            let body = body(log, Extent { bytes_max, follow: false }, |chunk| chunk.data.into(), ());
            String::from_utf8(body.collect().await.expect("no error").to_bytes().to_vec()).expect("text")
        }
    }

    async fn next(body: &mut Body) -> String {
        let frame = body.frame().await.expect("a frame").expect("no error");
        String::from_utf8(frame.into_data().expect("data").to_vec()).expect("text")
    }

    #[tokio::test]
    async fn offsets_and_limits_span_rotated_files() {
        let harness = Harness::new();
        for (number, text) in [(3, "abc"), (4, "def"), (11, "ghi")] {
            harness.write(number, text);
        }
        fs::write(harness.dir.path().join("server.stdout.x"), "no").unwrap();
        fs::write(harness.dir.path().join("server.stderr.0"), "no").unwrap();
        for (origin, bytes_max, expect) in [
            (Origin::Start(0), u64::MAX, "abcdefghi"),
            (Origin::Start(2), 5, "cdefg"),
            (Origin::Start(9), u64::MAX, ""),
            (Origin::Start(1 << 60), u64::MAX, ""),
            (Origin::End(0), u64::MAX, ""),
            (Origin::End(4), u64::MAX, "fghi"),
            (Origin::End(1 << 60), 3, "abc"),
        ] {
            assert_eq!(harness.read(origin, bytes_max).await, expect, "{origin:?}");
        }
    }

    #[tokio::test]
    async fn last_lines_span_rotated_files() {
        let harness = Harness::new();
        for (number, text) in [(0, "one\ntwo\nth"), (1, "ree\n"), (2, "four\nfive\n"), (3, "")] {
            harness.write(number, text);
        }
        for (lines, expect) in [
            (0, ""),
            (1, "five\n"),
            (2, "four\nfive\n"),
            (3, "three\nfour\nfive\n"),
            (4, "two\nthree\nfour\nfive\n"),
            (9, "one\ntwo\nthree\nfour\nfive\n"),
        ] {
            assert_eq!(harness.read(Origin::Lines(lines), u64::MAX).await, expect, "{lines} lines");
        }
        harness.write(3, "no end");
        assert_eq!(harness.read(Origin::Lines(2), u64::MAX).await, "five\nno end");
        let long = format!("\n{}\n", "x".repeat(3 * CHUNK_BYTES));
        harness.write(4, &long);
        assert_eq!(harness.read(Origin::Lines(1), u64::MAX).await, long[1..]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_of_a_quiet_log_gets_heartbeats() {
        let harness = Harness::new();
        harness.write(0, "");
        let log = harness.open("server", Origin::Start(0), true).expect("it opens");
        let write = |chunk: Chunk| (chunk == Chunk::default()).to_string().into();
        let mut body = body(log, Extent { follow: true, ..ALL }, write, ());
        for _ in 0..2 {
            let frame = tokio::time::timeout(Duration::from_secs(30), body.frame()).await.expect("a heartbeat");
            assert_eq!(frame.unwrap().unwrap().into_data().unwrap(), "true");
        }
    }

    #[tokio::test]
    async fn a_follower_sees_growth_and_rotation() {
        let harness = Harness::new();
        harness.write(0, "one");
        let log = harness.open("server", Origin::Start(0), true).expect("it opens");
        let position = |chunk: Chunk| format!("{} {} {}\n", chunk.file, chunk.offset, chunk.data.len()).into();
        let mut body = body(log, Extent { follow: true, ..ALL }, position, ());
        assert_eq!(next(&mut body).await, "server.stdout.0 3 3\n");
        harness.write(0, "two");
        assert_eq!(next(&mut body).await, "server.stdout.0 6 3\n");
        harness.write(1, "three");
        assert_eq!(next(&mut body).await, "server.stdout.1 5 5\n");
        assert!(tokio::time::timeout(FOLLOW_INTERVAL * 2, body.frame()).await.is_err(), "there is no more for now");
    }

    #[tokio::test]
    async fn a_follower_resumes_where_it_was_and_ends_with_the_allocation() {
        let harness = Harness::new();
        harness.write(3, "abc");
        harness.write(4, "def");
        for (number, offset, expect) in [(3, 1, "bcdef"), (3, 3, "def"), (4, 2, "f"), (2, 1, "abcdef"), (9, 0, "")] {
            let mut log = harness.open("server", Origin::Lines(0), true).expect("it opens");
            log.resume(number, offset).expect("it seeks");
            let body = body(UntilEnd::new(log, || true), Extent { follow: true, ..ALL }, |chunk| chunk.data.into(), ());
            assert_eq!(body.collect().await.expect("no error").to_bytes(), expect);
        }
    }

    #[tokio::test]
    async fn a_plain_file_is_followed_through_truncation_to_its_end() {
        let harness = Harness::new();
        harness.write(0, "first");
        let path = harness.dir.path().join("server.stdout.0");
        let plain = PlainFile::open(File::open(&path).expect("it opens"), "x", Origin::End(2)).expect("it opens");
        let encode = |chunk: Chunk| [chunk.data, chunk.event.unwrap_or("").into()].concat().into();
        let mut body = body(plain, Extent { follow: true, ..ALL }, encode, ());
        assert_eq!(next(&mut body).await, "st");
        fs::write(&path, "new").expect("written");
        assert_eq!(next(&mut body).await, "file truncated");
        assert_eq!(next(&mut body).await, "new");
        fs::remove_file(&path).expect("removed");
        assert_eq!(next(&mut body).await, "file deleted");
        assert!(body.frame().await.is_none());
    }

    #[test]
    fn nothing_outside_the_logs_can_be_read() {
        let harness = Harness::new();
        std::os::unix::fs::symlink("/etc/passwd", harness.dir.path().join("link.stdout.0")).unwrap();
        for task in ["../../secrets/x", "/etc/passwd", "link", "nosuch"] {
            assert!(harness.open(task, Origin::Start(0), false).is_err(), "{task}");
        }
    }
}
