//! Gets a join token from a server in exchange for proof of a join key or certificate. The server has to prove the same,
//! because the token decides which cluster this node then trusts.

use super::EnrollError;
use super::failure::{JoinFailure, classify_contact_error};
use crate::config::JoinConfig;
use crate::util::grpc;
use http_util::host::is_own_address;
use model::Role;
use pki::{Enrollment, SERVER_NAME, Token};
use std::net::SocketAddr;
use std::time::Duration;
use tonic::Code;
use wire::pb;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that a server listens at the address and would admit this node, now or once it has a cluster.
pub async fn check_admission(config: &JoinConfig, server: SocketAddr) -> Result<(), EnrollError> {
    pki::fetch_leaf(server).await.map_err(EnrollError::FirstContact)?;
    if config.token.is_some() {
        return Ok(());
    }
    match request_token(config, server).await {
        Err(JoinFailure::Denied(error) | JoinFailure::Fatal(error)) => Err(error),
        _ => Ok(()),
    }
}

pub(super) async fn request_token(config: &JoinConfig, server: SocketAddr) -> Result<Token, JoinFailure> {
    let secrets = &config.secrets;
    let is_trusted = secrets.local && is_own_address(server.ip());
    if !is_trusted && !secrets.has_secret() {
        return Err(JoinFailure::Denied(EnrollError::NoSecret { server }));
    }
    let transient = |error: &dyn std::fmt::Display| JoinFailure::Transient(format!("{server}: {error}"));
    let leaf = pki::fetch_leaf(server).await.map_err(classify_contact_error)?;
    let nonce = pki::nonce().map_err(|error| transient(&error))?;
    let enrollment = Enrollment { nonce: &nonce, leaf: pki::sha256(&leaf), name: &config.name };
    let proofs = secrets.prove(&enrollment.request()).map_err(|error| JoinFailure::Fatal(error.into()))?;
    let channel =
        pki::channel(server, SERVER_NAME, pki::pinned_client_config(&leaf)).map_err(|error| transient(&error))?;
    let request = pb::EnrollRequest { nonce: nonce.to_vec(), name: config.name.clone(), proofs };
    let mut client = pb::join_client::JoinClient::new(channel);
    let reply =
        tokio::time::timeout(CALL_TIMEOUT, client.enroll(request)).await.map_err(|_| transient(&"timed out"))?;
    let reply = reply.map_err(|status| classify_status(server, &status))?.into_inner();
    if !is_trusted && !secrets.verify(Role::Server, &enrollment.reply(&reply.token), &reply.proofs) {
        return Err(JoinFailure::Denied(EnrollError::InvalidProof { server }));
    }
    Token::parse(&reply.token).map_err(|error| transient(&error))
}

fn classify_status(server: SocketAddr, status: &tonic::Status) -> JoinFailure {
    let refused = |reason: &str| JoinFailure::Denied(EnrollError::Refused { server, reason: reason.to_owned() });
    match status.code() {
        Code::PermissionDenied | Code::InvalidArgument => refused(status.message()),
        _ => JoinFailure::Transient(format!("{server}: {}", grpc::describe(status))),
    }
}
