//! Joining a cluster: how a server admits agents and servers that have a token, and how a new server
//! requests admission.

use crate::config::{ServerConfig, is_valid_name};
use crate::data_dir::{Peer, ServerFile, StoredCredentials, hex};
use crate::pb;
use crate::pb::join_client::JoinClient;
use crate::raft::replica::{ProposeError, ReadUnavailable, ServerState};
use crate::{auth::revocation, clock, leader::ca_rotation, rpc};
use anyhow::{Context, anyhow, bail};
use catalog::Catalog;
use model::{Command, JoinToken, NodeId, NodeStatus, Refusal, Role, ServerId, ServerRecord, Timestamp, features};
use pki::{ExpiredIdentity, KeyAndRequest, SERVER_NAME, SealKey, SignError, Subject, Token, TokenError};
use rustls_pki_types::CertificateDer;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::Code;

const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of joins in progress at a server. Each may cost a signature and a write.
pub(crate) const JOINS_MAX: usize = 16;
/// Attribute of a node: when the certificate expires with which its agent opened the last session, in seconds since
/// 1970.
pub(crate) const CERTIFICATE_UNTIL: &str = "unique.meshctl.certificate_until";

#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error("{0}")]
    Request(String),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(
        "the token is of another cluster, or older than this one's certificate authority; make one here with `meshctl token create`"
    )]
    OtherCluster,
    #[error("the token is for role {token}, the request for role {requested}")]
    TokenRole { token: &'static str, requested: &'static str },
    #[error("the token links two regions; use it with `meshctl region join`")]
    RegionToken,
    #[error("name: not usable; choose 1 to 63 letters, digits, `-`, `_` or `.`")]
    Name,
    #[error("the server knows feature level {found}, the cluster is at {cluster}; upgrade the server, then join again")]
    FeatureLevel { cluster: u32, found: u32 },
    #[error("too many joins are under way; try again in a moment")]
    Busy,
    #[error("node {0} is a live member; stop its agent first, or join with an empty data directory")]
    NodeIdTaken(NodeId),
    #[error("{}", revocation::REVOKED)]
    Revoked,
    #[error(
        "the node's certificate and key do not prove that it was a member in the last {} days, or the node has had \
         newer ones since; make a token with `meshctl token create -role agent` and start the agent with it",
        pki::REJOIN_WINDOW.as_secs() / 86_400
    )]
    RejoinDenied,
    #[error(transparent)]
    Sign(#[from] SignError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error("the cluster's CA cannot be used here: {0:#}")]
    Authority(anyhow::Error),
}

/// Admits the caller: uses up one use of the token and signs the certificate request. Everything that
/// can be refused without using the token is checked first. Requests with invalid tokens cost no
/// signature, and no message to other servers if this one knows the token.
pub(crate) async fn admit(member: &ServerState, request: pb::JoinRequest) -> Result<pb::JoinReply, JoinError> {
    if !is_valid_name(&request.name) {
        return Err(JoinError::Name);
    }
    let _permit = member.joins.try_acquire().map_err(|_| JoinError::Busy)?;
    let role = Role::try_from(request.role()).map_err(|error| JoinError::Request(error.to_string()))?;
    if role == Role::Region {
        return Err(JoinError::RegionToken);
    }
    if role == Role::Agent && request.token.is_empty() {
        return rejoin(member, request).await;
    }
    let token = Token::parse(&request.token)?;
    let authority = member.authority().await.map_err(JoinError::Authority)?;
    check_token(&token, &member.snapshot(), role)?;
    let rpc_address = server_address(&request, role)?;
    let node_id = agent_id(&request, role)?;
    check_level(&member.snapshot(), role, request.feature_level)?;
    let user = user_of(&member.snapshot(), &request, role);
    check_usable(member, &token, user).await?;
    let trial = Subject::Agent(node_id.unwrap_or_else(rpc::fresh_node_id));
    authority.sign(&request.csr_pem, trial, member.certificate_validity)?;
    member.read_barrier().await?;
    if node_id.is_some_and(|id| revocation::is_revoked(&member.snapshot(), id)) {
        return Err(JoinError::Revoked);
    }
    let is_known = proves_former_identity(&member.snapshot(), &request, node_id);
    check_absent(&member.snapshot(), node_id, is_known)?;
    if role == Role::Server {
        replace_dead_server(member, &request.name).await;
    }
    // The name may be in use by this very node, or by a node of a lost cluster that is removed when this
    // agent opens its session. In both cases the node id is used instead.
    let is_its_own = is_known || member.snapshot().nodes_awaiting_rejoin().any(|node| node.name == request.name);
    let own_name = node_id.filter(|_| is_its_own).map(|id| id.to_string());
    let name = own_name.unwrap_or_else(|| request.name.clone());
    let use_token = Command::UseToken { digest: token.digest(), role, name, user };
    let applied = member.propose(use_token).await?;
    match role {
        // The log index of this command is unique for ever, and therefore also the server id.
        Role::Server => admit_server(member, request, ServerId(applied.index.0), rpc_address).await,
        Role::Agent => admit_agent(member, request, node_id.unwrap_or_else(rpc::fresh_node_id)).await,
        Role::Region => Err(JoinError::RegionToken),
    }
}

