//! The Introduce RPC, by which servers that share the cluster secret authenticate each other before they have
//! certificates of the cluster's CA.
//!
//! Each side sends a MAC over its introduction, a nonce and the certificate of the called server, so nobody can relay
//! or replay it. A server that already belongs to a cluster responds with a join token.

use super::join::JoinGate;
use crate::auth::TokenRequest;
use crate::config::is_valid_name;
use crate::util::ErrorChain;
use model::Role;
use pki::{ClusterSecret, SERVER_NAME};
use std::net::SocketAddr;
use std::time::Duration;
use tonic::Status;
use wire::pb;
use wire::pb::join_client::JoinClient;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const TOKEN_TTL: Duration = Duration::from_secs(600);
/// Time limit for creating a join token. A cluster without a leader cannot create one; the caller then learns that a
/// cluster exists, before its own timeout.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const PEERS_MAX: usize = 64;

/// How a server introduces itself: its identity and the servers it has met.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Introduction {
    pub name: String,
    pub rpc_address: String,
    pub expect: u32,
    pub met: Vec<String>,
    /// The addresses of the servers it has met.
    pub met_at: Vec<String>,
    pub token: String,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum IntroduceError {
    #[error("timed out")]
    TimedOut,
    #[error("{0}")]
    Rejected(String),
    #[error("invalid proof: the server has another cluster secret, or the connection was intercepted")]
    InvalidProof,
    #[error(transparent)]
    Connect(#[from] pki::FirstContactError),
    #[error(transparent)]
    Channel(#[from] pki::InvalidServerName),
    #[error(transparent)]
    Random(#[from] pki::NoRandomness),
}

/// Introduces this server to the one at `address`. The response is proven to come from that server.
pub(crate) async fn introduce(
    secret: &ClusterSecret,
    address: SocketAddr,
    own: &Introduction,
) -> Result<Introduction, IntroduceError> {
    let leaf = pki::fetch_leaf(address).await?;
    let digest = pki::sha256(&leaf);
    let nonce = pki::nonce()?;
    let channel = pki::channel(address, SERVER_NAME, pki::pinned_client_config(&leaf))?;
    let request = pb::IntroduceRequest {
        nonce: nonce.to_vec(),
        name: own.name.clone(),
        rpc_address: own.rpc_address.clone(),
        expect: own.expect,
        met: own.met.clone(),
        mac: prove(secret, "asks", &nonce, &digest, own),
        met_at: own.met_at.clone(),
    };
    let reply = tokio::time::timeout(CALL_TIMEOUT, JoinClient::new(channel).introduce(request)).await;
    let reply = reply
        .map_err(|_| IntroduceError::TimedOut)?
        .map_err(|status| IntroduceError::Rejected(status.message().to_owned()))?;
    let pb::IntroduceReply { name, rpc_address, expect, met, token, mac, met_at } = reply.into_inner();
    let other = Introduction { name, rpc_address, expect, met, met_at, token };
    if verify(secret, "answers", &nonce, &digest, &other, &mac) { Ok(other) } else { Err(IntroduceError::InvalidProof) }
}

/// The response of a server that belongs to a cluster, with a join token for the caller. Without a token, the empty
/// list of met servers still prevents the caller from bootstrapping another cluster.
pub(crate) async fn on_introduction(
    gate: &JoinGate,
    request: pb::IntroduceRequest,
) -> Result<pb::IntroduceReply, Status> {
    let Some(secret) = &gate.cluster_secret else {
        return Err(Status::failed_precondition("this server was started without a cluster secret"));
    };
    let leaf = pki::sha256(&gate.pki.credentials().current().leaf);
    let (nonce, other) = verify_request(secret, &leaf, request)?;
    if gate.replica.catalog().borrow().bootstrap_record().is_none() {
        return Err(Status::unavailable("this server is still bootstrapping or joining a cluster"));
    }
    let token = token_for(gate).await.unwrap_or_default();
    let may_join = !token.is_empty();
    tracing::info!(
        name = other.name,
        address = other.rpc_address,
        may_join,
        "a server with the cluster secret requests to join"
    );
    let (name, rpc_address) = (gate.membership.name.clone(), gate.membership.rpc_address.to_string());
    let introduction =
        Introduction { name, rpc_address, expect: other.expect, met: Vec::new(), met_at: Vec::new(), token };
    Ok(reply(secret, &leaf, &nonce, introduction))
}

async fn token_for(gate: &JoinGate) -> Option<String> {
    let _place = gate.try_acquire().ok()?;
    let wanted = TokenRequest { role: Role::Server, uses: 1, ttl: Some(TOKEN_TTL) };
    let reason = match tokio::time::timeout(TOKEN_TIMEOUT, gate.pki.create_join_token(wanted)).await {
        Ok(Ok((token, _))) => return Some(token),
        Ok(Err(error)) => ErrorChain(&error).to_string(),
        Err(_) => "timed out waiting for a quorum: start the other servers or, if they are permanently lost, run \
             `meshctl server recover` here"
            .to_owned(),
    };
    tracing::warn!(reason, "failed to create a join token for a new server");
    None
}

/// Parses a request after verifying that it was made for the certificate with this digest.
pub(crate) fn verify_request(
    secret: &ClusterSecret,
    leaf: &[u8; 32],
    request: pb::IntroduceRequest,
) -> Result<(Vec<u8>, Introduction), Status> {
    let pb::IntroduceRequest { nonce, name, rpc_address, expect, met, mac, met_at } = request;
    if met.len().max(met_at.len()) > PEERS_MAX || !is_valid_name(&name) || rpc_address.parse::<SocketAddr>().is_err() {
        return Err(Status::invalid_argument("invalid introduction"));
    }
    let introduction = Introduction { name, rpc_address, expect, met, met_at, token: String::new() };
    if nonce.len() == 32 && verify(secret, "asks", &nonce, leaf, &introduction, &mac) {
        Ok((nonce, introduction))
    } else {
        Err(Status::permission_denied("permission denied: wrong cluster secret"))
    }
}

pub(crate) fn reply(
    secret: &ClusterSecret,
    leaf: &[u8; 32],
    nonce: &[u8],
    introduction: Introduction,
) -> pb::IntroduceReply {
    let mac = prove(secret, "answers", nonce, leaf, &introduction);
    let Introduction { name, rpc_address, expect, met, met_at, token } = introduction;
    pb::IntroduceReply { name, rpc_address, expect, met, token, mac, met_at }
}

fn prove(secret: &ClusterSecret, side: &str, nonce: &[u8], leaf: &[u8; 32], introduction: &Introduction) -> Vec<u8> {
    with_parts(side, nonce, leaf, introduction, |parts| secret.prove(parts))
}

fn verify(
    secret: &ClusterSecret,
    side: &str,
    nonce: &[u8],
    leaf: &[u8; 32],
    introduction: &Introduction,
    mac: &[u8],
) -> bool {
    with_parts(side, nonce, leaf, introduction, |parts| secret.verify(parts, mac))
}

fn with_parts<T>(
    side: &str,
    nonce: &[u8],
    leaf: &[u8; 32],
    introduction: &Introduction,
    of: impl FnOnce(&[&[u8]]) -> T,
) -> T {
    let (expect, met) = (introduction.expect.to_be_bytes(), introduction.met.join("\n"));
    of(&[
        side.as_bytes(),
        nonce,
        leaf,
        introduction.name.as_bytes(),
        introduction.rpc_address.as_bytes(),
        &expect,
        met.as_bytes(),
        introduction.token.as_bytes(),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_is_for_one_certificate_one_side_and_one_content() {
        let secret = ClusterSecret::generate().unwrap();
        let (nonce, leaf) = ([1; 32], [2; 32]);
        let introduction = Introduction { name: "a".to_owned(), expect: 3, ..Introduction::default() };
        let mac = prove(&secret, "asks", &nonce, &leaf, &introduction);
        assert!(verify(&secret, "asks", &nonce, &leaf, &introduction, &mac));
        assert!(!verify(&secret, "answers", &nonce, &leaf, &introduction, &mac));
        assert!(!verify(&secret, "asks", &nonce, &[3; 32], &introduction, &mac), "somebody in between");
        assert!(!verify(&secret, "asks", &nonce, &leaf, &Introduction { token: "x".to_owned(), ..introduction }, &mac));
    }
}
