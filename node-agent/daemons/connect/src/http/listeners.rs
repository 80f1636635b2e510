//! Listeners for clients outside the mesh: those of ingress gateways, and exposed paths.

use crate::http::chain::NO_ROUTE;
use crate::http::hosts::HostRouter;
use crate::http::protocol::{ExposedPath, GatewayListener};
use crate::http::table::Source;
use crate::net::Netns;
use crate::net::socket::is_closed_by_peer;
use crate::outbound::{serve_layered, serve_upstream};
use crate::protocol::{AllocListeners, ProxyOptions};
use crate::worker::{Accepted, Worker};
use http_codec::RequestHead;
use ingress::embed::{self, Decision, Dialer, Dialing, Policy, Rejection, Router, Stream};
use ingress::log_failure;
use route_tags::{Instance, RouteNode, Rules, Target, Upstream};
use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq)]
pub enum Listener {
    Gateway(Arc<GatewayListener>),
    Paths(SocketAddr, Arc<[ExposedPath]>),
}

/// Lets through only the requests for exposed paths.
struct PathRouter(Arc<[ExposedPath]>);

/// Connects, without TLS, within an allocation's network namespace.
struct NetnsDialer(Arc<Netns>);

/// The HTTP listeners of an allocation: one for each address with exposed paths, and those of its ingress gateways.
pub fn listeners(alloc: &AllocListeners) -> Vec<Listener> {
    let mut paths = BTreeMap::<_, Vec<_>>::new();
    for path in &alloc.exposed_paths {
        paths.entry(path.listen).or_default().push(path.clone());
    }
    let paths = paths.into_iter().map(|(address, paths)| Listener::Paths(address, paths.into()));
    paths.chain(alloc.ingress.iter().map(|listener| Listener::Gateway(Arc::new(listener.clone())))).collect()
}

/// The identities for which the allocation's HTTP listeners need a certificate.
pub fn identities(alloc: &AllocListeners) -> Vec<String> {
    alloc.ingress.iter().map(|listener| listener.gateway.clone()).collect()
}

impl Listener {
    pub fn address(&self) -> SocketAddr {
        match self {
            Self::Gateway(gateway) => gateway.listen,
            Self::Paths(address, _) => *address,
        }
    }

    /// As whom its clients reach services.
    pub fn identity(&self) -> Option<&str> {
        match self {
            Self::Gateway(gateway) => Some(&gateway.gateway),
            Self::Paths(..) => None,
        }
    }
}

pub async fn serve_listener(worker: &Worker, accepted: Accepted<'_>, listener: &Listener) {
    match listener {
        Listener::Gateway(gateway) => serve_gateway(worker, accepted, gateway).await,
        Listener::Paths(_, paths) => {
            let Accepted { socket, peer, listener, .. } = accepted;
            let router = Box::new(PathRouter(Arc::clone(paths)));
            let dialer = Box::new(NetnsDialer(Arc::clone(&listener.netns)));
            worker.http.engine().serve_instance(embed::Accepted { stream: socket.into(), peer, router }, dialer).await;
        }
    }
}

/// Serves a client of an ingress gateway, which reaches services under the gateway's identity.
async fn serve_gateway(worker: &Worker, accepted: Accepted<'_>, gateway: &Arc<GatewayListener>) {
    // A TCP listener leads to exactly one service. Without TLS, it works just like an upstream that a job declares.
    let only_service = gateway.services.first().map_or("", |service| service.service.as_str());
    if !gateway.is_http && !gateway.has_tls {
        return serve_upstream(worker, accepted, only_service).await;
    }

    let Accepted { socket, peer, listener, .. } = accepted;
    let stream = if gateway.has_tls {
        let handshake = listener.other_handshakes.run(accept_tls(worker, gateway, socket, peer));
        match Box::pin(timeout(HANDSHAKE_TIMEOUT, handshake)).await {
            Ok(Some(Some(stream))) => stream,
            // `accept_tls` has logged its failure.
            Ok(Some(None)) => return,
            Ok(None) => return log_failure!("dropped the TLS handshake with {peer}: too many are in progress"),
            Err(_) => return log_failure!("timed out waiting for the TLS handshake of {peer}"),
        }
    } else {
        socket.into()
    };
    let caller = worker.caller(listener, None);
    if !gateway.is_http {
        return serve_layered(worker, &caller, only_service, stream).await;
    }

    // On an HTTP listener, each request's host chooses the service.
    let identity: Arc<str> = gateway.gateway.as_str().into();
    let pool = worker.http.pool(&caller, &identity);
    let source =
        Source { identity, address: peer.ip(), vip_port: None, datacenter: None, options: ProxyOptions::default() };
    let listener = Arc::clone(listener);
    let is_replaced = Box::new(move || listener.is_closed());
    let router = Box::new(HostRouter::new(Arc::clone(gateway), source, worker.shared.tables.subscribe(), is_replaced));
    worker.http.engine().serve_gateway(embed::Accepted { stream, peer, router }, pool).await;
}

/// Terminates a client's TLS. Returns `None` after a failure, which it has logged.
async fn accept_tls(worker: &Worker, gateway: &GatewayListener, socket: TcpStream, peer: SocketAddr) -> Option<Stream> {
    let Some(config) = tls_config(worker, gateway) else {
        log_failure!("declined TLS from {peer}: the gateway `{}` has no usable certificate yet", gateway.gateway);
        return None;
    };
    match TlsAcceptor::from(config).accept(socket).await {
        Ok(stream) => Some(Stream::Layered(Box::new(stream))),
        Err(error) if is_closed_by_peer(&error) => None,
        Err(error) => {
            log_failure!("the TLS handshake of {peer} with the gateway `{}` failed: {error}", gateway.gateway);
            None
        }
    }
}

/// Presents the mesh certificate of the gateway's service. The client is outside the mesh, so it is asked for none.
fn tls_config(worker: &Worker, gateway: &GatewayListener) -> Option<Arc<ServerConfig>> {
    let mutual = Arc::clone(&worker.shared.tables.borrow().identities.get(&gateway.gateway)?.tls.server);
    let mut config = ServerConfig::builder_with_provider(Arc::clone(mutual.crypto_provider()))
        .with_safe_default_protocol_versions()
        .ok()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::clone(&mutual.cert_resolver));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    if gateway.is_http {
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    }
    Some(Arc::new(config))
}

impl Router for PathRouter {
    /// The path must be spelled exactly as it is exposed, so that the instance cannot read it as another.
    fn route(&self, request: &mut RequestHead, _: u64) -> Result<Decision, Rejection> {
        let exposed = self.0.iter().find(|exposed| exposed.path == request.path()).ok_or(NO_ROUTE)?;
        let upstream = if exposed.is_http2 { Upstream::Grpc } else { Upstream::Http };
        let rules = Rules { upstream, ..Rules::default() };
        let route = RouteNode::to_service("", "", rules, vec![Instance { address: exposed.to, weight: 1 }]);
        Ok(Decision { route: Arc::new(route), policy: Policy::default() })
    }
}

impl Dialer for NetnsDialer {
    fn dial<'a>(&'a self, target: &'a Target) -> Dialing<'a> {
        Box::pin(async move { self.0.connect(target.address).await.map(Stream::from) })
    }
}
