//! The log's files: `audit.log`, and the rotated `audit.log.000001` and so on.
//!
//! Which files rotation deletes follows from their numbers alone, and never from what the directory holds. So a file that
//! somebody else has deleted is not mistaken for a rotated one.

use audit::{Chain, FileHeader, Head, Key, LINE_BYTES_MAX, Time, head_of, header_of};
use config::AuditFile;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

const WRITE_BYTES: usize = 256 << 10;

pub(super) struct LogFiles {
    path: PathBuf,
    settings: AuditFile,
    chain: Chain,
    active: Option<File>,
    size: u64,
    /// The numbers of the active file, and of the oldest one that is kept.
    number: u64,
    oldest: u64,
    /// `None` until the active file has its header.
    begun_at: Option<Time>,
    /// Whether files below `oldest` may be left.
    has_expired_files: bool,
}

/// The log at one moment.
pub(super) struct Contents {
    /// Oldest first. These do not change, but may be deleted.
    pub rotated: Vec<PathBuf>,
    /// The file that is still written, and its size.
    pub active: Option<(File, u64)>,
    pub head: Head,
}

impl LogFiles {
    /// Continues the log at this path, if there is one. Creates no file.
    pub fn open(path: &Path, settings: &AuditFile, key: &Key, server: &str) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o755).create(directory_of(path))?;
        let mut files = Self {
            path: path.to_owned(),
            settings: settings.clone(),
            chain: Chain::new(key.clone(), server, Head::default()),
            active: None,
            size: 0,
            number: 1,
            oldest: 1,
            begun_at: None,
            has_expired_files: true,
        };

        // The log is continued only if this key has signed the header of one of its files.
        let rotated = rotated_files(path)?;
        let newest_first: Vec<&Path> =
            [path].into_iter().chain(rotated.iter().rev().map(|(_, path)| &**path)).collect();
        let Some(newest) = first_verified_header(&newest_first, key)? else {
            set_aside(&newest_first)?;
            return Ok(files);
        };

        // Resume after the last complete line, which is in a rotated file if the active one has none.
        files.size = remove_partial_line(path)?;
        for path in &newest_first {
            if let Some(head) = last_head(path)? {
                files.chain.head = head;
                break;
            }
        }
        files.number = rotated.last().map_or(1, |(number, _)| number.saturating_add(1)).max(newest.number);
        files.oldest = newest.oldest;
        if files.size > 0 {
            files.begun_at = Some(header_of(&first_line(path)?).map_or_else(super::now, |(_, time)| time));
        }
        Ok(files)
    }

    /// Calls `on_written` for each part that is written, with the number of its entries and its lines. After an error, the
    /// log ends with the last such part.
    pub fn append<'a>(
        &mut self,
        entries: impl Iterator<Item = (Time, &'a [u8])>,
        on_written: &mut dyn FnMut(usize, &[u8]),
    ) -> io::Result<()> {
        let mut entries = entries.peekable();
        let mut lines = Vec::new();
        while let Some(&(time, _)) = entries.peek() {
            self.rotate_if_due(time)?;
            let before = self.chain.head;
            let mut count = 0;
            lines.clear();

            // A new file begins with a header. It names the oldest file that is kept, and so accounts for deletions.
            if self.begun_at.is_none() {
                let kept_from = self.settings.rotated_max.map_or(1, |max| self.number.saturating_sub(max));
                self.oldest = self.oldest.max(kept_from);
                self.chain.append_header(time, self.number, self.oldest, &mut lines);
            }

            // Take at least one entry, even if the file has no room left, so that the loop advances.
            let room = usize::try_from(self.settings.rotate_bytes.saturating_sub(self.size)).unwrap_or(usize::MAX);
            while let Some((time, entry)) = entries.next_if(|_| count == 0 || lines.len() < room.min(WRITE_BYTES)) {
                self.chain.append(time, entry, &mut lines);
                count += 1;
            }

            if let Err(error) = self.write(&lines) {
                // The next line must chain to the last one that is in the file.
                self.chain.head = before;
                return Err(error);
            }
            self.begun_at.get_or_insert(time);
            on_written(count, &lines);
            self.delete_expired()?;
        }
        Ok(())
    }

    /// Returns the last line, which is then on disk.
    pub fn sync(&mut self) -> io::Result<Head> {
        if let Some(file) = &self.active {
            file.sync_data()?;
        }
        Ok(self.chain.head)
    }

    pub fn contents(&mut self) -> io::Result<Contents> {
        let file = unless_missing(File::open(&self.path))?;
        let rotated = rotated_files(&self.path)?.into_iter().map(|(_, path)| path).collect();
        Ok(Contents { rotated, active: with_size(file)?, head: self.chain.head })
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        let (mut file, size) = self.take_active()?;
        let written = file.write_all(lines);
        if written.is_err() {
            // If this fails too, verification reports the partial line.
            let _ = file.set_len(size);
        }
        self.active = Some(file);
        written?;
        self.size = size + lines.len() as u64;
        Ok(())
    }

    /// The file at the path, and its size. It is opened again if an editor has replaced it, or it was deleted.
    fn take_active(&mut self) -> io::Result<(File, u64)> {
        let current = unless_missing(fs::metadata(&self.path))?;
        if let Some((file, current)) = self.active.take().zip(current.as_ref())
            && file.metadata()?.ino() == current.ino()
        {
            return Ok((file, current.len()));
        }
        let file = OpenOptions::new().append(true).create(true).mode(self.settings.mode).open(&self.path)?;
        if current.is_none() {
            // Whatever the umask is.
            file.set_permissions(Permissions::from_mode(self.settings.mode))?;
            File::open(directory_of(&self.path))?.sync_all()?;
        }
        let size = file.metadata()?.len();
        Ok((file, size))
    }

    fn rotate_if_due(&mut self, now: Time) -> io::Result<()> {
        let Some(begun_at) = self.begun_at else { return Ok(()) };
        let is_old = self.settings.rotate_after.is_some_and(|limit| now.since(begun_at) >= limit);
        if self.size < self.settings.rotate_bytes && !is_old {
            return Ok(());
        }
        self.sync()?;
        unless_missing(fs::rename(&self.path, with_suffix(&self.path, &format!("{:06}", self.number))))?;
        self.active = None;
        self.size = 0;
        self.begun_at = None;
        self.has_expired_files = true;
        self.number = self.number.saturating_add(1);
        Ok(())
    }

    /// The header that accounts for the deletion must be on disk first.
    fn delete_expired(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.has_expired_files) {
            return Ok(());
        }
        for (_, path) in rotated_files(&self.path)?.into_iter().filter(|(number, _)| *number < self.oldest) {
            if let Some(file) = &self.active {
                file.sync_data()?;
            }
            unless_missing(fs::remove_file(path))?;
        }
        Ok(())
    }
}

