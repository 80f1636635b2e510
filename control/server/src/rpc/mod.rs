//! The gRPC server: TLS, authorization and the services. Only joining works without a client
//! certificate. All other calls check the role in the certificate.

pub(crate) mod connections;
pub(crate) mod disk_migration;
pub(crate) mod limits;
pub(crate) mod self_drain;
pub(crate) mod watch;
pub(crate) mod write_coalescing;

use crate::config::is_valid_name;
use crate::http::PassedOn;
use crate::nodes::sessions::{self, Outbound};
use crate::nodes::tunnels::{self, TunnelStream};
use crate::pb;
use crate::pb::agents_server::{Agents, AgentsServer};
use crate::pb::join_server::{Join, JoinServer};
use crate::pb::regions_server::{Regions, RegionsServer};
use crate::pb::self_drain_server::{SelfDrain, SelfDrainServer};
use crate::pb::servers_server::{Servers, ServersServer};
use crate::raft::replica::{ProposeError, ServerState};
use crate::rpc::connections::{Connection, KeyedLimit, Peer};
use crate::rpc::limits::{
    AgentLimits, FlowControl, MESSAGE_BYTES_MAX, SENDING_PER_NODE_MAX, SESSION_MESSAGE_BYTES_MAX,
};
use crate::scheduling::remote_workers;
use crate::stats::rejections::{Counted, Rejection};
use crate::{
    auth::{connect, renewal, revocation, workload_identity},
    clock,
    cluster::{join, regions},
    nodes::volumes,
    raft::snapshot_transfer,
    startup::bootstrap,
};
use futures::{FutureExt, StreamExt, future};
use model::{LinkId, NodeId, RegionLink, Role, ServerId};
use pki::RPC_MESSAGE_BYTES_MAX;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes};
use tonic::{Request, Response, Status, Streaming};

/// How long calls in progress may take to finish when the server stops.
const GRACE: Duration = Duration::from_secs(1);
const SELF_DRAIN_BYTES_MAX: usize = 1024;
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves until `stop` is set or dropped.
pub(crate) async fn serve(member: Arc<ServerState>, listener: TcpListener, stop: tokio::sync::watch::Receiver<bool>) {
    let tls = Arc::clone(&member.peers.tls().server);
    let incoming =
        connections::incoming(listener, tls, connections::ServerPhase::Member, Arc::clone(&member.rejections));
    let services = services(&member);
    let serve = |connections, flow: FlowControl| {
        tonic::transport::Server::builder()
            .http2_keepalive_interval(Some(PING_INTERVAL))
            .http2_keepalive_timeout(Some(PING_TIMEOUT))
            .max_concurrent_streams(flow.calls_max)
            .initial_stream_window_size(flow.call_window)
            .initial_connection_window_size(flow.connection_window)
            .add_routes(services.clone())
            .serve_with_incoming_shutdown(ReceiverStream::new(connections), until(stop.clone()))
    };
    let [(raft, of_raft), (servers, of_servers), (members, of_members), (strangers, of_strangers)] =
        [(); 4].map(|()| mpsc::channel(1));
    let raft_thread = member.raft_thread.handle();
    let raft_served = raft_thread.spawn(serve(of_raft, FlowControl::SERVERS));
    let served = future::try_join4(
        // Without the thread there is nothing left to serve.
        async { raft_served.await.unwrap_or(Ok(())) },
        serve(of_servers, FlowControl::SERVERS),
        serve(of_members, FlowControl::AGENTS_AND_REGIONS),
        serve(of_strangers, FlowControl::ANONYMOUS),
    );
    let sorted = incoming.for_each(|mut connection| {
        let has_moved = connection
            .as_mut()
            .is_ok_and(|connection: &mut Connection| connection.is_raft() && connection.move_to(raft_thread).is_ok());
        let of = match connection.as_ref().ok().and_then(Connection::role) {
            _ if has_moved => &raft,
            Some(Role::Server) => &servers,
            Some(Role::Agent | Role::Region) => &members,
            None => &strangers,
        };
        of.send(connection).map(drop)
    });
    tokio::select! {
        ended = served => if let Err(error) = ended { tracing::error!(%error, "the RPC listener failed") },
        () = sorted => {}
        () = async { until(stop.clone()).await; tokio::time::sleep(GRACE).await } => {}
    }
}

