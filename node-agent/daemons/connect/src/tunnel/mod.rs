//! A TLS connection between two nodes, which carries one connection of a program at a time.
//!
//! With [`Protocol::Tunnel`], [frames](frame) mark where each connection begins and ends, so that the next one needs no
//! handshake. With the other protocols, the TLS connection ends with its only connection.
//!
//! ```text
//! client:  open ──────────────────> relay ─> settle ─> back to the pool
//! server:  next_frame ─> answer ──> relay ─> settle ─> next_frame
//! ```
//!
//! A connection is *settled* when each side has both sent and received its end, so that nothing of it is left in
//! flight.

mod frame;
mod input;
mod output;
mod parked;
mod relay;
mod splice;
mod stream;

pub use frame::{Answer, Frame, Open, Signal};
pub use parked::Parked;
pub use relay::{relay, relay_to_instance};
pub use splice::splice;
pub use stream::TunnelStream;

use crate::counters::Counter;
use crate::net::socket;
use crate::tls::record::{Cipher, RecordError};
use crate::tls::{Peer, Protocol, Session};
use frame::FORWARD_BYTES_MAX;
use ingress::log_failure;
use input::Input;
use output::Output;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long the peer may take to confirm a reset.
const RESET_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the peer may take to read the rest of a connection that this side is done with, and to end its own side.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Tunnel {
    socket: TcpStream,
    cipher: Cipher,
    protocol: Protocol,
    pub peer: Peer,
    input: Input,
    output: Output,
    /// How this side has ended the current connection, if it has.
    sent: Option<End>,
    /// How the peer has ended the current connection, if it has.
    received: Option<End>,
    /// Whether the tunnel itself has failed, as opposed to the connection in it.
    is_broken: bool,
    guard: Guard,
    /// Counts the bytes on the wire.
    meter: Option<Arc<Counter>>,
}

/// Detects a peer that is gone without having closed the tunnel. See [`Tunnel::fail_when`].
enum Guard {
    None,
    /// The future completes when the peer is gone.
    Watching(Pin<Box<dyn Future<Output = ()>>>),
    Fired,
}

/// How one side has ended the current connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Fin,
    Reset,
}

/// What comes next from the peer within a connection.
enum Event {
    /// Data has arrived, and is in [`Input::data`].
    Data,
    End(End),
}

impl Tunnel {
    pub fn new(socket: TcpStream, Session { cipher, protocol, peer }: Session) -> Box<Self> {
        // Native programs take a close without TLS's closure alert for a regular end, so an abort has to be a reset.
        if protocol == Protocol::Native {
            socket::reset_on_close(&socket);
        }
        Box::new(Self {
            socket,
            cipher,
            protocol,
            peer,
            input: Input::default(),
            output: Output::new(protocol),
            sent: None,
            received: None,
            is_broken: false,
            guard: Guard::None,
            meter: None,
        })
    }

    /// Once `lost` has completed, the tunnel fails instead of waiting.
    pub fn fail_when(&mut self, lost: impl Future<Output = ()> + 'static) {
        self.guard = Guard::Watching(Box::pin(lost));
    }

    /// Undoes [`Self::fail_when`].
    pub fn clear_guard(&mut self) {
        self.guard = Guard::None;
    }

    /// Begins a connection as the client, and returns the server's answer. No data is sent before the answer, so
    /// another tunnel can be tried after any failure, and no instance gets the same bytes twice.
    pub async fn open(&mut self, open: &Frame) -> io::Result<Answer> {
        if matches!(open, Frame::Forward(json) if json.len() > FORWARD_BYTES_MAX) {
            return Ok(Answer::WrongTarget);
        }
        match self.protocol {
            Protocol::Tunnel => {
                self.output.push_frame(open, &mut self.cipher);
                // If the peer has refused the certificate, its alert says more than the failed write.
                let sent = self.flush().await;
                let Frame::Answer(answer) = self.next_between_connections().await? else {
                    return Err(RecordError::Invalid.into());
                };
                sent.map(|()| answer)
            }
            // The server's first byte of data is its answer.
            Protocol::Single => {
                if poll_fn(|cx| self.poll_frame(cx)).await?.is_some() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                let answer = Answer::from_byte(self.input.data()[0]);
                self.input.consume(1);
                Ok(answer)
            }
            Protocol::Native => Ok(Answer::Accepted),
        }
    }

