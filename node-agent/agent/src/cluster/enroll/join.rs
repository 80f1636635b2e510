//! Joins a cluster with a token: verifies the server's CA against the token's digest, and sends a certificate signing
//! request.

use super::EnrollError;
use crate::cluster::discovery::ServerDiscovery;
use crate::config::JoinConfig;
use crate::node::data_dir::CertificateFiles;
use crate::util::grpc;
use futures::future::join_all;
use model::{NodeId, Role};
use pki::{Credentials, FirstContactError, KeyAndRequest, SERVER_NAME, Token};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;
use wire::pb;

/// How long to retry joining: the servers may still be starting or electing a leader.
pub(super) const JOIN_DEADLINE: Duration = Duration::from_secs(60);
const JOIN_RETRY: Duration = Duration::from_millis(500);
/// Timeout of a Join. It is long because the server may have to wait for a new leader after it has consumed the token.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for the servers' addresses.
pub(super) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an attempt to join through one server failed.
pub(super) enum JoinFailure {
    /// A retry, or another server, may succeed.
    Transient(String),
    /// The server belongs to another cluster than the token; other servers may belong to the right one.
    OtherCluster(FirstContactError),
    Fatal(EnrollError),
}

/// Joins the cluster with the configured token. Returns the accepting server and the new certificate. `former` are the
/// node's previous credentials, if it had any.
pub(super) async fn join(
    config: &JoinConfig,
    id: NodeId,
    former: Option<&Credentials>,
) -> Result<(SocketAddr, CertificateFiles), EnrollError> {
    let text = config.token.as_deref().unwrap_or_default();
    let token = Token::parse(text)?;
    if token.role != Role::Agent {
        return Err(EnrollError::WrongRole { role: token.role });
    }
    // The same for all attempts: one may have consumed the token and lost its reply. The token is then valid only for
    // this key.
    let own = former.map_or_else(KeyAndRequest::generate, KeyAndRequest::for_existing_key)?;
    let deadline = Instant::now() + JOIN_DEADLINE;
    let (mut attempt, mut discovery) = (0, ServerDiscovery::new(config.servers.clone()));
    let mut foreign = BTreeSet::new();
    loop {
        let servers = discovery.resolve(DISCOVERY_TIMEOUT).await;
        let server = servers.get(attempt % servers.len().max(1)).copied();
        attempt += 1;
        let tried = match server {
            Some(server) => join_at(server, &token, &own, config, id, former).await.map(|files| (server, files)),
            None => Err(JoinFailure::Transient("failed to resolve any server address".to_owned())),
        };
        let reason = match tried {
            Ok(joined) => return Ok(joined),
            Err(JoinFailure::Fatal(error)) => return Err(error),
            Err(JoinFailure::OtherCluster(error)) => {
                foreign.extend(server);
                if servers.iter().all(|server| foreign.contains(server)) {
                    return Err(EnrollError::FirstContact(error));
                }
                error.to_string()
            }
            Err(JoinFailure::Transient(reason)) => reason,
        };
        if Instant::now() > deadline {
            return Err(EnrollError::NoServer { last: reason });
        }
        tracing::info!(server = server.map(tracing::field::display), reason, "failed to join; will retry");
        tokio::time::sleep(JOIN_RETRY).await;
    }
}

async fn join_at(
    server: SocketAddr,
    token: &Token,
    own: &KeyAndRequest,
    config: &JoinConfig,
    id: NodeId,
    former: Option<&Credentials>,
) -> Result<CertificateFiles, JoinFailure> {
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
    former: Option<&Credentials>,
) -> tonic::Request<pb::JoinRequest> {
    let mut request = tonic::Request::new(pb::JoinRequest {
        token,
        csr_pem,
        name: name.to_owned(),
        role: pb::Role::from(Role::Agent).into(),
        rpc_address: None,
        node_id: Some(id.to_string()),
        feature_level: model::FEATURE_LEVEL,
        former_certificate_pem: former.map(|former| pki::certificate_pem(&former.leaf)),
    });
    request.set_timeout(JOIN_TIMEOUT);
    request
}

/// Whether the servers belong to a new cluster that replaced a lost one. This is so if the token
/// names a CA that the servers have and this node does not know. The token alone proves
/// nothing, because nodes may be started with an old one.
pub(super) async fn is_cluster_replaced(config: &JoinConfig, credentials: &Credentials) -> bool {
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

pub(super) fn classify_contact_error(error: FirstContactError) -> JoinFailure {
    match error {
        FirstContactError::UnknownCa { .. } => JoinFailure::OtherCluster(error),
        // An overloaded server aborts handshakes.
        transient => JoinFailure::Transient(transient.to_string()),
    }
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
