//! Copies between two tunnels, as a gateway does. Data is decrypted where it has arrived, copied once, and encrypted where
//! it leaves.

use crate::counters::Counter;
use crate::tunnel::{End, Event, Tunnel};
use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};

/// Copies in both directions until both have ended, or resets both. They then have to be [settled](Tunnel::settle).
pub async fn splice(client: &mut Tunnel, server: &mut Tunnel, counter: Option<&Counter>) {
    let copied = poll_fn(|cx| {
        let request = poll_pass(client, server, cx, &|length| counter.iter().for_each(|it| it.add_sent(length)))?;
        let response = poll_pass(server, client, cx, &|length| counter.iter().for_each(|it| it.add_received(length)))?;
        if request.is_ready() && response.is_ready() { Poll::Ready(io::Result::Ok(())) } else { Poll::Pending }
    });
    if copied.await.is_ok() {
        return;
    }
    if server.is_broken || server.received == Some(End::Reset) {
        counter.iter().for_each(|counter| counter.counts.lock().resets += 1);
    }
    for tunnel in [client, server] {
        if tunnel.sent.is_none() || tunnel.received.is_none() {
            tunnel.reset();
        }
    }
}

/// Ready when all data and its end have been passed on.
fn poll_pass(from: &mut Tunnel, to: &mut Tunnel, cx: &mut Context<'_>, count: &impl Fn(usize)) -> Poll<io::Result<()>> {
    loop {
        let filled = poll_fill(from, to, cx, count)?;
        ready!(to.poll_flush(cx))?;
        ready!(filled);
        if from.received.is_some() {
            return Poll::Ready(Ok(()));
        }
    }
}

/// Takes all that has arrived, so that it leaves with one system call. Ready when the output is full, or at the end.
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
    // After its end, the peer may still send a reset. After both ends, it may begin the next connection.
    if from.received.is_some() && from.sent.is_none() && from.poll_event(cx).is_ready() {
        return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
    }
    Poll::Ready(Ok(()))
}