    /// Waits until the peer begins a connection, or sends a signal. Nothing is lost if the future is dropped.
    pub async fn next_frame(&mut self) -> io::Result<Frame> {
        // Without frames, the handshake itself has begun the only connection.
        if self.protocol != Protocol::Tunnel {
            return Ok(Frame::Open(Open::default()));
        }
        self.next_between_connections().await
    }

    /// Sends a frame of a heartbeat connection.
    pub async fn signal(&mut self, signal: Signal) -> io::Result<()> {
        self.output.push_frame(&Frame::Signal(signal), &mut self.cipher);
        self.flush().await
    }

    /// Accepts or refuses, as the server, the connection that the peer has begun.
    pub async fn answer(&mut self, answer: Answer) -> io::Result<()> {
        match self.protocol {
            Protocol::Tunnel => self.output.push_frame(&Frame::Answer(answer), &mut self.cipher),
            Protocol::Single => drop(self.output.write(&[answer as u8], &mut self.cipher)?),
            Protocol::Native => {}
        }
        if answer != Answer::Accepted && self.protocol == Protocol::Single {
            self.finish();
        }
        self.flush().await
    }

    /// Whether it can carry further connections, once the current one is [settled](Self::settle).
    pub fn is_reusable(&self) -> bool {
        self.protocol == Protocol::Tunnel && !self.is_broken
    }

