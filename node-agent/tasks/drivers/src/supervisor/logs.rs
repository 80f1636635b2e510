//! Writes a task's output to files `<task>.stdout.0`, `.1`, … with Nomad's names. When a file is full,
//! the next number follows, and the lowest ones are deleted.

use crate::supervisor::log_forward::LineSplitter;
use crate::task::spec::LogLimits;
use daemon::complain;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::O_NOFOLLOW;
use std::fs::{self, File, OpenOptions};
use std::io::{self, PipeReader, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

/// Capacity of the pipe, which buffers output while the disk is slow, and the most that one read takes.
const PIPE_BYTES: usize = 256 << 10;
/// The read buffer grows only once a task has filled this much. Most tasks write a line at a time.
const FIRST_BUFFER_BYTES: usize = 4 << 10;
/// A file ends with the first line that ends this close to its limit, so that shorter lines are never split.
const LINE_BYTES_MAX: u64 = 64 << 10;

pub struct Rotator {
    dir: PathBuf,
    /// `<task>.stdout`
    name: String,
    limits: LogLimits,
    index: u64,
    file: File,
    is_within_line: bool,
}

impl Rotator {
    /// Continues with the newest existing file.
    pub fn open(dir: &Path, name: &str, limits: LogLimits) -> io::Result<Self> {
        let index = indices(dir, name)?.into_iter().max().unwrap_or(0);
        let file = open(dir, name, index)?;
        Ok(Self { dir: dir.to_owned(), name: name.to_owned(), limits, index, file, is_within_line: false })
    }

    /// Writes data. Files end between lines, as shippers expect, unless a line would take a file beyond its limit.
    pub fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        let limit = self.limits.file_bytes_max;
        let nearly_full = limit - LINE_BYTES_MAX.min(limit / 16);
        while !data.is_empty() {
            // The file may have been truncated externally.
            let mut end = self.file.metadata()?.len();
            if end >= limit || (end >= nearly_full && !self.is_within_line) {
                self.rotate()?;
                end = self.file.metadata()?.len();
            }

            let fitting = &data[..data.len().min(limit.saturating_sub(end).max(1) as usize)];
            let skipped = fitting.len().min(nearly_full.saturating_sub(end + 1) as usize);
            let line_end = fitting[skipped..].iter().position(|byte| *byte == b'\n');
            let (now, later) = data.split_at(line_end.map_or(fitting.len(), |at| skipped + at + 1));
            self.file.write_all_at(now, end)?;
            self.is_within_line = !now.ends_with(b"\n");
            data = later;
        }
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let next = self.index + 1;
        self.file = open(&self.dir, &self.name, next)?;
        self.index = next;
        let keep = u64::from(self.limits.files_max.max(1));
        for old in indices(&self.dir, &self.name)?.into_iter().filter(|index| index + keep <= next) {
            fs::remove_file(self.dir.join(format!("{}.{old}", self.name)))?;
        }
        Ok(())
    }
}

/// Copies from the pipe to the files, and to `forward`, until all writers have closed it. If the disk is full, output is
/// lost, but the task is not blocked.
///
/// Uses read and write: `splice` moves single pages to a file and takes 50 % longer.
pub fn spawn_copier(
    mut from: PipeReader,
    mut files: Option<Rotator>,
    mut forward: Option<LineSplitter>,
) -> io::Result<JoinHandle<()>> {
    // Fails for users who already have many large pipes.
    let _ = fcntl(&from, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES as i32));
    std::thread::Builder::new().stack_size(128 << 10).spawn(move || {
        let mut buffer = vec![0; FIRST_BUFFER_BYTES];
        let mut is_dropping = false;
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            if count == buffer.len() {
                buffer.resize(PIPE_BYTES, 0);
            }
            if let Some(forward) = &mut forward {
                forward.write(&buffer[..count]);
            }
            let Some(to) = &mut files else { continue };
            let failed = to.write(&buffer[..count]).err();
            if let Some(error) = failed.as_ref().filter(|_| !is_dropping) {
                complain!("{}: failed to write task logs, dropping output: {error}; free some disk space", to.name);
            }
            is_dropping = failed.is_some();
        }
    })
}

fn open(dir: &Path, name: &str, index: u64) -> io::Result<File> {
    let path = dir.join(format!("{name}.{index}"));
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o644).custom_flags(O_NOFOLLOW).open(path)
}

