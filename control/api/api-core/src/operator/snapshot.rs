//! Saves the state to a snapshot file and restores it. Both are streamed, so neither side holds more than a few chunks
//! in memory. Only the preview of a restore needs the whole snapshot.

use crate::request::offload;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, with_index};
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use cluster_state::{Applied, Command, RestoreScope, RestoreStep};
use futures::StreamExt;
use model::EvalId;
use server::raft::ProposeError;
use server::scheduling::{RestorePreview, preview_restore};
use server::snapshot::archive;
use server::snapshot::file::{self, ChunkWriter, SnapshotError, SnapshotFile, SnapshotMeta};
use server::{ServerState, clock};
use std::io::{self, Read, Write};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;

/// Number of chunks queued for the slower side.
const QUEUED_CHUNKS: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Plain,
    /// Inside the archive that Nomad's and Consul's commands expect.
    Archive,
}

pub async fn save(state: &ServerState, options: &QueryOptions, format: Format) -> ApiResult {
    let catalog = options.wait_for_tables(state, &[]).await?;
    let index = catalog.index();
    let term = state.status().borrow().term;
    let now = clock::now();
    let seal = state.seal().clone();
    let taken_at_ms = now.0 / 1_000_000;

    // The digest goes in a header, so it must be known before the body is sent. An archive is therefore written twice:
    // here only to hash it, and below to the client.
    let prepare = move || {
        let snapshot = SnapshotFile::of(&catalog, term, &seal, nomad_api::rfc3339(now).unwrap_or_default())?;
        let digest = match format {
            Format::Plain => snapshot.digest,
            Format::Archive => file::digest_of(|to| archive::write(&snapshot, taken_at_ms, to))?,
        };
        Ok((snapshot, digest))
    };
    let prepared = spawn_blocking(prepare).await.map_err(io::Error::other).flatten();
    let (snapshot, digest) = prepared.map_err(SnapshotError::from)?;

    let response = Response::builder()
        // Nomad's clients reject a file without this header.
        .header("Digest", format!("sha-256={}", BASE64.encode(digest)))
        .header("X-Nomad-KnownLeader", state.leader().is_some().to_string())
        .header("X-Nomad-LastContact", state.raft().last_contact().as_millis().to_string());
    let response = match format {
        Format::Plain => response
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .header(header::CONTENT_LENGTH, snapshot.bytes()),
        Format::Archive => response.header(header::CONTENT_TYPE, "application/x-gzip"),
    };

    // Write the body on a blocking thread, at the pace at which the client reads it.
    let (writer, receiver) = ChunkWriter::buffered();
    // Stops early if the client disconnects.
    spawn_blocking(move || match format {
        Format::Plain => snapshot.write(writer),
        Format::Archive => archive::write(&snapshot, taken_at_ms, writer),
    });
    let response = response.body(Body::from_stream(ReceiverStream::new(receiver).map(io::Result::Ok)));
    Ok(with_index(response.map_err(|error| HttpError::internal(error.to_string()))?, index))
}

/// Restores a snapshot in either format. It is written to the log in chunks and then replaces the state at the same
/// index on every server. Run this detached, because the chunks must be discarded even if the client disconnects.
pub async fn restore(
    state: &ServerState,
    options: &QueryOptions,
    body: Body,
    scope: RestoreScope,
) -> Result<(Applied, SnapshotMeta), HttpError> {
    let restore_id = clock::random_seed();
    // None of Consul's data is sealed.
    let without_secrets = options.is_true("force") || scope == RestoreScope::Consul;
    let restored = restore_chunks(state, restore_id, body, scope, without_secrets).await;
    if restored.is_err() {
        let aborted = state.propose(Command::ChunkedRestore(RestoreStep::Abort { restore_id })).await;
        tracing::info!(aborted = aborted.is_ok(), "failed to restore snapshot");
    }
    restored.map_err(|error| if state.compatibility_mode() { HttpError::internal(error.text()) } else { error })
}