/// Admits an agent that has no token, but the key of a certificate that expired while the node or the servers were
/// away. A copy of its request is of no use to others: the new certificate is for the same key.
async fn rejoin(member: &ServerState, request: pb::JoinRequest) -> Result<pb::JoinReply, JoinError> {
    let id = agent_id(&request, Role::Agent)?;
    // Checked here first, so that requests without a proof cost the other servers nothing.
    let proven = |catalog: &Catalog| id.filter(|_| may_rejoin(catalog, &request, id)).ok_or(JoinError::RejoinDenied);
    proven(&member.snapshot())?;
    member.read_barrier().await?;
    let catalog = member.snapshot();
    let id = proven(&catalog)?;
    if revocation::is_revoked(&catalog, id) {
        return Err(JoinError::Revoked);
    }
    check_absent(&catalog, Some(id), true)?;
    admit_agent(member, request, id).await
}

/// Removes the server called `name` if it does not respond and the others can do without it. So a
/// machine that was reinstalled can join again under its old name.
async fn replace_dead_server(member: &ServerState, name: &str) {
    let existing = member.snapshot().servers().find(|server| server.name == name).map(|server| server.id);
    let Some(id) = existing.filter(|id| *id != member.id) else { return };
    if member.hello_of(id).await.is_some() {
        return;
    }
    match member.remove_server(id).await {
        Ok(()) => {
            tracing::warn!(server = id.0, name, "a server that does not answer is replaced by a new one of its name")
        }
        Err(error) => tracing::warn!(server = id.0, name, %error, "a server's namesake cannot take its place"),
    }
}

async fn admit_server(
    member: &ServerState,
    request: pb::JoinRequest,
    id: ServerId,
    rpc_address: Option<SocketAddr>,
) -> Result<pb::JoinReply, JoinError> {
    let rpc_address = rpc_address.ok_or_else(|| JoinError::Request("rpc_address: missing".to_owned()))?;
    let mut reply = sign(member, &request, Subject::Server(id)).await?;
    let record = ServerRecord { id, name: request.name.clone(), rpc_address };
    // The leader then adds the server as a learner, and as a voter once it has caught up.
    member.propose(Command::UpsertServer(record)).await?;
    tracing::info!(server = id.0, name = request.name, %rpc_address, "server joined");
    reply.server_id = Some(id.0);
    reply.seal_key = Some(member.seal.as_bytes().to_vec());
    Ok(reply)
}

async fn admit_agent(member: &ServerState, request: pb::JoinRequest, id: NodeId) -> Result<pb::JoinReply, JoinError> {
    let reply = sign(member, &request, Subject::Agent(id)).await?;
    tracing::info!(node = %id, name = request.name, "agent joined");
    Ok(reply)
}

async fn sign(member: &ServerState, request: &pb::JoinRequest, subject: Subject) -> Result<pb::JoinReply, JoinError> {
    let authority = member.authority().await.map_err(JoinError::Authority)?;
    Ok(pb::JoinReply {
        certificate_pem: authority.sign(&request.csr_pem, subject, member.certificate_validity)?,
        ca_pem: member.snapshot().authorities().map(|known| pki::certificate_pem(&known.certificate_der)).collect(),
        server_id: None,
        servers: member.snapshot().servers().map(Into::into).collect(),
        seal_key: None,
    })
}

