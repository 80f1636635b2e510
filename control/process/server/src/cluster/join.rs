//! The Join RPC: admits agents and servers that present a join token, and signs their first certificate.

use super::membership::Membership;
use super::trust::JoinTrust;
use crate::config::is_valid_name;
use catalog::Catalog;
use cluster_state::{Command, JoinToken, Refusal, ServerRecord, features};
use model::{NodeId, NodeStatus, Role, ServerId, Timestamp};
use pki::{ExpiredIdentity, SignError, Subject, Token, TokenError};
use server_core::auth::ca::{self, CERTIFICATE_UNTIL, CaError, unix_seconds};
use server_core::auth::{Pki, revocation};
use server_core::clock;
use server_core::raft::{ProposeError, ReadUnavailable, Replica};
use server_core::util::ErrorChain;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;
use wire::pb;

/// Maximum number of joins in progress at a server. Each may cost a signature and a write.
const JOINS_MAX: usize = 16;

/// Admits new servers, agents and regions.
pub(crate) struct JoinGate {
    pub(super) replica: Arc<Replica>,
    pub(super) pki: Arc<Pki>,
    pub(super) membership: Arc<Membership>,
    /// Who gets a join token on request; see [`super::introduction`] and [`super::enrollment`].
    pub(super) trust: JoinTrust,
    /// Where the operator has said that servers are: in the configuration, and with `join-peer`.
    pub(super) retry_join: Vec<String>,
    pub(super) invited: parking_lot::Mutex<std::collections::BTreeSet<IpAddr>>,
    /// Whether every machine can read a join token, as on AWS, and so can the tasks in its network.
    publishes_token: bool,
    permits: Semaphore,
}

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("{0}")]
    Request(String),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(
        "the token belongs to another cluster, or predates this cluster's CA; create a new one with `meshctl \
         token create`"
    )]
    OtherCluster,
    #[error("the token is for role {token}, but the request is for role {requested}")]
    TokenRole { token: &'static str, requested: &'static str },
    #[error("the token is for linking regions; use it with `meshctl region join`")]
    RegionToken,
    #[error("name: invalid; expected 1 to 63 letters, digits, `-`, `_` or `.`")]
    Name,
    #[error(
        "the server supports feature level {found}, but the cluster is at {cluster}; upgrade the server, then \
         join again"
    )]
    FeatureLevel { cluster: u32, found: u32 },
    #[error(transparent)]
    TooOld(#[from] features::PeerTooOld),
    #[error("too many concurrent joins; try again in a moment")]
    Busy,
    #[error("node {0} is a live member; stop its agent first, or join with an empty data directory")]
    NodeIdTaken(NodeId),
    #[error("this machine has joined as node {0} already; if that is gone, try again once it is down")]
    MachineTaken(String),
    #[error(
        "this node runs tasks of another cluster, and joining would stop them all; if that cluster is lost, restore its \
         snapshot here first with `meshctl server restore`; to give up the tasks, run `meshctl agent purge` on the node"
    )]
    WouldStopTasks,
    #[error("{}", revocation::REVOKED)]
    Revoked,
    #[error(
        "cannot rejoin without a token: the node's certificate expired more than {} days ago, is not from this \
         cluster, or has been superseded; create a token with `meshctl token create -role agent` and start the \
         agent with it",
        pki::REJOIN_WINDOW.as_secs() / 86_400
    )]
    RejoinDenied,
    #[error(transparent)]
    Sign(#[from] SignError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error("failed to load the cluster's CA: {}", ErrorChain(.0))]
    Authority(CaError),
}

impl JoinGate {
    pub(crate) fn new(
        replica: Arc<Replica>,
        pki: Arc<Pki>,
        membership: Arc<Membership>,
        config: &crate::config::ServerConfig,
    ) -> Self {
        Self {
            replica,
            pki,
            membership,
            trust: JoinTrust::new(config),
            retry_join: config.retry_join.clone(),
            invited: parking_lot::Mutex::default(),
            publishes_token: config.aws.join_token.is_some(),
            permits: Semaphore::new(JOINS_MAX),
        }
    }

