//! The sockets and the accept loop of the HTTP APIs of servers and agents.

use crate::server::connection_info::{ConnectionInfo, Endpoints};
use crate::server::connections::ConnectionSlot;
use crate::server::tls::{Tls, Transport, begins_http2, chose_http2};
use crate::server::unix_socket::BoundSocket;
use crate::tunnel::forward::{serve_http1, serve_http2};
use crate::{ConnectionLimiter, ListenerOptions, UnixPeer};
use axum::{Extension, Router};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::interval;

/// How long to wait after a failed accept. The usual cause is a lack of file descriptors, which other
/// connections free when they end.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// How often the files with the certificate are checked for changes.
const TLS_RELOAD_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
#[error("failed to listen on {address}")]
pub struct ListenError {
    /// `IP:PORT` or `unix://PATH`.
    pub address: String,
    pub source: io::Error,
}

/// The sockets of an HTTP API.
pub struct Listener {
    sockets: Vec<TcpListener>,
    unix_sockets: Vec<BoundSocket>,
    /// Where programs on this machine find the API. The port is 0 if there are only Unix sockets.
    pub local: SocketAddr,
    tls: Option<Tls>,
    options: ListenerOptions,
}

impl Listener {
    /// Listens at the address, and at the same port of loopback. Only loopback addresses need no certificate.
    pub async fn bind(address: SocketAddr, tls: Option<Tls>) -> io::Result<Listener> {
        Self::open(Some(address), tls, &ListenerOptions::default()).await.map_err(|error| error.source)
    }

    /// Like [`Listener::bind`], and also listens where the options say.
    pub async fn open(
        address: Option<SocketAddr>,
        tls: Option<Tls>,
        options: &ListenerOptions,
    ) -> Result<Listener, ListenError> {
        let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut listener =
            Listener { sockets: Vec::new(), unix_sockets: Vec::new(), local, tls, options: options.clone() };
        for address in address.iter().chain(&options.more_addresses) {
            listener.add(*address).await?;
        }
        listener.add_loopback().await?;
        for socket in &options.unix_sockets {
            let failed = |source| ListenError { address: format!("unix://{}", socket.path.display()), source };
            listener.unix_sockets.push(socket.bind().await.map_err(failed)?);
        }
        Ok(listener)
    }

    /// [`Listener::local`], unless there are only Unix sockets.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        (!self.sockets.is_empty()).then_some(self.local)
    }

    /// Accepts connections and serves them. Dropping the future closes the sockets and the open connections.
    pub async fn serve(self, router: Router, limiter: Arc<ConnectionLimiter>) {
        self.serve_latest(watch::channel(router).1, limiter).await;
    }

    /// Like [`Listener::serve`]. When the router is replaced, open connections end after their current request.
    /// The future is boxed, so that hyper's server is compiled only in this crate.
    #[inline(never)]
    pub fn serve_latest(
        self,
        latest: watch::Receiver<Router>,
        limiter: Arc<ConnectionLimiter>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.accept_all(latest, limiter))
    }

    async fn accept_all(self, mut latest: watch::Receiver<Router>, limiter: Arc<ConnectionLimiter>) {
        // Where other machines may use plain HTTP, they do so by any name.
        let accepts_any_host = self.tls.is_none() && self.addresses().any(|address| !address.ip().is_loopback());
        let Listener { sockets, unix_sockets, tls, options, .. } = self;
        let routers = Routers::new(&latest.borrow_and_update(), tls.as_ref(), &options);
        let (_open, closed) = watch::channel(());
        let routers = Mutex::new((latest, routers));
        let server = Arc::new(Server { routers, tls, options, accepts_any_host, limiter, closed });
        tokio::join!(
            join_all(sockets.into_iter().map(|socket| server.accept_tcp(socket))),
            join_all(unix_sockets.into_iter().map(|socket| server.accept_unix(socket))),
            server.reload_tls_periodically(),
        );
    }

    fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.sockets.iter().filter_map(|socket| socket.local_addr().ok())
    }

    /// Listens at the address, unless another socket covers it. Port 0 means the port of the first socket.
    async fn add(&mut self, mut address: SocketAddr) -> Result<(), ListenError> {
        if let (0, Some(first)) = (address.port(), self.addresses().next()) {
            address.set_port(first.port());
        }
        if !self.addresses().any(|bound| covers(bound, address)) {
            let bound = TcpListener::bind(address).await;
            self.sockets.push(bound.map_err(|source| ListenError { address: address.to_string(), source })?);
        }
        Ok(())
    }

    /// Makes sure that programs on this machine can use loopback, and sets [`Listener::local`].
    async fn add_loopback(&mut self) -> Result<(), ListenError> {
        let first = self.addresses().next();
        let loopback = self.addresses().find(|address| address.ip().is_loopback());
        let Some(first) = first else { return Ok(()) };
        self.local = loopback.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, first.port())));
        match self.add(self.local).await {
            // Several instances on one machine may use the same port at different addresses.
            Err(_) if self.options.allow_insecure => self.local = first,
            added => added?,
        }
        Ok(())
    }
}

