//! The gRPC services. Each method authenticates its caller and passes the request to the subsystem that owns it.

use super::authn::{peer_address, source_address, valid_until};
use super::connections::Peer;
use super::http::{ForwardedHttp, HttpApi, NodePlace};
use super::watch::{self, WatchContext};
use super::{disk_migration, self_drain};
use crate::cluster::regions::calling_link;
use crate::cluster::{enrollment, introduction};
use crate::config::is_valid_name;
use crate::server_state::ServerState;
use model::ServerId;
use server_core::auth::{connect, renewal, revocation};
use server_core::housekeeping;
use server_core::raft::snapshot_transfer;
use server_nodes::sessions::{self, Outbound, SessionContext};
use server_nodes::tunnels::TunnelStream;
use server_scheduling::remote_workers;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};
use wire::pb;
use wire::pb::agents_server::Agents;
use wire::pb::join_server::Join;
use wire::pb::regions_server::Regions;
use wire::pb::self_drain_server::SelfDrain;
use wire::pb::servers_server::Servers;

/// Implements all gRPC services.
#[derive(Clone)]
pub(super) struct Service {
    pub state: Arc<ServerState>,
    http: Arc<dyn HttpApi>,
    forwarded: Arc<ForwardedHttp>,
    sessions: Arc<SessionContext>,
    watches: Arc<WatchContext>,
}

impl Service {
    pub fn new(state: Arc<ServerState>, http: Arc<dyn HttpApi>) -> Self {
        let watches = WatchContext {
            replica: Arc::clone(state.replica()),
            callers: Arc::clone(state.callers()),
            seal: state.seal().clone(),
            http: Arc::clone(&http),
        };
        let forwarded = ForwardedHttp::new(Arc::clone(&http));
        let sessions = state.session_context();
        Self { state, http, forwarded: Arc::new(forwarded), sessions: Arc::new(sessions), watches: Arc::new(watches) }
    }
}

#[tonic::async_trait]
impl Join for Service {
    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinReply>, Status> {
        let from = peer_address(&request);
        let address = Peer::endpoints(&request).map(|ends| ends.client.ip().to_canonical());
        let request = request.into_inner();
        // The caller is not authenticated, so only a valid name is logged.
        let name = Some(request.name.clone()).filter(|name| is_valid_name(name));
        let role = request.role().as_str_name();

        // The gate limits the number of concurrent joins, so they may wait for room in Raft's queue.
        match housekeeping::scope(self.state.join_gate().admit(request, address)).await {
            Ok(reply) => Ok(Response::new(reply)),
            Err(error) => {
                tracing::warn!(name, role,  from, reason = %error, "rejected a join request");
                Err(error.into())
            }
        }
    }

    async fn introduce(&self, request: Request<pb::IntroduceRequest>) -> Result<Response<pb::IntroduceReply>, Status> {
        let from = peer_address(&request);
        let caller = Peer::endpoints(&request);
        let result = introduction::on_introduction(self.state.join_gate(), caller, request.into_inner()).await;
        if let Err(status) = &result {
            tracing::warn!(from, reason = status.message(), "rejected an introduction");
        }
        Ok(Response::new(result?))
    }

    async fn enroll(&self, request: Request<pb::EnrollRequest>) -> Result<Response<pb::EnrollReply>, Status> {
        let from = peer_address(&request);
        let caller = Peer::endpoints(&request);
        let result = enrollment::on_enroll(self.state.join_gate(), caller, request.into_inner()).await;
        if let Err(status) = &result {
            tracing::warn!(from, reason = status.message(), "rejected an agent's request to enroll");
        }
        Ok(Response::new(result?))
    }

    async fn link(&self, request: Request<pb::LinkRequest>) -> Result<Response<pb::LinkReply>, Status> {
        let from = peer_address(&request);
        let result = self.state.regions().accept(request.into_inner()).await;
        if let Err(error) = &result {
            tracing::warn!( from, reason = %error, "rejected a request to link a region");
        }
        Ok(Response::new(result?))
    }
}

#[tonic::async_trait]
impl Regions for Service {
    type ApiStream = TunnelStream;

    async fn greet(&self, request: Request<pb::RegionHello>) -> Result<Response<pb::RegionHello>, Status> {
        let link = calling_link(&request)?;
        Ok(Response::new(self.state.regions().on_hello(link.id, request.into_inner()).await?))
    }

    async fn api(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        let link = calling_link(&request)?;
        Ok(Response::new(self.forwarded.serve_region(link.id, request.into_inner())))
    }

