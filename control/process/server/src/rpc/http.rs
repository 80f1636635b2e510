//! HTTP requests that nodes, other servers and other regions forward over RPC, and the interface of the HTTP API that serves them.

use axum::Router;
use axum::http::StatusCode;
use catalog::Catalog;
use model::{Instance, LinkId, NodeId, ServerId};
use serde_json::Value;
use server_core::util::{KeyedLimit, Permit};
use server_nodes::tunnels::{self, TunnelStream};
use std::hash::Hash;
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::Streaming;
use wire::pb;

/// Maximum number of requests from one node's clients in progress at a server, so that other nodes are served, too.
const REQUESTS_PER_NODE_MAX: usize = 4096;
/// The same for one region, and for one other server.
const REQUESTS_PER_REGION_MAX: usize = 1024;
const REQUESTS_PER_SERVER_MAX: usize = 1024;

/// Where a node's connection comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodePlace {
    ServerMachine,
    Elsewhere,
}

impl NodePlace {
    /// Goes by the connection, because a node chooses the address in its record itself.
    pub(super) fn of(catalog: &Catalog, connection: Option<http_util::Endpoints>) -> Self {
        let is_beside_server = connection.is_some_and(|http_util::Endpoints { client, server }| {
            let mut servers = catalog.cluster().servers().map(|server| server.rpc_address).chain([server]);
            let client = client.ip().to_canonical();
            client.is_loopback() || servers.any(|server| server.ip().to_canonical() == client)
        });
        if is_beside_server { Self::ServerMachine } else { Self::Elsewhere }
    }
}

/// What the server needs from the HTTP API. The `http-api` crate implements it and the binary passes it in, so that
/// this crate does not depend on the handlers.
#[tonic::async_trait]
pub trait HttpApi: Send + Sync + 'static {
    /// The routes of the server's own HTTP port.
    fn router(&self) -> Router;

    /// The routes for requests that this node forwards.
    fn router_for_node(&self, node: NodeId, place: NodePlace) -> Router;

    /// The routes for requests that another region forwards over this link.
    fn router_for_region(&self, link: LinkId) -> Router;

    /// The routes for requests that another server has authorized, and that only this one can answer.
    fn router_for_server(&self) -> Router;

    /// Checks the ACL of a request that a node's agent serves itself.
    async fn authorize(&self, request: pb::CheckRequest) -> pb::CheckReply;

    /// The fields of an instance's registration that templates can read, in Consul's JSON.
    fn instance_registration(&self, catalog: &Catalog, instance: &Instance) -> Value;

    /// The checks of an instance in Consul's JSON, as a job in the namespace `reader` may see them.
    fn instance_checks(&self, catalog: &Catalog, instance: &Instance, reader: &str) -> Value;
}

/// The API of a server that nobody can reach, such as one that only builds a data directory from a snapshot.
pub(crate) struct NoHttpApi;

#[tonic::async_trait]
impl HttpApi for NoHttpApi {
    fn router(&self) -> Router {
        Router::new()
    }

    fn router_for_node(&self, _node: NodeId, _place: NodePlace) -> Router {
        Router::new()
    }

    fn router_for_region(&self, _link: LinkId) -> Router {
        Router::new()
    }

    fn router_for_server(&self) -> Router {
        Router::new()
    }

    async fn authorize(&self, _request: pb::CheckRequest) -> pb::CheckReply {
        let status = StatusCode::SERVICE_UNAVAILABLE.as_u16().into();
        pb::CheckReply { status, refusal: Some("this server does not serve the HTTP API".to_owned()) }
    }

    fn instance_registration(&self, _catalog: &Catalog, _instance: &Instance) -> Value {
        Value::Null
    }

    fn instance_checks(&self, _catalog: &Catalog, _instance: &Instance, _reader: &str) -> Value {
        Value::Null
    }
}

/// Serves forwarded HTTP connections, with a limit for each node and region.
pub(super) struct ForwardedHttp {
    api: Arc<dyn HttpApi>,
    by_node: KeyedLimit<NodeId>,
    by_region: KeyedLimit<LinkId>,
    by_server: KeyedLimit<ServerId>,
}

impl ForwardedHttp {
    pub fn new(api: Arc<dyn HttpApi>) -> Self {
        Self {
            api,
            by_node: KeyedLimit::new(REQUESTS_PER_NODE_MAX),
            by_region: KeyedLimit::new(REQUESTS_PER_REGION_MAX),
            by_server: KeyedLimit::new(REQUESTS_PER_SERVER_MAX),
        }
    }

    pub fn serve_node(&self, node: NodeId, place: NodePlace, inbound: Streaming<pb::TunnelPart>) -> TunnelStream {
        serve(self.by_node.try_acquire(node), inbound, || self.api.router_for_node(node, place))
    }

    pub fn serve_server(&self, server: ServerId, inbound: Streaming<pb::TunnelPart>) -> TunnelStream {
        serve(self.by_server.try_acquire(server), inbound, || self.api.router_for_server())
    }

    pub fn serve_region(&self, link: LinkId, inbound: Streaming<pb::TunnelPart>) -> TunnelStream {
        serve(self.by_region.try_acquire(link), inbound, || self.api.router_for_region(link))
    }
}

/// Serves the requests of a stream while holding the permit. Without a permit, responds with 429.
fn serve<K: Copy + Eq + Hash + Send + 'static>(
    permit: Option<Permit<K>>,
    inbound: Streaming<pb::TunnelPart>,
    router: impl FnOnce() -> Router,
) -> TunnelStream {
    let (to, chunks) = mpsc::channel(tunnels::CHUNKS_MAX);
    let router = if permit.is_some() { router() } else { Router::new().fallback(too_many_requests) };
    tokio::spawn(async move {
        let _permit = permit;
        http_util::serve_connection(http_util::byte_stream(inbound, to), router).await;
    });
    tunnels::response_stream(chunks)
}

async fn too_many_requests() -> (StatusCode, &'static str) {
    (
        StatusCode::TOO_MANY_REQUESTS,
        "too many concurrent requests through this node or region; close some blocking queries",
    )
}