fn services(member: &Arc<ServerState>) -> Routes {
    let service = Service(Arc::clone(member), PassedOn::new(member));
    let agents = AgentsServer::new(service.clone()).max_encoding_message_size(RPC_MESSAGE_BYTES_MAX);
    let agents = AgentLimits {
        sessions: agents.clone().max_decoding_message_size(SESSION_MESSAGE_BYTES_MAX),
        others: agents.max_decoding_message_size(MESSAGE_BYTES_MAX),
        sending: KeyedLimit::new(SENDING_PER_NODE_MAX),
    };
    let servers = ServersServer::new(service.clone())
        .max_decoding_message_size(RPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(RPC_MESSAGE_BYTES_MAX);
    let regions = RegionsServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let join = JoinServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let drains = SelfDrainServer::new(service.clone()).max_decoding_message_size(SELF_DRAIN_BYTES_MAX);
    let refusals = &member.rejections;
    Routes::new(Counted::new(join, refusals))
        .add_service(InterceptedService::new(
            Counted::new(drains, refusals),
            require_role(Role::Agent, service.clone()),
        ))
        .add_service(InterceptedService::new(
            Counted::new(agents, refusals),
            require_role(Role::Agent, service.clone()),
        ))
        .add_service(InterceptedService::new(
            Counted::new(regions, refusals),
            require_role(Role::Region, service.clone()),
        ))
        .add_service(InterceptedService::new(Counted::new(servers, refusals), require_role(Role::Server, service)))
}

pub(crate) async fn until(mut stop: tokio::sync::watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Refuses callers with another role before their message is read, so that strangers cannot fill the
/// memory.
fn require_role(role: Role, service: Service) -> impl Interceptor + Clone {
    move |request: Request<()>| {
        let may_call = match role {
            Role::Agent => service.require_node(&request).map(drop),
            Role::Server | Role::Region => service.require(&request, role).map(drop),
        };
        may_call.map(|()| request)
    }
}

#[derive(Clone)]
struct Service(Arc<ServerState>, PassedOn);

#[tonic::async_trait]
impl Join for Service {
    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinReply>, Status> {
        let from = remote(&request);
        let request = request.into_inner();
        // The caller is not authenticated, so only a valid name is logged.
        let name = Some(request.name.clone()).filter(|name| is_valid_name(name));
        let role = request.role().as_str_name();
        match join::admit(&self.0, request).await {
            Ok(reply) => Ok(Response::new(reply)),
            Err(error) => {
                tracing::warn!(?name, role, ?from, reason = %error, "join refused");
                Err(error.into())
            }
        }
    }

    async fn introduce(&self, request: Request<pb::IntroduceRequest>) -> Result<Response<pb::IntroduceReply>, Status> {
        let from = remote(&request);
        let result = bootstrap::on_introduction(&self.0, request.into_inner()).await;
        if let Err(status) = &result {
            tracing::warn!(?from, reason = status.message(), "introduction refused");
        }
        Ok(Response::new(result?))
    }

    async fn link(&self, request: Request<pb::LinkRequest>) -> Result<Response<pb::LinkReply>, Status> {
        let from = remote(&request);
        let result = regions::accept(&self.0, request.into_inner()).await;
        if let Err(error) = &result {
            tracing::warn!(?from, reason = %error, "another region was not linked");
        }
        Ok(Response::new(result?))
    }
}

#[tonic::async_trait]
impl Regions for Service {
    type ApiStream = TunnelStream;

    async fn greet(&self, request: Request<pb::RegionHello>) -> Result<Response<pb::RegionHello>, Status> {
        let link = self.require_link(&request).await?;
        Ok(Response::new(regions::on_hello(&self.0, link.id, request.into_inner()).await?))
    }

    async fn api(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        let link = self.require_link(&request).await?;
        Ok(Response::new(tunnels::on_region(&self.0, &self.1, link.id, request.into_inner())))
    }

    async fn part(&self, request: Request<pb::Done>) -> Result<Response<pb::Done>, Status> {
        let link = self.require_link(&request).await?;
        Ok(Response::new(regions::on_unlink(&self.0, &link).await?))
    }
}

#[tonic::async_trait]
impl Agents for Service {
    type SessionStream = Outbound;
    type TunnelStream = TunnelStream;
    type ApiStream = TunnelStream;
    type InheritStream = TunnelStream;

    async fn session(&self, request: Request<Streaming<pb::AgentMessage>>) -> Result<Response<Outbound>, Status> {
        let node_id = self.require_node(&request)?;
        let place = self.0.sessions.begin_handshake(node_id);
        let _place = place.ok_or_else(|| Status::resource_exhausted("this node begins too many sessions at once"))?;
        let certificate_until = valid_until(&request);
        Ok(Response::new(sessions::open(Arc::clone(&self.0), node_id, certificate_until, request.into_inner()).await))
    }

    async fn renew(&self, request: Request<pb::RenewRequest>) -> Result<Response<pb::RenewReply>, Status> {
        let node_id = self.require_node(&request)?;
        let certificate_pem = renewal::renew_agent(&self.0, node_id, &request.into_inner().csr_pem).await?;
        Ok(Response::new(pb::RenewReply { certificate_pem }))
    }

    async fn certify(&self, request: Request<pb::CertifyRequest>) -> Result<Response<pb::RenewReply>, Status> {
        let node_id = self.require_node(&request)?;
        let certificate_pem = connect::certify(&self.0, node_id, request.into_inner()).await?;
        Ok(Response::new(pb::RenewReply { certificate_pem }))
    }

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Result<Response<pb::WatchReply>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(watch::watch(&self.0, node_id, request.into_inner()).await?))
    }

    async fn claim(&self, request: Request<pb::ClaimRequest>) -> Result<Response<pb::ClaimReply>, Status> {
        let node_id = self.require_node(&request)?;
        // Checked until the end, because the plugin's controller may take long and the response contains the
        // volume's secrets.
        tokio::select! {
            biased;
            () = revocation::when_revoked(Arc::clone(&self.0), node_id) => Err(Status::permission_denied(revocation::REVOKED)),
            claimed = volumes::claim(&self.0, node_id, request.into_inner()) => Ok(Response::new(claimed?)),
        }
    }

    async fn inherit(&self, request: Request<pb::InheritRequest>) -> Result<Response<TunnelStream>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(disk_migration::stream_previous_disk(&self.0, node_id, request.into_inner()).await?))
    }

    async fn tunnel(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(tunnels::on_agent(&self.0, node_id, request.into_inner()).await?))
    }

    async fn api(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(tunnels::on_request(&self.0, &self.1, node_id, request.into_inner())))
    }

    async fn check(&self, request: Request<pb::CheckRequest>) -> Result<Response<pb::CheckReply>, Status> {
        let node_id = self.require_node(&request)?;
        let request_body = request.into_inner();
        Ok(Response::new(match &request_body.address {
            Some(address) => sessions::check_address(&self.0, node_id, address),
            None => crate::http::check_for_node(&self.0, request_body).await,
        }))
    }

    async fn identify(&self, request: Request<pb::IdentifyRequest>) -> Result<Response<pb::IdentifyReply>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(workload_identity::issue(&self.0, node_id, request.into_inner()).await?))
    }
}

