//! Reaches the node's backup stores through worker processes, and names the repositories in them.
//!
//! ```text
//! namespaces/NAMESPACE/NAME/VOLUME_ID     a dynamic volume
//! static/NAME/NODE_ID                     a static one
//! ```

use crate::local::LocalVolume;
use crate::operations::Operation;
use crate::{Result, VolumeData, VolumeError};
use config::{BackupStore, SnapshotDestination};
use model::validation::storage_name;
use nomad_api::volume_calls::ListedBackup;
use nomad_api::{Consistency, VolumeBackup};
use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use volume_backup::worker::{COMMAND, Reply, Request};
use volume_backup::{Location, Snapshot};

/// Each worker needs more than 100 MB to derive a repository's key from the password.
static LISTINGS: Semaphore = Semaphore::const_new(2);
/// The listings that hold up another for longer are waiting for a store that hangs.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than the servers wait for the node, so that the error names the store.
const LIST_TIMEOUT: Duration = Duration::from_secs(100);

/// Dropping it ends the process, which first resumes the tasks that it has paused.
pub(crate) struct Worker {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    operation: Option<Operation>,
}

impl VolumeData {
    /// The worker reports its progress to `operation`.
    pub(crate) async fn open_store(&self, name: &str, operation: Option<Operation>) -> Result<Worker> {
        let store = self.store(name)?;
        let mut command = Command::new(&self.program);
        command.arg0("meshctl").arg(COMMAND).stdin(Stdio::piped()).stdout(Stdio::piped());
        if let Some(endpoint) = &store.endpoint {
            command.env("AWS_ENDPOINT_URL_S3", endpoint);
        }
        if let Some(file) = &store.credentials_file {
            // Without the file, the machine's own credentials would be sent to this store.
            tokio::fs::read(file).await.map_err(volume_files::failed_to("read the store's credentials in", file))?;
            command
                .env("AWS_SHARED_CREDENTIALS_FILE", file)
                .env("AWS_PROFILE", "default")
                .env_remove("AWS_ACCESS_KEY_ID");
        }

        let failed = |reason: String| VolumeError::Failed(format!("failed to start the backup worker: {reason}"));
        let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
        let (input, output) =
            child.stdin.take().zip(child.stdout.take()).ok_or_else(|| failed("no pipes".to_owned()))?;
        let mut worker = Worker { child, input, output: BufReader::new(output).lines(), operation };
        worker
            .request(&Request::Open {
                location: location_of(&store),
                password_file: store.password_file,
                node: self.description.node().id.short(),
            })
            .await?;
        Ok(worker)
    }

    /// The stores that the node backs the volume up to. If it has made no backup of it, any store may have one.
    fn stores_of(&self, namespace: &str, name: &str) -> Vec<String> {
        let mut stores: Vec<String> = self.description.node_config().backup_stores.into_keys().collect();
        let volume = self.local_volumes().into_iter().find(|one| one.namespace == namespace && one.name == name);
        if let Some(volume) = volume
            && let Some(last) = self.schedule.state_of(&volume).last.filter(|last| stores.contains(&last.store))
        {
            let current = volume.policy.unwrap_or_default().store;
            stores.retain(|store| *store == last.store || *store == current);
        }
        stores
    }

    /// Without a store's name, the volume's own stores are listed, so that another one which hangs does not matter.
    pub(crate) async fn list_backups(&self, store: &str, namespace: &str, name: &str) -> Result<Vec<ListedBackup>> {
        let folder = folder_of(namespace, name)?;
        let stores = if store.is_empty() { self.stores_of(namespace, name) } else { vec![store.to_owned()] };
        let _turn = timeout(TURN_TIMEOUT, LISTINGS.acquire()).await;
        let mut listed = Vec::new();
        for store in &stores {
            let listing = timeout(LIST_TIMEOUT, self.list_store(store, folder.clone()));
            let silent = || VolumeError::Failed(format!("the store has not answered for {} s", LIST_TIMEOUT.as_secs()));
            let snapshots = match listing.await.unwrap_or_else(|_| Err(silent())) {
                // Without this store, an older backup might pass for the newest.
                Err(error) if stores.len() > 1 => {
                    let cause = usertext::one_line(&error);
                    return Err(VolumeError::Failed(format!(
                        "store {store:?}: {cause}; to use only another store, name it with -store"
                    )));
                }
                snapshots => snapshots?,
            };
            for snapshot in snapshots {
                let volume = serde_json::from_str(&snapshot.description).ok();
                listed.push(ListedBackup { backup: backup_of(snapshot, store), volume });
            }
        }
        mark_stale(&mut listed);
        Ok(listed)
    }

    pub(crate) fn repository_of(&self, volume: &LocalVolume) -> Result<String> {
        let source = volume.id.map_or_else(|| self.description.node().id.to_string(), |id| id.to_string());
        Ok(format!("{}/{source}", folder_of(&volume.namespace, &volume.name)?))
    }

