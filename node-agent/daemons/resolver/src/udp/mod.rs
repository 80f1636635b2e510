//! Serves UDP on one address, with a thread and a socket for each core.
//!
//! A thread receives a batch of queries, answers those that it can answer at once, and sends the responses as a batch.
//! Queries that have to wait for another server go to the main thread.

mod batch;
mod worker;

use crate::responder::{Reply, Responder};
use batch::Endpoints;
use dns::Transport;
use nix::sys::socket::sockopt::{Ipv6V6Only, RcvBufForce, ReusePort};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, getsockopt, setsockopt, socket};
use std::io::{self, PipeReader, PipeWriter};
use std::net::UdpSocket;
use std::num::NonZeroUsize;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use worker::Worker;

/// Room for a burst of about two thousand queries. The kernel's default has room for 250.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;

/// The threads of one address. Dropping this ends them, after they have answered the queries in their sockets.
pub struct Workers {
    /// The sockets that no other process has.
    own_sockets: Vec<Arc<UdpSocket>>,
    stop: Arc<StopSignal>,
    /// Closed to wake the threads.
    wake: Option<PipeWriter>,
    threads: Vec<JoinHandle<()>>,
}

struct StopSignal {
    is_set: AtomicBool,
    woken: PipeReader,
}

/// A query that waits for another server.
struct Deferred {
    reply: Reply,
    socket: Arc<UdpSocket>,
    endpoints: Endpoints,
}

impl Workers {
    pub fn start(
        first: UdpSocket,
        count: NonZeroUsize,
        responder: &Responder,
        tasks: &mut JoinSet<()>,
    ) -> io::Result<Self> {
        let (woken, wake) = io::pipe()?;
        let stop = Arc::new(StopSignal { is_set: AtomicBool::new(false), woken });
        let mut workers = Self { own_sockets: Vec::new(), stop, wake: Some(wake), threads: Vec::new() };
        // The limits on concurrent queries bound its length.
        let (defer, deferred) = mpsc::unbounded_channel();
        let first = Arc::new(first);
        workers.spawn(&first, responder, &defer)?;
        for _ in 1..count.get() {
            let joined = join_port(&first).map(Arc::new);
            match joined.and_then(|socket| workers.spawn(&socket, responder, &defer).map(|()| socket)) {
                Ok(socket) => workers.own_sockets.push(socket),
                Err(error) => {
                    daemon::log_warning!("dns: failed to serve {} on a further core: {error}", first.local_addr()?);
                    break;
                }
            }
        }
        tasks.spawn(finish_deferred(deferred, responder.clone()));
        Ok(workers)
    }

    fn spawn(
        &mut self,
        socket: &Arc<UdpSocket>,
        responder: &Responder,
        defer: &mpsc::UnboundedSender<Deferred>,
    ) -> io::Result<()> {
        let address = socket.local_addr()?;
        batch::enable_packet_info(socket, address)?;
        // Without the privilege for this, the default size serves too.
        let _ = setsockopt(socket, RcvBufForce, &RECEIVE_BUFFER_BYTES);
        let socket = Arc::clone(socket);
        let responder = responder.clone();
        let defer = defer.clone();
        let stop = Arc::clone(&self.stop);
        let run = move || Worker::new(socket, address, responder, defer).run(&stop);
        self.threads.push(thread::Builder::new().name("dns-udp".to_owned()).spawn(run)?);
        Ok(())
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        // Queries in a socket are lost when it closes. The kernel gives no more to one that is connected elsewhere.
        for socket in &self.own_sockets {
            let _ = socket.local_addr().and_then(|own| socket.connect(own));
        }
        self.stop.is_set.store(true, Ordering::Release);
        self.wake = None;
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// A further socket on the same port. The kernel then spreads the clients over all of them.
fn join_port(first: &UdpSocket) -> io::Result<UdpSocket> {
    let address = first.local_addr()?;
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let joining = socket(family, SockType::Datagram, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None)?;
    if address.is_ipv6() {
        setsockopt(&joining, Ipv6V6Only, &getsockopt(first, Ipv6V6Only)?)?;
    }
    setsockopt(first, ReusePort, &true)?;
    setsockopt(&joining, ReusePort, &true)?;
    bind(joining.as_raw_fd(), &SockaddrStorage::from(address))?;
    Ok(joining.into())
}

/// Runs until all threads have ended and all their queries are answered.
async fn finish_deferred(mut deferred: mpsc::UnboundedReceiver<Deferred>, responder: Responder) {
    let mut pending = JoinSet::new();
    while let Some(Deferred { reply, socket, endpoints }) = deferred.recv().await {
        while pending.try_join_next().is_some() {}
        let responder = responder.clone();
        pending.spawn(async move {
            let response = responder.finish(reply, Transport::Udp).await;
            if let Err(error) = batch::send_one(&socket, &response, endpoints) {
                tracing::debug!(client = %endpoints.client, %error, "failed to send a DNS response");
            }
        });
    }
    while pending.join_next().await.is_some() {}
}
