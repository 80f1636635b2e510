//! Copies between two plain connections.

use crate::counters::{Counter, count_received, count_sent};
use crate::net::{Buffer, socket};
use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::task::{Context, Poll, ready};
use tokio::net::TcpStream;

/// Copies in both directions until both are closed; the connections may stay half-closed for a long time. If one
/// connection fails or the future is dropped, both are reset.
pub async fn relay(client: TcpStream, server: TcpStream, counter: Option<&Counter>) {
    let mut request = Direction::new(&client, &server);
    let mut response = Direction::new(&server, &client);
    poll_fn(|cx| {
        // A socket reports a reset only once. If a write has seen it, the direction that reads that socket must be
        // told.
        request.advance(cx, |length| count_sent(counter, length));
        response.is_source_reset |= request.state == State::SinkReset;
        response.advance(cx, |length| count_received(counter, length));
        request.is_source_reset |= response.state == State::SinkReset;

        let is_over = request.is_over(&response) || response.is_over(&request);
        if is_over { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;

    // Only a failure on the instance's side is counted as a reset.
    if let Some(counter) = counter
        && response.state == State::SourceFailed
    {
        counter.on_reset();
    }
}

/// One direction of the relay, from its source to its sink.
struct Direction<'a> {
    from: &'a TcpStream,
    to: &'a TcpStream,
    buffer: Buffer,
    unsent: Range<usize>,
    state: State,
    /// Whether the other direction has taken a reset from `from`, whose end then looks like a regular one.
    is_source_reset: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// All data, and its end, have been passed on.
    Finished,
    SourceFailed,
    /// A write has failed because the sink had been closed regularly.
    SinkFailed,
    /// A write has failed because the sink had been reset.
    SinkReset,
}

impl<'a> Direction<'a> {
    fn new(from: &'a TcpStream, to: &'a TcpStream) -> Self {
        Self { from, to, buffer: Buffer::default(), unsent: 0..0, state: State::Open, is_source_reset: false }
    }

    /// Whether the state of this direction ends the relay.
    fn is_over(&self, other: &Self) -> bool {
        match self.state {
            State::Open => false,
            State::SourceFailed => true,
            State::Finished => other.state != State::Open,
            // What the failed connection has sent before is still passed on, unless its receiver does not read.
            State::SinkFailed | State::SinkReset => other.state != State::Open || !other.unsent.is_empty(),
        }
    }

    fn advance(&mut self, cx: &mut Context<'_>, count: impl Fn(usize)) {
        if self.state == State::Open
            && let Poll::Ready(end) = self.poll_copy(cx, count)
        {
            self.state = end;
        }
        // An idle connection holds no buffer.
        if self.unsent.is_empty() {
            self.buffer.release();
        }
    }

    /// Copies until a socket would block. Is ready, with the final state, when this direction has ended.
    fn poll_copy(&mut self, cx: &mut Context<'_>, count: impl Fn(usize)) -> Poll<State> {
        loop {
            while !self.unsent.is_empty() {
                match ready!(socket::poll_write(self.to, cx, &self.buffer[self.unsent.clone()])) {
                    Ok(sent) => self.unsent.start += sent,
                    Err(error) if socket::is_after_fin(&error) => return Poll::Ready(State::SinkFailed),
                    Err(_) => return Poll::Ready(State::SinkReset),
                }
            }
            match ready!(self.poll_fill(cx)) {
                Ok(0) if self.is_source_reset => return Poll::Ready(State::SourceFailed),
                Ok(0) => {
                    socket::shutdown(self.to);
                    return Poll::Ready(State::Finished);
                }
                Ok(length) => {
                    count(length);
                    self.unsent = 0..length;
                }
                Err(_) => return Poll::Ready(State::SourceFailed),
            }
        }
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let Self { from, buffer, .. } = self;
        socket::poll_read(from, cx, || {
            buffer.acquire();
            socket::receive(from, buffer)
        })
    }
}

impl Drop for Direction<'_> {
    fn drop(&mut self) {
        if self.state != State::Finished {
            socket::reset_on_close(self.to);
        }
    }
}
