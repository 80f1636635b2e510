//! Searches and verifies the files, within limits of time and memory, while they are written.

use super::files::{Contents, LogFiles, first_line, read_range, unless_missing, with_size};
use super::{AuditError, AuditLog};
use audit::{BackwardLines, Found, Head, LINE_BYTES_MAX, Search, Time, Verification, Verifier, head_of, header_of};
use cluster_state::cluster::audit::AuditCheckpoint;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const READERS_MAX: usize = 4;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Below the time for which a forwarded request waits.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(24);
const CHUNK_BYTES: usize = 256 << 10;

impl AuditLog {
    pub async fn search(self: &Arc<Self>, search: Search) -> Result<Found, AuditError> {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        self.read(move |_, contents| Ok(search_files(contents, search, deadline)?)).await
    }

    /// Also finds lines that are missing after the checkpoint, if this process has written them.
    pub async fn verify(self: &Arc<Self>, checkpoint: Option<AuditCheckpoint>) -> Result<Verification, AuditError> {
        let deadline = Instant::now() + VERIFY_TIMEOUT;
        self.read(move |log, contents| {
            let anchor = checkpoint.map(|AuditCheckpoint { seq, mac, .. }| Head { seq, mac });
            let mut verifier = Verifier::new(log.key.clone(), anchor.into_iter().chain([contents.head]));
            for path in &contents.rotated {
                let file = unless_missing(File::open(path))?.ok_or(AuditError::Rotated)?;
                verify_file(&mut verifier, path, file, deadline)?;
            }
            if let Some((file, size)) = contents.active {
                verify_file(&mut verifier, &log.path, file.take(size), deadline)?;
            }
            Ok(Verification {
                server: log.server.clone(),
                checkpoint: anchor.unwrap_or_default().seq,
                checkpoint_time: checkpoint.map(|checkpoint| Time(checkpoint.time.0 / 1000)),
                ..verifier.finish()
            })
        })
        .await
    }

    /// Whether the files have this line, or begin after it.
    pub(super) async fn has_line(self: &Arc<Self>, wanted: Head) -> Result<bool, AuditError> {
        self.read(move |log, contents| {
            let mut begins_later = false;
            for path in contents.rotated.iter().chain([&log.path]).rev() {
                let Some(first) = head_of(&first_line(path)?) else { continue };
                begins_later = first.seq > wanted.seq;
                if !begins_later {
                    return find_line(log, path, wanted, first);
                }
            }
            Ok(begins_later)
        })
        .await
    }

    async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Self, Contents) -> Result<T, AuditError> + Send + 'static,
    ) -> Result<T, AuditError> {
        if !self.settings.enabled {
            return Err(AuditError::Disabled);
        }
        let permit = Arc::clone(&self.readers).try_acquire_owned().map_err(|_| AuditError::Busy)?;
        self.record_summaries();
        let log = Arc::clone(self);
        let contents = self.with_files(LogFiles::contents).await?;
        let read = move || {
            let _permit = permit;
            read(&log, contents)
        };
        tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
    }
}

/// `first` is the line with which the file began a moment ago.
fn find_line(log: &AuditLog, path: &Path, wanted: Head, first: Head) -> Result<bool, AuditError> {
    let mut is_found = false;
    for_each_line(File::open(path)?, |_, line| {
        is_found |= head_of(line) == Some(wanted);
        Ok(())
    })?;
    let was_rotated = path == log.path && head_of(&first_line(path)?) != Some(first);
    if was_rotated && !is_found { Err(AuditError::Rotated) } else { Ok(is_found) }
}

fn verify_file(verifier: &mut Verifier, path: &Path, file: impl Read, deadline: Instant) -> Result<(), AuditError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    for_each_line(file, |number, line| {
        verifier.check(&name, number, line);
        if number % 1024 == 1 && Instant::now() > deadline { Err(AuditError::Timeout) } else { Ok(()) }
    })
}

/// Lines count from 1. One that is too long comes in parts.
fn for_each_line(
    file: impl Read,
    mut each: impl FnMut(u64, &[u8]) -> Result<(), AuditError>,
) -> Result<(), AuditError> {
    let mut reader = BufReader::with_capacity(CHUNK_BYTES, file);
    let mut line = Vec::new();
    let mut number = 0;
    while reader.by_ref().take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line)? > 0 {
        number += 1;
        each(number, line.strip_suffix(b"\n").unwrap_or(&line))?;
        line.clear();
    }
    Ok(())
}

/// Why a search ends before the oldest line.
enum Stop {
    Done,
    OutOfTime,
}

fn search_files(contents: Contents, mut search: Search, deadline: Instant) -> io::Result<Found> {
    let rotated = contents.rotated.iter().rev().map(|path| with_size(unless_missing(File::open(path))?));
    for opened in [Ok(contents.active)].into_iter().chain(rotated) {
        let Some((file, size)) = opened? else { continue };
        match search_file(&file, size, &mut search, deadline)? {
            ControlFlow::Break(Stop::Done) => break,
            ControlFlow::Break(Stop::OutOfTime) => return Ok(search.interrupt()),
            ControlFlow::Continue(()) => {}
        }
    }
    Ok(search.finish())
}

fn search_file(file: &File, size: u64, search: &mut Search, deadline: Instant) -> io::Result<ControlFlow<Stop>> {
    let start = read_range(file, 0, size.min(1024))?;
    let header = start.split(|byte| *byte == b'\n').next().and_then(header_of);
    if header.is_some_and(|(_, time)| search.is_too_new(time)) {
        return Ok(ControlFlow::Continue(()));
    }
    let mut lines = BackwardLines::default();
    let mut end = size;
    while end > 0 {
        let start = end.saturating_sub(CHUNK_BYTES as u64);
        if lines.feed(read_range(file, start, end)?, |line| search.offer(line)).is_break() {
            return Ok(ControlFlow::Break(Stop::Done));
        }
        if search.has_progressed() && Instant::now() > deadline {
            return Ok(ControlFlow::Break(Stop::OutOfTime));
        }
        end = start;
    }
    Ok(search.offer(lines.first_line()).map_break(|()| Stop::Done))
}