#[tonic::async_trait]
impl SelfDrain for Service {
    async fn drain(&self, request: Request<pb::SelfDrainRequest>) -> Result<Response<pb::SelfDrainReply>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(crate::rpc::self_drain::drain(&self.0, node_id, request.into_inner()).await?))
    }

    async fn end_drain(&self, request: Request<pb::EndSelfDrainRequest>) -> Result<Response<pb::Done>, Status> {
        let node_id = self.require_node(&request)?;
        crate::rpc::self_drain::end(&self.0, node_id, request.into_inner().id).await?;
        Ok(Response::new(pb::Done {}))
    }
}

#[tonic::async_trait]
impl Servers for Service {
    type TunnelStream = TunnelStream;

    async fn raft(&self, request: Request<Streaming<pb::RaftMessage>>) -> Result<Response<pb::RaftAck>, Status> {
        let sender = self.require_server(&request).await?.0;
        let mut messages = request.into_inner();
        let mut stop = std::pin::pin!(until(self.0.stop.clone()));
        loop {
            tokio::select! {
                message = messages.message() => match message {
                    Ok(Some(snapshot)) if snapshot.more => {
                        snapshot_transfer::receive(&self.0.raft, &snapshot.message, &mut messages).await?;
                        self.0.raft.step(sender, snapshot.message);
                        break;
                    }
                    Ok(Some(message)) => {
                        self.0.peers.on_address(ServerId(sender), &message.from);
                        self.0.raft.step(sender, message.message);
                    }
                    Ok(None) => break,
                    Err(status) => {
                        self.0.rejections.count_status(&status);
                        self.0.raft.report_disconnected(sender);
                        return Err(status);
                    }
                },
                () = &mut stop => break,
            }
        }
        Ok(Response::new(pb::RaftAck {}))
    }