/// Whether a socket that is bound to `bound` also receives the connections to `address`.
pub fn covers(bound: SocketAddr, address: SocketAddr) -> bool {
    let is_wildcard = bound.ip().is_unspecified() && (bound.is_ipv6() || address.is_ipv4());
    bound.port() == address.port() && (is_wildcard || bound.ip() == address.ip())
}

#[derive(Clone)]
struct Routers {
    plain: Router,
    /// The same for requests over TLS.
    secured: Router,
}

impl Routers {
    fn new(router: &Router, tls: Option<&Tls>, options: &ListenerOptions) -> Self {
        let plain = options.apply(router.clone());
        let secured = tls.map_or_else(Router::new, |tls| plain.clone().layer(Extension(tls.request_extension())));
        Self { plain, secured }
    }
}

/// State shared by all connections.
struct Server {
    routers: Mutex<(watch::Receiver<Router>, Routers)>,
    tls: Option<Tls>,
    options: ListenerOptions,
    accepts_any_host: bool,
    limiter: Arc<ConnectionLimiter>,
    /// Its sender is dropped with the listener.
    closed: watch::Receiver<()>,
}

impl Server {
    async fn accept_tcp(self: &Arc<Self>, socket: TcpListener) {
        loop {
            let Some((tcp, peer)) = or_back_off(socket.accept().await).await else { continue };
            // Disables Nagle's algorithm. With it, the kernel would hold back each line of a stream until the
            // previous one is acknowledged, which can take up to 40 ms.
            let _ = tcp.set_nodelay(true);
            let (Some(slot), server) = (self.limiter.admit(peer.ip()), Arc::clone(self)) else { continue };
            tokio::spawn(async move {
                tokio::select! {
                    () = server.serve_tcp(tcp, peer, &slot) => {}
                    () = server.must_close(&slot) => {}
                }
            });
        }
    }

    async fn accept_unix(self: &Arc<Self>, socket: BoundSocket) {
        loop {
            let Some((stream, _)) = or_back_off(socket.listener.accept().await).await else { continue };
            let Some(slot) = self.limiter.admit(IpAddr::V4(Ipv4Addr::LOCALHOST)) else { continue };
            let unix_peer = stream.peer_cred().ok().map(|peer| UnixPeer { uid: peer.uid(), pid: peer.pid() });
            // Browsers cannot connect here, and clients put anything into the Host header.
            let info = ConnectionInfo { unix_peer, accepts_any_host: true, ..ConnectionInfo::default() };
            let server = Arc::clone(self);
            let (routers, replaced) = self.routers();
            tokio::spawn(async move {
                tokio::select! {
                    () = serve_http1(stream, routers.plain, Some(Arc::clone(&slot)), info, replaced) => {}
                    () = server.must_close(&slot) => {}
                }
            });
        }
    }