async fn restore_chunks(
    state: &ServerState,
    restore_id: u64,
    body: Body,
    scope: RestoreScope,
    without_secrets: bool,
) -> Result<(Applied, SnapshotMeta), HttpError> {
    // Three steps run concurrently, joined by bounded queues: receive the body, parse it on a blocking thread, and
    // propose each chunk.
    let (receive, reader) = BodyReader::of(body);
    let (chunk_tx, mut chunks) = mpsc::channel(QUEUED_CHUNKS);
    let read = spawn_blocking(move || {
        let on_chunk = |chunk| chunk_tx.blocking_send(chunk).map_err(|_| io::ErrorKind::BrokenPipe.into());
        file::read_snapshot(reader, on_chunk)
    });
    let propose = async move {
        let mut number = 0;
        while let Some(chunk) = chunks.recv().await {
            state.propose(Command::ChunkedRestore(RestoreStep::AddChunk { restore_id, number, chunk })).await?;
            number += 1;
        }
        Ok::<u32, ProposeError>(number)
    };
    let (proposed, read, ()) = tokio::join!(propose, read, receive);

    // A failed proposal closes the queue and so fails the reader too. Report the proposal's error, which is the cause.
    let chunks = proposed?;
    let meta = read.map_err(|error| HttpError::internal(error.to_string()))??;

    // The chunks have changed nothing yet. Only the commit replaces the state.
    check_restorable(state, &meta, without_secrets)?;
    tracing::warn!(taken_at = meta.taken_at, index = meta.index, "restoring a snapshot");
    let first_eval = EvalId::from_random(clock::random_bits());
    let applied =
        state.propose(Command::ChunkedRestore(RestoreStep::Commit { restore_id, chunks, first_eval, scope })).await?;
    Ok((applied, meta))
}

/// Reads a snapshot in either format, and computes what restoring it would do. Nothing is changed.
pub async fn preview(state: &ServerState, options: &QueryOptions, body: Body) -> Result<RestorePreview, HttpError> {
    // Collect the whole snapshot in memory, and refuse it for the same reasons as a real restore.
    let (receive, reader) = BodyReader::of(body);
    let read = spawn_blocking(move || {
        let mut encoded = Vec::new();
        let meta = file::read_snapshot(reader, |chunk| encoded.write_all(&chunk))?;
        Ok::<_, SnapshotError>((meta, encoded))
    });
    let (read, ()) = tokio::join!(read, receive);
    let (meta, encoded) = read.map_err(|error| HttpError::internal(error.to_string()))??;
    check_restorable(state, &meta, options.is_true("force"))?;

    // Compare the snapshot with the current state, off the async workers.
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let time = state.time();
    let compute = move || {
        let image = wire::snapshot::read(encoded.as_slice())
            .map_err(|error| HttpError::bad_request(format!("invalid snapshot: {error}")))?;
        preview_restore(&catalog, image, time, clock::random_seed())
            .map_err(|refusal| HttpError::from(ProposeError::Refused(refusal)))
    };
    offload::DRY_RUNS.run(compute).await?
}

fn check_restorable(state: &ServerState, meta: &SnapshotMeta, without_secrets: bool) -> Result<(), HttpError> {
    // Every server must understand the snapshot, and this one may be the first with a newer release.
    let cluster = state.snapshot().feature_level();
    if meta.feature_level > cluster {
        return Err(HttpError::bad_request(format!(
            "the snapshot has feature level {}, but the cluster has {cluster}; upgrade every server first",
            meta.feature_level
        )));
    }

    let has_same_seal_key = meta.seal.is_empty() || meta.seal == state.seal().fingerprint();
    if !has_same_seal_key && !without_secrets {
        return Err(HttpError::bad_request(
            "the variables in this snapshot are sealed with the key of another cluster and cannot be decrypted; \
             create the cluster with that key (`meshctl server init -seal-key FILE`, where FILE is seal.key \
             from one of its servers), or pass -force to restore everything else",
        ));
    }
    Ok(())
}

/// A request's body, for a thread that may block.
struct BodyReader {
    chunks: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl BodyReader {
    /// The reader gets its data while the future runs.
    fn of(body: Body) -> (impl Future<Output = ()>, Self) {
        let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS);
        let mut body = body.into_data_stream();
        let receive = async move {
            while let Some(Ok(bytes)) = body.next().await {
                if sender.send(bytes).await.is_err() {
                    break;
                }
            }
        };
        (receive, Self { chunks, current: Bytes::new() })
    }
}

impl Read for BodyReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            match self.chunks.blocking_recv() {
                Some(next) => self.current = next,
                None => return Ok(0),
            }
        }
        let count = into.len().min(self.current.len());
        into[..count].copy_from_slice(&self.current.split_to(count));
        Ok(count)
    }
}
