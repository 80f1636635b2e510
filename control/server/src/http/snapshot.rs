//! Saves the state to a snapshot file and restores it. Both are streamed, so neither side holds
//! more than a few pieces in memory.

use super::answer::{Answer, HttpError, json, to_the_end};
use super::options::Options;
use crate::clock;
use crate::raft::replica::{ProposeError, ServerState, api_index};
use crate::snapshot::file::{self, ChunkWriter, SnapshotError, SnapshotFile, SnapshotMeta};
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header;
use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use futures::StreamExt;
use model::{Applied, Command, EvalId, RestoreStep};
use serde_json::json as json_value;
use std::io::{self, Read};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;

type Shared = State<Arc<ServerState>>;

/// Number of pieces queued for the slower side.
const AHEAD: usize = 2;

pub(super) async fn save(State(member): Shared, options: Options) -> Answer {
    let catalog = options.settle(&member, &[]).await?;
    let (index, term) = (catalog.index(), member.status.borrow().term);
    let taken_at = nomad_api::rfc3339(clock::now()).unwrap_or_default();
    let seal = member.seal.clone();
    let made = spawn_blocking(move || SnapshotFile::of(&catalog, term, &seal, taken_at)).await;
    let backup = made.map_err(io::Error::other).flatten().map_err(SnapshotError::from)?;
    let response = Response::builder()
        .header(header::CONTENT_TYPE, "application/octet-stream")
        .header(header::CONTENT_LENGTH, backup.bytes())
        // Nomad's clients reject a file without this header.
        .header("Digest", format!("sha-256={}", BASE64.encode(backup.digest)))
        .header("X-Nomad-Index", api_index(index));
    let (writer, receiver) = ChunkWriter::buffered();
    // Stops early if the client disconnects.
    spawn_blocking(move || backup.write(writer));
    let response = response.body(Body::from_stream(ReceiverStream::new(receiver).map(io::Result::Ok)));
    response.map_err(|error| HttpError::internal(error.to_string()))
}

/// Restores a snapshot. It is written to the log in pieces and then replaces the state at the same
/// index on every server. The response is sent once that is done. If the client hangs up, every server still has to forget
/// the pieces.
pub(super) async fn restore(State(member): Shared, options: Options, body: Body) -> Answer {
    to_the_end(replace(member, options, body)).await
}

async fn replace(member: Arc<ServerState>, options: Options, body: Body) -> Answer {
    let draft = clock::random_seed();
    let restored = take_in(&member, draft, body, options.is_true("force")).await;
    if restored.is_err() {
        let dropped = member.propose(Command::ChunkedRestore(RestoreStep::Abort { restore_id: draft })).await;
        tracing::info!(dropped = dropped.is_ok(), "a snapshot was not restored");
    }
    let (applied, meta) = restored?;
    Ok(json(&member, &options, applied.index, &json_value!({ "Index": applied.index.0, "Restored": meta })))
}

async fn take_in(
    member: &ServerState,
    draft: u64,
    body: Body,
    without_secrets: bool,
) -> Result<(Applied, SnapshotMeta), HttpError> {
    let (arrived, incoming) = mpsc::channel(AHEAD);
    let (checked, mut pieces) = mpsc::channel(AHEAD);
    let mut body = body.into_data_stream();
    let receive = async move {
        while let Some(Ok(bytes)) = body.next().await {
            if arrived.send(bytes).await.is_err() {
                break;
            }
        }
    };
    let read = spawn_blocking(move || {
        let on_piece = |piece| checked.blocking_send(piece).map_err(|_| io::ErrorKind::BrokenPipe.into());
        file::read_snapshot(Incoming { pieces: incoming, current: Bytes::new() }, on_piece)
    });
    let propose = async move {
        let mut number = 0;
        while let Some(piece) = pieces.recv().await {
            member
                .propose(Command::ChunkedRestore(RestoreStep::AddChunk { restore_id: draft, number, chunk: piece }))
                .await?;
            number += 1;
        }
        Ok::<u32, ProposeError>(number)
    };
    let (proposed, read, ()) = tokio::join!(propose, read, receive);
    let pieces = proposed?;
    let meta = read.map_err(|error| HttpError::internal(error.to_string()))??;
    // Every server has to know the contents, and this one may be the first of a newer release.
    let cluster = member.snapshot().feature_level();
    if meta.feature_level > cluster {
        return Err(HttpError::bad_request(format!(
            "the snapshot has feature level {}, the cluster {cluster}; upgrade every server first",
            meta.feature_level
        )));
    }
    let is_sealed_here = meta.seal.is_empty() || meta.seal == member.seal.fingerprint();
    if !is_sealed_here && !without_secrets {
        return Err(HttpError::bad_request(
            "the variables in this snapshot are sealed with the key of another cluster and could not be read here; make this \
             cluster with that key (`meshctl server init -seal-key FILE`, where FILE is seal.key of one of its servers), or say \
             -force to restore everything else",
        ));
    }
    tracing::warn!(of = meta.taken_at, index = meta.index, "restoring a snapshot");
    let first_eval = EvalId::from_random(clock::random_bits());
    let applied = member
        .propose(Command::ChunkedRestore(RestoreStep::Commit { restore_id: draft, chunks: pieces, first_eval }))
        .await?;
    Ok((applied, meta))
}

struct Incoming {
    pieces: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for Incoming {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            match self.pieces.blocking_recv() {
                Some(next) => self.current = next,
                None => return Ok(0),
            }
        }
        let count = into.len().min(self.current.len());
        into[..count].copy_from_slice(&self.current.split_to(count));
        Ok(count)
    }
}

impl From<SnapshotError> for HttpError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Io(error) => Self::internal(error.to_string()),
            error => Self::bad_request(error.to_string()),
        }
    }
}