    async fn must_close(&self, slot: &ConnectionSlot) {
        let mut closed = self.closed.clone();
        tokio::select! {
            () = slot.evicted() => {}
            _ = closed.changed() => {}
        }
    }

    /// The latest routers, and a future that resolves when they have been replaced.
    fn routers(&self) -> (Routers, impl Future<Output = ()> + use<>) {
        let (latest, routers) = &mut *self.routers.lock();
        let source = latest.borrow_and_update();
        if source.has_changed() {
            *routers = Routers::new(&source, self.tls.as_ref(), &self.options);
        }
        drop(source);
        let mut latest = latest.clone();
        let replaced = async move {
            if latest.changed().await.is_err() {
                std::future::pending().await
            }
        };
        (routers.clone(), replaced)
    }

    async fn serve_tcp(&self, tcp: TcpStream, peer: SocketAddr, slot: &Arc<ConnectionSlot>) {
        let is_loopback = peer.ip().to_canonical().is_loopback();
        let info = ConnectionInfo {
            endpoints: tcp.local_addr().ok().map(|server| Endpoints { client: peer, server }),
            unix_peer: None,
            is_insecure_remote: self.tls.is_none() && !is_loopback,
            accepts_any_host: self.accepts_any_host,
        };
        let transport = match &self.tls {
            Some(tls) => {
                let allows_plain = is_loopback && !self.options.require_tls;
                Box::pin(tls.accept(tcp, peer.ip(), allows_plain, self.options.handshake_timeout)).await
            }
            None => Some(Transport::Plain(tcp)),
        };
        let is_http2 = match &transport {
            Some(Transport::Plain(tcp)) => begins_http2(tcp).await,
            Some(Transport::Tls(stream)) => chose_http2(stream),
            Some(Transport::Rejected) => return slot.count_without_tls(),
            None => return,
        };
        let slot = Arc::clone(slot);
        let (Routers { plain, secured }, replaced) = self.routers();
        match transport {
            Some(Transport::Plain(tcp)) if is_http2 => Box::pin(serve_http2(tcp, plain, slot, info, replaced)).await,
            Some(Transport::Plain(tcp)) => serve_http1(tcp, plain, Some(slot), info, replaced).await,
            Some(Transport::Tls(tls)) if is_http2 => Box::pin(serve_http2(tls, secured, slot, info, replaced)).await,
            Some(Transport::Tls(tls)) => Box::pin(serve_http1(tls, secured, Some(slot), info, replaced)).await,
            Some(Transport::Rejected) | None => {}
        }
    }

    async fn reload_tls_periodically(&self) {
        let Some(tls) = &self.tls else { return std::future::pending().await };
        let mut ticks = interval(TLS_RELOAD_INTERVAL);
        let mut reported = Vec::new();
        loop {
            ticks.tick().await;
            for error in tls.reload(&mut reported) {
                tracing::warn!(error, "failed to reload the TLS certificates of the HTTP API; keeping the old ones");
            }
        }
    }
}