/// Empty if there is no such file.
pub(super) fn first_line(path: &Path) -> io::Result<Vec<u8>> {
    let Some(file) = unless_missing(File::open(path))? else { return Ok(Vec::new()) };
    let mut bytes = read_range(&file, 0, file.metadata()?.len().min(1024))?;
    bytes.truncate(bytes.iter().position(|byte| *byte == b'\n').unwrap_or_default());
    Ok(bytes)
}

pub(super) fn read_range(file: &File, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(end - start).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, start).map(|()| bytes)
}

pub(super) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// By ascending number.
fn rotated_files(path: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory_of(path))? {
        let candidate = entry?.path();
        let digits = candidate.extension().and_then(|digits| digits.to_str()).filter(|digits| digits.len() >= 6);
        if let Some(number) = digits.and_then(|digits| digits.parse::<u64>().ok())
            && candidate.file_stem() == path.file_name()
        {
            files.push((number, candidate));
        }
    }
    files.sort();
    Ok(files)
}

/// Renames files that this key has not written: those of another cluster, or Nomad's.
fn set_aside(paths: &[&Path]) -> io::Result<()> {
    let suffix = format!("before-{}", super::now().0 / 1_000_000);
    for path in paths.iter().filter(|path| fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0)) {
        let renamed = with_suffix(path, &suffix);
        fs::rename(path, &renamed)?;
        tracing::warn!(path = %renamed.display(), "renamed an audit log that is not this server's; starting a new one");
    }
    Ok(())
}

/// Removes what a crash has left of the last line. Returns the file's size.
fn remove_partial_line(path: &Path) -> io::Result<u64> {
    let Some(file) = unless_missing(OpenOptions::new().read(true).write(true).open(path))? else { return Ok(0) };
    let size = file.metadata()?.len();
    let mut end = size;
    while end > 0 {
        let start = end.saturating_sub(LINE_BYTES_MAX as u64);
        if let Some(at) = read_range(&file, start, end)?.iter().rposition(|byte| *byte == b'\n') {
            end = start + at as u64 + 1;
            break;
        }
        end = start;
    }
    if end < size {
        tracing::warn!(path = %path.display(), bytes = size - end, "removed an incomplete line from the audit log");
        file.set_len(end)?;
    }
    // A checkpoint may name these lines before any other is written.
    file.sync_data().map(|()| end)
}

fn last_head(path: &Path) -> io::Result<Option<Head>> {
    let Some(file) = unless_missing(File::open(path))? else { return Ok(None) };
    let size = file.metadata()?.len();
    let tail = read_range(&file, size.saturating_sub(2 * LINE_BYTES_MAX as u64), size)?;
    Ok(tail.rsplit(|byte| *byte == b'\n').find_map(head_of))
}

fn first_verified_header(paths: &[&Path], key: &Key) -> io::Result<Option<FileHeader>> {
    for path in paths {
        if let Some(header) = key.verified_header(&first_line(path)?) {
            return Ok(Some(header));
        }
    }
    Ok(None)
}

pub(super) fn with_size(file: Option<File>) -> io::Result<Option<(File, u64)>> {
    let Some(file) = file else { return Ok(None) };
    let size = file.metadata()?.len();
    Ok(Some((file, size)))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{suffix}"));
    name.into()
}

fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
