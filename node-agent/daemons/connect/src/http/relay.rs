//! Copies between two streams of any kind, for gateways that add or remove a layer of TLS.

use crate::counters::{Counter, count_received, count_sent};
use ingress::embed::Io;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};

/// The size of a TLS record.
const BUFFER_BYTES: usize = 16 << 10;

/// Returns when both directions have ended, or one has failed.
pub async fn relay(client: impl Io, server: impl Io, counter: Option<&Counter>) {
    let (from_client, to_client) = split(client);
    let (from_server, to_server) = split(server);
    let sent = copy(from_client, to_server, |length| count_sent(counter, length));
    let received = copy(from_server, to_client, |length| count_received(counter, length));
    // After a failure, the streams are dropped without their proper end, which tells their peers.
    let _ = tokio::try_join!(sent, received);
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    count: impl Fn(usize),
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = match from.read(&mut buffer).await {
            // Many TLS peers close without saying so first.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
            read => read?,
        };
        if length == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
        count(length);
    }
}
