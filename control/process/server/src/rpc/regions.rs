//! The gRPC services for linked regions. They are served on the RPC port, and on the reverse connections that this
//! server opens.

use super::authn::valid_until;
use super::connections::{Certificate, Peer};
use super::limits::{FlowControl, MESSAGE_BYTES_MAX};
use super::link_scope::LinkScope;
use super::services::Service;
use crate::cluster::regions::{ReverseConnection, calling_link};
use model::Role;
use server_core::stats::rejections::Counted;
use server_nodes::tunnels::{self, TunnelStream};
use std::convert::Infallible;
use std::time::{Duration, SystemTime};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wire::pb;
use wire::pb::acl_replication_server::AclReplicationServer;
use wire::pb::multiregion_jobs_server::MultiregionJobsServer;
use wire::pb::region_gossip_server::{RegionGossip, RegionGossipServer};
use wire::pb::regions_server::RegionsServer;

/// The validity of a region's certificate. Reverse connections are replaced whenever that is renewed.
const REVERSE_VALIDITY: Duration = Duration::from_secs(30 * 24 * 3600);
/// All calls of a server share its one reverse connection, including 1,024 forwarded requests.
const REVERSE_CALLS_MAX: u32 = 2048;

/// Adds every service for regions. Handlers get their caller from [`calling_link`].
pub(super) fn region_services(routes: Routes, service: &Service) -> Routes {
    RegionRoutes { routes, service }
        .with(RegionsServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .with(RegionGossipServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .with(MultiregionJobsServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .with(AclReplicationServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .with(crate::cluster::regions::ExportService::server(service.state.replica().clone()))
        .routes
}

struct RegionRoutes<'a> {
    routes: Routes,
    service: &'a Service,
}

impl RegionRoutes<'_> {
    fn with<S>(self, server: S) -> Self
    where
        S: tonic::codegen::Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
        S: NamedService + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
    {
        let inner = Counted::new(server, self.service.state.rejections());
        Self { routes: self.routes.add_service(LinkScope { inner, service: self.service.clone() }), ..self }
    }
}

/// Serves the other region on each reverse connection, until that closes.
pub(super) async fn serve_reverse_connections(service: Service) {
    let router = region_services(Routes::default(), &service).into_axum_router();
    while let Some(ReverseConnection { link, address, stream }) =
        service.state.regions().next_reverse_connection().await
    {
        // This server has verified the other one, which stands for a certificate of the link.
        let valid_until = SystemTime::now() + REVERSE_VALIDITY;
        let certificate = Some(Ok(Certificate { role: Role::Region, id: link.to_string(), valid_until }));
        let peer = Peer { address: Some(address), local_address: None, certificate };

        // The connection gets a gRPC server of its own, so that each of its calls carries this peer.
        let flow = FlowControl::AGENTS_AND_REGIONS;
        let served = tonic::transport::Server::builder()
            .trace_fn(super::request_span)
            .max_concurrent_streams(REVERSE_CALLS_MAX)
            .initial_stream_window_size(flow.call_window)
            .initial_connection_window_size(flow.connection_window)
            .add_routes(Routes::from(router.clone().layer(axum::Extension(peer))))
            .serve_with_incoming(tokio_stream::once(Ok::<_, Infallible>(stream)));
        // It returns as soon as it has spawned the connection's task.
        if let Err(error) = served.await {
            tracing::warn!(%address, %error, "failed to serve a reverse connection");
        }
    }
}

#[tonic::async_trait]
impl RegionGossip for Service {
    type ReverseStream = TunnelStream;

    async fn reverse(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        let link = calling_link(&request)?;

        // The connection ends when this server stops, or when the caller's certificate expires.
        let stopped = self.state.stopped();
        let validity = valid_until(&request).and_then(|until| until.duration_since(SystemTime::now()).ok());
        let until = async move { drop(tokio::time::timeout(validity.unwrap_or_default(), stopped).await) };

        let parts = self.state.regions().accept_reverse(link.id, request, until)?;
        let mut response = Response::new(tunnels::response_stream(parts));
        self.state.regions().put_server_name(response.metadata_mut());
        Ok(response)
    }

    async fn deliver(&self, request: Request<pb::SwimPacket>) -> Result<Response<pb::Done>, Status> {
        let link = calling_link(&request)?;
        self.state.regions().on_packet(&link, &request.get_ref().packet);
        Ok(Response::new(pb::Done {}))
    }

    async fn pull(&self, request: Request<pb::PullRegionsRequest>) -> Result<Response<pb::PullRegionsReply>, Status> {
        Ok(Response::new(self.state.regions().on_pull(request.into_inner())))
    }

    async fn relay(&self, request: Request<pb::RelayedHello>) -> Result<Response<pb::RegionHello>, Status> {
        let link = calling_link(&request)?;
        Ok(Response::new(self.state.regions().on_relay(&link, request.into_inner()).await?))
    }

    async fn admit(&self, request: Request<pb::RelayedHello>) -> Result<Response<pb::RegionHello>, Status> {
        let link = calling_link(&request)?;
        Ok(Response::new(self.state.regions().on_admit(&link, request.into_inner()).await?))
    }
}
