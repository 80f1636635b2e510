//! The sockets and the accept loop of the HTTP APIs of servers and agents.

use crate::ConnectionLimiter;
use crate::server::connections::ConnectionSlot;
use crate::server::tls::{Tls, Transport, begins_http2, chose_http2};
use crate::tunnel::forward::{serve_http1, serve_http2};
use axum::{Extension, Router};
use futures::future::select_all;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::interval;

/// How long to wait after a failed accept. The usual cause is a lack of file descriptors, which other
/// connections free when they end.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// How often the files with the certificate are checked for changes.
const TLS_RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Both ends of the TCP connection on which a request arrived. An extension of the request.
#[derive(Clone, Copy, Debug)]
pub struct Endpoints {
    pub client: SocketAddr,
    pub server: SocketAddr,
}

/// The sockets of an HTTP API.
pub struct Listener {
    sockets: Vec<TcpListener>,
    /// Where programs on this machine find the API.
    pub local: SocketAddr,
    tls: Option<Tls>,
}

impl Listener {
    /// Listens at the address, and at the same port of loopback. Only loopback addresses need no certificate.
    pub async fn bind(address: SocketAddr, tls: Option<Tls>) -> io::Result<Listener> {
        let main = TcpListener::bind(address).await?;
        let bound = main.local_addr()?;
        if bound.ip().is_loopback() {
            return Ok(Listener { sockets: vec![main], local: bound, tls });
        }
        let local = SocketAddr::from((Ipv4Addr::LOCALHOST, bound.port()));
        // A wildcard address includes loopback.
        let loopback = if bound.ip().is_unspecified() { None } else { Some(TcpListener::bind(local).await?) };
        Ok(Listener { sockets: loopback.into_iter().chain([main]).collect(), local, tls })
    }

    /// Accepts connections and serves them. Dropping the future stops accepting; open connections go on.
    pub async fn serve(self, router: Router, limiter: Arc<ConnectionLimiter>) {
        let secured = match &self.tls {
            Some(tls) => router.clone().layer(Extension(tls.request_extension())),
            None => Router::new(),
        };
        let server = Arc::new(Server { plain: router, secured, tls: self.tls });
        let accepting = self.sockets.into_iter().map(|socket| Box::pin(server.accept(socket, &limiter)));
        tokio::select! {
            _ = select_all(accepting) => {}
            () = server.reload_tls_periodically() => {}
        }
    }
}

/// State shared by all connections.
struct Server {
    plain: Router,
    /// The same for requests over TLS.
    secured: Router,
    tls: Option<Tls>,
}

impl Server {
    async fn accept(self: &Arc<Self>, socket: TcpListener, limiter: &Arc<ConnectionLimiter>) {
        loop {
            match socket.accept().await {
                Ok((tcp, peer)) => {
                    // Disables Nagle's algorithm. With it, the kernel would hold back each line of a stream until the
                    // previous one is acknowledged, which can take up to 40 ms.
                    let _ = tcp.set_nodelay(true);
                    let (Some(slot), server) = (limiter.admit(peer.ip()), Arc::clone(self)) else { continue };
                    tokio::spawn(async move {
                        tokio::select! {
                            () = server.serve_tcp(tcp, peer, &slot) => {}
                            () = slot.evicted() => {}
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept an HTTP connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    async fn serve_tcp(&self, tcp: TcpStream, peer: SocketAddr, slot: &Arc<ConnectionSlot>) {
        let endpoints = tcp.local_addr().ok().map(|server| Endpoints { client: peer, server });
        let transport = match &self.tls {
            Some(tls) => Box::pin(tls.accept(tcp, peer.ip())).await,
            None => Some(Transport::Plain(tcp)),
        };
        let owned_slot = Arc::clone(slot);
        match transport {
            Some(Transport::Plain(tcp)) if begins_http2(&tcp).await => {
                Box::pin(serve_http2(tcp, self.plain.clone(), owned_slot, endpoints)).await;
            }
            Some(Transport::Plain(tcp)) => serve_http1(tcp, self.plain.clone(), Some(owned_slot), endpoints).await,
            Some(Transport::Tls(stream)) if chose_http2(&stream) => {
                Box::pin(serve_http2(stream, self.secured.clone(), owned_slot, endpoints)).await;
            }
            Some(Transport::Tls(stream)) => {
                Box::pin(serve_http1(stream, self.secured.clone(), Some(owned_slot), endpoints)).await
            }
            Some(Transport::Rejected) => slot.count_without_tls(),
            None => {}
        }
    }

    async fn reload_tls_periodically(&self) {
        let Some(tls) = &self.tls else { return std::future::pending().await };
        let (mut ticks, mut reported) = (interval(TLS_RELOAD_INTERVAL), Vec::new());
        loop {
            ticks.tick().await;
            for error in tls.reload(&mut reported) {
                tracing::warn!(error, "failed to reload the TLS certificates of the HTTP API; keeping the old ones");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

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
