//! Creates a cluster of one server from a scheduled snapshot and the seal key, after all servers were lost.
//!
//! The cluster is built in a subdirectory, and lets nobody join meanwhile. So a restore that fails leaves no empty
//! cluster, which would make its nodes stop their tasks.

use super::{Server, StartError};
use crate::cluster::aws::bootstrap::{SealKeyError, stored_seal_key};
use crate::{AwsConfig, ServerConfig};
use bytes::Bytes;
use cluster_state::{Command, FEATURE_LEVEL, RestoreScope, RestoreStep};
use futures::future::BoxFuture;
use model::EvalId;
use pki::{JoinSecrets, SealKey};
use server_core::data_dir::{DataDir, DataDirError};
use server_core::raft::{ProposeError, Replica};
use server_core::snapshot::StoreError;
use server_core::snapshot::file::{SnapshotError, SnapshotMeta, read_snapshot};
use server_core::{clock, housekeeping};
use std::path::PathBuf;

/// Which snapshot to restore.
pub enum RestoreSource {
    /// The newest in the configured destination.
    Newest,
    /// One in the configured destination, by its name.
    Named(String),
    File(PathBuf),
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("a restore needs the seal key; give -seal-key, or set `aws.seal_key_secret`")]
    NoSealKey,
    #[error("the snapshot was sealed with another key; use the seal key of its cluster")]
    WrongSealKey,
    #[error("meshctl {0} wrote the snapshot; use that release")]
    NewerRelease(String),
    #[error("the configuration has no `snapshots` block; give the path of a file with -snapshot")]
    NoDestination,
    #[error("{0} has no snapshot for this seal key; check the destination, or give one with -snapshot")]
    NoSnapshot(String),
    #[error("failed to read {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("the snapshot is too large")]
    TooLarge(#[from] std::num::TryFromIntError),
    #[error("failed to restore the snapshot")]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    SealKey(#[from] SealKeyError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Fills the empty data directory of a stopped server. The configuration's mode is [`crate::Mode::Init`].
pub fn restore(config: ServerConfig, source: RestoreSource) -> BoxFuture<'static, Result<SnapshotMeta, RestoreError>> {
    Box::pin(async move {
        let data_dir = DataDir::open_empty(&config.data_dir)?;
        let seal = match (&config.seal_key, &config.aws.seal_key) {
            (Some(key), _) => key.clone(),
            (None, Some(secret)) => stored_seal_key(secret).await?,
            (None, None) => return Err(RestoreError::NoSealKey),
        };

        // Read the whole snapshot, and check that this server can use it, before anything is created.
        let mut chunks = Vec::new();
        let meta = read_snapshot(&fetch(&config, source, &seal).await?[..], |chunk| {
            chunks.push(chunk);
            Ok(())
        })?;
        let key_matches = meta.seal.is_empty() || meta.seal == seal.fingerprint();
        if !key_matches {
            return Err(RestoreError::WrongSealKey);
        }
        if meta.feature_level > FEATURE_LEVEL {
            return Err(RestoreError::NewerRelease(meta.version));
        }

        // Build the cluster in the staging directory, with a temporary server that publishes nothing to AWS and saves
        // no snapshots. The data directory gets the result only if the restore succeeds.
        let config = ServerConfig {
            data_dir: data_dir.staging_dir(),
            seal_key: Some(seal),
            cluster_secret: None,
            join_secrets: JoinSecrets::default(),
            aws: AwsConfig::default(),
            snapshots: None,
            ..config
        };
        match build(config, chunks).await {
            Ok(()) => data_dir.adopt_staged()?,
            Err(error) => {
                data_dir.discard_staged();
                return Err(error);
            }
        }
        Ok(meta)
    })
}

async fn fetch(config: &ServerConfig, source: RestoreSource, seal: &SealKey) -> Result<Bytes, RestoreError> {
    let store = config.snapshots.as_ref().map(|schedule| &schedule.store);
    let store = store.ok_or(RestoreError::NoDestination);
    match source {
        RestoreSource::File(path) => {
            let file = tokio::fs::read(&path).await;
            Ok(file.map_err(|source| RestoreError::Read { path, source })?.into())
        }
        RestoreSource::Named(name) => Ok(store?.get(&name).await?),
        RestoreSource::Newest => {
            let store = store?;
            let newest = store.list(&seal.fingerprint()).await?.pop();
            let newest = newest.ok_or_else(|| RestoreError::NoSnapshot(store.to_string()))?;
            Ok(store.get(&newest.to_string()).await?)
        }
    }
}

async fn build(config: ServerConfig, chunks: Vec<Vec<u8>>) -> Result<(), RestoreError> {
    let server = Server::start_without_http(config).await?;
    let replaced = housekeeping::scope(replace_state(server.state().replica(), chunks)).await;
    server.shutdown().await;
    replaced
}

async fn replace_state(replica: &Replica, chunks: Vec<Vec<u8>>) -> Result<(), RestoreError> {
    let restore_id = clock::random_seed();
    let count = u32::try_from(chunks.len())?;
    for (number, chunk) in (0..count).zip(chunks) {
        replica.propose(Command::ChunkedRestore(RestoreStep::AddChunk { restore_id, number, chunk })).await?;
    }
    let first_eval = EvalId::from_random(clock::random_bits());
    let commit = RestoreStep::Commit { restore_id, chunks: count, first_eval, scope: RestoreScope::Everything };
    replica.propose(Command::ChunkedRestore(commit)).await?;
    Ok(())
}