    /// Fails if a directory lacks a repository that it has had, as when a share is mounted below it.
    pub(crate) async fn check_has_repository(&self, store: &str, repository: &str) -> Result<()> {
        let Location::Directory(directory) = location_of(&self.store(store)?) else { return Ok(()) };
        let path = directory.join(repository);
        if tokio::fs::try_exists(&path).await.map_err(volume_files::failed_to("find", &path))? {
            return Ok(());
        }
        Err(VolumeError::Failed(format!(
            "the earlier backups are missing from {}; mount the store, or run `meshctl operator stores -start-anew`",
            path.display()
        )))
    }

    pub(crate) fn store(&self, name: &str) -> Result<BackupStore> {
        self.description.node_config().backup_stores.remove(name).ok_or_else(|| {
            let node = &self.description.node().name;
            VolumeError::Refused(format!(
                "node {node:?} has no backup store {name:?}; add `backup_store` to its configuration"
            ))
        })
    }
}

impl Worker {
    pub async fn request(&mut self, request: &Request) -> Result<Reply> {
        let line = serde_json::to_string(request).map_err(|error| VolumeError::Failed(error.to_string()))? + "\n";
        // If the worker has ended, reading says how.
        let _ = self.input.write_all(line.as_bytes()).await;
        while let Ok(Some(line)) = self.output.next_line().await {
            match serde_json::from_str(&line) {
                Ok(Reply::Progress { bytes }) => {
                    if let Some(operation) = &self.operation {
                        operation.update(|state| state.bytes = bytes);
                    }
                }
                Ok(Reply::Failed(reason)) => return Err(VolumeError::Failed(reason)),
                Ok(reply) => return Ok(reply),
                Err(error) => return Err(VolumeError::Failed(format!("invalid reply of the backup worker: {error}"))),
            }
        }
        let status = self.child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
        Err(VolumeError::Failed(format!("the backup worker has ended unexpectedly ({status})")))
    }

    pub async fn snapshots(&mut self, request: &Request) -> Result<Vec<Snapshot>> {
        match self.request(request).await? {
            Reply::Snapshots(snapshots) => Ok(snapshots),
            other => Err(VolumeError::Failed(format!("unexpected reply of the backup worker: {other:?}"))),
        }
    }
}

/// Stores that 0.4.0 has written may have backups of a copy that the volume had moved away from. The backups of each store
/// are in the order of time.
fn mark_stale(listed: &mut [ListedBackup]) {
    let mut generations = BTreeMap::new();
    for ListedBackup { backup, volume } in listed {
        let Some(volume) = volume else { continue };
        let newest = generations.entry((backup.store.clone(), backup.repository.clone())).or_insert(0);
        if volume.generation < *newest {
            backup.problem = "it is of a stale copy".to_owned();
        }
        *newest = volume.generation.max(*newest);
    }
}

/// The folder with the repositories of all volumes of this name. The namespace is empty for static volumes.
pub(crate) fn folder_of(namespace: &str, name: &str) -> Result<String> {
    let refuse = |reason| VolumeError::Refused(format!("the volume's name cannot be used in a backup store: {reason}"));
    storage_name(name).map_err(refuse)?;
    if namespace.is_empty() {
        return Ok(format!("static/{name}"));
    }
    storage_name(namespace).map_err(refuse)?;
    Ok(format!("namespaces/{namespace}/{name}"))
}

/// The tag by which `restic snapshots` shows it, too.
pub(crate) fn tag_of(consistency: Consistency) -> String {
    format!("consistency={}", consistency.as_str())
}

pub(crate) fn backup_of(snapshot: Snapshot, store: &str) -> VolumeBackup {
    let consistency = Consistency::ALL.into_iter().find(|consistency| snapshot.tags.contains(&tag_of(*consistency)));
    VolumeBackup {
        id: snapshot.id,
        time: snapshot.unix_nanos,
        consistency: consistency.unwrap_or(Consistency::None),
        files: snapshot.files,
        bytes: snapshot.bytes,
        stored_bytes: snapshot.stored_bytes,
        node_name: snapshot.host,
        source_id: snapshot.repository.rsplit('/').next().unwrap_or_default().to_owned(),
        store: store.to_owned(),
        repository: snapshot.repository,
        disk_bytes: snapshot.disk_bytes,
        verified_at: snapshot.verified_at,
        problem: snapshot.problem,
    }
}

fn location_of(store: &BackupStore) -> Location {
    match store.destination.clone() {
        SnapshotDestination::Directory(path) => Location::Directory(path),
        SnapshotDestination::S3 { bucket, prefix } => {
            // Services with an endpoint of their own mostly have no regions, and expect this one in signatures.
            let region = store.region.clone().or_else(|| store.endpoint.as_ref().map(|_| "us-east-1".to_owned()));
            Location::S3 { bucket, prefix, region }
        }
    }
}
