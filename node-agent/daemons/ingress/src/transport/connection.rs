//! A buffered connection, whose two directions one task can use at the same time.

use crate::transport::{Buffer, Pipe, Socket, StallTimer};
use bytes::Bytes;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// A byte stream.
pub trait Io: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

/// A connection to a client or an instance.
pub enum Stream {
    Tcp(Socket),
    /// A stream whose bytes have to pass through this process, as with TLS, so that they cannot be spliced.
    Layered(Box<dyn Io>),
}

pub struct Connection {
    stream: RefCell<Stream>,
    input: Input,
}

#[derive(Default)]
struct Input {
    buffer: Buffer,
    /// The bytes before this position have been consumed.
    start: usize,
}

impl Connection {
    pub fn new(stream: Stream) -> Self {
        Self { stream: RefCell::new(stream), input: Input::default() }
    }

    /// A connection from which these bytes have been read already.
    pub fn with_read_ahead(stream: Stream, bytes: &[u8]) -> Self {
        let mut connection = Self::new(stream);
        connection.input.buffer.bytes_mut().extend_from_slice(bytes);
        connection
    }

    #[inline]
    pub fn split(&mut self) -> (Reader<'_>, Writer<'_>) {
        let writer =
            Writer { stream: &self.stream, output: Buffer::default(), timer: StallTimer::default(), is_last: false };
        (Reader { stream: &self.stream, input: &mut self.input }, writer)
    }

    #[inline]
    pub fn reader(&mut self) -> Reader<'_> {
        Reader { stream: &self.stream, input: &mut self.input }
    }

    /// The stream, and what has been read from it but not consumed.
    pub fn into_parts(mut self) -> (Stream, Bytes) {
        let read_ahead = Bytes::copy_from_slice(self.reader().buffered());
        (self.stream.into_inner(), read_ahead)
    }

    /// Closes the connection so that the peer sees an error, not the end of the data.
    pub fn reset(self) {
        if let Stream::Tcp(socket) = self.stream.into_inner() {
            socket.reset_on_close();
        }
    }
}

pub struct Reader<'a> {
    stream: &'a RefCell<Stream>,
    input: &'a mut Input,
}

impl Reader<'_> {
    #[inline]
    pub fn reborrow(&mut self) -> Reader<'_> {
        Reader { stream: self.stream, input: self.input }
    }

    #[inline]
    pub fn buffered(&self) -> &[u8] {
        &self.input.buffer.bytes()[self.input.start..]
    }

    /// Consumes and returns the first of the buffered bytes.
    #[inline]
    pub fn take(&mut self, length: usize) -> &[u8] {
        self.input.start += length;
        &self.input.buffer.bytes()[self.input.start - length..self.input.start]
    }

    /// Gives the buffer back if it is empty. Returns whether it is.
    #[inline]
    pub fn release(&mut self) -> bool {
        let is_empty = self.buffered().is_empty();
        if is_empty && self.input.buffer.has_memory() {
            self.input.buffer.release();
            self.input.start = 0;
        }
        is_empty
    }

    /// Reads more. Returns the number of bytes, or 0 at the end of the stream. The buffer grows if it is full, so the
    /// caller has to limit what it leaves there.
    pub fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        // Make room: give up an empty buffer, or move the unconsumed bytes to its front.
        if !self.release() {
            self.input.buffer.bytes_mut().drain(..std::mem::take(&mut self.input.start));
        }
        let polled = match &mut *self.stream.borrow_mut() {
            Stream::Tcp(socket) => socket.poll_receive(cx, &mut self.input.buffer),
            Stream::Layered(stream) => pin!(stream.read_buf(self.input.buffer.bytes_mut())).poll(cx),
        };
        self.release();
        polled
    }

    pub async fn fill(&mut self) -> io::Result<usize> {
        poll_fn(|cx| self.poll_fill(cx)).await
    }

    /// Acknowledges what has been received, and from now on whatever arrives, without waiting for data to send with it.
    pub fn acknowledge(&self) {
        if let Stream::Tcp(socket) = &*self.stream.borrow() {
            let _ = socket.stream().set_quickack(true);
        }
    }

    /// Whether the peer has reset the connection. That is not known through TLS.
    pub fn is_reset(&self) -> bool {
        matches!(&*self.stream.borrow(), Stream::Tcp(socket) if socket.stream().peer_addr().is_err())
    }

    pub fn can_splice(&self) -> bool {
        self.buffered().is_empty() && matches!(*self.stream.borrow(), Stream::Tcp(_))
    }

    /// Moves at most `limit` bytes into a pipe. `None` if there is no pipe, and an empty one at the end of the stream.
    pub fn poll_splice(&mut self, cx: &mut Context<'_>, limit: u64) -> Poll<io::Result<Option<(Pipe, usize)>>> {
        self.release();
        let Stream::Tcp(socket) = &mut *self.stream.borrow_mut() else { return Poll::Ready(Ok(None)) };
        socket.poll_io(cx, Interest::READABLE, |socket| {
            let Some(mut pipe) = Pipe::take() else { return Ok(None) };
            let length = pipe.fill(socket, limit)?;
            Ok(Some((pipe, length)))
        })
    }
}

