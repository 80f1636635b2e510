//! The gRPC server on the RPC port.
//!
//! ```text
//!  connections (TLS, admission) ──> authn (role in the certificate) ──> limits ──> services ──> the subsystems
//! ```
//!
//! Only the Join service works without a client certificate. Handlers that belong to no other subsystem are here too.

mod acl_replication;
mod authn;
pub(crate) mod connections;
mod disk_migration;
pub(crate) mod http;
mod images;
mod ingress;
pub mod limits;
mod link_scope;
mod multiregion;
mod regions;
mod self_drain;
mod services;
mod traffic;
mod watch;
mod write_coalescing;

use crate::server_state::ServerState;
use authn::require_role;
use connections::{Connection, Peer};
use futures::{StreamExt, future};
use http::HttpApi;
use limits::{AgentLimits, FlowControl, MESSAGE_BYTES_MAX, SENDING_PER_NODE_MAX, SESSION_MESSAGE_BYTES_MAX};
use model::Role;
use pki::{PING_TIMEOUT, RPC_MESSAGE_BYTES_MAX};
use server_core::stats::rejections::Counted;
use server_core::util::{self, KeyedLimit};
use services::Service;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use wire::pb::agents_server::AgentsServer;
use wire::pb::ingress_server::IngressServer;
use wire::pb::join_server::JoinServer;
use wire::pb::self_drain_server::SelfDrainServer;
use wire::pb::servers_server::ServersServer;
use wire::pb::traffic_mirror_server::TrafficMirrorServer;
use wire::pb::traffic_server::TrafficServer;

/// How long calls in progress may take to finish when the server stops.
const GRACE: Duration = Duration::from_secs(1);
const SELF_DRAIN_BYTES_MAX: usize = 1024;
/// How many traffic reports a node may be sending at a time.
const REPORTS_PER_NODE_MAX: usize = 2;
const PING_INTERVAL: Duration = Duration::from_secs(2);
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Serves until `stop` is set or dropped.
pub(crate) async fn serve(
    state: Arc<ServerState>,
    http: Arc<dyn HttpApi>,
    sockets: Arc<[TcpListener]>,
    stop: tokio::sync::watch::Receiver<bool>,
) {
    let tls = Arc::clone(&state.replica().peers().tls().server);
    let incoming = connections::incoming(
        sockets,
        tls,
        connections::ServerPhase::Member,
        Arc::clone(state.rejections()),
        state.config().rpc_handshake_timeout,
    );

    // Flow control is a setting of a whole gRPC server, so each class of callers gets its own server for the same
    // services.
    let service = Service::new(Arc::clone(&state), http);
    let services = regions::region_services(services(service.clone()), &service);
    let serve = |connections, flow: FlowControl| {
        tonic::transport::Server::builder()
            .trace_fn(request_span)
            .http2_keepalive_interval(Some(PING_INTERVAL))
            .http2_keepalive_timeout(Some(PING_TIMEOUT))
            .max_concurrent_streams(flow.calls_max)
            .initial_stream_window_size(flow.call_window)
            .initial_connection_window_size(flow.connection_window)
            .add_routes(services.clone())
            .serve_with_incoming_shutdown(ReceiverStream::new(connections), util::stopped(stop.clone()))
    };
    let [(raft, from_raft), (servers, from_servers), (members, from_members), (anonymous, from_anonymous)] =
        [(); 4].map(|()| mpsc::channel(1));

    // Heartbeats and votes are served on a thread of their own. Otherwise they would queue behind the messages for
    // thousands of agents, and the leader would lose its leadership.
    let raft_thread = state.replica().network_runtime();
    let raft_served = raft_thread.spawn(serve(from_raft, FlowControl::SERVERS));
    let served = future::try_join4(
        // Without the thread there is nothing left to serve.
        async { raft_served.await.unwrap_or(Ok(())) },
        serve(from_servers, FlowControl::SERVERS),
        serve(from_members, FlowControl::AGENTS_AND_REGIONS),
        serve(from_anonymous, FlowControl::ANONYMOUS),
    );

    // Give each connection to the server for its role. A Raft connection that cannot be moved to the Raft thread is
    // served like any other connection of a server.
    let dispatched = async {
        let mut incoming = std::pin::pin!(incoming);
        while let Some(mut connection) = incoming.next().await {
            let mut has_moved = false;
            if let Ok(connection) = &mut connection {
                connection.limit_silence(SILENCE_MAX);
                if connection.is_raft() {
                    has_moved = connection.move_to(raft_thread).is_ok();
                }
            }
            let queue = match connection.as_ref().ok().and_then(Connection::role) {
                _ if has_moved => &raft,
                Some(Role::Server) => &servers,
                Some(Role::Agent | Role::Region) => &members,
                None => &anonymous,
            };
            let _ = queue.send(connection).await;
        }
    };

    tokio::select! {
        ended = served => if let Err(error) = ended { tracing::error!(%error, "the RPC listener failed") },
        () = dispatched => {}
        () = regions::serve_reverse_connections(service) => {}
        // A graceful shutdown waits for every call, and streams may never end.
        () = async { util::stopped(stop.clone()).await; tokio::time::sleep(GRACE).await } => {}
    }
}

