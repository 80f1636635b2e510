//! Copies between a program's connection and a tunnel.

use crate::counters::Counter;
use crate::net::socket;
use crate::tls::Protocol;
use crate::tunnel::{End, Event, Tunnel};
use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};
use tokio::net::TcpStream;

/// Copies in both directions until both are closed, which may stay half-closed for a long time. The tunnel then has to
/// be [settled](Tunnel::settle). If the peer's data is cut short, or the future is dropped, `plain` is reset.
pub async fn relay(plain: TcpStream, tunnel: &mut Tunnel, counter: Option<&Counter>) {
    let mut relay = Relay { plain, tunnel, counter, is_instance: false, has_fin: false, write_error: None };
    poll_fn(|cx| relay.poll(cx)).await;
}

/// Like [`relay`], but counts `plain` as the instance's end, and not as the caller's.
pub async fn relay_to_instance(plain: TcpStream, tunnel: &mut Tunnel, counter: Option<&Counter>) {
    let mut relay = Relay { plain, tunnel, counter, is_instance: true, has_fin: false, write_error: None };
    poll_fn(|cx| relay.poll(cx)).await;
}

struct Relay<'a> {
    plain: TcpStream,
    tunnel: &'a mut Tunnel,
    counter: Option<&'a Counter>,
    is_instance: bool,
    /// All of the peer's data has been passed on.
    has_fin: bool,
    /// Why the program takes no more data. What it has sent before is still passed on: that may be its explanation.
    write_error: Option<io::Error>,
}

impl Relay<'_> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Poll::Ready(Err(_)) = self.poll_receive(cx) {
            self.counter.iter().filter(|_| !self.is_instance).for_each(|counter| counter.counts.lock().resets += 1);
            return Poll::Ready(());
        }
        // If sending has failed, receiving does so too, after what has arrived.
        let has_sent_all = self.tunnel.is_broken || self.poll_send(cx).is_ready();
        if has_sent_all && self.write_error.is_some() {
            self.tunnel.reset();
        }
        // A program may not read until it has written everything, which a broken tunnel never lets it.
        let is_stuck = self.tunnel.is_broken && !self.tunnel.input.data().is_empty();
        let is_over = self.tunnel.sent == Some(End::Reset) || (has_sent_all && self.has_fin) || is_stuck;
        if is_over { Poll::Ready(()) } else { Poll::Pending }
    }

    /// From the program to the tunnel. Reads all that there is before it writes, so that the end of a connection
    /// travels with its last data.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let filled = self.poll_fill(cx);
            ready!(self.tunnel.poll_flush(cx))?;
            ready!(filled);
            if self.tunnel.sent.is_some() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Ready when the output is full, or the program's data has ended.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Self { plain, tunnel, counter, is_instance, write_error, .. } = self;
        let count = if *is_instance { Counter::add_received } else { Counter::add_sent };
        while tunnel.sent.is_none() && tunnel.output.has_room() {
            match ready!(socket::poll_read(plain, cx, || tunnel.output.read(plain, &mut tunnel.cipher))) {
                Ok(0) if write_error.as_ref().is_none_or(socket::is_after_fin) => tunnel.finish(),
                Ok(0) | Err(_) => tunnel.reset(),
                Ok(length) => counter.iter().for_each(|counter| count(counter, length)),
            }
        }
        Poll::Ready(())
    }

    /// From the tunnel to the program.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // After its end, the peer may still send a reset. After both ends, it may begin the next connection.
        while !self.has_fin || (self.tunnel.sent.is_none() && self.tunnel.protocol == Protocol::Tunnel) {
            match ready!(self.tunnel.poll_event(cx))? {
                Event::Data => ready!(self.poll_deliver(cx)),
                Event::End(End::Fin) => {
                    self.has_fin = true;
                    // Otherwise the socket is about to be closed.
                    if self.tunnel.sent.is_none() || !self.tunnel.output.is_empty() {
                        socket::shutdown(&self.plain);
                    }
                }
                Event::End(End::Reset) => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_deliver(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let data = self.tunnel.input.data();
        let mut length = data.len();
        if self.write_error.is_none() {
            match ready!(socket::poll_write(&self.plain, cx, data)) {
                Ok(written) => length = written,
                Err(error) => self.write_error = Some(error),
            }
        }
        let count = if self.is_instance { Counter::add_sent } else { Counter::add_received };
        self.counter.iter().for_each(|counter| count(counter, length));
        self.tunnel.input.consume(length);
        Poll::Ready(())
    }
}

impl Drop for Relay<'_> {
    fn drop(&mut self) {
        if !self.has_fin {
            socket::reset_on_close(&self.plain);
        }
    }
}
