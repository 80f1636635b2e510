//! Joins a cluster with a token: verifies the server's CA against the token's digest, and sends a certificate signing
//! request.

use super::EnrollError;
use super::failure::{JoinFailure, classify_contact_error};
use super::secret::request_token;
use crate::cluster::discovery::ServerDiscovery;
use crate::config::JoinConfig;
use crate::node::data_dir::CertificateFiles;
use crate::util::grpc;
use cluster_state::FEATURE_LEVEL;
use futures::future::{join_all, select_ok};
use model::{NodeId, Role};
use pki::{Credentials, KeyAndRequest, SERVER_NAME, Token};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;
use wire::pb;

/// How long to retry joining: the servers may still be starting or electing a leader.
pub(super) const JOIN_DEADLINE: Duration = Duration::from_secs(60);
/// A server that was started together with this agent is ready within moments.
const JOIN_RETRY_FIRST: Duration = Duration::from_millis(50);
const JOIN_RETRY: Duration = Duration::from_millis(500);
/// Timeout of a Join. It is long because the server may have to wait for a new leader after it has consumed the token.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for the servers' addresses.
pub(super) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a start may spend on finding out whether the servers belong to a new cluster.
const REPLACEMENT_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// What a node has from an earlier membership.
#[derive(Clone, Copy)]
pub(super) struct Former<'a> {
    pub credentials: &'a Credentials,
    pub has_tasks: bool,
}

/// Joins the cluster with the configured token or secret. Returns the accepting server and the new certificate.
pub(super) async fn join(
    config: &JoinConfig,
    id: NodeId,
    former: Option<Former<'_>>,
) -> Result<(SocketAddr, CertificateFiles), EnrollError> {
    let token = configured_token(config)?;
    // The same for all attempts: one may have consumed the token and lost its reply. The token is then valid only for
    // this key.
    let own = former
        .map(|former| former.credentials)
        .map_or_else(KeyAndRequest::generate, KeyAndRequest::for_existing_key)?;
    let deadline = Instant::now() + JOIN_DEADLINE;
    let mut attempt = 0;
    let mut discovery = ServerDiscovery::new(config.servers.clone());
    let mut foreign = BTreeSet::new();
    let mut logged = BTreeMap::new();
    let mut pause = JOIN_RETRY_FIRST;
    loop {
        let servers = discovery.resolve(DISCOVERY_TIMEOUT).await;
        let server = servers.get(attempt % servers.len().max(1)).copied();
        attempt += 1;
        let tried = match server {
            Some(server) => {
                join_at(server, token.as_ref(), &own, config, id, former).await.map(|files| (server, files))
            }
            None => Err(JoinFailure::Transient("failed to resolve any server address".to_owned())),
        };
        let mut unless_all_foreign = |error: EnrollError| {
            foreign.extend(server);
            if servers.iter().all(|server| foreign.contains(server)) { Err(error) } else { Ok(error.to_string()) }
        };
        let reason = match tried {
            Ok(joined) => return Ok(joined),
            Err(JoinFailure::Fatal(error)) => return Err(error),
            Err(JoinFailure::OtherCluster(error)) => unless_all_foreign(EnrollError::FirstContact(error))?,
            Err(JoinFailure::Denied(error)) => unless_all_foreign(error)?,
            Err(JoinFailure::Transient(reason)) => reason,
        };
        if Instant::now() > deadline {
            return Err(EnrollError::NoServer { last: reason });
        }
        if logged.insert(server, reason.clone()).as_ref() != Some(&reason) {
            tracing::info!(server = server.map(tracing::field::display), reason, "failed to join; will retry");
        }
        tokio::time::sleep(pause).await;
        pause = JOIN_RETRY.min(pause * 2);
    }
}

/// `None` if the node has to get one by its secrets.
fn configured_token(config: &JoinConfig) -> Result<Option<Token>, EnrollError> {
    if config.token.is_none() && !config.secrets.is_empty() {
        config.secrets.check(Role::Agent)?;
        return Ok(None);
    }
    let token = Token::parse(config.token.as_deref().unwrap_or_default())?;
    if token.role == Role::Agent { Ok(Some(token)) } else { Err(EnrollError::WrongRole { role: token.role }) }
}