fn services(service: Service) -> Routes {
    // Each service gets its size limit. Calls for the ingress count towards the same limit per node as the agent's
    // other calls, while traffic reports have their own.
    let agents = AgentsServer::new(service.clone()).max_encoding_message_size(RPC_MESSAGE_BYTES_MAX);
    let agents = AgentLimits {
        sessions: agents.clone().max_decoding_message_size(SESSION_MESSAGE_BYTES_MAX),
        others: agents.max_decoding_message_size(MESSAGE_BYTES_MAX),
        sending: KeyedLimit::new(SENDING_PER_NODE_MAX),
    };
    let ingress = IngressServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let ingress = AgentLimits { sessions: ingress.clone(), others: ingress, sending: agents.sending.clone() };
    let reports = TrafficServer::new(service.clone()).max_decoding_message_size(wire::traffic::REPORT_BYTES_MAX);
    let reports =
        AgentLimits { sessions: reports.clone(), others: reports, sending: KeyedLimit::new(REPORTS_PER_NODE_MAX) };
    let mirror = TrafficMirrorServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let servers = ServersServer::new(service.clone())
        .max_decoding_message_size(RPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(RPC_MESSAGE_BYTES_MAX);
    let join = JoinServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let drains = SelfDrainServer::new(service.clone()).max_decoding_message_size(SELF_DRAIN_BYTES_MAX);

    // Every service but Join requires a role, which is checked before a message is read.
    let rejections = &Arc::clone(service.state.rejections());
    Routes::new(Counted::new(join, rejections))
        .add_service(InterceptedService::new(
            Counted::new(drains, rejections),
            require_role(Role::Agent, service.clone()),
        ))
        .add_service(InterceptedService::new(
            Counted::new(agents, rejections),
            require_role(Role::Agent, service.clone()),
        ))
        .add_service(InterceptedService::new(
            Counted::new(ingress, rejections),
            require_role(Role::Agent, service.clone()),
        ))
        .add_service(InterceptedService::new(
            Counted::new(reports, rejections),
            require_role(Role::Agent, service.clone()),
        ))
        .add_service(InterceptedService::new(
            Counted::new(mirror, rejections),
            require_role(Role::Server, service.clone()),
        ))
        .add_service(InterceptedService::new(Counted::new(servers, rejections), require_role(Role::Server, service)))
}

/// The span of one call. Anonymous callers choose the path, but only calls of known methods log anything.
fn request_span(request: &tonic::codegen::http::Request<()>) -> tracing::Span {
    let peer = request.extensions().get::<Peer>().and_then(|peer| peer.address);
    tracing::info_span!("rpc", method = %request.uri().path(), peer = peer.map(tracing::field::display))
}
