//! Collects the writes of the HTTP/2 library, which would send each DATA frame in a packet and TLS record of its own.

use crate::transport::{Buffer, StallTimer, Stream};
use bytes::Bytes;
use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Less than a buffer holds, and a multiple of the size of a TLS record.
const BATCH_BYTES_MAX: usize = 48 << 10;

/// The library gets one handle, whose flushes do nothing. Its owner keeps another, and calls [`Self::poll_send`]
/// whenever it has polled the library.
#[derive(Clone)]
pub struct BatchedStream(Rc<RefCell<Inner>>);

struct Inner {
    stream: Stream,
    read_ahead: Bytes,
    output: Buffer,
    timer: StallTimer,
    needs_flush: bool,
}

impl BatchedStream {
    /// Reads begin with `read_ahead`. `timer` limits writes.
    pub fn new(stream: Stream, read_ahead: Bytes, timer: StallTimer) -> Self {
        Self(Rc::new(RefCell::new(Inner { stream, read_ahead, output: Buffer::default(), timer, needs_flush: false })))
    }

    /// Sends what has been collected.
    pub fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Inner { stream, output, timer, needs_flush, .. } = &mut *self.0.borrow_mut();
        if *needs_flush {
            ready!(stream.poll_write_buffer(cx, output, timer))?;
            *needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for BatchedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Inner { stream, read_ahead, .. } = &mut *self.0.borrow_mut();
        if read_ahead.is_empty() {
            return Pin::new(stream).poll_read(cx, buffer);
        }
        buffer.put_slice(&read_ahead.split_to(read_ahead.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BatchedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.0.borrow().output.bytes().len() >= BATCH_BYTES_MAX {
            ready!(self.poll_send(cx))?;
        }
        let Inner { output, needs_flush, .. } = &mut *self.0.borrow_mut();
        let output = output.bytes_mut();
        let before = output.len();
        for part in parts {
            output.extend_from_slice(&part[..part.len().min(BATCH_BYTES_MAX - output.len())]);
        }
        *needs_flush = true;
        Poll::Ready(Ok(output.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        let Inner { stream, timer, .. } = &mut *self.0.borrow_mut();
        let polled = Pin::new(stream).poll_shutdown(cx);
        timer.check(cx, polled)
    }
}