pub(crate) fn check_token(token: &Token, catalog: &Catalog, role: Role) -> Result<(), JoinError> {
    if !catalog.authorities().any(|known| ca_rotation::digest(known) == token.ca_digest) {
        return Err(JoinError::OtherCluster);
    }
    if token.role != role {
        return Err(JoinError::TokenRole { token: token.role.as_str(), requested: role.as_str() });
    }
    Ok(())
}

/// Refuses servers with a lower feature level than the cluster's, because they would halt on commands
/// that they do not know.
fn check_level(catalog: &Catalog, role: Role, found: u32) -> Result<(), JoinError> {
    let cluster = catalog.feature_level();
    match role == Role::Server && found < cluster {
        true => Err(JoinError::FeatureLevel { cluster, found }),
        false => Ok(()),
    }
}

/// Identifies the request, which is made again if its answer was lost. Agents that do not say which node they are would be
/// another one then.
fn user_of(catalog: &Catalog, request: &pb::JoinRequest, role: Role) -> Option<[u8; 32]> {
    let can_repeat = role == Role::Server || request.node_id.is_some();
    let is_known = catalog.feature_level() >= features::REPEATED_JOINS;
    let node_id = request.node_id.as_deref().unwrap_or_default();
    let text = format!("{}\0{node_id}\0{}", request.name, request.csr_pem);
    (can_repeat && is_known).then(|| pki::sha256(text.as_bytes()))
}

/// Checks the token against the local catalog, so that made-up tokens cause no writes. If this server
/// does not know the token, it first catches up with the leader.
pub(crate) async fn check_usable(member: &ServerState, token: &Token, user: Option<[u8; 32]>) -> Result<(), JoinError> {
    let digest = token.digest();
    if member.catalog.borrow().token(&digest).is_none() {
        member.read_barrier().await?;
    }
    let catalog = member.snapshot();
    let refuse = |refusal| Err(JoinError::Propose(ProposeError::Refused(refusal)));
    match catalog.token(&digest) {
        None => refuse(Refusal::TokenUnknown),
        Some(known) if known.uses_left == 0 && !known.was_last_used_by(user) => refuse(Refusal::TokenSpent),
        Some(known) if has_expired(known, clock::now()) => refuse(Refusal::TokenExpired),
        Some(_) => Ok(()),
    }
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
    let node = node_id.and_then(|id| catalog.node(id));
    let newest = node.and_then(|node| node.attributes.get(CERTIFICATE_UNTIL)?.parse::<u64>().ok());
    former.can_rejoin_at(SystemTime::now()) && newest.is_none_or(|newest| unix_seconds(former.expires_at) >= newest)
}

