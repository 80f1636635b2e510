//! Creates a cluster of one server from a scheduled snapshot and the seal key, after all servers were lost.
//!
//! The cluster is built in a subdirectory, and lets nobody join meanwhile. So a restore that fails leaves no empty cluster,
//! which would make its nodes stop their tasks.

use crate::cluster::aws::bootstrap::stored_seal_key;
use crate::data_dir::DataDir;
use crate::raft::replica::ServerState;
use crate::snapshot::file::{SnapshotMeta, read_snapshot};
use crate::{AwsConfig, Server, ServerConfig, clock};
use anyhow::{Context, ensure};
use bytes::Bytes;
use model::{Command, EvalId, RestoreStep};
use pki::SealKey;
use std::path::PathBuf;

/// Which snapshot to restore.
pub enum RestoreSource {
    /// The newest in the configured destination.
    Newest,
    /// One in the configured destination, by its name.
    Named(String),
    File(PathBuf),
}

/// Fills the empty data directory of a stopped server. The configuration's mode is [`crate::Mode::Init`].
pub async fn restore(config: ServerConfig, source: RestoreSource) -> anyhow::Result<SnapshotMeta> {
    let data_dir = DataDir::open_empty(&config.data_dir)?;
    let seal = match (&config.seal_key, &config.aws.seal_key) {
        (Some(key), _) => key.clone(),
        (None, Some(secret)) => stored_seal_key(secret).await?,
        (None, None) => anyhow::bail!("a restore needs the seal key; give -seal-key, or set `aws.seal_key_secret`"),
    };
    let mut pieces = Vec::new();
    let meta = read_snapshot(&fetch(&config, source, &seal).await?[..], |piece| {
        pieces.push(piece);
        Ok(())
    })?;
    let key_matches = meta.seal.is_empty() || meta.seal == seal.fingerprint();
    ensure!(key_matches, "the snapshot was sealed with another key; use the seal key of its cluster");
    ensure!(
        meta.feature_level <= model::FEATURE_LEVEL,
        "meshctl {} wrote the snapshot; use that release",
        meta.version
    );
    let config = ServerConfig {
        data_dir: data_dir.staging_dir(),
        seal_key: Some(seal),
        cluster_secret: None,
        http_bind: None,
        aws: AwsConfig::default(),
        snapshots: None,
        ..config
    };
    match build(config, pieces).await {
        Ok(()) => data_dir.adopt_staged()?,
        Err(error) => {
            data_dir.discard_staged();
            return Err(error);
        }
    }
    Ok(meta)
}

async fn fetch(config: &ServerConfig, source: RestoreSource, seal: &SealKey) -> anyhow::Result<Bytes> {
    let store = config.snapshots.as_ref().map(|schedule| &schedule.store);
    let store = store.context("the configuration has no `snapshots` block; give the path of a file with -snapshot");
    match source {
        RestoreSource::File(path) => {
            let file = tokio::fs::read(&path).await;
            Ok(file.with_context(|| format!("failed to read {}", path.display()))?.into())
        }
        RestoreSource::Named(name) => Ok(store?.get(&name).await?),
        RestoreSource::Newest => {
            let store = store?;
            let newest = store.list(&seal.fingerprint()).await?.pop();
            let newest = newest.with_context(|| {
                format!("{store} has no snapshot for this seal key; check the destination, or give one with -snapshot")
            })?;
            Ok(store.get(&newest.to_string()).await?)
        }
    }
}

async fn build(config: ServerConfig, pieces: Vec<Vec<u8>>) -> anyhow::Result<()> {
    let server = Server::start(config).await?;
    let replaced = replace_state(server.member(), pieces).await;
    server.shutdown().await;
    replaced.context("failed to restore the snapshot")
}

async fn replace_state(member: &ServerState, pieces: Vec<Vec<u8>>) -> anyhow::Result<()> {
    let (draft, count) = (clock::random_seed(), u32::try_from(pieces.len())?);
    for (number, piece) in (0..count).zip(pieces) {
        member
            .propose(Command::ChunkedRestore(RestoreStep::AddChunk { restore_id: draft, number, chunk: piece }))
            .await?;
    }
    let first_eval = EvalId::from_random(clock::random_bits());
    member
        .propose(Command::ChunkedRestore(RestoreStep::Commit { restore_id: draft, chunks: count, first_eval }))
        .await?;
    Ok(())
}
