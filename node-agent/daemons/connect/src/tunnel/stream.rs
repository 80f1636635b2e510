//! A tunnel's current connection as a stream of bytes, for the HTTP engine.

use crate::tunnel::{End, Event, Tunnel};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Gets the tunnel back when the stream is dropped, and then has to [settle](Tunnel::settle) it.
type Owner = Box<dyn FnOnce(Box<Tunnel>)>;

/// Writes are buffered until they are flushed.
pub struct TunnelStream(Option<(Box<Tunnel>, Owner)>);

impl TunnelStream {
    pub fn new(tunnel: Box<Tunnel>, on_drop: impl FnOnce(Box<Tunnel>) + 'static) -> Self {
        Self(Some((tunnel, Box::new(on_drop))))
    }

    fn tunnel(&mut self) -> &mut Tunnel {
        &mut self.0.as_mut().expect("it is only taken when the stream is dropped").0
    }
}

impl Drop for TunnelStream {
    fn drop(&mut self) {
        if let Some((tunnel, owner)) = self.0.take() {
            owner(tunnel);
        }
    }
}

impl AsyncRead for TunnelStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let tunnel = self.get_mut().tunnel();
        let event = match tunnel.received {
            Some(end) => Event::End(end),
            None => ready!(tunnel.poll_event(cx))?,
        };
        match event {
            Event::Data => {
                let length = tunnel.input.data().len().min(buffer.remaining());
                buffer.put_slice(&tunnel.input.data()[..length]);
                tunnel.input.consume(length);
                Poll::Ready(Ok(()))
            }
            Event::End(End::Fin) => Poll::Ready(Ok(())),
            Event::End(End::Reset) => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
        }
    }
}

impl AsyncWrite for TunnelStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let tunnel = self.get_mut().tunnel();
        if tunnel.sent.is_some() || tunnel.received == Some(End::Reset) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if !tunnel.output.has_room() {
            ready!(tunnel.poll_flush(cx))?;
        }
        let mut total = 0;
        for part in parts {
            let written = tunnel.output.write(part, &mut tunnel.cipher)?;
            total += written;
            if written < part.len() {
                break;
            }
        }
        Poll::Ready(Ok(total))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().tunnel().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let tunnel = self.get_mut().tunnel();
        tunnel.finish();
        tunnel.poll_flush(cx)
    }
}