    /// Limits the number of concurrent joins.
    pub(super) fn try_acquire(&self) -> Result<SemaphorePermit<'_>, JoinError> {
        self.permits.try_acquire().map_err(|_| JoinError::Busy)
    }

    /// Admits the caller: uses up one use of the token and signs the certificate request. Everything that can be
    /// rejected without using the token is checked first. Requests with invalid tokens cost no signature, and no
    /// message to other servers if this one knows the token.
    pub(crate) async fn admit(
        &self,
        request: pb::JoinRequest,
        from: Option<IpAddr>,
    ) -> Result<pb::JoinReply, JoinError> {
        if !is_valid_name(&request.name) {
            return Err(JoinError::Name);
        }
        let _permit = self.try_acquire()?;
        let role = Role::try_from(request.role()).map_err(|error| JoinError::Request(error.to_string()))?;
        if role == Role::Region {
            return Err(JoinError::RegionToken);
        }
        if role == Role::Agent && request.token.is_empty() {
            return self.rejoin(request).await;
        }

        // Check the request and the token against this server's own catalog.
        let token = Token::parse(&request.token)?;
        let authority = self.pki.authority().await.map_err(JoinError::Authority)?;
        check_token(&token, &self.replica.snapshot(), role)?;
        let rpc_address = server_address(&request, role)?;
        let node_id = agent_id(&request, role)?;
        check_level(&self.replica.snapshot(), role, request.feature_level)?;
        let user = user_of(&request, role);
        self.check_usable(&token, user).await?;

        // Sign once and discard the result, so that an invalid certificate request does not use up the token.
        let trial = Subject::Agent(node_id.unwrap_or_else(fresh_node_id));
        authority.sign(&request.csr_pem, trial, self.pki.certificate_validity())?;

        // Whether the node's id or the server's name is free must be decided on the newest state.
        self.replica.read_barrier().await?;
        if node_id.is_some_and(|id| revocation::is_revoked(&self.replica.snapshot(), id)) {
            return Err(JoinError::Revoked);
        }
        let is_known = proves_former_identity(&self.replica.snapshot(), &request, node_id);
        check_absent(&self.replica.snapshot(), node_id, is_known)?;
        if self.publishes_token && role == Role::Agent && !is_known {
            check_machine_is_new(&self.replica.snapshot(), from)?;
        }
        if request.has_tasks && !is_known && !node_id.is_some_and(|id| may_keep_tasks(&self.replica.snapshot(), id)) {
            tracing::warn!(
                name = request.name,
                "refused a node that runs tasks of another cluster; restore that cluster's snapshot first"
            );
            return Err(JoinError::WouldStopTasks);
        }
        if role == Role::Server {
            self.replace_dead_server(&request.name).await;
        }

        // The name may be in use by this very node, or by a node of a lost cluster that is removed when this
        // agent opens its session. In both cases the node id is used instead.
        let is_its_own =
            is_known || self.replica.snapshot().nodes().awaiting_rejoin().any(|node| node.name == request.name);
        let name = match node_id {
            Some(id) if is_its_own => id.to_string(),
            _ => request.name.clone(),
        };
        let use_token = Command::UseToken { digest: token.digest(), role, name, user };
        let applied = self.replica.propose(use_token).await?;

        match role {
            // The log index of this command is unique for ever, and therefore also the server id.
            Role::Server => self.admit_server(request, ServerId(applied.index.0), rpc_address).await,
            Role::Agent => self.admit_agent(request, node_id.unwrap_or_else(fresh_node_id)).await,
            Role::Region => Err(JoinError::RegionToken),
        }
    }

    /// Admits an agent that has no token, but the key of a certificate that expired while the node or the servers were
    /// offline. A copy of its request is of no use to others: the new certificate is for the same key.
    async fn rejoin(&self, request: pb::JoinRequest) -> Result<pb::JoinReply, JoinError> {
        let id = agent_id(&request, Role::Agent)?;
        // Checked here first, so that requests without a proof cost the other servers nothing.
        let proven =
            |catalog: &Catalog| id.filter(|_| may_rejoin(catalog, &request, id)).ok_or(JoinError::RejoinDenied);
        proven(&self.replica.snapshot())?;

        // The newest state may show that the certificate has been superseded, or that the node is revoked or live.
        self.replica.read_barrier().await?;
        let catalog = self.replica.snapshot();
        let id = proven(&catalog)?;
        if revocation::is_revoked(&catalog, id) {
            return Err(JoinError::Revoked);
        }
        check_absent(&catalog, Some(id), true)?;
        self.admit_agent(request, id).await
    }

    /// Removes the server called `name` if it does not respond and the others can do without it. So a
    /// machine that was reinstalled can join again under its old name.
    async fn replace_dead_server(&self, name: &str) {
        let existing =
            self.replica.snapshot().cluster().servers().find(|server| server.name == name).map(|server| server.id);
        let Some(id) = existing.filter(|id| *id != self.replica.id()) else { return };
        if self.membership.hello_of(id).await.is_some() {
            return;
        }
        match self.membership.remove_server(id).await {
            Ok(()) => {
                tracing::warn!(server = id.0, name, "replaced an unreachable server by a new one with the same name")
            }
            Err(error) => {
                tracing::warn!(server = id.0, name, %error, "failed to remove the unreachable server with the same name")
            }
        }
    }

    async fn admit_server(
        &self,
        request: pb::JoinRequest,
        id: ServerId,
        rpc_address: Option<SocketAddr>,
    ) -> Result<pb::JoinReply, JoinError> {
        let rpc_address = rpc_address.ok_or_else(|| JoinError::Request("rpc_address: missing".to_owned()))?;
        let mut reply = self.sign(&request, Subject::Server(id)).await?;
        let record = ServerRecord { id, name: request.name.clone(), rpc_address };
        // The leader then adds the server as a learner, and as a voter once it has caught up.
        self.replica.propose(Command::UpsertServer(record)).await?;
        tracing::info!(server = id.0, name = request.name, %rpc_address, "server joined");
        reply.server_id = Some(id.0);
        reply.seal_key = Some(self.pki.seal().as_bytes().to_vec());
        Ok(reply)
    }

    async fn admit_agent(&self, request: pb::JoinRequest, id: NodeId) -> Result<pb::JoinReply, JoinError> {
        let reply = self.sign(&request, Subject::Agent(id)).await?;
        tracing::info!(node = %id, name = request.name, "agent joined");
        Ok(reply)
    }

    async fn sign(&self, request: &pb::JoinRequest, subject: Subject) -> Result<pb::JoinReply, JoinError> {
        let authority = self.pki.authority().await.map_err(JoinError::Authority)?;
        let catalog = self.replica.snapshot();
        // Agents pass these on to the service mesh. A server must not accept the machines of a lost cluster.
        let inherited = catalog.cluster().inherited_authorities().iter().filter(|_| subject.role() == Role::Agent);
        let trusted = catalog.cluster().authorities().chain(inherited);
        Ok(pb::JoinReply {
            certificate_pem: authority.sign(&request.csr_pem, subject, self.pki.certificate_validity())?,
            ca_pem: trusted.map(|known| pki::certificate_pem(&known.certificate_der)).collect(),
            server_id: None,
            servers: self.replica.snapshot().cluster().servers().map(Into::into).collect(),
            seal_key: None,
        })
    }

    /// Checks the token against the local catalog, so that forged tokens cause no writes. If this server does not know
    /// the token, it first catches up with the leader.
    pub(crate) async fn check_usable(&self, token: &Token, user: Option<[u8; 32]>) -> Result<(), JoinError> {
        let digest = token.digest();
        if self.replica.catalog().borrow().cluster().join_token(&digest).is_none() {
            self.replica.read_barrier().await?;
        }
        let catalog = self.replica.snapshot();
        let refuse = |refusal| Err(JoinError::Propose(ProposeError::Refused(refusal)));
        match catalog.cluster().join_token(&digest) {
            None => refuse(Refusal::TokenUnknown),
            // The last user of a token may repeat its request, because the response may have been lost.
            Some(known) if known.uses_left == 0 && !known.was_last_used_by(user) => refuse(Refusal::TokenSpent),
            Some(known) if has_expired(known, clock::now()) => refuse(Refusal::TokenExpired),
            Some(_) => Ok(()),
        }
    }
}

