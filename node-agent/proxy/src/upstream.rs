//! Connections to instances. Each thread has its own pool, so that nothing is shared or locked.
//! Instances that refuse connections are avoided for a while.

use crate::body::Outgoing;
use crate::lost_nodes::LostNodes;
use crate::pulse::{Here, now};
use crate::tls;
use crate::worker::HEAD_BYTES_MAX;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use ingress::{Rules, Target, Upstream};
use rustix::net::sockopt;
use std::cell::RefCell;
use std::collections::HashMap;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for connecting. In the same cluster it takes less than a millisecond, or a second if a
/// packet is lost.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of idle connections per instance and thread.
const IDLE_CONNECTIONS_MAX: usize = 256;
const IDLE_SECONDS_MAX: u32 = 60;
/// Maximum number of concurrent requests on an HTTP/2 connection. Servers accept at least this many
/// (RFC 9113 section 6.5.2), and often not more; additional ones would have to wait.
const STREAMS_MAX: usize = 100;
/// Keepalive interval. A peer that has vanished is detected after two and a half minutes, as with
/// servers written in Go.
const ASKED_AFTER: Duration = Duration::from_secs(15);
const ASKED_TIMES: u32 = 9;
/// Timeout for unacknowledged data. If a machine loses power, the kernel would retransmit for a quarter
/// of an hour. It also limits keepalive probes (tcp(7)), so it is equal to their total time; a busy
/// instance may not read for a while.
const UNTAKEN_MAX: Duration = ASKED_AFTER.saturating_mul(ASKED_TIMES + 1);
/// Requests that cannot be repeated only use connections that were active this recently. Many servers
/// close idle connections after a few seconds, and the request could be lost.
const FRESH_SECONDS_MAX: u32 = 1;
/// Longest time for which a refusing instance is avoided. It begins with one second and doubles each
/// time.
const LEFT_OUT_SECONDS_MAX: u32 = 16;

/// Destination of a connection, with the settings that it was opened with.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Peer {
    address: SocketAddr,
    upstream: Upstream,
    skip_verify: bool,
    server_name: Option<String>,
}

#[derive(Default)]
struct Line {
    idle: Vec<Idle>,
    /// HTTP/2 connections, each of which serves many requests.
    shared: Vec<Shared>,
}

struct Shared {
    sender: http2::SendRequest<Outgoing>,
    /// Each stream holds a clone, which counts the active ones.
    streams: Rc<()>,
}

impl Shared {
    fn streams(&self) -> usize {
        Rc::strong_count(&self.streams) - 1
    }
}

struct Idle {
    sender: http1::SendRequest<Outgoing>,
    since: u32,
}

/// State of an address, for all kinds of connections to it.
#[derive(Clone, Copy, Default)]
struct Standing {
    failures: u32,
    left_out_until: u32,
    active: u32,
}

#[derive(Default)]
pub struct Upstreams {
    lines: RefCell<HashMap<Peer, Line>>,
    standings: RefCell<HashMap<SocketAddr, Standing>>,
    pub lost: LostNodes,
}

/// Counts a request as active at an instance until it is dropped.
pub struct Lease {
    upstreams: Rc<Upstreams>,
    address: SocketAddr,
    sender: Option<(Peer, http1::SendRequest<Outgoing>)>,
    _stream: Option<Rc<()>>,
}

#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("cannot connect to {address}: {source}")]
    Connect {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("{address}: {source}")]
    Exchange {
        address: SocketAddr,
        #[source]
        source: hyper::Error,
    },
}

/// A failed request. `unsent` contains it if no byte of it was sent.
pub struct Unanswered {
    pub error: SendError,
    pub unsent: Option<Request<Outgoing>>,
}

impl Upstreams {
    /// Whether the instance is avoided because it recently refused a connection.
    pub fn is_left_out(&self, address: SocketAddr) -> bool {
        self.standings.borrow().get(&address).is_some_and(|standing| standing.left_out_until > now())
    }

    /// Number of this thread's active requests to the address.
    pub fn active(&self, address: SocketAddr) -> u32 {
        self.standings.borrow().get(&address).map_or(0, |standing| standing.active)
    }

    pub async fn send(
        self: &Rc<Self>,
        target: &Target,
        request: Request<Outgoing>,
        can_repeat: bool,
    ) -> Result<(Response<Incoming>, Lease), Unanswered> {
        let peer = Peer::of(target);
        let lease = Lease::take(self, target.address);
        match target.rules.upstream.is_http2() {
            true => self.send_http2(&peer, request, lease).await,
            false => self.send_http1(peer, request, lease, can_repeat).await,
        }
    }