async fn or_back_off<T>(accepted: io::Result<T>) -> Option<T> {
    if let Err(error) = &accepted {
        tracing::warn!(%error, "failed to accept an HTTP connection");
        tokio::time::sleep(ACCEPT_BACKOFF).await;
    }
    accepted.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    async fn exchange(mut stream: impl AsyncReadExt + AsyncWriteExt + Unpin, headers: &str) -> String {
        let request = format!("GET / HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    fn answering(text: &'static str) -> Router {
        Router::new().route("/", get(text)).layer(axum::middleware::from_fn(crate::reject_cross_origin))
    }

    #[tokio::test]
    async fn all_sockets_serve_the_latest_router_with_the_configured_headers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api");
        let options = ListenerOptions {
            more_addresses: vec!["127.0.0.2:0".parse().unwrap()],
            unix_sockets: vec![crate::UnixSocket { path: path.clone(), ..Default::default() }],
            response_headers: vec![("Access-Control-Allow-Origin".to_owned(), "https://ui.example".to_owned())],
            ..ListenerOptions::default()
        };
        let listener = Listener::open(Some("127.0.0.1:0".parse().unwrap()), None, &options).await.unwrap();
        let second = SocketAddr::from(([127, 0, 0, 2], listener.local.port()));
        let (router, latest) = watch::channel(answering("waiting"));
        let serving = tokio::spawn(listener.serve_latest(latest, Arc::default()));
        let by_tcp = async |headers| exchange(TcpStream::connect(second).await.unwrap(), headers).await;

        let response = exchange(tokio::net::UnixStream::connect(&path).await.unwrap(), "Host: any.example").await;
        assert!(response.ends_with("waiting") && response.contains("allow-origin: https://ui.example"), "{response}");
        assert!(by_tcp("Host: any.example").await.starts_with("HTTP/1.1 403"));
        let kept_alive = async || {
            let mut tcp = TcpStream::connect(second).await.unwrap();
            tcp.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
            tcp.read_exact(&mut [0; 12]).await.unwrap();
            tcp
        };
        let mut outdated = kept_alive().await;
        drop(router.send_replace(answering("running")));
        drop(router);
        outdated.read_to_end(&mut Vec::new()).await.unwrap();
        assert!(by_tcp("Host: localhost\r\nOrigin: https://ui.example").await.ends_with("running"));
        assert!(by_tcp("Host: localhost\r\nOrigin: https://other.example").await.starts_with("HTTP/1.1 403"));

        let mut open = kept_alive().await;
        serving.abort();
        open.read_to_end(&mut Vec::new()).await.unwrap();
        assert!(serving.await.is_err() && !path.exists());
    }

    /// Fills all slots: two connections never complete a request, and one waits for its response.
    #[tokio::test]
    async fn idle_connections_do_not_block_new_ones() {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap(), None).await.unwrap();
        let address = listener.local;
        let router = Router::new().route("/", get("here")).route("/wait", get(std::future::pending::<()>));
        let limiter = Arc::new(ConnectionLimiter::new(3));
        let serving = tokio::spawn(listener.serve(router, Arc::clone(&limiter)));
        let send = async |path: &str| {
            let mut tcp = TcpStream::connect(address).await.unwrap();
            let request = format!("GET {path} HTTP/1.1\r\nHost: n1\r\n\r\n");
            tcp.write_all(request.as_bytes()).await.unwrap();
            tcp
        };
        let mut response = [0; 12];
        let mut waiting = send("/wait").await;
        let mut silent = TcpStream::connect(address).await.unwrap();
        let mut slow = TcpStream::connect(address).await.unwrap();
        slow.write_all(b"GET / HT").await.unwrap();
        let mut served = Vec::new();
        for _ in 0..10 {
            let mut client = send("/").await;
            client.read_exact(&mut response).await.unwrap();
            assert_eq!(&response, b"HTTP/1.1 200");
            served.push(client);
        }
        for gone in [&mut silent, &mut slow] {
            assert!(!matches!(gone.read(&mut response).await, Ok(1..)), "the connection was not evicted");
        }
        let still = tokio::time::timeout(Duration::from_millis(10), waiting.read(&mut response)).await;
        assert!(still.is_err(), "a request in progress was interrupted");
        assert_eq!(limiter.stats().refused, 0);
        let mut garbage = TcpStream::connect(address).await.unwrap();
        garbage.write_all(b"\x16\x03\x01 is no HTTP\r\n\r\n").await.unwrap();
        while limiter.stats().malformed == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        // A client that disconnects frees its slot.
        let before = limiter.stats().open;
        drop(waiting);
        while limiter.stats().open == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        serving.abort();
    }
}