pub(crate) fn check_token(token: &Token, catalog: &Catalog, role: Role) -> Result<(), JoinError> {
    if !catalog.cluster().authorities().any(|known| ca::digest(known) == token.ca_digest) {
        return Err(JoinError::OtherCluster);
    }
    if token.role != role {
        return Err(JoinError::TokenRole { token: token.role.as_str(), requested: role.as_str() });
    }
    Ok(())
}

/// Rejects servers with a lower feature level than the cluster's, because they would halt on commands that they do not
/// know.
fn check_level(catalog: &Catalog, role: Role, found: u32) -> Result<(), JoinError> {
    features::check_peer("the joining machine", found)?;
    let cluster = catalog.feature_level();
    if role == Role::Server && found < cluster { Err(JoinError::FeatureLevel { cluster, found }) } else { Ok(()) }
}

/// Identifies the request, which is repeated if its response was lost. An agent without a node id would become another
/// node then.
fn user_of(request: &pb::JoinRequest, role: Role) -> Option<[u8; 32]> {
    let can_repeat = role == Role::Server || request.node_id.is_some();
    let node_id = request.node_id.as_deref().unwrap_or_default();
    let text = format!("{}\0{node_id}\0{}", request.name, request.csr_pem);
    can_repeat.then(|| pki::sha256(text.as_bytes()))
}

