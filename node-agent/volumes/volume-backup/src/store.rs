//! Where repositories are kept: objects in an S3 bucket, or files below a directory.

use crate::stall::watched;
use crate::{BackupError, Result};
use atomic_file::{AtomicFile, Durability, PRIVATE};
use bytes::Bytes;
use cloud::{AwsClient, Bucket, CloudError, Upload};
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// The first and the longest pause before a request to S3 is repeated.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// A store that has never answered is probably misconfigured. After that, hours of work may be at stake.
const FIRST_PATIENCE: Duration = Duration::from_secs(15);
pub(crate) const PATIENCE: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Location {
    Directory(PathBuf),
    /// The endpoint and the credentials come from the process's environment. `prefix` is empty, or ends with a slash.
    S3 {
        bucket: String,
        prefix: String,
        region: Option<String>,
    },
}

/// Names are relative to the store, with `/` between their parts.
pub(crate) enum Store {
    Directory(PathBuf),
    S3 { bucket: Bucket, requests: Requests },
}

pub(crate) struct Requests {
    runtime: Runtime,
    is_answering: AtomicBool,
}

impl Store {
    pub fn open(location: &Location) -> Result<Self> {
        match location {
            // It is never created: if its file server is not mounted, the backups would land on the node's own disk.
            Location::Directory(path) => match watched(|| fs::read_dir(path)) {
                Ok(_) => Ok(Self::Directory(path.clone())),
                Err(error) => Err(failure("open", path.display(), format!("{error}; create or mount the directory"))),
            },
            Location::S3 { bucket, prefix, region } => {
                let bucket = Bucket::new(&AwsClient::from_env(region.clone()).reusing_credentials(), bucket, prefix);
                match tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build() {
                    Ok(runtime) => Ok(Self::S3 { bucket, requests: Requests { runtime, is_answering: false.into() } }),
                    Err(error) => Err(failure("open", bucket, error)),
                }
            }
        }
    }

    pub fn is_remote(&self) -> bool {
        matches!(self, Self::S3 { .. })
    }

    /// The path or URL, for people.
    pub fn describe(&self, name: &str) -> String {
        match self {
            Self::Directory(root) => root.join(name).display().to_string(),
            Self::S3 { bucket, .. } => format!("{bucket}{name}"),
        }
    }

    /// A range may reach beyond the object's end.
    pub fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let read = match self {
            Self::Directory(root) => watched(|| read_file(&root.join(name), range)).map_err(|error| error.to_string()),
            Self::S3 { bucket, requests } => retry(requests, || bucket.get_range(name, range.clone())),
        };
        read.map_err(|reason| failure("read", self.describe(name), reason))
    }

    /// The object appears whole and durably, or not at all.
    pub fn write(&self, name: &str, parts: &[Bytes]) -> Result<()> {
        #[cfg(test)]
        crate::tests::generated::count_change(&self.describe(name))?;
        let written = match self {
            Self::Directory(root) => watched(|| write_file(root, name, parts)).map_err(|error| error.to_string()),
            Self::S3 { bucket, requests } => retry(requests, || bucket.put(name, Upload::of(parts))),
        };
        written.map_err(|reason| failure("write", self.describe(name), reason))
    }

    pub fn remove(&self, name: &str) -> Result<()> {
        #[cfg(test)]
        crate::tests::generated::count_change(&self.describe(name))?;
        let removed = match self {
            Self::Directory(root) => watched(|| fs::remove_file(root.join(name))).map_err(|error| error.to_string()),
            Self::S3 { bucket, requests } => retry(requests, || bucket.delete(name)),
        };
        removed.map_err(|reason| failure("remove", self.describe(name), reason))
    }

    /// The last part of the name, and the size, of `name` itself or of all objects below it.
    pub fn list(&self, name: &str) -> Result<Vec<(String, u64)>> {
        let listed = match self {
            Self::Directory(root) => watched(|| list_files(&root.join(name))).map_err(|error| error.to_string()),
            Self::S3 { bucket, requests } => retry(requests, || bucket.list_with_sizes(name)).map(|objects| {
                let last_part = |name: &str| name.rsplit('/').next().unwrap_or_default().to_owned();
                objects.into_iter().map(|(name, size)| (last_part(&name), size)).collect()
            }),
        };
        listed.map_err(|reason| failure("list", self.describe(name), reason))
    }

    /// The names of the folders directly below `name`.
    pub fn folders(&self, name: &str) -> Result<Vec<String>> {
        let start = format!("{name}/");
        let listed = match self {
            Self::Directory(root) => watched(|| list_folders(&root.join(name))).map_err(|error| error.to_string()),
            Self::S3 { bucket, requests } => retry(requests, || bucket.list_folders(&start)),
        };
        listed.map_err(|reason| failure("list", self.describe(name), reason))
    }
}

fn failure(operation: &'static str, object: impl Display, reason: impl Display) -> BackupError {
    BackupError::Store { operation, object: object.to_string(), reason: reason.to_string() }
}

fn retry<T, F>(requests: &Requests, request: impl Fn() -> F) -> std::result::Result<T, String>
where
    F: Future<Output = std::result::Result<T, CloudError>>,
{
    let began = Instant::now();
    let mut delay = RETRY_DELAYS.0;
    loop {
        let error = match requests.runtime.block_on(request()) {
            Ok(response) => {
                requests.is_answering.store(true, Ordering::Relaxed);
                return Ok(response);
            }
            Err(error) => error,
        };
        let patience = if requests.is_answering.load(Ordering::Relaxed) { PATIENCE } else { FIRST_PATIENCE };
        if !error.is_transient() || began.elapsed() + delay > patience {
            requests.is_answering.store(false, Ordering::Relaxed);
            return Err(error.to_string());
        }
        std::thread::sleep(delay);
        delay = RETRY_DELAYS.1.min(2 * delay);
    }
}

fn read_file(path: &Path, range: Option<Range<u64>>) -> io::Result<Bytes> {
    let Some(range) = range else { return fs::read(path).map(Bytes::from) };
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(range.start))?;
    let mut data = Vec::with_capacity((range.end - range.start) as usize);
    file.take(range.end - range.start).read_to_end(&mut data)?;
    Ok(data.into())
}

fn write_file(root: &Path, name: &str, parts: &[Bytes]) -> io::Result<()> {
    let path = root.join(name);
    let directory = path.parent().unwrap_or(root);
    if !directory.is_dir() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        for parent in directory.ancestors().skip(1).take_while(|parent| parent.starts_with(root)) {
            File::open(parent)?.sync_all()?;
        }
    }

    let new = AtomicFile::create(&path, PRIVATE)?;
    let mut buffered = io::BufWriter::with_capacity(256 << 10, new.file());
    for part in parts {
        buffered.write_all(part)?;
    }
    buffered.into_inner()?;
    new.commit(Durability::Durable)
}

fn list_files(path: &Path) -> io::Result<Vec<(String, u64)>> {
    let found = match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        found => found?,
    };
    if !found.is_dir() {
        return Ok(vec![(path.file_name().unwrap_or_default().to_string_lossy().into_owned(), found.len())]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        files.extend(list_files(&entry?.path())?);
    }
    Ok(files)
}

fn list_folders(path: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let folders = entries.into_iter().filter(|entry| entry.path().is_dir());
    Ok(folders.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}