async fn join_at(
    server: SocketAddr,
    token: Option<&Token>,
    own: &KeyAndRequest,
    config: &JoinConfig,
    id: NodeId,
    former: Option<Former<'_>>,
) -> Result<CertificateFiles, JoinFailure> {
    let token = match token {
        Some(token) => token,
        None => &request_token(config, server).await?,
    };
    let ca = pki::fetch_ca(server, token.ca_digest).await.map_err(classify_contact_error)?;
    let tls = pki::anonymous_client_config(&ca).map_err(|error| JoinFailure::Fatal(error.into()))?;
    let channel = pki::channel(server, SERVER_NAME, tls).map_err(|error| JoinFailure::Transient(error.to_string()))?;
    let request = join_request(token.reveal(), own.request_pem.clone(), &config.name, id, former);
    let call = pb::join_client::JoinClient::new(channel).join(request).await;
    let reply = call.map_err(|status| classify_status(server, &status))?.into_inner();
    Ok(CertificateFiles { ca: reply.ca_pem, certificate: reply.certificate_pem, key: own.key_pem.clone() })
}

pub(super) fn join_request(
    token: String,
    csr_pem: String,
    name: &str,
    id: NodeId,
    former: Option<Former<'_>>,
) -> tonic::Request<pb::JoinRequest> {
    let mut request = tonic::Request::new(pb::JoinRequest {
        token,
        csr_pem,
        name: name.to_owned(),
        role: pb::Role::from(Role::Agent).into(),
        rpc_address: None,
        node_id: Some(id.to_string()),
        feature_level: FEATURE_LEVEL,
        former_certificate_pem: former.map(|former| pki::certificate_pem(&former.credentials.leaf)),
        has_tasks: former.is_some_and(|former| former.has_tasks),
    });
    request.set_timeout(JOIN_TIMEOUT);
    request
}

/// Whether the servers belong to a new cluster that replaced a lost one. This is so if the token
/// names a CA that the servers have and this node does not know. The token alone proves
/// nothing, because nodes may be started with an old one.
pub(super) async fn is_cluster_replaced(config: &JoinConfig, credentials: &Credentials) -> bool {
    if config.token.is_none() && !config.secrets.is_empty() {
        let check = is_admitted_only_elsewhere(config, credentials);
        return tokio::time::timeout(REPLACEMENT_CHECK_TIMEOUT, check).await.unwrap_or(false);
    }
    let token = config.token.as_deref().and_then(|text| Token::parse(text).ok());
    let Some(token) = token.filter(|token| !credentials.ca_digests().contains(&token.ca_digest)) else { return false };
    let servers = ServerDiscovery::new(config.servers.clone()).resolve(DISCOVERY_TIMEOUT).await;
    let found = servers.into_iter().map(|server| pki::fetch_ca(server, token.ca_digest));
    let has_moved = join_all(found).await.iter().any(Result::is_ok);
    if !has_moved {
        tracing::warn!("ignoring the join token: its CA is not this node's, and no server in `servers` presents it");
    }
    has_moved
}

/// The same for a node that joins by its secrets: no server has its CA, and one of another cluster admits it.
async fn is_admitted_only_elsewhere(config: &JoinConfig, credentials: &Credentials) -> bool {
    let servers = ServerDiscovery::new(config.servers.clone()).resolve(DISCOVERY_TIMEOUT).await;
    let ca_pem = credentials.ca_pem();
    let own = servers.iter().map(|server| Box::pin(pki::check_cluster(*server, &ca_pem)));
    if servers.is_empty() || select_ok(own).await.is_ok() {
        return false;
    }
    let tokens = servers.iter().map(|server| Box::pin(request_token(config, *server)));
    select_ok(tokens).await.is_ok_and(|(token, _)| !credentials.ca_digests().contains(&token.ca_digest))
}

/// Distinguishes transient from permanent errors by the status code.
fn classify_status(server: SocketAddr, status: &tonic::Status) -> JoinFailure {
    let reason = status.message().to_owned();
    match status.code() {
        Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument | Code::AlreadyExists => {
            JoinFailure::Fatal(EnrollError::Refused { server, reason })
        }
        _ => JoinFailure::Transient(format!("{server}: {}", grpc::describe(status))),
    }
}