    /// Completes the current connection on both sides, and resets it if this side has not finished it.
    pub async fn settle(&mut self) {
        if self.sent.is_none() {
            self.reset();
        }
        let is_settled = self.received.is_some() && self.output.is_empty();
        if self.is_broken || is_settled {
            return;
        }
        let limit = if self.sent == Some(End::Fin) { LINGER_TIMEOUT } else { RESET_TIMEOUT };
        match timeout(limit, poll_fn(|cx| self.poll_settle(cx))).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.on_error(&error),
            Err(_) => {
                log_failure!("closed a tunnel with `{}`: it has not ended its connection in time", self.peer.identity);
                self.is_broken = true;
            }
        }
    }

    fn poll_settle(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.awaits_peers_end() {
            match self.poll_event(cx)? {
                // Nobody reads this data any more. Answer it with a reset, as a closed TCP socket would.
                Poll::Ready(Event::Data) => {
                    self.input.consume(self.input.data().len());
                    self.reset();
                }
                Poll::Ready(Event::End(_)) => {}
                Poll::Pending => break,
            }
        }
        ready!(self.poll_flush(cx))?;
        if self.awaits_peers_end() { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    /// Only a tunnel with frames is reused, so only there does the peer's end have to be awaited.
    fn awaits_peers_end(&self) -> bool {
        self.protocol == Protocol::Tunnel && self.received.is_none()
    }

    /// Ends this side's data regularly, like a TCP half-close. It does nothing if this side has ended already.
    pub fn finish(&mut self) {
        if self.sent.is_some() {
            return;
        }
        self.sent = Some(End::Fin);
        match self.protocol {
            Protocol::Tunnel => self.output.push_frame(&Frame::Fin, &mut self.cipher),
            Protocol::Single => self.output.push_close_notify(&mut self.cipher),
            Protocol::Native => {
                socket::finish_on_close(&self.socket);
                self.output.push_close_notify(&mut self.cipher);
            }
        }
    }

    /// Aborts the current connection. Without frames, the peer learns of that only when the socket is closed.
    fn reset(&mut self) {
        match (self.sent.replace(End::Reset), self.protocol) {
            (None | Some(End::Fin), Protocol::Tunnel) => self.output.push_frame(&Frame::Reset, &mut self.cipher),
            (Some(End::Fin), Protocol::Native) => socket::reset_on_close(&self.socket),
            _ => {}
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = self.output.poll_flush(&self.socket, cx, &mut self.cipher, self.meter.as_deref());
        self.check(cx, flushed)
    }

    /// Passes on the result of polling the socket. It records a failure, and fails instead of waiting for a peer that
    /// is gone.
    fn check<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let result = match (polled, &mut self.guard) {
            (Poll::Ready(result), _) => result,
            (Poll::Pending, Guard::None) => return Poll::Pending,
            (Poll::Pending, Guard::Watching(lost)) => {
                ready!(lost.as_mut().poll(cx));
                self.guard = Guard::Fired;
                // The other direction may already be waiting, and has to be polled again to see the failure.
                cx.waker().wake_by_ref();
                Err(gateway_gone())
            }
            (Poll::Pending, Guard::Fired) => Err(gateway_gone()),
        };
        if let Err(error) = &result {
            self.on_error(error);
        }
        Poll::Ready(result)
    }

    /// Marks the tunnel as broken, and logs its first error unless the peer has merely closed it. A peer that has
    /// sent something invalid gets an alert.
    #[cold]
    fn on_error(&mut self, error: &io::Error) {
        if !self.is_broken && !socket::is_closed_by_peer(error) {
            log_failure!("a tunnel with `{}` failed: {error}", self.peer.identity);
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<RecordError>());
            if let Some(alert) = cause.and_then(RecordError::alert) {
                self.output.send_alert(&self.socket, alert, &mut self.cipher);
            }
        }
        self.is_broken = true;
    }

    /// Fails the tunnel because the peer has sent something that the protocol does not allow at this point.
    fn on_protocol_error(&mut self) -> io::Error {
        let error = RecordError::Invalid.into();
        self.on_error(&error);
        error
    }

    /// Forgets how the previous connection has ended, and reads the next frame that does not belong to it.
    async fn next_between_connections(&mut self) -> io::Result<Frame> {
        self.sent = None;
        self.received = None;
        loop {
            match poll_fn(|cx| self.poll_frame(cx)).await? {
                // The peer may have reset the previous connection after it had sent its end.
                Some(Frame::Reset) => {}
                Some(frame) => return Ok(frame),
                // There is no connection that data could belong to.
                None => return Err(self.on_protocol_error()),
            }
        }
    }

    /// Waits for the peer's next data or end within the current connection.
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Event>> {
        let end = match (ready!(self.poll_frame(cx))?, self.received) {
            (None, None) => return Poll::Ready(Ok(Event::Data)),
            (Some(Frame::Fin), None) => End::Fin,
            (Some(Frame::Reset), _) => End::Reset,
            // After the peer's end, only a reset may follow.
            _ => return Poll::Ready(Err(self.on_protocol_error())),
        };
        self.received = Some(end);
        Poll::Ready(Ok(Event::End(end)))
    }

    /// Waits for input. Returns `None` while there is data in [`Input::data`], and otherwise the frame that follows it.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Frame>>> {
        let polled = self.poll_input(cx);
        self.check(cx, polled)
    }

    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Frame>>> {
        let Self { socket, cipher, protocol, input, meter, .. } = self;
        loop {
            input.decrypt(cipher, *protocol);
            if !input.data().is_empty() {
                return Poll::Ready(Ok(None));
            }
            if let Some(frame) = input.take_frame() {
                return Poll::Ready(Ok(Some(frame?)));
            }
            let length = ready!(socket::poll_read(socket, cx, || input.read(socket)))?;
            if let Some(meter) = meter {
                meter.add_received(length);
            }
            if length == 0 {
                // Many programs close without TLS's closure alert, and Consul's proxies take that as the end.
                let is_end = *protocol == Protocol::Native && !input.is_within_record() && !self.is_broken;
                return Poll::Ready(if is_end { Ok(Some(Frame::Fin)) } else { Err(closed()) });
            }
        }
    }
}

fn gateway_gone() -> io::Error {
    io::Error::new(io::ErrorKind::HostUnreachable, "the gateway is gone")
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the peer has closed the tunnel")
}