/// A certificate's time as [`CERTIFICATE_UNTIL`] has it.
pub(crate) fn unix_seconds(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// A certificate of an authority that was replaced meanwhile, perhaps because its key was stolen, proves nothing.
fn former(catalog: &Catalog, request: &pb::JoinRequest, node_id: Option<NodeId>) -> Option<ExpiredIdentity> {
    let roots: Vec<_> = catalog.authorities().map(|known| known.certificate_der.clone().into()).collect();
    let found = pki::expired_identity(request.former_certificate_pem.as_deref()?, &request.csr_pem, &roots)?;
    (found.role == Role::Agent && found.id == node_id?.to_string()).then_some(found)
}

/// Refuses the id of a node that still exists, so that a token does not give access to another node's
/// identity. Nodes of a lost cluster that have not joined yet are exempt: they can only show a
/// certificate of that cluster.
fn check_absent(catalog: &Catalog, node_id: Option<NodeId>, is_known: bool) -> Result<(), JoinError> {
    let is_live = |status| match status {
        NodeStatus::Down => false,
        NodeStatus::Suspect | NodeStatus::Disconnected => !is_known,
        NodeStatus::Ready | NodeStatus::Initializing => true,
    };
    let has_joined = |id: &NodeId| !catalog.is_awaiting_rejoin(*id);
    match node_id.filter(|id| has_joined(id) && catalog.node(*id).is_some_and(|node| is_live(node.status))) {
        Some(id) => Err(JoinError::NodeIdTaken(id)),
        None => Ok(()),
    }
}

fn has_expired(token: &JoinToken, now: Timestamp) -> bool {
    token.expires_at != Timestamp::NEVER && token.expires_at <= now
}

fn server_address(request: &pb::JoinRequest, role: Role) -> Result<Option<SocketAddr>, JoinError> {
    let invalid = |text: &str| JoinError::Request(format!("rpc_address: `{text}` is not an address others can dial"));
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
    let text = request.node_id.as_deref().filter(|_| role == Role::Agent);
    let parsed = text.map(|text| text.parse().map_err(|_| JoinError::Request(format!("node_id: `{text}` is no UUID"))));
    parsed.transpose()
}

/// What a new server receives when it is admitted.
pub(crate) struct Admission {
    pub record: ServerFile,
    pub credentials: StoredCredentials,
}

/// Joins through the first of `servers` that responds. A refusal is final, because the others would
/// refuse too.
pub(crate) async fn request_admission(
    config: &ServerConfig,
    servers: &[SocketAddr],
    token: &str,
    rpc_advertise: SocketAddr,
) -> anyhow::Result<Admission> {
    let mut unreachable = Vec::new();
    // The same for all: one may have let this server in without being heard.
    let key = KeyAndRequest::generate()?;
    for address in servers {
        match request_from(config, *address, token, rpc_advertise, &key).await {
            Ok(admission) => return Ok(admission),
            Err(AttemptError::Refused(error)) => return Err(error),
            Err(AttemptError::Unreachable(error)) => unreachable.push(format!("{error:#}")),
        }
    }
    bail!("no server could be asked to join: {}", unreachable.join("; "))
}

enum AttemptError {
    Refused(anyhow::Error),
    Unreachable(anyhow::Error),
}

async fn request_from(
    config: &ServerConfig,
    address: SocketAddr,
    token: &str,
    rpc_advertise: SocketAddr,
    key: &KeyAndRequest,
) -> Result<Admission, AttemptError> {
    let refused = |error: anyhow::Error| AttemptError::Refused(error);
    let digest = Token::parse(token).map_err(|error| refused(error.into()))?.ca_digest;
    // Not final: another address may belong to the token's cluster.
    let ca = pki::fetch_ca(address, digest).await.map_err(|error| AttemptError::Unreachable(error.into()))?;
    let request = pb::JoinRequest {
        token: token.trim().to_owned(),
        csr_pem: key.request_pem.clone(),
        name: config.name.clone(),
        role: pb::Role::Server.into(),
        rpc_address: Some(rpc_advertise.to_string()),
        node_id: None,
        feature_level: model::FEATURE_LEVEL,
        former_certificate_pem: None,
    };
    let reply = call(address, &ca, request).await?;
    admission(config, reply, key, digest, rpc_advertise).map_err(refused)
}

async fn call(
    address: SocketAddr,
    ca: &CertificateDer<'static>,
    request: pb::JoinRequest,
) -> Result<pb::JoinReply, AttemptError> {
    let tls = pki::anonymous_client_config(ca).map_err(|error| AttemptError::Refused(error.into()))?;
    let channel = pki::channel(address, SERVER_NAME, tls).map_err(|error| AttemptError::Refused(error.into()))?;
    let mut client = JoinClient::new(channel);
    match tokio::time::timeout(JOIN_TIMEOUT, client.join(request)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(from_status(address, &status)),
        Err(_) => Err(AttemptError::Unreachable(anyhow!("{address} did not answer in {} s", JOIN_TIMEOUT.as_secs()))),
    }
}

fn from_status(address: SocketAddr, status: &tonic::Status) -> AttemptError {
    match status.code() {
        // The server is busy, or closed the connection because others needed the place.
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal => {
            AttemptError::Unreachable(anyhow!("{address}: {}", status.message()))
        }
        _ => AttemptError::Refused(anyhow!("{address} refused: {}", status.message())),
    }
}

fn admission(
    config: &ServerConfig,
    reply: pb::JoinReply,
    key: &KeyAndRequest,
    digest: [u8; 32],
    rpc_advertise: SocketAddr,
) -> anyhow::Result<Admission> {
    let id = reply.server_id.context("the reply carries no server id; run the same release on every server")?;
    let seal = SealKey::from_bytes(&reply.seal_key.context("the reply carries no seal key")?)?;
    let mut peers = Vec::new();
    for server in reply.servers {
        let server = ServerRecord::try_from(server).context("the reply's list of servers")?;
        peers.push(Peer { id: server.id.0, rpc_address: server.rpc_address });
    }
    let (cluster, name) = (hex(&digest), config.name.clone());
    let credentials = StoredCredentials {
        ca_pem: reply.ca_pem,
        certificate_pem: reply.certificate_pem,
        key_pem: key.key_pem.clone(),
        seal,
    };
    Ok(Admission { record: ServerFile { cluster, id, name, rpc_advertise, peers }, credentials })
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{BootstrapRecord, CatalogImage, CertificateAuthority};
    use std::sync::Arc;

    #[test]
    fn a_broken_connection_is_retried_at_the_next_server() {
        let address = SocketAddr::from(([10, 0, 0, 1], 4647));
        let broken = tonic::Status::unknown("h2 protocol error: broken pipe");
        assert!(matches!(from_status(address, &broken), AttemptError::Unreachable(_)));
        assert!(matches!(from_status(address, &tonic::Status::permission_denied("spent")), AttemptError::Refused(_)));
    }

    #[test]
    fn a_key_older_than_the_last_session_cannot_rejoin() {
        let (ca, key) = (pki::CertificateAuthority::create().unwrap(), KeyAndRequest::generate().unwrap());
        let (node, id) = (crate::state::fixtures::node(1), NodeId::from_random(1));
        let certificate = ca.sign(&key.request_pem, Subject::Agent(id), pki::VALIDITY_DEFAULT).unwrap();
        let own = pki::Credentials::from_pem(&ca.certificate_pem(), &certificate, &key.key_pem).unwrap();
        let until = unix_seconds(pki::valid_until(&own.leaf).unwrap());
        let request = pb::JoinRequest {
            csr_pem: key.request_pem,
            former_certificate_pem: Some(certificate),
            ..pb::JoinRequest::default()
        };
        let authority = CertificateAuthority { certificate_der: ca.certificate_der().to_vec(), sealed_key: Vec::new() };
        let (alloc_range, vip_range) = ("10.64.0.0/12".parse().unwrap(), "10.43.0.0/16".parse().unwrap());
        let founding = BootstrapRecord { authority, alloc_range, vip_range };
        let returns = |newest: Option<u64>| {
            let mut node = node.clone();
            node.attributes.extend(newest.map(|newest| (CERTIFICATE_UNTIL.to_owned(), newest.to_string())));
            let (founding, nodes) = (Some(founding.clone()), vec![Arc::new(node)]);
            let catalog = Catalog::from_image(CatalogImage { bootstrap: founding, nodes, ..CatalogImage::default() });
            may_rejoin(&catalog, &request, Some(id))
        };
        assert!(returns(None) && returns(Some(until)));
        assert!(!returns(Some(until + 1)));
    }

    #[test]
    fn a_used_token_is_valid_again_only_for_the_same_node() {
        let user = |node_id: Option<&str>, feature_level| {
            let catalog = Catalog::from_image(CatalogImage { feature_level, ..CatalogImage::default() });
            let request = pb::JoinRequest { node_id: node_id.map(str::to_owned), ..pb::JoinRequest::default() };
            user_of(&catalog, &request, Role::Agent)
        };
        assert!(user(Some("1"), 8).is_some_and(|one| user(Some("2"), 8) != Some(one)));
        assert_eq!([user(Some("1"), 7), user(None, 8)], [None, None]);
    }

    #[test]
    fn a_server_below_the_clusters_feature_level_cannot_join() {
        let catalog = Catalog::from_image(CatalogImage { feature_level: 2, ..CatalogImage::default() });
        let refused = check_level(&catalog, Role::Server, 1);
        assert!(matches!(refused, Err(JoinError::FeatureLevel { cluster: 2, found: 1 })));
        assert!(check_level(&catalog, Role::Server, 2).is_ok());
        assert!(check_level(&catalog, Role::Agent, 1).is_ok()); // its hello is checked
    }
}
