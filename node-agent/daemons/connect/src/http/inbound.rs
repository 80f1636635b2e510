//! The instance's side: applies intentions to each request of a tunnel's connection.
//!
//! This happens for every service that speaks HTTP, also while it has no path intention. Callers keep their connections
//! for as long as they are busy, so a later intention would not reach them otherwise.

use crate::http::external::{Connected, Connector};
use crate::http::request::RequestView;
use crate::http::table::protocol_of;
use crate::http::{HttpEngine, relay};
use crate::inbound::LocalInstance;
use crate::protocol::ProxyOptions;
use crate::shared::Shared;
use crate::stats::{ConnectionOutcome, Side};
use crate::tables::{IntentionVerdict, Protection, Tables};
use crate::tunnel::{Answer, TunnelStream};
use http_codec::{RequestHead, Version};
use ingress::embed::{Accepted, Decision, Dialer, Dialing, Policy, Rejection, Router, Stream};
use ingress::log_failure;
use mesh_config::Protocol;
use model::service::connect::ANY;
use route_tags::{Filters, HostHeader, Instance, RouteNode, Rules, Target, Upstream};
use std::cell::{Cell, OnceCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use traffic::MeshRefusal;

const DENIED: Rejection = Rejection { status: 403, text: "denied by intentions\n" };
/// This is longer than the dialers' own limits, so that the engine's default does not cut them short.
const DIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the first connection may wait for a request. An instance may close a connection on which none arrives.
const FIRST_CONNECTION_KEPT_FOR: Duration = Duration::from_secs(1);

/// The connection with which an instance has accepted a caller.
pub enum FirstConnection {
    Local(TcpStream),
    External(Connected),
}

/// Decides about the requests of one caller to one instance.
struct Authorizer {
    shared: Arc<Shared>,
    source: Arc<str>,
    instance: Rc<LocalInstance>,
    /// For a service behind a terminating gateway: whether it speaks HTTP/2, and the name by which it is reached.
    external: Option<(bool, HostHeader)>,
    /// The route is built for the first request, because all requests of a connection have the same HTTP version.
    route: OnceCell<Arc<RouteNode>>,
}

/// Opens the engine's connections to one instance.
struct InstanceDialer {
    instance: Rc<LocalInstance>,
    /// The connection that was opened to admit the caller, and when. The first request uses it.
    first: Cell<Option<(Stream, Instant)>>,
    /// Set behind a terminating gateway, with the host and port that the first connection went to.
    external: Option<(Rc<Connector>, (String, u16))>,
}

impl HttpEngine {
    /// Whether intentions are applied to each request to the service.
    pub fn authorizes(&self, service: &str, options: &ProxyOptions) -> bool {
        let table = &self.dialer.shared.tables.borrow().http;
        table.protocol(service).or(protocol_of(options)).is_some_and(Protocol::is_http)
            || table.entries.has_permissions(service)
    }

    /// Opens the first connection for a caller, and counts it.
    pub async fn accept(&self, instance: &LocalInstance, source: &str) -> Result<FirstConnection, Answer> {
        let Some(external) = instance.external() else {
            return instance.accept(source).await.map(FirstConnection::Local);
        };
        let service = &instance.protection.service;
        let connected = Box::pin(self.external.connect(external, &instance.netns, self.is_http2(service))).await;
        let outcome = match &connected {
            Ok(_) => ConnectionOutcome::Connected,
            Err(error) => {
                log_failure!("failed to connect `{source}` to the external service `{service}`: {error}");
                ConnectionOutcome::Failed(error.to_string())
            }
        };
        self.dialer.shared.stats.record(source, service, Side::Inbound, outcome);
        connected.map(FirstConnection::External).map_err(|_| Answer::Unreachable)
    }

    /// Serves a connection that is HTTP, or else leads to a service behind a terminating gateway.
    pub async fn serve_inbound(
        &self,
        client: TunnelStream,
        source: Arc<str>,
        instance: LocalInstance,
        first: FirstConnection,
        is_http: bool,
    ) {
        let (first, host) = match first {
            FirstConnection::Local(stream) => (stream.into(), None),
            FirstConnection::External(Connected { stream, instance }) => (stream, Some(instance)),
        };
        if !is_http {
            return relay(client, first, None).await;
        }

        // The engine gets a router that applies the intentions, and a dialer that reaches only this instance.
        let instance = Rc::new(instance);
        let router = Box::new(Authorizer {
            shared: Arc::clone(&self.dialer.shared),
            source,
            instance: Rc::clone(&instance),
            external: host.as_ref().map(|host| (self.is_http2(&instance.protection.service), host_header(host))),
            route: OnceCell::new(),
        });
        let peer = SocketAddr::new(instance.peer, 0);
        let dialer = Box::new(InstanceDialer {
            instance,
            first: Cell::new(Some((first, Instant::now()))),
            external: host.map(|host| (Rc::clone(&self.external), host)),
        });
        let stream = Stream::Layered(Box::new(client));
        self.engine().serve_instance(Accepted { stream, peer, router }, dialer).await;
    }

    fn is_http2(&self, service: &str) -> bool {
        matches!(self.dialer.shared.tables.borrow().http.protocol(service), Some(Protocol::Http2 | Protocol::Grpc))
    }
}

/// What intentions say about a request.
pub fn verdict(tables: &Tables, source: &str, port: &Protection, request: &RequestHead) -> IntentionVerdict {
    // Without a path intention for this pair, a request is decided like a connection.
    let is_exempt = port.admits_infrastructure && model::is_infrastructure(source);
    let Some(permissions) = tables.http.entries.permissions(source, &port.service).filter(|_| !is_exempt) else {
        return tables.verdict(source, port);
    };
    // Only for a request that matches no permission does the answer depend on the default.
    let intention = match permissions.allows(&RequestView(request), false) {
        false if permissions.allows(&RequestView(request), true) => tables.intentions.of(ANY, ANY),
        is_allowed => Some(is_allowed),
    };
    tables.verdict_by(intention, port)
}

/// A server outside knows itself by its own name, and not by the service's.
fn host_header((host, port): &(String, u16)) -> HostHeader {
    match port {
        _ if host.parse::<IpAddr>().is_ok() => HostHeader::Original,
        80 | 443 => HostHeader::Named(host.clone()),
        _ => HostHeader::Named(format!("{host}:{port}")),
    }
}

impl Authorizer {
    #[cold]
    fn count(&self, reason: MeshRefusal, request: &RequestHead) {
        let service = &self.instance.protection.service;
        let detail = format!("{} {}", request.method, request.path());
        self.shared.refusals.lock().record(&self.source, service, reason, Some(self.instance.peer), &detail);
        if reason == MeshRefusal::Denied {
            self.shared.stats.record(&self.source, service, Side::Inbound, ConnectionOutcome::Denied);
        }
    }

    /// An instance on this node gets the version of HTTP that the caller has sent.
    fn new_route(&self, version: Version) -> Arc<RouteNode> {
        let (is_http2, host) = self.external.clone().unwrap_or((version == Version::Http2, HostHeader::Original));
        let is_slow = self.external.is_some() || self.instance.settings.connect_timeout_ms.is_some();
        let filters = is_slow.then(|| Arc::new(Filters { dial_timeout: Some(DIAL_TIMEOUT), ..Filters::default() }));
        let upstream = if is_http2 { Upstream::Grpc } else { Upstream::Http };
        let rules = Rules { upstream, host, filters, ..Rules::default() };
        Arc::new(RouteNode::to_service("", "", rules, vec![Instance { address: self.instance.address, weight: 1 }]))
    }
}

impl Router for Authorizer {
    fn route(&self, request: &mut RequestHead, _: u64) -> Result<Decision, Rejection> {
        let LocalInstance { protection, settings, .. } = &*self.instance;
        let (verdict, timeout, idle_timeout) = {
            let tables = self.shared.tables.borrow();
            let timeout = tables.http.entries.local_request_timeout(&protection.service);
            let idle_timeout = tables.http.entries.local_idle_timeout(&protection.service);
            (verdict(&tables, &self.source, protection, request), timeout, idle_timeout)
        };
        match verdict {
            IntentionVerdict::Allow => {}
            IntentionVerdict::WouldDeny => self.count(MeshRefusal::WouldDeny, request),
            IntentionVerdict::Deny => {
                self.count(MeshRefusal::Denied, request);
                return Err(DENIED);
            }
        }
        let policy = Policy {
            timeout: time_limit(settings.request_timeout_ms, timeout),
            idle_timeout: time_limit(settings.idle_timeout_ms, idle_timeout),
            ..Policy::default()
        };
        let route = self.route.get_or_init(|| self.new_route(request.version));
        Ok(Decision { route: Arc::clone(route), policy })
    }
}

/// The job's setting takes precedence over that of a config entry. A limit of zero means that there is none.
fn time_limit(of_job_ms: Option<u64>, of_entries: Option<Duration>) -> Option<Duration> {
    of_job_ms.map(Duration::from_millis).or(of_entries).filter(|limit| !limit.is_zero())
}

impl Dialer for InstanceDialer {
    fn dial<'a>(&'a self, target: &'a Target) -> Dialing<'a> {
        Box::pin(async move {
            if let Some((first, opened_at)) = self.first.take()
                && opened_at.elapsed() < FIRST_CONNECTION_KEPT_FOR
            {
                return Ok(first);
            }
            match self.external.as_ref().zip(self.instance.external()) {
                Some(((connector, host), external)) => {
                    connector.connect_to(external, host, &self.instance.netns, target.rules.upstream.is_http2()).await
                }
                None => self.instance.connect().await.map(Stream::from),
            }
        })
    }
}