    /// Opens a connection for a single client, which the pool does not get.
    pub async fn open_to(self: &Rc<Self>, target: &Target) -> Result<(Box<dyn tls::Io>, Lease), SendError> {
        let lease = Lease::take(self, target.address);
        let opened = self.connect(&Peer::of(target), |io| ready(Ok(io))).await?;
        Ok((opened, lease))
    }

    async fn send_http1(
        self: &Rc<Self>,
        peer: Peer,
        mut request: Request<Outgoing>,
        mut lease: Lease,
        can_repeat: bool,
    ) -> Result<(Response<Incoming>, Lease), Unanswered> {
        let most = if can_repeat { IDLE_SECONDS_MAX } else { FRESH_SECONDS_MAX };
        while let Some(mut sender) = self.kept(&peer, most) {
            match sender.try_send_request(request).await {
                Ok(response) => {
                    lease.sender = Some((peer, sender));
                    return Ok((response, lease));
                }
                // The connection was closed just now; use the next one, or open another.
                Err(mut failed) => match failed.take_message() {
                    Some(unsent) => request = unsent,
                    None => return Err(Unanswered::exchange(peer.address, failed.into_error(), None)),
                },
            }
        }
        let mut sender = match self.connect(&peer, http1_over).await {
            Ok(sender) => sender,
            Err(error) => return Err(Unanswered { error, unsent: Some(request) }),
        };
        match sender.try_send_request(request).await {
            Ok(response) => {
                lease.sender = Some((peer, sender));
                Ok((response, lease))
            }
            Err(mut failed) => {
                let unsent = failed.take_message();
                Err(Unanswered::exchange(peer.address, failed.into_error(), unsent))
            }
        }
    }

    async fn send_http2(
        self: &Rc<Self>,
        peer: &Peer,
        request: Request<Outgoing>,
        mut lease: Lease,
    ) -> Result<(Response<Incoming>, Lease), Unanswered> {
        let (mut sender, stream) = match self.shared(peer) {
            Some(shared) => shared,
            None => match self.connect(peer, http2_over).await {
                Ok(sender) => {
                    let shared = Shared { sender: sender.clone(), streams: Rc::default() };
                    let stream = Rc::clone(&shared.streams);
                    self.lines.borrow_mut().entry(peer.clone()).or_default().shared.push(shared);
                    (sender, stream)
                }
                Err(error) => return Err(Unanswered { error, unsent: Some(request) }),
            },
        };
        lease._stream = Some(stream);
        match sender.try_send_request(request).await {
            Ok(response) => Ok((response, lease)),
            Err(mut failed) => {
                let unsent = failed.take_message();
                Err(Unanswered::exchange(peer.address, failed.into_error(), unsent))
            }
        }
    }

    /// An open HTTP/2 connection with room for another request.
    fn shared(&self, peer: &Peer) -> Option<(http2::SendRequest<Outgoing>, Rc<()>)> {
        let lines = self.lines.borrow();
        let has_room = |shared: &&Shared| !shared.sender.is_closed() && shared.streams() < STREAMS_MAX;
        let shared = lines.get(peer)?.shared.iter().find(has_room)?;
        Some((shared.sender.clone(), Rc::clone(&shared.streams)))
    }

    /// The most recently used idle connection that is still open.
    fn kept(&self, peer: &Peer, seconds_max: u32) -> Option<http1::SendRequest<Outgoing>> {
        let mut lines = self.lines.borrow_mut();
        let idle = &mut lines.get_mut(peer)?.idle;
        let now = now();
        for place in (0..idle.len()).rev() {
            if idle[place].sender.is_closed() {
                idle.remove(place);
            } else if now - idle[place].since > seconds_max {
                return None;
            } else if idle[place].sender.is_ready() {
                return Some(idle.remove(place).sender);
            }
        }
        None
    }

    async fn connect<S, F: Future<Output = io::Result<S>>>(
        &self,
        peer: &Peer,
        over: impl FnOnce(Box<dyn tls::Io>) -> F,
    ) -> Result<S, SendError> {
        let opened = timeout(CONNECT_WITHIN, async { over(open(peer, &self.lost).await?).await }).await;
        let opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        self.judge(peer.address, opened.is_ok());
        opened.map_err(|source| SendError::Connect { address: peer.address, source })
    }