pub struct Writer<'a> {
    stream: &'a RefCell<Stream>,
    output: Buffer,
    timer: StallTimer,
    is_last: bool,
}

impl<'a> Writer<'a> {
    /// Another writer to the same connection, whose writes fail if the client stalls.
    #[inline]
    pub fn for_client(&self) -> Writer<'a> {
        Writer { stream: self.stream, output: Buffer::default(), timer: StallTimer::for_client(), is_last: false }
    }

    pub fn remove_time_limit(&mut self) {
        self.timer = StallTimer::default();
    }

    /// The pending output, to append to. It is sent with the next flush or write.
    #[inline]
    pub fn output(&mut self) -> &mut Vec<u8> {
        self.output.bytes_mut()
    }

    #[inline]
    pub fn pending(&self) -> usize {
        self.output.bytes().len()
    }

    pub fn can_splice(&self) -> bool {
        matches!(*self.stream.borrow(), Stream::Tcp(_))
    }

    /// Writes the pending output.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let stream = &mut *self.stream.borrow_mut();
        if std::mem::take(&mut self.is_last)
            && let Stream::Tcp(socket) = stream
        {
            socket.try_send_last(&mut self.output);
        }
        stream.poll_write_buffer(cx, &mut self.output, &mut self.timer)
    }

    /// Says that nothing follows the pending output.
    pub fn end(&mut self) {
        self.is_last = true;
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Writes the pending output, and then `data` and `suffix` without copying them.
    pub async fn write_through(&mut self, data: &[u8], suffix: &[u8]) -> io::Result<()> {
        let Self { stream, output, timer, .. } = self;
        let mut parts = [output.bytes(), data, suffix].map(IoSlice::new);
        let mut parts = &mut parts[..];
        while !parts.is_empty() {
            let written = poll_fn(|cx| {
                let polled = Pin::new(&mut *stream.borrow_mut()).poll_write_vectored(cx, parts);
                timer.check(cx, polled)
            });
            match written.await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => IoSlice::advance_slices(&mut parts, written),
            }
        }
        output.release();
        Ok(())
    }

    /// Writes the content of a pipe. No output may be pending.
    pub fn poll_splice(&mut self, cx: &mut Context<'_>, pipe: &mut Pipe) -> Poll<io::Result<()>> {
        let Stream::Tcp(socket) = &mut *self.stream.borrow_mut() else {
            return Poll::Ready(Err(io::ErrorKind::Unsupported.into()));
        };
        while !pipe.is_empty() {
            let polled = socket.poll_io(cx, Interest::WRITABLE, |socket| pipe.drain(socket));
            ready!(self.timer.check(cx, polled))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Ends this direction of the connection.
    pub async fn shutdown(&mut self) -> io::Result<()> {
        poll_fn(|cx| {
            let polled = Pin::new(&mut *self.stream.borrow_mut()).poll_shutdown(cx);
            self.timer.check(cx, polled)
        })
        .await
    }
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self::Tcp(Socket::new(stream))
    }
}

impl Stream {
    /// A connection whose operations fail instead of waiting, once the signal has come.
    pub fn abortable(stream: TcpStream, signal: oneshot::Receiver<()>) -> Self {
        Self::Tcp(Socket::abortable(stream, signal))
    }

    /// Writes and flushes all of `output`, and releases it.
    #[inline]
    pub(super) fn poll_write_buffer(
        &mut self,
        cx: &mut Context<'_>,
        output: &mut Buffer,
        timer: &mut StallTimer,
    ) -> Poll<io::Result<()>> {
        while !output.bytes().is_empty() {
            let polled = Pin::new(&mut *self).poll_write(cx, output.bytes());
            match ready!(timer.check(cx, polled))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => output.consume(written),
            }
        }
        let polled = Pin::new(self).poll_flush(cx);
        timer.check(cx, polled)
    }
}

/// Calls a method of the stream, without dynamic dispatch for TCP.
macro_rules! delegate {
    ($stream:expr, $method:ident($($argument:expr),*)) => {
        match $stream.get_mut() {
            Stream::Tcp(socket) => Pin::new(socket).$method($($argument),*),
            Stream::Layered(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        delegate!(self, poll_read(cx, buffer))
    }
}

impl AsyncWrite for Stream {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        delegate!(self, poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self, poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, poll_shutdown(cx))
    }
}
