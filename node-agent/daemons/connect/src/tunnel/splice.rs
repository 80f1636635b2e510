//! Copies between two tunnels, as a gateway does. Data is decrypted where it has arrived, copied once, and encrypted
//! where it leaves.

use crate::counters::{Counter, count_received, count_sent};
use crate::tunnel::{End, Event, Tunnel};
use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};

/// Copies in both directions until both have ended, or one fails. Afterwards both tunnels have to be
/// [settled](Tunnel::settle).
pub async fn splice(client: &mut Tunnel, server: &mut Tunnel, counter: Option<&Counter>) {
    let copying = poll_fn(|cx| {
        let request = poll_pass(client, server, cx, &|length| count_sent(counter, length))?;
        let response = poll_pass(server, client, cx, &|length| count_received(counter, length))?;
        if request.is_ready() && response.is_ready() { Poll::Ready(io::Result::Ok(())) } else { Poll::Pending }
    });
    if copying.await.is_ok() {
        return;
    }

    // Only a failure on the instance's side is counted as a reset.
    if let Some(counter) = counter
        && (server.is_broken || server.received == Some(End::Reset))
    {
        counter.on_reset();
    }
    // Pass the failure on to each side whose connection has not ended in both directions.
    for tunnel in [client, server] {
        if tunnel.sent.is_none() || tunnel.received.is_none() {
            tunnel.reset();
        }
    }
}

/// Copies one direction. Is ready when all of its data, and its end, have been passed on.
fn poll_pass(from: &mut Tunnel, to: &mut Tunnel, cx: &mut Context<'_>, count: &impl Fn(usize)) -> Poll<io::Result<()>> {
    loop {
        // Flush what has been copied even if no more has arrived for now.
        let filled = poll_fill(from, to, cx, count)?;
        ready!(to.poll_flush(cx))?;
        ready!(filled);
        if from.received.is_some() {
            return Poll::Ready(Ok(()));
        }
    }
}

/// Copies all that has arrived, so that it leaves with one system call. Is ready when the output is full, or at the
/// end.
fn poll_fill(from: &mut Tunnel, to: &mut Tunnel, cx: &mut Context<'_>, count: &impl Fn(usize)) -> Poll<io::Result<()>> {
    while from.received.is_none() && to.output.has_room() {
        match ready!(from.poll_event(cx))? {
            Event::Data => {
                let length = to.output.write(from.input.data(), &mut to.cipher)?;
                from.input.consume(length);
                count(length);
            }
            Event::End(End::Fin) => to.finish(),
            Event::End(End::Reset) => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
        }
    }
    // Watch for a reset after the peer's end. But stop once both sides have ended, because what follows then belongs to
    // the next connection.
    if from.received.is_some() && from.sent.is_none() && from.poll_event(cx).is_ready() {
        return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
    }
    Poll::Ready(Ok(()))
}