/// Whether the agent proves with its former certificate and key that it is this node. So it can return
/// after its certificate expired, although the node's kernel may still answer probes.
fn proves_former_identity(catalog: &Catalog, request: &pb::JoinRequest, node_id: Option<NodeId>) -> bool {
    former(catalog, request, node_id).is_some()
}

/// Whether the same proof is recent enough to do without a token. Agents change their keys with every renewal, so a
/// certificate that is older than the node's last session may come from somebody's backup.
fn may_rejoin(catalog: &Catalog, request: &pb::JoinRequest, node_id: Option<NodeId>) -> bool {
    let Some(former) = former(catalog, request, node_id) else { return false };
    let node = node_id.and_then(|id| catalog.nodes().get(id));
    let newest = node.and_then(|node| node.attributes.get(CERTIFICATE_UNTIL)?.parse::<u64>().ok());
    former.can_rejoin_at(SystemTime::now()) && newest.is_none_or(|newest| unix_seconds(former.expires_at) >= newest)
}

/// A certificate of an authority that was replaced meanwhile, perhaps because its key was stolen, proves nothing.
fn former(catalog: &Catalog, request: &pb::JoinRequest, node_id: Option<NodeId>) -> Option<ExpiredIdentity> {
    let roots: Vec<_> = catalog.cluster().authorities().map(|known| known.certificate_der.clone().into()).collect();
    let found = pki::expired_identity(request.former_certificate_pem.as_deref()?, &request.csr_pem, &roots)?;
    (found.role == Role::Agent && found.id == node_id?.to_string()).then_some(found)
}

