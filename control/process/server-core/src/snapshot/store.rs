//! Where scheduled snapshots are kept: a directory, or a prefix in an S3 bucket.

use super::file::{ChunkWriter, SnapshotFile};
use super::name::SnapshotName;
use atomic_file::{AtomicFile, Durability, PRIVATE};
use bytes::Bytes;
use cloud::{AwsClient, Bucket, Upload};
use config::SnapshotDestination;
use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tokio::task::spawn_blocking;

#[derive(Clone)]
pub enum SnapshotStore {
    Directory(PathBuf),
    S3(Bucket),
}

#[derive(Debug, thiserror::Error)]
#[error("failed to {action} snapshots in {store}: {reason}")]
pub struct StoreError {
    action: &'static str,
    store: String,
    reason: String,
}

impl SnapshotStore {
    pub(crate) fn new(client: &AwsClient, destination: &SnapshotDestination) -> Self {
        match destination {
            SnapshotDestination::Directory(path) => Self::Directory(path.clone()),
            SnapshotDestination::S3 { bucket, prefix } => Self::S3(Bucket::new(client, bucket, prefix)),
        }
    }

    /// The ID of the cluster that owns the snapshots of this seal key.
    pub(super) async fn owner(&self, seal: &str) -> Result<Option<String>, StoreError> {
        if !self.files(seal).await?.contains(&owner_file(seal)) {
            return Ok(None);
        }
        Ok(Some(String::from_utf8_lossy(&self.get(&owner_file(seal)).await?).trim().to_owned()))
    }

    pub(super) async fn set_owner(&self, seal: &str, cluster: String) -> Result<(), StoreError> {
        let name = owner_file(seal);
        match self {
            Self::Directory(path) => {
                let work = move |path: &Path| write(path, &name, |mut file| file.write_all(cluster.as_bytes()));
                self.on_disk("write", path, work).await
            }
            Self::S3(bucket) => {
                bucket.put(&name, Upload::of(&[cluster.into()])).await.map_err(|error| self.failed("write", error))
            }
        }
    }

    async fn files(&self, seal: &str) -> Result<Vec<String>, StoreError> {
        match self {
            Self::Directory(path) => self.on_disk("list", path, list).await,
            Self::S3(bucket) => {
                bucket.list(&SnapshotName::prefix(seal)).await.map_err(|error| self.failed("list", error))
            }
        }
    }

    /// The snapshots of a seal key, oldest first.
    pub async fn list(&self, seal: &str) -> Result<Vec<SnapshotName>, StoreError> {
        let files = self.files(seal).await?;
        let mut names: Vec<_> = files.iter().filter_map(|file| SnapshotName::parse(seal, file)).collect();
        names.sort();
        Ok(names)
    }

    pub async fn put(&self, name: &SnapshotName, snapshot: SnapshotFile) -> Result<(), StoreError> {
        let name = name.to_string();
        match self {
            Self::Directory(path) => {
                self.on_disk("write", path, move |path| write(path, &name, |file| snapshot.write(BufWriter::new(file))))
                    .await
            }
            Self::S3(bucket) => {
                let (writer, chunks) = ChunkWriter::buffered();
                let upload = Upload { bytes: snapshot.bytes(), sha256: snapshot.digest, chunks };
                // It ends early if the upload does. If it fails, the upload is too short, and S3 refuses it.
                spawn_blocking(move || snapshot.write(writer));
                bucket.put(&name, upload).await.map_err(|error| self.failed("write", error))
            }
        }
    }

    pub async fn get(&self, name: &str) -> Result<Bytes, StoreError> {
        match self {
            Self::Directory(path) => {
                self.on_disk("read", &path.join(name), |file| fs::read(file)).await.map(Bytes::from)
            }
            Self::S3(bucket) => bucket.get(name).await.map_err(|error| self.failed("read", error)),
        }
    }

    pub async fn delete(&self, name: &SnapshotName) -> Result<(), StoreError> {
        let name = name.to_string();
        match self {
            Self::Directory(path) => self.on_disk("delete", &path.join(name), |file| fs::remove_file(file)).await,
            Self::S3(bucket) => bucket.delete(&name).await.map_err(|error| self.failed("delete", error)),
        }
    }

    pub fn failed(&self, action: &'static str, reason: impl fmt::Display) -> StoreError {
        StoreError { action, store: self.to_string(), reason: reason.to_string() }
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        action: &'static str,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let path = path.to_owned();
        let done = spawn_blocking(move || work(&path)).await;
        done.map_err(io::Error::other).flatten().map_err(|error| self.failed(action, error))
    }
}

impl fmt::Display for SnapshotStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "{}", path.display()),
            Self::S3(bucket) => write!(f, "{bucket}"),
        }
    }
}

fn owner_file(seal: &str) -> String {
    format!("{}owner", SnapshotName::prefix(seal))
}

fn list(directory: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

/// Writes the file under another name first, so that a crash leaves no snapshot that is cut off.
fn write(directory: &Path, name: &str, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let new = AtomicFile::create(&directory.join(name), PRIVATE)?;
    fill(new.file())?;
    new.commit(Durability::Durable)
}
