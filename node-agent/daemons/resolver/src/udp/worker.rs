//! The loop of one UDP thread. For the cluster's usual names it allocates nothing.

use super::batch::{BATCH_MAX, Inbox, Outbox};
use super::{Deferred, StopSignal};
use crate::responder::{Reply, Responder};
use dns::{PrebuiltAnswers, Transport};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedSender;

/// More batches than a socket holds. The socket that a successor has, too, may never run empty.
const FINAL_BATCHES_MAX: usize = 64;
/// After a batch of this size, the thread lets further queries gather instead of being woken for the next one, as network
/// cards moderate interrupts. It takes about 100,000 queries a second to keep that up.
const BUSY_BATCH_MIN: usize = 8;
/// The kernel adds up to 50 µs of timer slack.
const GATHER_TIME: Duration = Duration::from_micros(50);
const ERROR_BACKOFF: Duration = Duration::from_millis(10);

pub(super) struct Worker {
    socket: Arc<UdpSocket>,
    address: IpAddr,
    responder: Responder,
    defer: UnboundedSender<Deferred>,
    prebuilt: PrebuiltAnswers,
    inbox: Inbox,
    outbox: Outbox,
}

impl Worker {
    pub fn new(
        socket: Arc<UdpSocket>,
        address: SocketAddr,
        responder: Responder,
        defer: UnboundedSender<Deferred>,
    ) -> Self {
        let prebuilt = PrebuiltAnswers::new(responder.seed());
        Self {
            socket,
            address: address.ip(),
            responder,
            defer,
            prebuilt,
            inbox: Inbox::new(address),
            outbox: Outbox::new(address),
        }
    }

    pub fn run(mut self, stop: &StopSignal) {
        while !stop.is_set.load(Ordering::Acquire) {
            match self.serve_batch() {
                ..BUSY_BATCH_MIN => self.wait(stop),
                BUSY_BATCH_MIN..BATCH_MAX => sleep(GATHER_TIME),
                _ => {}
            }
        }
        for _ in 0..FINAL_BATCHES_MAX {
            if self.serve_batch() == 0 {
                break;
            }
        }
    }

    /// Returns when a query has arrived, or the thread is to stop.
    fn wait(&self, stop: &StopSignal) {
        let mut watched = [self.socket.as_fd(), stop.woken.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        if poll(&mut watched, PollTimeout::NONE).is_err_and(|error| error != Errno::EINTR) {
            sleep(ERROR_BACKOFF);
        }
    }

    /// Returns the number of datagrams received.
    fn serve_batch(&mut self) -> usize {
        let count = match self.inbox.receive(&self.socket) {
            Ok(count) => count,
            Err(Errno::EAGAIN | Errno::EINTR) => return 0,
            // An ICMP error for an earlier response, or a lack of memory. Neither is a reason to stop serving.
            Err(error) => {
                tracing::debug!(%error, "failed to receive on a DNS socket");
                sleep(ERROR_BACKOFF);
                return 0;
            }
        };
        let state = self.responder.state_for(count);
        for (request, endpoints) in self.inbox.datagrams() {
            if state.as_ref().is_some_and(|state| !self.responder.admits(state, self.address, endpoints.client.ip())) {
                tracing::debug!(client = %endpoints.client, "ignoring a DNS query from outside the cluster");
                continue;
            }
            let prebuilt = |out: &mut Vec<u8>| {
                let start = out.len();
                let is_answered = state.as_ref().is_some_and(|state| {
                    state.respond_prebuilt(&mut self.prebuilt, request, endpoints.client.ip(), out)
                });
                if is_answered {
                    self.responder.failures.on_response(endpoints.client.ip(), &out[start..]);
                }
                is_answered
            };
            if self.outbox.push_with(endpoints, prebuilt) {
                continue;
            }
            match self.responder.reply(state.as_deref(), request, endpoints.client.ip(), Transport::Udp) {
                Some(Reply::Ready(response)) => self.outbox.push(endpoints, &response),
                // Without a receiver the process is about to end.
                Some(reply) => drop(self.defer.send(Deferred { reply, socket: Arc::clone(&self.socket), endpoints })),
                None => {}
            }
        }
        self.outbox.send(&self.socket);
        count
    }
}
