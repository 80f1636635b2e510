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
const PART_BYTES: usize = 32 << 10;

/// How long the other end has to read the last bytes after this end closed the stream. Ending the call at
/// once would lose them.
const LAST_WORD: Duration = Duration::from_secs(10);

/// Turns a call's messages into a byte stream. Bytes written to it are sent as messages, and incoming
/// messages are read from it. Dropping it ends the call.
pub fn bytes<M, E>(
    inbound: impl Stream<Item = Result<M, E>> + Send + 'static,
    outbound: mpsc::Sender<M>,
) -> DuplexStream
where
    M: From<Vec<u8>> + Into<Vec<u8>> + Send + 'static,
    E: Send + 'static,
{
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(carry(far, inbound, outbound));
    near
}

async fn carry<M, E>(far: DuplexStream, inbound: impl Stream<Item = Result<M, E>>, outbound: mpsc::Sender<M>)
where
    M: From<Vec<u8>> + Into<Vec<u8>>,
{
    let (mut from_near, mut to_near) = tokio::io::split(far);
    let incoming = async {
        tokio::pin!(inbound);
        while let Some(Ok(message)) = inbound.next().await {
            let part: Vec<u8> = message.into();
            // This end may answer and close without reading everything. Its answer must still be sent.
            let _ = to_near.write_all(&part).await;
        }
        to_near.shutdown().await
    };
    let outgoing = async {
        loop {
            let part = poll_fn(|context| poll_part(&mut from_near, context)).await?;
            if part.is_empty() || outbound.send(part.into()).await.is_err() {
                drop(outbound);
                return io::Result::Ok(());
            }
        }
    };
    tokio::pin!(incoming, outgoing);
    tokio::select! {
        // The other end has closed the call, so nobody would read the rest.
        _ = &mut incoming => {}
        _ = &mut outgoing => drop(timeout(LAST_WORD, incoming).await),
    }
}

/// Reads the next part, which is empty at the end. Keeps no buffer while it waits, as thousands of streams do for minutes.
fn poll_part(from: &mut (impl AsyncRead + Unpin), context: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
    let mut room = [MaybeUninit::uninit(); PART_BYTES];
    let mut part = ReadBuf::uninit(&mut room);
    Pin::new(from).poll_read(context, &mut part).map_ok(|()| part.filled().to_vec())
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
        (bytes(stream(from_right), to_right), bytes(stream(from_left), to_left))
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
    async fn an_answer_is_sent_though_more_arrives_after_closing() {
        // `select!` picks its first branch at random.
        for _ in 0..64 {
            let (to, mut sent) = mpsc::channel::<Vec<u8>>(2);
            let body = futures::stream::iter([Ok::<_, Infallible>(vec![0])]).chain(futures::stream::pending());
            let mut refusing = bytes(body, to);
            refusing.write_all(b"403").await.expect("it is open");
            drop(refusing);
            assert_eq!(sent.recv().await.as_deref(), Some(&b"403"[..]));
        }
    }
}
