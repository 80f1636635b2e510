//! A byte stream over the messages of a gRPC call, for both ends of the call.

use futures::{Stream, StreamExt};
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Buffer size in each direction, for a reader that is slower than the writer.
const BUFFER_BYTES: usize = 64 << 10;
const CHUNK_BYTES: usize = 32 << 10;

/// How long the other end has to read the last bytes after this end closed the stream. Ending the call at
/// once would lose them.
const LINGER: Duration = Duration::from_secs(10);

/// Turns a call's messages into a byte stream. Bytes written to it are sent as messages, and incoming
/// messages are read from it. Dropping it ends the call.
pub fn byte_stream<M, E>(
    inbound: impl Stream<Item = Result<M, E>> + Send + 'static,
    outbound: mpsc::Sender<M>,
) -> DuplexStream
where
    M: From<Vec<u8>> + Into<Vec<u8>> + Send + 'static,
    E: Send + 'static,
{
    let (local_end, relay_end) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(relay(relay_end, inbound, outbound));
    local_end
}

async fn relay<M, E>(relay_end: DuplexStream, inbound: impl Stream<Item = Result<M, E>>, outbound: mpsc::Sender<M>)
where
    M: From<Vec<u8>> + Into<Vec<u8>>,
{
    let (mut reader, mut writer) = tokio::io::split(relay_end);
    let incoming = async {
        tokio::pin!(inbound);
        while let Some(Ok(message)) = inbound.next().await {
            let chunk: Vec<u8> = message.into();
            // This end may respond and close without reading everything. Its response must still be sent.
            let _ = writer.write_all(&chunk).await;
        }
        writer.shutdown().await
    };
    let outgoing = async {
        loop {
            let chunk = poll_fn(|context| poll_chunk(&mut reader, context)).await?;
            if chunk.is_empty() || outbound.send(chunk.into()).await.is_err() {
                drop(outbound);
                return io::Result::Ok(());
            }
        }
    };
    tokio::pin!(incoming, outgoing);
    tokio::select! {
        // The other end has closed the call, so nobody would read the rest.
        _ = &mut incoming => {}
        _ = &mut outgoing => drop(timeout(LINGER, incoming).await),
    }
}

/// Reads the next chunk, which is empty at the end. Keeps no buffer while it waits, as thousands of streams do for
/// minutes.
fn poll_chunk(from: &mut (impl AsyncRead + Unpin), context: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
    let mut buffer = [MaybeUninit::uninit(); CHUNK_BYTES];
    let mut chunk = ReadBuf::uninit(&mut buffer);
    Pin::new(from).poll_read(context, &mut chunk).map_ok(|()| chunk.filled().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;
    use tokio::io::AsyncReadExt;
    use tokio_stream::wrappers::ReceiverStream;

    fn pair() -> (DuplexStream, DuplexStream) {
        let (to_right, from_left) = mpsc::channel::<Vec<u8>>(2);
        let (to_left, from_right) = mpsc::channel::<Vec<u8>>(2);
        let stream = |messages| ReceiverStream::new(messages).map(Ok::<_, Infallible>);
        (byte_stream(stream(from_right), to_right), byte_stream(stream(from_left), to_left))
    }

    #[tokio::test]
    async fn everything_arrives_before_the_end() {
        let (mut left, mut right) = pair();
        let sent: Vec<u8> = (0..1_000_000u32).map(|at| at as u8).collect();
        let expect = sent.clone();
        let writer = tokio::spawn(async move {
            left.write_all(&sent).await.expect("it is read");
            left.shutdown().await.expect("it is open");
            left
        });
        let mut got = Vec::new();
        right.read_to_end(&mut got).await.expect("it ends");
        assert!(got == expect, "{} bytes came", got.len());
        drop(writer.await);
    }

    #[tokio::test]
    async fn dropping_one_end_ends_the_other() {
        let (left, mut right) = pair();
        drop(left);
        assert_eq!(right.read(&mut [0; 8]).await.expect("an end, not an error"), 0);
    }

    #[tokio::test]
    async fn a_response_is_sent_though_data_arrives_after_closing() {
        // `select!` picks its first branch at random.
        for _ in 0..64 {
            let (to, mut sent) = mpsc::channel::<Vec<u8>>(2);
            let body = futures::stream::iter([Ok::<_, Infallible>(vec![0])]).chain(futures::stream::pending());
            let mut refusing = byte_stream(body, to);
            refusing.write_all(b"403").await.expect("it is open");
            drop(refusing);
            assert_eq!(sent.recv().await.as_deref(), Some(&b"403"[..]));
        }
    }
}