    async fn propose(&self, request: Request<pb::ProposeRequest>) -> Result<Response<pb::ProposeReply>, Status> {
        let sender = self.require_server(&request).await?;
        let envelope = request.into_inner().envelope;
        // An invalid command must not get into the replicated log, because every server would halt on it.
        let decoded = wire::command::decode(&envelope);
        let decoded = decoded.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let cluster = self.0.catalog.borrow().feature_level();
        if decoded.feature_level > cluster {
            let refusal = ProposeError::FeatureLevel { cluster, needed: decoded.feature_level };
            return Err(Status::invalid_argument(refusal.to_string()));
        }
        let fits = self.0.check_size(&decoded.command, envelope.len());
        fits.map_err(|error| Status::out_of_range(error.to_string()))?;
        let Some(taken) = self.0.taken.begin(decoded.proposed_at, &envelope) else {
            return Err(Status::aborted("this server has the command already, and does not know its outcome yet"));
        };
        // The sender answers its client once it has applied the command itself.
        self.0.raft.report_waiting(sender.0);
        let proposed = self.0.propose_local(&decoded, envelope).await;
        taken.finish();
        let (index, outcome) = proposed.map_err(status_of_propose)?;
        Ok(Response::new(pb::ProposeReply { index, outcome }))
    }

    async fn tunnel(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        self.require_server(&request).await?;
        Ok(Response::new(tunnels::on_server(Arc::clone(&self.0), request.into_inner()).await?))
    }

    async fn remove_server(&self, request: Request<pb::RemoveServerRequest>) -> Result<Response<pb::Done>, Status> {
        self.require_server(&request).await?;
        self.0.remove_server_local(ServerId(request.into_inner().id)).await?;
        Ok(Response::new(pb::Done {}))
    }

    async fn transfer_leadership(
        &self,
        request: Request<pb::TransferLeadershipRequest>,
    ) -> Result<Response<pb::Done>, Status> {
        self.require_server(&request).await?;
        self.0.transfer_leadership_local(request.into_inner().to.map(ServerId)).await?;
        Ok(Response::new(pb::Done {}))
    }

    type HelpStream = remote_workers::PlanRequests;

    async fn help(&self, request: Request<Streaming<pb::PlanMade>>) -> Result<Response<Self::HelpStream>, Status> {
        let helper = self.require_server(&request).await?;
        Ok(Response::new(remote_workers::accept(Arc::clone(&self.0), helper, request.into_inner())?))
    }

    async fn hello(&self, request: Request<pb::ServerHello>) -> Result<Response<pb::ServerHello>, Status> {
        let sender = self.require_server(&request).await?;
        self.0.peers.on_hello(sender, &request.into_inner());
        Ok(Response::new(self.0.hello()))
    }
}

impl Service {
    /// Returns the calling server's id. The catalog is checked too, because a removed server still has its
    /// certificate.
    async fn require_server<T>(&self, request: &Request<T>) -> Result<ServerId, Status> {
        let id = self.require(request, Role::Server)?;
        let id = id.parse().map(ServerId).map_err(|_| Status::permission_denied("the certificate names no server"))?;
        self.0.check_server(id).await?;
        Ok(id)
    }

    fn require_node<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        let id = self.require(request, Role::Agent)?;
        let id = id.parse().map_err(|_| Status::permission_denied("the certificate names no node"))?;
        match revocation::is_revoked(&self.0.catalog.borrow(), id) {
            true => Err(Status::permission_denied(revocation::REVOKED)),
            false => Ok(id),
        }
    }

    /// Returns the calling region's link. The certificate outlives it.
    async fn require_link<T>(&self, request: &Request<T>) -> Result<Arc<RegionLink>, Status> {
        let id: LinkId =
            self.require(request, Role::Region)?.parse().map_err(|_| Status::permission_denied(regions::ENDED))?;
        if self.0.catalog.borrow().link(id).is_none() {
            // This server may lag behind the one that made the link.
            self.0.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        self.0.snapshot().link(id).cloned().ok_or_else(|| Status::permission_denied(regions::ENDED))
    }

    fn require<T>(&self, request: &Request<T>, role: Role) -> Result<String, Status> {
        identify(request, role).map_err(|(refusal, status)| {
            self.0.rejections.count(refusal);
            status
        })
    }
}

