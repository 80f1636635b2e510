//! A TLS connection between two nodes, which carries one connection of a program at a time.
//!
//! With [`Protocol::Tunnel`], [frames](frame) mark where each connection begins and ends, so that the next one needs no
//! handshake. With the other protocols, the TLS connection ends with its only one.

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
    sent: Option<End>,
    received: Option<End>,
    is_broken: bool,
    guard: Guard,
    /// Counts the bytes on the wire.
    meter: Option<Arc<Counter>>,
}

/// Tells of a peer that is gone without a word.
enum Guard {
    None,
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
    /// It is in [`Input::data`].
    Data,
    End(End),
}

impl Tunnel {
    pub fn new(socket: TcpStream, Session { cipher, protocol, peer }: Session) -> Box<Self> {
        let (input, output) = (Input::default(), Output::new(protocol));
        if protocol == Protocol::Native {
            socket::reset_on_close(&socket);
        }
        let (sent, received, guard, meter) = (None, None, Guard::None, None);
        Box::new(Self { socket, cipher, protocol, peer, input, output, sent, received, is_broken: false, guard, meter })
    }

    /// Once `lost` has completed, the tunnel fails instead of waiting.
    pub fn end_with(&mut self, lost: impl Future<Output = ()> + 'static) {
        self.guard = Guard::Watching(Box::pin(lost));
    }

    /// Undoes [`Self::end_with`].
    pub fn clear_guard(&mut self) {
        self.guard = Guard::None;
    }

    /// The client's side of a connection's beginning. No data is sent before the answer, so another tunnel can be tried
    /// after any failure, and no instance gets the same bytes twice.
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
        if self.protocol != Protocol::Tunnel {
            return Ok(Frame::Open(Open::default()));
        }
        self.next_between_connections().await
    }

    pub async fn signal(&mut self, signal: Signal) -> io::Result<()> {
        self.output.push_frame(&Frame::Signal(signal), &mut self.cipher);
        self.flush().await
    }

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
        if self.is_broken || (self.received.is_some() && self.output.is_empty()) {
            return;
        }
        let limit = if self.sent == Some(End::Fin) { LINGER_TIMEOUT } else { RESET_TIMEOUT };
        let settled = timeout(limit, poll_fn(|cx| self.poll_settle(cx))).await;
        self.is_broken |= !matches!(settled, Ok(Ok(())));
    }

    fn poll_settle(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let is_waiting = |tunnel: &Self| tunnel.protocol == Protocol::Tunnel && tunnel.received.is_none();
        while is_waiting(self) {
            match self.poll_event(cx)? {
                Poll::Ready(Event::Data) => {
                    self.input.consume(self.input.data().len());
                    self.reset();
                }
                Poll::Ready(Event::End(_)) => {}
                Poll::Pending => break,
            }
        }
        ready!(self.poll_flush(cx))?;
        if is_waiting(self) { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    /// Ends this side's data.
    pub fn finish(&mut self) {
        if self.sent.is_none() {
            self.sent = Some(End::Fin);
            if self.protocol == Protocol::Native {
                socket::finish_on_close(&self.socket);
            }
            match self.protocol {
                Protocol::Tunnel => self.output.push_frame(&Frame::Fin, &mut self.cipher),
                Protocol::Single | Protocol::Native => self.output.push_close_notify(&mut self.cipher),
            }
        }
    }

    /// Without frames, the peer learns of a reset when the socket is closed.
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

    /// Remembers a failure, and fails instead of waiting for a peer that is gone.
    fn check<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let outcome = match (polled, &mut self.guard) {
            (Poll::Ready(outcome), _) => outcome,
            (Poll::Pending, Guard::None) => return Poll::Pending,
            (Poll::Pending, Guard::Watching(lost)) => {
                ready!(lost.as_mut().poll(cx));
                self.guard = Guard::Fired;
                // The other direction may be waiting already.
                cx.waker().wake_by_ref();
                Err(gone())
            }
            (Poll::Pending, Guard::Fired) => Err(gone()),
        };
        self.is_broken |= outcome.is_err();
        Poll::Ready(outcome)
    }

    /// Skips a late reset of the previous connection, and forgets how that has ended.
    async fn next_between_connections(&mut self) -> io::Result<Frame> {
        (self.sent, self.received) = (None, None);
        loop {
            match poll_fn(|cx| self.poll_frame(cx)).await?.ok_or(RecordError::Invalid)? {
                Frame::Reset => {}
                frame => return Ok(frame),
            }
        }
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Event>> {
        let end = match (ready!(self.poll_frame(cx))?, self.received) {
            (None, None) => return Poll::Ready(Ok(Event::Data)),
            (Some(Frame::Fin), None) => End::Fin,
            (Some(Frame::Reset), _) => End::Reset,
            _ => {
                self.is_broken = true;
                return Poll::Ready(Err(RecordError::Invalid.into()));
            }
        };
        self.received = Some(end);
        Poll::Ready(Ok(Event::End(end)))
    }

    /// `None` while there is data.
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
            meter.iter().for_each(|meter| meter.add_received(length));
            if length == 0 {
                // Many programs close without TLS's closure alert, and Consul's proxies take that as the end.
                let is_end = *protocol == Protocol::Native && !input.is_within_record() && !self.is_broken;
                return Poll::Ready(if is_end { Ok(Some(Frame::Fin)) } else { Err(closed()) });
            }
        }
    }
}

fn gone() -> io::Error {
    io::Error::new(io::ErrorKind::HostUnreachable, "the gateway is gone")
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the peer has closed the tunnel")
}