    async fn part(&self, request: Request<pb::Done>) -> Result<Response<pb::Done>, Status> {
        let link = calling_link(&request)?;
        Ok(Response::new(self.state.regions().on_unlink(&link).await?))
    }
}

#[tonic::async_trait]
impl Agents for Service {
    type SessionStream = Outbound;
    type TunnelStream = TunnelStream;
    type ApiStream = TunnelStream;
    type InheritStream = TunnelStream;
    type ReadImageStream = TunnelStream;

    async fn session(&self, request: Request<Streaming<pb::AgentMessage>>) -> Result<Response<Outbound>, Status> {
        let node_id = self.require_node(&request)?;
        let permit = self.sessions.sessions.begin_handshake(node_id);
        let _permit = permit
            .ok_or_else(|| Status::resource_exhausted("too many concurrent session handshakes from this node"))?;
        let certificate_until = valid_until(&request);
        let source = source_address(&request).and_then(|source| source.ip().to_canonical().to_string().parse().ok());
        let stream = sessions::open(Arc::clone(&self.sessions), node_id, certificate_until, request.into_inner()).await;
        let mut response = Response::new(stream);
        if let Some(source) = source {
            response.metadata_mut().insert(wire::SOURCE_ADDRESS_HEADER, source);
        }
        Ok(response)
    }

    async fn renew(&self, request: Request<pb::RenewRequest>) -> Result<Response<pb::RenewReply>, Status> {
        let node_id = self.require_node(&request)?;
        let certificate_pem = renewal::renew_agent(self.state.pki(), node_id, &request.into_inner().csr_pem).await?;
        Ok(Response::new(pb::RenewReply { certificate_pem }))
    }

    async fn certify(&self, request: Request<pb::CertifyRequest>) -> Result<Response<pb::RenewReply>, Status> {
        let node_id = self.require_node(&request)?;
        let gateways = &self.state.config().federation.gateways;
        let certificate_pem = connect::certify(self.state.pki(), gateways, node_id, request.into_inner()).await?;
        Ok(Response::new(pb::RenewReply { certificate_pem }))
    }

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Result<Response<pb::WatchReply>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(watch::watch(&self.watches, node_id, request.into_inner()).await?))
    }

    async fn claim(&self, request: Request<pb::ClaimRequest>) -> Result<Response<pb::ClaimReply>, Status> {
        let node_id = self.require_node(&request)?;
        // Checked until the end, because the plugin's controller may take long and the response contains the
        // volume's secrets.
        tokio::select! {
            biased;
            () = revocation::when_revoked(Arc::clone(self.state.replica()), node_id) => Err(Status::permission_denied(revocation::REVOKED)),
            claimed = self.state.volumes().claim( node_id, request.into_inner()) => Ok(Response::new(claimed?)),
        }
    }

    async fn find_image(&self, request: Request<pb::ImageRequest>) -> Result<Response<pb::ImageReply>, Status> {
        super::images::find(&self.state, self.require_node(&request)?, request.get_ref()).map(Response::new)
    }

    async fn find_store(&self, request: Request<pb::StoreRequest>) -> Result<Response<pb::StoreReply>, Status> {
        self.require_node(&request)?;
        // A server that lags would call a used store new.
        self.state.replica().read_barrier().await?;
        let pb::StoreRequest { name, destination } = request.get_ref();
        let is_known = self.state.replica().snapshot().nodes().iter().any(|node| node.knows_store(name, destination));
        Ok(Response::new(pb::StoreReply { is_known }))
    }

    async fn read_image(&self, request: Request<pb::ImageRequest>) -> Result<Response<TunnelStream>, Status> {
        super::images::read(&self.state, self.require_node(&request)?, request.get_ref()).await.map(Response::new)
    }

    async fn inherit(&self, request: Request<pb::InheritRequest>) -> Result<Response<TunnelStream>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(
            disk_migration::stream_previous_disk(
                self.state.replica(),
                self.state.tunnels(),
                node_id,
                request.into_inner(),
            )
            .await?,
        ))
    }

    async fn tunnel(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(self.state.tunnels().on_agent(node_id, request.into_inner()).await?))
    }

    async fn api(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        let node_id = self.require_node(&request)?;
        let place = NodePlace::of(&self.state.snapshot(), Peer::endpoints(&request));
        Ok(Response::new(self.forwarded.serve_node(node_id, place, request.into_inner())))
    }

    async fn check(&self, request: Request<pb::CheckRequest>) -> Result<Response<pb::CheckReply>, Status> {
        let node_id = self.require_node(&request)?;
        let request_body = request.into_inner();
        Ok(Response::new(match &request_body.address {
            Some(address) => sessions::check_address(&self.state.snapshot(), node_id, address),
            None => self.http.authorize(request_body).await,
        }))
    }

    async fn identify(&self, request: Request<pb::IdentifyRequest>) -> Result<Response<pb::IdentifyReply>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(self.state.workload_keys().issue(node_id, request.into_inner()).await?))
    }
}