/// Rejects the id of a node that still exists, so that a token does not give access to another node's identity. Nodes
/// of a lost cluster that have not joined yet are exempt: they can only present a certificate of that cluster.
fn check_absent(catalog: &Catalog, node_id: Option<NodeId>, is_known: bool) -> Result<(), JoinError> {
    let Some(id) = node_id else { return Ok(()) };
    let Some(node) = catalog.nodes().get(id) else { return Ok(()) };
    let has_joined = catalog.cluster().is_recovering_own_log() || !catalog.nodes().is_awaiting_rejoin(id);
    let is_live = match node.status {
        NodeStatus::Down => false,
        NodeStatus::Suspect | NodeStatus::Disconnected => !is_known,
        NodeStatus::Ready | NodeStatus::Initializing => true,
    };
    if has_joined && is_live { Err(JoinError::NodeIdTaken(id)) } else { Ok(()) }
}

/// A machine joins once, so that its tasks cannot use the token to become a node of their own.
fn check_machine_is_new(catalog: &Catalog, from: Option<IpAddr>) -> Result<(), JoinError> {
    let is_there = |node: &&Arc<model::Node>| {
        Some(node.address) == from && node.status != NodeStatus::Down && !catalog.nodes().is_awaiting_rejoin(node.id)
    };
    catalog.nodes().iter().find(is_there).map_or(Ok(()), |node| Err(JoinError::MachineTaken(node.name.clone())))
}

/// Whether this cluster knows the node, or would take over its allocations.
fn may_keep_tasks(catalog: &Catalog, id: NodeId) -> bool {
    catalog.nodes().get(id).is_some() || catalog.wants_records_of(id)
}

fn has_expired(token: &JoinToken, now: Timestamp) -> bool {
    token.expires_at != Timestamp::NEVER && token.expires_at <= now
}

fn server_address(request: &pb::JoinRequest, role: Role) -> Result<Option<SocketAddr>, JoinError> {
    let invalid = |text: &str| {
        JoinError::Request(format!("rpc_address: invalid address `{text}`: expected a routable IP address and a port"))
    };
    match (role, request.rpc_address.as_deref()) {
        (Role::Agent | Role::Region, _) => Ok(None),
        (Role::Server, None) => Err(JoinError::Request("rpc_address: missing".to_owned())),
        (Role::Server, Some(text)) => match text.parse::<SocketAddr>() {
            Ok(address) if !address.ip().is_unspecified() && address.port() != 0 => Ok(Some(address)),
            _ => Err(invalid(text)),
        },
    }
}

fn agent_id(request: &pb::JoinRequest, role: Role) -> Result<Option<NodeId>, JoinError> {
    if role != Role::Agent {
        return Ok(None);
    }
    let Some(text) = &request.node_id else { return Ok(None) };
    let id = text.parse().map_err(|_| JoinError::Request(format!("node_id: `{text}` is not a valid UUID")))?;
    Ok(Some(id))
}

/// Generates a node id for an agent that did not choose one.
fn fresh_node_id() -> NodeId {
    NodeId::from_random(clock::random_bits())
}

