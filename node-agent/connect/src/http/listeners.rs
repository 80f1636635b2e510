//! Listeners for clients outside the mesh: those of ingress gateways, and exposed paths.

use crate::http::chain::NO_ROUTE;
use crate::http::hosts::HostRouter;
use crate::http::protocol::{ExposedPath, GatewayListener};
use crate::http::table::Source;
use crate::net::Netns;
use crate::outbound::{serve_layered, serve_upstream};
use crate::protocol::{AllocListeners, ProxyOptions};
use crate::worker::{Accepted, Worker};
use http_codec::RequestHead;
use ingress::embed::{self, Decision, Dialer, Dialing, Policy, Rejection, Router, Stream};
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

struct PathRouter(Arc<[ExposedPath]>);

struct NetnsDialer(Arc<Netns>);

pub fn listeners(alloc: &AllocListeners) -> Vec<Listener> {
    let mut paths = BTreeMap::<_, Vec<_>>::new();
    alloc.exposed_paths.iter().for_each(|path| paths.entry(path.listen).or_default().push(path.clone()));
    let paths = paths.into_iter().map(|(address, paths)| Listener::Paths(address, paths.into()));
    paths.chain(alloc.ingress.iter().map(|listener| Listener::Gateway(Arc::new(listener.clone())))).collect()
}

/// Those for which the listeners need a certificate.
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
            let accepted =
                embed::Accepted { stream: socket.into(), peer, router: Box::new(PathRouter(Arc::clone(paths))) };
            worker.http.engine().serve_instance(accepted, Box::new(NetnsDialer(Arc::clone(&listener.netns)))).await;
        }
    }
}

async fn serve_gateway(worker: &Worker, accepted: Accepted<'_>, gateway: &Arc<GatewayListener>) {
    let only_service = gateway.services.first().map_or("", |service| service.service.as_str());
    if !gateway.is_http && !gateway.has_tls {
        return serve_upstream(worker, accepted, only_service).await;
    }
    let Accepted { socket, peer, listener, .. } = accepted;
    let stream = if gateway.has_tls {
        let handshake = timeout(HANDSHAKE_TIMEOUT, listener.handshakes(false).run(accept_tls(worker, gateway, socket)));
        let Ok(Some(Some(stream))) = Box::pin(handshake).await else { return };
        stream
    } else {
        socket.into()
    };
    let caller = worker.caller(listener, None);
    if !gateway.is_http {
        return serve_layered(worker, &caller, only_service, stream).await;
    }
    let (identity, listener): (Arc<str>, _) = (gateway.gateway.as_str().into(), Arc::clone(listener));
    let pool = worker.http.pool(&caller, &identity);
    let source =
        Source { identity, address: peer.ip(), vip_port: None, datacenter: None, options: ProxyOptions::default() };
    let (tables, is_replaced) = (worker.shared.tables.subscribe(), Box::new(move || listener.is_closed()));
    let router = Box::new(HostRouter::new(Arc::clone(gateway), source, tables, is_replaced));
    worker.http.engine().serve_gateway(embed::Accepted { stream, peer, router }, pool).await;
}

/// Presents the certificate of the gateway's service, and asks the client for none.
async fn accept_tls(worker: &Worker, gateway: &GatewayListener, socket: TcpStream) -> Option<Stream> {
    let mutual = Arc::clone(&worker.shared.tables.borrow().identities.get(&gateway.gateway)?.tls.server);
    let builder = ServerConfig::builder_with_provider(Arc::clone(mutual.crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().ok()?.with_no_client_auth();
    let mut config = builder.with_cert_resolver(Arc::clone(&mutual.cert_resolver));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    if gateway.is_http {
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    }
    Some(Stream::Layered(Box::new(TlsAcceptor::from(Arc::new(config)).accept(socket).await.ok()?)))
}

impl Router for PathRouter {
    /// The path must be spelled exactly as it is exposed, so that the instance cannot read it as another.
    fn route(&self, request: &mut RequestHead, _: u64) -> Result<Decision, Rejection> {
        let exposed = self.0.iter().find(|exposed| exposed.path == request.path()).ok_or(NO_ROUTE)?;
        let rules =
            Rules { upstream: if exposed.is_http2 { Upstream::Grpc } else { Upstream::Http }, ..Rules::default() };
        let route = RouteNode::to_service("", "", rules, vec![Instance { address: exposed.to, weight: 1 }]);
        Ok(Decision { route: Arc::new(route), policy: Policy::default() })
    }
}

impl Dialer for NetnsDialer {
    fn dial<'a>(&'a self, target: &'a Target) -> Dialing<'a> {
        Box::pin(async move { self.0.connect(target.address).await.map(Stream::from) })
    }
}
