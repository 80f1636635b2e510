//! The file of `log_file`, rotated by size and age as Nomad does it: the current file keeps its name, and older ones
//! get a timestamp.

use anyhow::{Context, Result};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// A handle that can be shared. Each call of `write` should be one line, so that rotation does not split it.
#[derive(Clone)]
pub struct LogFile(Arc<parking_lot::Mutex<Current>>);

struct Current {
    settings: config::LogFile,
    file: File,
    bytes: u64,
    opened_at: Instant,
}

impl LogFile {
    pub fn open(settings: &config::LogFile) -> Result<Self> {
        let opened = Current::open(settings.clone());
        let current = opened.with_context(|| format!("log_file: failed to open {}", settings.path.display()))?;
        Ok(Self(Arc::new(parking_lot::Mutex::new(current))))
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut current = self.0.lock();
        // After a failed rotation, the line goes to the old file.
        let rotated = if current.is_due() { current.rotate() } else { Ok(()) };
        current.file.write_all(line)?;
        current.bytes += line.len() as u64;
        rotated.map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Current {
    fn open(settings: config::LogFile) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).mode(0o640).open(&settings.path)?;
        Ok(Self { bytes: file.metadata()?.len(), file, settings, opened_at: Instant::now() })
    }

    /// A device or a pipe, such as `/dev/stdout`, is never rotated.
    fn is_due(&self) -> bool {
        let is_full = self.settings.rotate_bytes.is_some_and(|limit| self.bytes >= limit);
        let is_regular = || self.settings.path.symlink_metadata().map_or(true, |found| found.is_file());
        (is_full || self.opened_at.elapsed() >= self.settings.rotate_after) && is_regular()
    }

    fn rotate(&mut self) -> io::Result<()> {
        // A failure is retried when the next rotation is due, not at every line.
        (self.bytes, self.opened_at) = (0, Instant::now());
        let (prefix, suffix) = self.rotated_name();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        match std::fs::rename(&self.settings.path, self.settings.path.with_file_name(format!("{prefix}{now}{suffix}")))
        {
            // Another program, such as logrotate, has moved it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
        *self = Self::open(self.settings.clone())?;
        let Some(kept) = self.settings.rotated_max else { return Ok(()) };
        self.rotated_files()?.into_iter().rev().skip(kept).try_for_each(std::fs::remove_file)
    }

    /// What comes before and after the timestamp in the name of a rotated file.
    fn rotated_name(&self) -> (String, String) {
        let path = &self.settings.path;
        let extension = path.extension().map_or("log".into(), |extension| extension.to_string_lossy());
        (format!("{}-", path.file_stem().unwrap_or_default().to_string_lossy()), format!(".{extension}"))
    }

    /// The oldest comes first.
    fn rotated_files(&self) -> io::Result<Vec<PathBuf>> {
        /// Fewer digits are not a time in nanoseconds, but part of another log's name.
        const TIMESTAMP_DIGITS: usize = 19;
        let (prefix, suffix) = self.rotated_name();
        let is_rotated = |path: &PathBuf| {
            let digits = path.file_name().and_then(|name| name.to_str()?.strip_prefix(&prefix)?.strip_suffix(&suffix));
            digits.is_some_and(|digits| digits.len() == TIMESTAMP_DIGITS && digits.parse::<u64>().is_ok())
        };
        let entries = std::fs::read_dir(self.settings.path.with_file_name(""))?;
        let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_rotated).collect();
        files.sort();
        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_full_file_is_rotated_and_only_the_newest_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("nomad-2.log"), "other\n").unwrap();
        let path = dir.path().join("nomad.log");
        let settings =
            config::LogFile { path, rotate_bytes: Some(4), rotate_after: Duration::MAX, rotated_max: Some(1) };
        let mut log = LogFile::open(&settings).unwrap();
        for line in ["a\n", "b\n", "c\n", "d\n", "e\n"] {
            log.write_all(line.as_bytes()).unwrap();
        }
        let mut files: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        let texts: Vec<_> = files.iter().map(|file| std::fs::read_to_string(file).unwrap()).collect();
        assert_eq!(texts, ["c\nd\n", "other\n", "e\n"]);
    }
}