#[tonic::async_trait]
impl SelfDrain for Service {
    async fn drain(&self, request: Request<pb::SelfDrainRequest>) -> Result<Response<pb::SelfDrainReply>, Status> {
        let node_id = self.require_node(&request)?;
        Ok(Response::new(self_drain::drain(self.state.replica(), node_id, request.into_inner()).await?))
    }

    async fn only_copies(
        &self,
        request: Request<pb::OnlyCopiesRequest>,
    ) -> Result<Response<pb::OnlyCopiesReply>, Status> {
        Ok(Response::new(self_drain::only_copies(self.state.replica(), self.require_node(&request)?).await?))
    }

    async fn end_drain(&self, request: Request<pb::EndSelfDrainRequest>) -> Result<Response<pb::Done>, Status> {
        let node_id = self.require_node(&request)?;
        self_drain::end(self.state.replica(), node_id, request.into_inner().id).await?;
        Ok(Response::new(pb::Done {}))
    }
}

#[tonic::async_trait]
impl Servers for Service {
    type ApiStream = TunnelStream;
    type TunnelStream = TunnelStream;

    async fn raft(&self, request: Request<Streaming<pb::RaftMessage>>) -> Result<Response<pb::RaftAck>, Status> {
        let sender = self.require_server(&request).await?.0;
        let mut messages = request.into_inner();
        let mut stop = std::pin::pin!(self.state.stopped());
        loop {
            tokio::select! {
                message = messages.message() => match message {
                    // The rest of this stream is a snapshot's chunks. Raft gets the message once they are on disk.
                    Ok(Some(snapshot)) if snapshot.more => {
                        snapshot_transfer::receive(self.state.raft(), &snapshot.message, &mut messages).await?;
                        self.state.raft().step(sender, snapshot.message);
                        break;
                    }
                    Ok(Some(message)) => {
                        self.state.replica().peers().on_address(ServerId(sender), &message.from);
                        self.state.raft().step(sender, message.message);
                    }
                    Ok(None) => break,
                    Err(status) => {
                        self.state.rejections().count_status(&status);
                        // If the sender is the leader, this makes the next election start earlier.
                        self.state.raft().report_disconnected(sender);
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
        Ok(Response::new(self.state.replica().propose_forwarded(sender, request.into_inner().envelope).await?))
    }

    async fn tunnel(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        self.require_server(&request).await?;
        Ok(Response::new(self.state.tunnels().on_server(request.into_inner()).await?))
    }

    async fn api(&self, request: Request<Streaming<pb::TunnelPart>>) -> Result<Response<TunnelStream>, Status> {
        let server = self.require_server(&request).await?;
        Ok(Response::new(self.forwarded.serve_server(server, request.into_inner())))
    }

    async fn remove_server(&self, request: Request<pb::RemoveServerRequest>) -> Result<Response<pb::Done>, Status> {
        self.require_server(&request).await?;
        let id = ServerId(request.into_inner().id);
        housekeeping::scope(self.state.membership().remove_server_local(id)).await?;
        Ok(Response::new(pb::Done {}))
    }

    async fn transfer_leadership(
        &self,
        request: Request<pb::TransferLeadershipRequest>,
    ) -> Result<Response<pb::Done>, Status> {
        self.require_server(&request).await?;
        self.state.membership().transfer_leadership_local(request.into_inner().to.map(ServerId)).await?;
        Ok(Response::new(pb::Done {}))
    }

    type HelpStream = remote_workers::PlanRequests;

    async fn help(&self, request: Request<Streaming<pb::PlanMade>>) -> Result<Response<Self::HelpStream>, Status> {
        let helper = self.require_server(&request).await?;
        Ok(Response::new(remote_workers::accept(Arc::clone(self.state.scheduler()), helper, request)?))
    }

    async fn hello(&self, request: Request<pb::ServerHello>) -> Result<Response<pb::ServerHello>, Status> {
        let sender = self.require_server(&request).await?;
        self.state.replica().peers().on_hello(sender, &request.into_inner());
        Ok(Response::new(self.state.membership().hello()))
    }
}