    fn judge(&self, address: SocketAddr, connected: bool) {
        let mut standings = self.standings.borrow_mut();
        let standing = standings.entry(address).or_default();
        if connected {
            (standing.failures, standing.left_out_until) = (0, 0);
        } else {
            let seconds = (1 << standing.failures.min(4)).min(LEFT_OUT_SECONDS_MAX);
            standing.failures += 1;
            standing.left_out_until = now() + seconds;
        }
    }

    /// Closes connections that have been idle for long or whose instance is not in the routing table any
    /// more, and removes unused state.
    pub fn tidy(&self, is_known: impl Fn(SocketAddr) -> bool) {
        let now = now();
        self.lost.tidy();
        self.lines.borrow_mut().retain(|peer, line| {
            line.idle.retain(|idle| now - idle.since <= IDLE_SECONDS_MAX && !idle.sender.is_closed());
            // Keep one connection without active requests for the next one.
            let mut spare = 0;
            line.shared.retain(|shared| {
                spare += usize::from(shared.streams() == 0);
                !shared.sender.is_closed() && (shared.streams() > 0 || spare == 1)
            });
            is_known(peer.address) && (!line.idle.is_empty() || !line.shared.is_empty())
        });
        self.standings.borrow_mut().retain(|_, standing| standing.active > 0 || standing.left_out_until > now);
    }
}

impl Lease {
    fn take(upstreams: &Rc<Upstreams>, address: SocketAddr) -> Self {
        upstreams.standings.borrow_mut().entry(address).or_default().active += 1;
        Self { upstreams: Rc::clone(upstreams), address, sender: None, _stream: None }
    }

    /// Returns the connection to the pool. Call this when the response has been read completely.
    pub fn give_back(mut self) {
        let Some((peer, sender)) = self.sender.take().filter(|(_, sender)| !sender.is_closed()) else { return };
        let mut lines = self.upstreams.lines.borrow_mut();
        let idle = &mut lines.entry(peer).or_default().idle;
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(Idle { sender, since: now() });
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(standing) = self.upstreams.standings.borrow_mut().get_mut(&self.address) {
            standing.active -= 1;
        }
    }
}

impl Unanswered {
    fn exchange(address: SocketAddr, source: hyper::Error, unsent: Option<Request<Outgoing>>) -> Self {
        Self { error: SendError::Exchange { address, source }, unsent }
    }
}

impl Peer {
    fn of(target: &Target) -> Self {
        let Rules { upstream, skip_verify, server_name, .. } = &*target.rules;
        Self {
            address: target.address,
            upstream: *upstream,
            skip_verify: *skip_verify,
            server_name: server_name.clone(),
        }
    }
}

async fn open(peer: &Peer, lost: &LostNodes) -> io::Result<Box<dyn tls::Io>> {
    let stream = lost.connect(peer.address).await?;
    stream.socket().set_nodelay(true)?;
    keep_alive(stream.socket())?;
    // Of a connection that is passed on nobody knows how long the instance may let it stand.
    if peer.upstream != Upstream::Tcp {
        sockopt::set_tcp_user_timeout(stream.socket(), UNTAKEN_MAX.as_millis() as u32)?;
    }
    if !peer.upstream.has_tls() {
        return Ok(Box::new(stream));
    }
    let protocol: &[u8] = if peer.upstream.is_http2() { b"h2" } else { b"http/1.1" };
    tls::connect(stream, peer.address, peer.server_name.as_deref(), peer.skip_verify, protocol).await
}

/// Enables TCP keepalive, so that a vanished peer is detected.
pub fn keep_alive(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, ASKED_AFTER)?;
    sockopt::set_tcp_keepintvl(&socket, ASKED_AFTER)?;
    Ok(sockopt::set_tcp_keepcnt(&socket, ASKED_TIMES)?)
}

async fn http1_over(io: Box<dyn tls::Io>) -> io::Result<http1::SendRequest<Outgoing>> {
    let (sender, connection) = http1::handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;
    tokio::task::spawn_local(connection.with_upgrades());
    Ok(sender)
}

async fn http2_over(io: Box<dyn tls::Io>) -> io::Result<http2::SendRequest<Outgoing>> {
    let mut http = http2::Builder::new(Here);
    // gRPC puts the details of errors there.
    http.max_header_list_size(HEAD_BYTES_MAX as u32);
    let (sender, connection) = http.handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;
    tokio::task::spawn_local(connection);
    Ok(sender)
}