/// Returns the id in the caller's certificate, if it has the role and is still valid.
fn identify<T>(request: &Request<T>, role: Role) -> Result<String, (Rejection, Status)> {
    let unproven = |reason: String| (Rejection::Certificate, Status::unauthenticated(reason));
    let certificate =
        request.extensions().get::<Peer>().and_then(|peer| peer.certificate.as_ref()).ok_or_else(|| {
            unproven("this call needs a client certificate; join the cluster with a token to get one".to_owned())
        })?;
    let certificate = certificate.as_ref().map_err(|reason| unproven(reason.clone()))?;
    // Connections may outlive the certificate, which the handshake checked only once.
    if certificate.valid_until < SystemTime::now() {
        return Err(unproven("the client certificate has expired; join the cluster again".to_owned()));
    }
    match certificate.role == role {
        true => Ok(certificate.id.clone()),
        false => {
            let (found, request_body) = (certificate.role.as_str(), role.as_str());
            tracing::warn!(from = ?remote(request), found, request_body, certificate.id, "call refused: wrong role");
            let reason = format!("this call is for role {request_body}, the certificate has role {found}");
            Err((Rejection::Role, Status::permission_denied(reason)))
        }
    }
}

fn remote<T>(request: &Request<T>) -> Option<SocketAddr> {
    request.extensions().get::<Peer>()?.address
}

/// When the caller's certificate expires.
fn valid_until<T>(request: &Request<T>) -> Option<SystemTime> {
    Some(request.extensions().get::<Peer>()?.certificate.as_ref()?.as_ref().ok()?.valid_until)
}

/// Metadata of a refusal that is final until space is freed. Servers of earlier releases see only the code, and try again.
pub(crate) const DISK_FULL: &str = "meshctl-disk-full";

/// Maps errors to status codes, by which the server that forwarded the command tells them apart in
/// [`Member::propose`].
pub(crate) fn status_of_propose(error: consensus::ProposeError) -> Status {
    use consensus::ProposeError as Cause;
    let text = error.to_string();
    match error {
        Cause::NotLeader { .. } | Cause::Stalled => Status::failed_precondition(text),
        Cause::DiskFull => {
            let mut status = Status::failed_precondition(text);
            status.metadata_mut().insert(DISK_FULL, tonic::metadata::MetadataValue::from_static("true"));
            status
        }
        Cause::Overloaded => Status::resource_exhausted(text),
        Cause::TooLarge { .. } => Status::out_of_range(text),
        Cause::Dropped => Status::aborted(text),
        Cause::Stopped => Status::unavailable(text),
    }
}

impl From<join::JoinError> for Status {
    fn from(error: join::JoinError) -> Self {
        let text = error.to_string();
        match error {
            join::JoinError::Request(_) | join::JoinError::Name | join::JoinError::Sign(_) => {
                Status::invalid_argument(text)
            }
            join::JoinError::FeatureLevel { .. } => Status::failed_precondition(text),
            // On this code, the joining server tries the next address.
            join::JoinError::Busy => Status::unavailable(text),
            join::JoinError::Token(_)
            | join::JoinError::OtherCluster
            | join::JoinError::TokenRole { .. }
            | join::JoinError::RegionToken
            | join::JoinError::RejoinDenied
            | join::JoinError::Revoked => Status::permission_denied(text),
            join::JoinError::NodeIdTaken(_) => Status::already_exists(text),
            join::JoinError::Propose(ProposeError::Refused(_)) => Status::permission_denied(text),
            join::JoinError::Propose(_) | join::JoinError::Read(_) => Status::unavailable(text),
            join::JoinError::Authority(_) => Status::internal(text),
        }
    }
}

/// Generates a node id for an agent that did not choose one.
pub(crate) fn fresh_node_id() -> NodeId {
    NodeId::from_random(clock::random_bits())
}
