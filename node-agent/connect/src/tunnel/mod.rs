//! A TLS connection between two nodes, which carries one connection of a program at a time.
//!
//! With [`Protocol::Tunnel`], [frames](frame) mark where each connection begins and ends, so that the next one needs no
//! handshake. With the other protocols, the TLS connection ends with its only one.

mod frame;
mod input;
mod output;
mod relay;
mod stream;

pub use frame::{Answer, Open};
pub use relay::relay;
pub use stream::TunnelStream;

use crate::net::socket;
use crate::tls::record::{Cipher, RecordError};
use crate::tls::{Peer, Protocol, Session};
use frame::Frame;
use input::Input;
use output::Output;
use std::future::poll_fn;
use std::io;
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
        Box::new(Self { socket, cipher, protocol, peer, input, output, sent: None, received: None, is_broken: false })
    }

    /// The client's side of a connection's beginning. No data is sent before the answer, so another tunnel can be tried
    /// after any failure, and no instance gets the same bytes twice.
    pub async fn open(&mut self, open: Open) -> io::Result<Answer> {
        match self.protocol {
            Protocol::Tunnel => {
                self.output.push_frame(Frame::Open(open), &mut self.cipher);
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

    /// Waits until the client begins a connection.
    pub async fn next_open(&mut self) -> io::Result<Open> {
        if self.protocol != Protocol::Tunnel {
            return Ok(Open::default());
        }
        match self.next_between_connections().await? {
            Frame::Open(open) => Ok(open),
            _ => Err(RecordError::Invalid.into()),
        }
    }

    pub async fn answer(&mut self, answer: Answer) -> io::Result<()> {
        match self.protocol {
            Protocol::Tunnel => self.output.push_frame(Frame::Answer(answer), &mut self.cipher),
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
            match self.protocol {
                Protocol::Tunnel => self.output.push_frame(Frame::Fin, &mut self.cipher),
                Protocol::Single | Protocol::Native => self.output.push_close_notify(&mut self.cipher),
            }
        }
    }

    /// Without frames, the peer learns of a reset when the socket is closed.
    fn reset(&mut self) {
        if self.sent.replace(End::Reset) != Some(End::Reset) && self.protocol == Protocol::Tunnel {
            self.output.push_frame(Frame::Reset, &mut self.cipher);
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(self.output.poll_flush(&self.socket, cx, &mut self.cipher));
        self.is_broken |= flushed.is_err();
        Poll::Ready(flushed)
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
        let polled = ready!(self.poll_input(cx));
        self.is_broken |= polled.is_err();
        Poll::Ready(polled)
    }

    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Frame>>> {
        let Self { socket, cipher, protocol, input, .. } = self;
        loop {
            input.decrypt(cipher, *protocol);
            if !input.data().is_empty() {
                return Poll::Ready(Ok(None));
            }
            if let Some(frame) = input.take_frame() {
                return Poll::Ready(Ok(Some(frame?)));
            }
            if ready!(socket::poll_read(socket, cx, || input.read(socket)))? == 0 {
                // Many programs close without TLS's closure alert, and Consul's proxies take that as the end.
                let is_end = *protocol == Protocol::Native && !input.is_within_record() && !self.is_broken;
                return Poll::Ready(if is_end { Ok(Some(Frame::Fin)) } else { Err(closed()) });
            }
        }
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        if self.protocol == Protocol::Native && self.sent != Some(End::Fin) {
            socket::reset_on_close(&self.socket);
        }
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the peer has closed the tunnel")
}