impl From<JoinError> for Status {
    fn from(error: JoinError) -> Self {
        let text = error.to_string();
        match error {
            JoinError::Request(_) | JoinError::Name | JoinError::Sign(_) => Status::invalid_argument(text),
            JoinError::FeatureLevel { .. } | JoinError::TooOld(_) => Status::failed_precondition(text),
            // On this code, the joining server tries the next address.
            JoinError::Busy | JoinError::MachineTaken(_) => Status::unavailable(text),
            JoinError::Token(_)
            | JoinError::OtherCluster
            | JoinError::TokenRole { .. }
            | JoinError::RegionToken
            | JoinError::RejoinDenied
            | JoinError::WouldStopTasks
            | JoinError::Revoked => Status::permission_denied(text),
            JoinError::NodeIdTaken(_) => Status::already_exists(text),
            JoinError::Propose(ProposeError::Refused(_)) => Status::permission_denied(text),
            JoinError::Propose(_) | JoinError::Read(_) => Status::unavailable(text),
            JoinError::Authority(_) => Status::internal(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{BootstrapRecord, CatalogImage, CertificateAuthority};
    use pki::KeyAndRequest;

    #[test]
    fn a_key_older_than_the_last_session_cannot_rejoin() {
        let ca = pki::CertificateAuthority::create().unwrap();
        let key = KeyAndRequest::generate().unwrap();
        let node = server_core::state::fixtures::node(1);
        let id = NodeId::from_random(1);
        let certificate = ca.sign(&key.request_pem, Subject::Agent(id), pki::VALIDITY_DEFAULT).unwrap();
        let own = pki::Credentials::from_pem(&ca.certificate_pem(), &certificate, &key.key_pem).unwrap();
        let until = unix_seconds(pki::valid_until(&own.leaf).unwrap());
        let request = pb::JoinRequest {
            csr_pem: key.request_pem,
            former_certificate_pem: Some(certificate),
            ..pb::JoinRequest::default()
        };
        let authority = CertificateAuthority { certificate_der: ca.certificate_der().to_vec(), sealed_key: Vec::new() };
        let alloc_range = "10.64.0.0/12".parse().unwrap();
        let vip_range = "10.43.0.0/16".parse().unwrap();
        let bootstrap = BootstrapRecord { authority, alloc_range, vip_range };
        let returns = |newest: Option<u64>| {
            let mut node = node.clone();
            node.attributes.extend(newest.map(|newest| (CERTIFICATE_UNTIL.to_owned(), newest.to_string())));
            let bootstrap = Some(bootstrap.clone());
            let nodes = vec![Arc::new(node)];
            let catalog = Catalog::from_image(CatalogImage { bootstrap, nodes, ..CatalogImage::default() });
            may_rejoin(&catalog, &request, Some(id))
        };
        assert!(returns(None) && returns(Some(until)));
        assert!(!returns(Some(until + 1)));
    }

    #[test]
    fn a_machine_can_join_again_only_when_its_node_is_down() {
        let with_node = |status| {
            let node = model::Node { status, ..server_core::state::fixtures::node(1) };
            Catalog::from_image(CatalogImage { nodes: vec![Arc::new(node)], ..CatalogImage::default() })
        };
        let [own, other] = [1, 2].map(|number| Some(IpAddr::from([10, 0, 0, number])));
        assert!(matches!(check_machine_is_new(&with_node(NodeStatus::Ready), own), Err(JoinError::MachineTaken(_))));
        assert!(check_machine_is_new(&with_node(NodeStatus::Ready), other).is_ok());
        assert!(check_machine_is_new(&with_node(NodeStatus::Down), own).is_ok());
    }

    #[test]
    fn a_used_token_is_valid_again_only_for_the_same_node() {
        let user = |node_id: Option<&str>| {
            let request = pb::JoinRequest { node_id: node_id.map(str::to_owned), ..pb::JoinRequest::default() };
            user_of(&request, Role::Agent)
        };
        assert!(user(Some("1")).is_some_and(|one| user(Some("2")) != Some(one)));
        assert_eq!(user(None), None);
    }

    #[test]
    fn a_server_below_the_clusters_feature_level_cannot_join() {
        use features::{BASELINE, FEATURE_LEVEL};
        let catalog = Catalog::from_image(CatalogImage { feature_level: FEATURE_LEVEL, ..CatalogImage::default() });
        let refused = check_level(&catalog, Role::Server, BASELINE);
        assert!(matches!(refused, Err(JoinError::FeatureLevel { cluster: FEATURE_LEVEL, found: BASELINE })));
        assert!(check_level(&catalog, Role::Server, FEATURE_LEVEL).is_ok());
        assert!(check_level(&catalog, Role::Agent, BASELINE).is_ok());
        let too_old = check_level(&catalog, Role::Agent, BASELINE - 1).unwrap_err().to_string();
        assert!(too_old.contains("upgrade everything to 0.5.0 first"), "{too_old}");
    }
}