fn indices(dir: &Path, name: &str) -> io::Result<Vec<u64>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let file = entry?.file_name();
        let rest = file.to_str().and_then(|file| file.strip_prefix(name)).and_then(|rest| rest.strip_prefix('.'));
        found.extend(rest.and_then(|index| index.parse::<u64>().ok()));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    const LIMITS: LogLimits = LogLimits { files_max: 2, file_bytes_max: 4 };

    fn contents(dir: &Path) -> Vec<(String, String)> {
        let mut all: Vec<_> = fs::read_dir(dir)
            .expect("lists")
            .map(|entry| entry.expect("entry"))
            .map(|entry| {
                (entry.file_name().into_string().expect("utf-8"), fs::read_to_string(entry.path()).expect("reads"))
            })
            .collect();
        all.sort();
        all
    }

    fn file(name: &str, text: &str) -> (String, String) {
        (name.to_owned(), text.to_owned())
    }

    #[test]
    fn full_files_rotate_and_the_oldest_are_deleted() {
        let dir = tempfile::tempdir().expect("dir");
        let mut log = Rotator::open(dir.path(), "t.stdout", LIMITS).expect("opens");
        log.write(b"abcdefghij").expect("writes");
        assert_eq!(contents(dir.path()), [file("t.stdout.1", "efgh"), file("t.stdout.2", "ij")]);
    }

    #[test]
    fn a_restart_goes_on_in_the_newest_file() {
        let dir = tempfile::tempdir().expect("dir");
        Rotator::open(dir.path(), "t.stdout", LIMITS).and_then(|mut log| log.write(b"abcde")).expect("writes");
        fs::write(dir.path().join("t.stdout.x"), "").expect("writes");
        Rotator::open(dir.path(), "t.stdout", LIMITS).and_then(|mut log| log.write(b"f")).expect("writes");
        let expect = [file("t.stdout.0", "abcd"), file("t.stdout.1", "ef"), file("t.stdout.x", "")];
        assert_eq!(contents(dir.path()), expect);
    }

    #[test]
    fn truncated_file_is_written_from_its_start() {
        let dir = tempfile::tempdir().expect("dir");
        let mut log = Rotator::open(dir.path(), "t.stdout", LIMITS).expect("opens");
        log.write(b"abc").expect("writes");
        fs::write(dir.path().join("t.stdout.0"), "").expect("writes");
        log.write(b"d").expect("writes");
        assert_eq!(contents(dir.path()), [file("t.stdout.0", "d")]);
    }

    #[test]
    fn a_pipe_ends_in_files() {
        let dir = tempfile::tempdir().expect("dir");
        let log = Rotator::open(dir.path(), "t.stdout", LIMITS).expect("opens");
        let (reader, mut writer) = io::pipe().expect("a pipe");
        let pump = spawn_copier(reader, Some(log), None).expect("a thread");
        writer.write_all(b"abcdef").expect("writes");
        drop(writer);
        pump.join().expect("ends");
        assert_eq!(contents(dir.path()), [file("t.stdout.0", "abcd"), file("t.stdout.1", "ef")]);
    }

    #[test]
    fn a_planted_link_is_not_followed() {
        let dir = tempfile::tempdir().expect("dir");
        std::os::unix::fs::symlink("/dev/null", dir.path().join("t.stdout.0")).expect("links");
        assert!(Rotator::open(dir.path(), "t.stdout", LIMITS).is_err());
    }

    #[test]
    fn files_end_between_lines_however_the_output_arrives() {
        let text: String = (0..200).map(|number| format!("line {number}\n")).collect();
        for chunk_bytes in [1, 7, 100, 10_000] {
            let dir = tempfile::tempdir().unwrap();
            let mut log = Rotator::open(dir.path(), "t", LogLimits { files_max: 9, file_bytes_max: 320 }).unwrap();
            text.as_bytes().chunks(chunk_bytes).for_each(|chunk| log.write(chunk).unwrap());
            let files: Vec<String> = contents(dir.path()).into_iter().map(|(_, text)| text).collect();
            assert!(files.iter().all(|file| file.ends_with('\n') && file.len() <= 320), "{files:?}");
            assert_eq!(files.concat(), text);
        }
    }
}
