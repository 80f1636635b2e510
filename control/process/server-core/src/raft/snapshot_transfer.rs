//! Transfers the file of a Raft snapshot to another server. It is streamed from file to file in chunks, each
//! with a checksum of everything up to its end, so neither side holds more than a few chunks in memory.

use super::peers::PeerClient;
use consensus::{Raft, SnapshotFileReader, SnapshotFileWriter, StoreError};
use std::io::{self, Read};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use wire::pb::RaftMessage;

const CHUNK_BYTES: u64 = 1 << 20;
/// Number of chunks read ahead while the receiver is busy.
const READ_AHEAD: usize = 2;

/// Sends a snapshot message followed by its file.
pub(crate) async fn send(mut client: PeerClient, message: Vec<u8>, file: SnapshotFileReader) -> Result<(), Status> {
    let (chunks, receiver) = mpsc::channel(READ_AHEAD);
    let reading = spawn_blocking(move || read_chunks(message, file, &chunks));
    let sent = client.raft(ReceiverStream::new(receiver)).await;
    match reading.await {
        Ok(Err(error)) => Err(Status::data_loss(format!("failed to read the snapshot file: {error}"))),
        _ => sent.map(drop),
    }
}

/// Reads the file into `chunks`. Stops early if the receiver needs no more.
fn read_chunks(message: Vec<u8>, mut file: SnapshotFileReader, chunks: &mpsc::Sender<RaftMessage>) -> io::Result<()> {
    let mut next = RaftMessage { message, more: true, ..RaftMessage::default() };
    while chunks.blocking_send(next).is_ok() && file.remaining() > 0 {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
        file.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        next = RaftMessage { message: chunk, checksum: file.checksum(), ..RaftMessage::default() };
    }
    Ok(())
}

/// Receives the file that [`send`] transmits after the message. Once this returns, the message can
/// be passed to Raft.
pub async fn receive(raft: &Raft, message: &[u8], chunks: &mut Streaming<RaftMessage>) -> Result<(), Status> {
    let Some(mut writer) = raft.receive_snapshot(message).map_err(store_status)? else { return Ok(()) };
    while !writer.is_complete() {
        let chunk = chunks.message().await?.ok_or_else(|| Status::data_loss("the snapshot stream ended early"))?;
        writer = on_disk(move || append_chunk(writer, &chunk)).await?;
    }
    on_disk(move || writer.finish().map_err(store_status)).await.map(drop)
}

fn append_chunk(mut writer: SnapshotFileWriter, chunk: &RaftMessage) -> Result<SnapshotFileWriter, Status> {
    writer.add(&chunk.message, chunk.checksum).map_err(|error| Status::data_loss(error.to_string()))?;
    Ok(writer)
}

async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> Result<T, Status> + Send + 'static) -> Result<T, Status> {
    spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?
}

fn store_status(error: StoreError) -> Status {
    Status::resource_exhausted(error.to_string())
}
