//! A daemon's log. The daemon appends it to a file, because it outlives the agent and has to keep a panic's message. The
//! agent follows that file, and logs each line once as its own.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use tracing::Level;

const LOG: &str = "log";
/// How many bytes of the log agents have passed on.
const POSITION: &str = "log.position";
/// A longer log is emptied once all of it has been passed on.
const LOG_BYTES_MAX: u64 = 1 << 20;
/// The most that is passed on in one call.
const READ_BYTES_MAX: u64 = 64 << 10;
/// How much of a log's end describes a crash.
const TAIL_BYTES: u64 = 8 << 10;
const TAIL_LINES: usize = 4;
const TAIL_LINE_CHARS_MAX: usize = 300;

/// Makes this process log to its standard error.
pub(crate) fn init() {
    // Reporting a failed write would panic, and a daemon must survive a full disk.
    let subscriber = tracing_subscriber::fmt().with_writer(io::stderr).log_internal_errors(false);
    let _ = tracing::subscriber::set_global_default(subscriber.with_ansi(false).with_target(false).finish());
}

pub(crate) fn path(directory: &Path) -> PathBuf {
    directory.join(LOG)
}

/// Opens the log for a new process. It keeps what earlier ones have written.
pub(crate) fn open(directory: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path(directory))
}

/// The message of the last line after this many bytes.
pub(crate) fn last_message(directory: &Path, after: u64) -> Option<String> {
    let text = read_from(directory, after).ok()?;
    String::from_utf8_lossy(&text).lines().last().map(|line| Line::parse(line).message.to_owned())
}

/// The last few lines after this many bytes, or of the whole log if it has been emptied since.
pub(crate) fn last_lines(directory: &Path, after: u64) -> Vec<String> {
    let length = fs::metadata(path(directory)).map_or(0, |file| file.len());
    let start = length.saturating_sub(TAIL_BYTES).max(if after <= length { after } else { 0 });
    let text = String::from_utf8_lossy(&read_from(directory, start).unwrap_or_default()).into_owned();
    let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty() && !line.contains("RUST_BACKTRACE")).collect();
    let last = lines[lines.len().saturating_sub(TAIL_LINES)..].iter();
    last.map(|line| usertext::shorten(line, TAIL_LINE_CHARS_MAX).into_owned()).collect()
}

fn read_from(directory: &Path, position: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path(directory))?;
    file.seek(SeekFrom::Start(position))?;
    let mut text = Vec::new();
    file.take(READ_BYTES_MAX).read_to_end(&mut text)?;
    Ok(text)
}

/// Passes one daemon's log on to the log of this process.
pub struct LogFollower {
    /// What the log calls the daemon.
    name: &'static str,
    directory: PathBuf,
    position: u64,
}

#[derive(Debug, PartialEq, Eq)]
struct Line<'a> {
    /// Missing in what the runtime has written, such as a panic's message.
    time: Option<&'a str>,
    level: Level,
    message: &'a str,
}

impl LogFollower {
    /// Continues where an earlier agent has stopped.
    pub fn new(name: &'static str, directory: PathBuf) -> Self {
        let position = fs::read_to_string(directory.join(POSITION)).ok().and_then(|text| text.parse().ok());
        Self { name, directory, position: position.unwrap_or(0) }
    }

    /// Logs the lines that have been added.
    pub fn forward(&mut self) {
        let daemon = self.name;
        let outcome = self.read(|Line { time, level, message }| match level {
            Level::ERROR => tracing::error!(target: "daemon", daemon, time, "{message}"),
            Level::WARN => tracing::warn!(target: "daemon", daemon, time, "{message}"),
            _ => tracing::info!(target: "daemon", daemon, time, "{message}"),
        });
        if let Err(error) = outcome {
            tracing::debug!(daemon, %error, "failed to follow the daemon's log");
        }
    }

    fn read(&mut self, mut visit: impl FnMut(Line<'_>)) -> io::Result<()> {
        // A daemon that has never run has no log.
        let Ok(length) = fs::metadata(path(&self.directory)).map(|file| file.len()) else { return Ok(()) };
        if length == self.position {
            return Ok(());
        }
        if length < self.position {
            self.position = 0;
        }

        // Leave a line that is still being written, unless it fills the whole buffer.
        let text = read_from(&self.directory, self.position)?;
        let whole = match text.iter().rposition(|byte| *byte == b'\n') {
            Some(last) => last + 1,
            None if text.len() as u64 == READ_BYTES_MAX => text.len(),
            None => 0,
        };
        for line in String::from_utf8_lossy(&text[..whole]).lines().filter(|line| !line.is_empty()) {
            visit(Line::parse(line));
        }
        self.position += whole as u64;

        if self.position > LOG_BYTES_MAX {
            let file = open(&self.directory)?;
            if file.metadata()?.len() == self.position {
                file.set_len(0)?;
                self.position = 0;
            }
        }
        fs::write(self.directory.join(POSITION), self.position.to_string())
    }
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Self {
        let logged = line.split_once("Z ").and_then(|(time, rest)| {
            let (level, message) = rest.trim_start().split_once(' ')?;
            Some(Self { time: Some(&line[..=time.len()]), level: level.parse().ok()?, message })
        });
        logged.unwrap_or(Self { time: None, level: Level::ERROR, message: line })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn read(follower: &mut LogFollower) -> Vec<(Level, String)> {
        let mut lines = Vec::new();
        follower.read(|line| lines.push((line.level, line.message.to_owned()))).unwrap();
        lines
    }

    #[test]
    fn each_line_is_passed_on_once_across_restarts_of_the_daemon_and_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        let follow = || LogFollower::new("ingress", dir.path().to_owned());
        let write = |text: &str| open(dir.path()).unwrap().write_all(text.as_bytes()).unwrap();
        let mut follower = follow();
        assert_eq!(read(&mut follower), []);
        write("2026-01-02T03:04:05.678901Z  WARN failed to connect\nthread 'main' pani");
        assert_eq!(read(&mut follower), [(Level::WARN, "failed to connect".to_owned())]);
        write("cked\n");
        assert_eq!(read(&mut follow()), [(Level::ERROR, "thread 'main' panicked".to_owned())]);
        assert_eq!(read(&mut follow()), []);
    }

    #[test]
    fn a_long_log_is_emptied_after_it_was_passed_on() {
        let dir = tempfile::tempdir().unwrap();
        let mut follower = LogFollower::new("ingress", dir.path().to_owned());
        fs::write(path(dir.path()), "a line\n".repeat(200_000)).unwrap();
        let passed: usize = std::iter::repeat_with(|| read(&mut follower).len()).take_while(|count| *count > 0).sum();
        assert_eq!((passed, fs::metadata(path(dir.path())).unwrap().len()), (200_000, 0));
    }
}
