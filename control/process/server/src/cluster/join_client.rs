//! The calling side of the Join RPC: how a new server requests admission to an existing cluster.

use crate::config::ServerConfig;
use cluster_state::{FEATURE_LEVEL, ServerRecord};
use pki::{KeyAndRequest, SERVER_NAME, SealKey, SignError, Token, TokenError};
use rustls_pki_types::CertificateDer;
use server_core::data_dir::{Peer, ServerFile, StoredCredentials};
use server_core::util::ErrorChain;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::Code;
use wire::pb;
use wire::pb::join_client::JoinClient;

const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// What a new server receives when it is admitted.
pub(crate) struct Admission {
    pub record: ServerFile,
    pub credentials: StoredCredentials,
}

/// Joins through the first of `servers` that responds. A rejection is final, because the others would reject the
/// request too.
pub(crate) async fn request_admission(
    config: &ServerConfig,
    servers: &[SocketAddr],
    token: &str,
    rpc_advertise: SocketAddr,
) -> Result<Admission, AdmissionError> {
    let mut unreachable = Vec::new();
    // The same for all: one may have admitted this server although its response was lost.
    let key = KeyAndRequest::generate()?;
    for address in servers {
        match request_from(config, *address, token, rpc_advertise, &key).await {
            Ok(admission) => return Ok(admission),
            Err(AttemptError::Refused(error)) => return Err(error),
            Err(AttemptError::Unreachable(error)) => unreachable.push(error),
        }
    }
    Err(AdmissionError::Unreachable(unreachable))
}

#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    #[error("failed to reach any server to join: {}", .0.join("; "))]
    Unreachable(Vec<String>),
    #[error("{address} rejected the join request: {reason}")]
    Rejected { address: SocketAddr, reason: String },
    #[error("invalid join response: missing {0}; run the same release on every server")]
    MissingField(&'static str),
    #[error("invalid join response: invalid server list")]
    Servers(#[source] wire::ConvertError),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Key(#[from] SignError),
    #[error(transparent)]
    Seal(#[from] pki::SealError),
    #[error(transparent)]
    Tls(#[from] pki::CredentialsError),
    #[error(transparent)]
    Channel(#[from] pki::InvalidServerName),
}

/// Why one server did not admit this one.
enum AttemptError {
    /// The other servers would fail in the same way.
    Refused(AdmissionError),
    /// The next server is tried. Contains the reason, for [`AdmissionError::Unreachable`].
    Unreachable(String),
}

async fn request_from(
    config: &ServerConfig,
    address: SocketAddr,
    token: &str,
    rpc_advertise: SocketAddr,
    key: &KeyAndRequest,
) -> Result<Admission, AttemptError> {
    let digest = Token::parse(token).map_err(|error| AttemptError::Refused(error.into()))?.ca_digest;
    // Not final: another address may belong to the token's cluster.
    let ca = pki::fetch_ca(address, digest)
        .await
        .map_err(|error| AttemptError::Unreachable(ErrorChain(&error).to_string()))?;

    let request = pb::JoinRequest {
        token: token.trim().to_owned(),
        csr_pem: key.request_pem.clone(),
        name: config.name.clone(),
        role: pb::Role::Server.into(),
        rpc_address: Some(rpc_advertise.to_string()),
        node_id: None,
        feature_level: FEATURE_LEVEL,
        former_certificate_pem: None,
        has_tasks: false,
    };
    let reply = call(address, &ca, request).await?;
    admission(config, reply, key, digest, rpc_advertise).map_err(AttemptError::Refused)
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
        Err(_) => Err(AttemptError::Unreachable(format!("{address}: timed out after {} s", JOIN_TIMEOUT.as_secs()))),
    }
}

fn from_status(address: SocketAddr, status: &tonic::Status) -> AttemptError {
    match status.code() {
        // The server is busy, or closed the connection because others needed the slot.
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal => {
            AttemptError::Unreachable(format!("{address}: {}", status.message()))
        }
        _ => AttemptError::Refused(AdmissionError::Rejected { address, reason: status.message().to_owned() }),
    }
}

fn admission(
    config: &ServerConfig,
    reply: pb::JoinReply,
    key: &KeyAndRequest,
    digest: [u8; 32],
    rpc_advertise: SocketAddr,
) -> Result<Admission, AdmissionError> {
    let id = reply.server_id.ok_or(AdmissionError::MissingField("server_id"))?;
    let seal = SealKey::from_bytes(&reply.seal_key.ok_or(AdmissionError::MissingField("seal_key"))?)?;
    let mut peers = Vec::new();
    for server in reply.servers {
        let server = ServerRecord::try_from(server).map_err(AdmissionError::Servers)?;
        peers.push(Peer { id: server.id.0, rpc_address: server.rpc_address });
    }

    let cluster = hex::encode(digest);
    let name = config.name.clone();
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

    #[test]
    fn a_broken_connection_is_retried_at_the_next_server() {
        let address = SocketAddr::from(([10, 0, 0, 1], 4647));
        let broken = tonic::Status::unknown("h2 protocol error: broken pipe");
        assert!(matches!(from_status(address, &broken), AttemptError::Unreachable(_)));
        assert!(matches!(from_status(address, &tonic::Status::permission_denied("spent")), AttemptError::Refused(_)));
    }
}
