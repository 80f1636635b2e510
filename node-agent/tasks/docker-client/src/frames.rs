//! The output of a container or a command on a hijacked connection.
//!
//! Without a terminal, output arrives in frames with a header of 8 bytes (stream, three zeros, 32-bit
//! big-endian length); with one, as plain bytes. The caller specifies which, because the data itself is
//! under the task's control. At most one buffer is held in memory, whatever length a frame claims.

use bytes::{Buf, BytesMut};
use std::io;
use tokio::io::AsyncReadExt;
use tokio::net::unix::OwnedReadHalf;

const BUFFER: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Stdout,
    Stderr,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub from: Output,
    pub bytes: bytes::Bytes,
}

/// The output streams of a container or of a command in it.
#[derive(Debug)]
pub struct Frames {
    from: OwnedReadHalf,
    buffer: BytesMut,
    decoder: Decoder,
}

impl Frames {
    /// `received` is what has arrived together with the response's head.
    pub(crate) fn new(from: OwnedReadHalf, received: &[u8], tty: bool) -> Self {
        Self { from, buffer: received.into(), decoder: Decoder::new(tty) }
    }

    /// The next chunk of output; `None` at the end.
    pub async fn next(&mut self) -> io::Result<Option<Chunk>> {
        loop {
            if let Some(chunk) = self.decoder.next(&mut self.buffer)? {
                return Ok(Some(chunk));
            }
            self.buffer.reserve(BUFFER);
            if self.from.read_buf(&mut self.buffer).await? == 0 {
                return Ok(None);
            }
        }
    }
}

#[derive(Debug)]
enum Decoder {
    Plain,
    Framed { from: Output, left: usize },
}

impl Decoder {
    fn new(tty: bool) -> Self {
        if tty { Self::Plain } else { Self::Framed { from: Output::Stdout, left: 0 } }
    }

    fn next(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Chunk>> {
        match self {
            Self::Plain if buffer.is_empty() => Ok(None),
            Self::Plain => Ok(Some(Chunk { from: Output::Stdout, bytes: buffer.split().freeze() })),
            Self::Framed { from, left } => {
                while *left == 0 {
                    if buffer.len() < 8 {
                        return Ok(None);
                    }
                    *from = stream_of(buffer[0])?;
                    *left = u32::from_be_bytes([buffer[4], buffer[5], buffer[6], buffer[7]]) as usize;
                    buffer.advance(8);
                }
                if buffer.is_empty() {
                    return Ok(None);
                }
                let bytes = buffer.split_to(buffer.len().min(*left)).freeze();
                *left -= bytes.len();
                Ok(Some(Chunk { from: *from, bytes }))
            }
        }
    }
}

fn stream_of(number: u8) -> io::Result<Output> {
    match number {
        0 | 1 => Ok(Output::Stdout),
        2 => Ok(Output::Stderr),
        other => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("invalid stream type {other} in a frame from the engine"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(tty: bool, bytes: &[u8]) -> Vec<(Output, String)> {
        let mut buffer = BytesMut::from(bytes);
        let mut decoder = Decoder::new(tty);
        let next = || decoder.next(&mut buffer).ok().flatten();
        std::iter::from_fn(next).map(|chunk| (chunk.from, String::from_utf8_lossy(&chunk.bytes).into())).collect()
    }

    #[test]
    fn frames_are_demultiplexed() {
        let bytes = b"\x01\0\0\0\0\0\0\x03out\x02\0\0\0\0\0\0\x03err\x01\0\0\0\0\0\0\0";
        assert_eq!(decode(false, bytes), [(Output::Stdout, "out".into()), (Output::Stderr, "err".into())]);
    }

    #[test]
    fn partial_frame_is_returned() {
        assert_eq!(decode(false, b"\x02\0\0\0\xff\xff\xff\xffpart"), [(Output::Stderr, "part".into())]);
        assert_eq!(decode(false, b"\x02\0\0\0"), []);
    }

    #[test]
    fn a_terminals_bytes_are_never_taken_for_frames() {
        let bytes = b"\x01\0\0\0\xff\xff\xff\xff";
        assert_eq!(decode(true, bytes)[0].0, Output::Stdout);
        assert!(Decoder::new(false).next(&mut BytesMut::from(&b"\x09\0\0\0\0\0\0\x01x"[..])).is_err());
    }
}
