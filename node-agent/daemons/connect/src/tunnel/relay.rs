//! Copies between a program's connection and a tunnel.

use crate::counters::{Counter, count_received, count_sent};
use crate::net::socket;
use crate::tls::Protocol;
use crate::tunnel::{End, Event, Tunnel};
use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};
use tokio::net::TcpStream;

/// Copies in both directions until both are closed; the connection may stay half-closed for a long time.
///
/// Afterwards the tunnel has to be [settled](Tunnel::settle). If the peer's data is cut short, or the future is
/// dropped, `plain` is reset. For `counter`, `plain` is the caller's connection.
pub async fn relay(plain: TcpStream, tunnel: &mut Tunnel, counter: Option<&Counter>) {
    let mut relay = Relay { plain, tunnel, counter, program: Program::Caller, has_fin: false, write_error: None };
    poll_fn(|cx| relay.poll(cx)).await;
}

/// Like [`relay`], but for `counter`, `plain` is the instance's connection.
pub async fn relay_to_instance(plain: TcpStream, tunnel: &mut Tunnel, counter: Option<&Counter>) {
    let mut relay = Relay { plain, tunnel, counter, program: Program::Instance, has_fin: false, write_error: None };
    poll_fn(|cx| relay.poll(cx)).await;
}

/// Who is at the other end of the plain connection. Traffic is always counted from the caller's point of view.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Program {
    Caller,
    Instance,
}

struct Relay<'a> {
    plain: TcpStream,
    tunnel: &'a mut Tunnel,
    counter: Option<&'a Counter>,
    program: Program,
    /// Whether all of the peer's data, and its end, have been passed on to the program.
    has_fin: bool,
    /// Why the program takes no more data. What it has sent before is still passed on, because that may say why.
    write_error: Option<io::Error>,
}

impl Relay<'_> {
    /// Advances both directions. Is ready when the connection is over.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // A reset from the peer, or a failure of the tunnel, ends both directions at once.
        if let Poll::Ready(Err(_)) = self.poll_receive(cx) {
            if let Some(counter) = self.counter
                && self.program == Program::Caller
            {
                counter.on_reset();
            }
            return Poll::Ready(());
        }

        // An error in sending needs no handling here: receiving fails too, once it has delivered what has arrived.
        let has_sent_all = self.tunnel.is_broken || self.poll_send(cx).is_ready();

        // The peer must learn that the program has not taken all of its data.
        if has_sent_all && self.write_error.is_some() {
            self.tunnel.reset();
        }

        // A program may not read until it has written everything, which a broken tunnel never lets it do.
        let is_deadlocked = self.tunnel.is_broken && !self.tunnel.input.data().is_empty();
        let is_reset = self.tunnel.sent == Some(End::Reset);
        let is_finished = has_sent_all && self.has_fin;
        if is_finished || is_reset || is_deadlocked { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Copies from the program to the tunnel. It reads all there is before it writes, so that the end of a connection
    /// travels in one packet with its last data.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            // Flush what has been read even if the program has no more for now.
            let filled = self.poll_fill(cx);
            ready!(self.tunnel.poll_flush(cx))?;
            ready!(filled);
            if self.tunnel.sent.is_some() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Reads from the program. Is ready when the tunnel's output is full, or the program's data has ended.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Self { plain, tunnel, counter, program, write_error, .. } = self;
        while tunnel.sent.is_none() && tunnel.output.has_room() {
            match ready!(socket::poll_read(plain, cx, || tunnel.output.read(plain, &mut tunnel.cipher))) {
                // The end is a regular one, unless a failed write has already taken a reset from the socket.
                Ok(0) if write_error.as_ref().is_none_or(socket::is_after_fin) => tunnel.finish(),
                Ok(0) | Err(_) => tunnel.reset(),
                Ok(length) => match program {
                    Program::Caller => count_sent(*counter, length),
                    Program::Instance => count_received(*counter, length),
                },
            }
        }
        Poll::Ready(())
    }

    /// Copies from the tunnel to the program.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Go on reading after the peer's end, because a reset may follow it. But stop once both sides have ended,
        // because what follows then belongs to the next connection.
        while !self.has_fin || (self.tunnel.sent.is_none() && self.tunnel.protocol == Protocol::Tunnel) {
            match ready!(self.tunnel.poll_event(cx))? {
                Event::Data => ready!(self.poll_deliver(cx)),
                Event::End(End::Fin) => {
                    self.has_fin = true;
                    // If the other direction is done too, the socket is about to be closed, which saves this system
                    // call.
                    let is_still_sending = self.tunnel.sent.is_none() || !self.tunnel.output.is_empty();
                    if is_still_sending {
                        socket::shutdown(&self.plain);
                    }
                }
                Event::End(End::Reset) => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the tunnel's data to the program. Once a write has failed, the data is discarded instead.
    fn poll_deliver(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let data = self.tunnel.input.data();
        let mut length = data.len();
        if self.write_error.is_none() {
            match ready!(socket::poll_write(&self.plain, cx, data)) {
                Ok(written) => length = written,
                Err(error) => self.write_error = Some(error),
            }
        }
        match self.program {
            Program::Caller => count_received(self.counter, length),
            Program::Instance => count_sent(self.counter, length),
        }
        self.tunnel.input.consume(length);
        Poll::Ready(())
    }
}

impl Drop for Relay<'_> {
    fn drop(&mut self) {
        // The program must not take a truncated stream for a complete one.
        if !self.has_fin {
            socket::reset_on_close(&self.plain);
        }
    }
}
