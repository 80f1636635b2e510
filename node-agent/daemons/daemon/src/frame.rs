//! The protocol of daemon sockets: frames with a length (4 bytes, big endian), a kind and a body.
//! [`HAND_OVER`], [`STOP`] and [`PING`] are the same for all daemons; other kinds are specific to a
//! daemon.

use serde::Serialize;
use std::io::{self, Read};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Requests everything that a successor needs: see [`super::Handover`].
pub const HAND_OVER: u8 = 3;
pub const STOP: u8 = 4;
/// Is answered with the same frame.
pub const PING: u8 = 255;

/// Largest frame; has room for the routing of a whole cluster.
const BYTES_MAX: usize = 256 << 20;

pub fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 1).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], &[kind], body].concat()
}

pub fn json_frame(kind: u8, body: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok(frame(kind, &serde_json::to_vec(body)?))
}

/// Parses a frame's length, which does not include its own four bytes.
fn length(header: [u8; 4]) -> io::Result<usize> {
    let length = u32::from_be_bytes(header) as usize;
    let is_frame = (1..=BYTES_MAX).contains(&length);
    is_frame.then_some(length).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid frame length"))
}

/// Receives a frame; `None` at the end of the stream.
pub async fn receive(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<(u8, Vec<u8>)>> {
    let mut header = [0; 4];
    match from.read_exact(&mut header).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    };
    let mut body = vec![0; length(header)?];
    from.read_exact(&mut body).await?;
    let kind = body.remove(0);
    Ok(Some((kind, body)))
}

/// Like `receive`, without a Tokio runtime.
pub fn read(from: &mut impl Read) -> io::Result<Option<(u8, Vec<u8>)>> {
    let mut header = [0; 4];
    match from.read_exact(&mut header) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let mut body = vec![0; length(header)?];
    from.read_exact(&mut body)?;
    let kind = body.remove(0);
    Ok(Some((kind, body)))
}
