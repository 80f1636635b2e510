//! Saves the state to a snapshot file and restores it. Both are streamed, so neither side holds more than a few chunks
//! in memory.

use crate::request::AppState;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, json_response, run_detached};
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header;
use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use futures::StreamExt;
use model::{Applied, Command, EvalId, RestoreStep};
use nomad_api::replies;
use serde_json::json;
use server::ServerState;
use server::clock;
use server::raft::{ProposeError, api_index};
use server::snapshot::file::{self, ChunkWriter, SnapshotError, SnapshotFile, SnapshotMeta};
use std::io::{self, Read};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;

/// Number of chunks queued for the slower side.
const QUEUED_CHUNKS: usize = 2;

pub(crate) async fn save(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let (index, term) = (catalog.index(), state.status().borrow().term);
    let taken_at = nomad_api::rfc3339(clock::now()).unwrap_or_default();
    let seal = state.seal().clone();
    let created = spawn_blocking(move || SnapshotFile::of(&catalog, term, &seal, taken_at)).await;
    let snapshot = created.map_err(io::Error::other).flatten().map_err(SnapshotError::from)?;
    let response = Response::builder()
        .header(header::CONTENT_TYPE, "application/octet-stream")
        .header(header::CONTENT_LENGTH, snapshot.bytes())
        // Nomad's clients reject a file without this header.
        .header("Digest", format!("sha-256={}", BASE64.encode(snapshot.digest)))
        .header("X-Nomad-Index", api_index(index));
    let (writer, receiver) = ChunkWriter::buffered();
    // Stops early if the client disconnects.
    spawn_blocking(move || snapshot.write(writer));
    let response = response.body(Body::from_stream(ReceiverStream::new(receiver).map(io::Result::Ok)));
    response.map_err(|error| HttpError::internal(error.to_string()))
}

/// Restores a snapshot. It is written to the log in chunks and then replaces the state at the same index on every
/// server. The request runs detached, because the chunks must be discarded even if the client disconnects.
pub(crate) async fn restore(State(state): AppState, options: QueryOptions, body: Body) -> ApiResult {
    run_detached(restore_or_abort(state, options, body)).await
}

async fn restore_or_abort(state: Arc<ServerState>, options: QueryOptions, body: Body) -> ApiResult {
    let restore_id = clock::random_seed();
    let restored = restore_chunks(&state, restore_id, body, options.is_true("force")).await;
    if restored.is_err() {
        let aborted = state.propose(Command::ChunkedRestore(RestoreStep::Abort { restore_id })).await;
        tracing::info!(aborted = aborted.is_ok(), "failed to restore snapshot");
    }
    let (applied, meta) = restored?;
    Ok(json_response(
        &state,
        &options,
        applied.index,
        &replies::SnapshotRestoreResponse { index: applied.index.0, restored: json!(meta) },
    ))
}

async fn restore_chunks(
    state: &ServerState,
    restore_id: u64,
    body: Body,
    without_secrets: bool,
) -> Result<(Applied, SnapshotMeta), HttpError> {
    let (body_tx, body_rx) = mpsc::channel(QUEUED_CHUNKS);
    let (chunk_tx, mut chunks) = mpsc::channel(QUEUED_CHUNKS);
    let mut body = body.into_data_stream();
    let receive = async move {
        while let Some(Ok(bytes)) = body.next().await {
            if body_tx.send(bytes).await.is_err() {
                break;
            }
        }
    };
    let read = spawn_blocking(move || {
        let on_chunk = |chunk| chunk_tx.blocking_send(chunk).map_err(|_| io::ErrorKind::BrokenPipe.into());
        file::read_snapshot(BodyReader { chunks: body_rx, current: Bytes::new() }, on_chunk)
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
    let chunks = proposed?;
    let meta = read.map_err(|error| HttpError::internal(error.to_string()))??;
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
    tracing::warn!(taken_at = meta.taken_at, index = meta.index, "restoring a snapshot");
    let first_eval = EvalId::from_random(clock::random_bits());
    let applied =
        state.propose(Command::ChunkedRestore(RestoreStep::Commit { restore_id, chunks, first_eval })).await?;
    Ok((applied, meta))
}

struct BodyReader {
    chunks: mpsc::Receiver<Bytes>,
    current: Bytes,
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
