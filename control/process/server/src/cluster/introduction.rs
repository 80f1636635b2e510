//! The Introduce RPC, by which servers that share a secret ([`super::trust`]) authenticate each other before they have
//! certificates of the cluster's CA.
//!
//! Each side sends proofs over its introduction, a nonce and the certificate of the called server, so nobody can relay
//! or replay it. A server that already belongs to a cluster responds with a join token.

use super::join::JoinGate;
use super::trust::{JoinTrust, Proofs};
use crate::config::is_valid_name;
use http_util::Endpoints;
use http_util::host::is_own_address;
use model::Role;
use pki::SERVER_NAME;
use server_core::auth::TokenRequest;
use server_core::housekeeping;
use server_core::util::ErrorChain;
use std::net::{IpAddr, SocketAddr};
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
    /// 0 if the server has no `bootstrap_expect`, or belongs to a cluster and was asked to join another server.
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
    #[error(
        "joining a server on another machine needs a secret; give all servers the same `encrypt` key or `join.keys`"
    )]
    NoSecret,
    #[error(transparent)]
    Certificate(#[from] pki::JoinCertificateError),
    #[error(transparent)]
    Connect(#[from] pki::FirstContactError),
    #[error(transparent)]
    Channel(#[from] pki::InvalidServerName),
    #[error(transparent)]
    Random(#[from] pki::NoRandomness),
}

/// Introduces this server to the one at `address`. The response is proven to come from that server.
pub(crate) async fn introduce(
    trust: &JoinTrust,
    address: SocketAddr,
    own: &Introduction,
) -> Result<Introduction, IntroduceError> {
    // Without a secret, only a server on this machine can be trusted, so no other is contacted.
    if !trust.has_secret() && !trust.accepts_reply(address.ip(), &[], &Proofs::default()) {
        return Err(IntroduceError::NoSecret);
    }

    // The other server's certificate cannot be verified yet. The connection is pinned to it, and the proofs cover its
    // digest, so that nobody in between can relay them.
    let leaf = pki::fetch_leaf(address).await?;
    let digest = pki::sha256(&leaf);
    let nonce = pki::nonce()?;
    let channel = pki::channel(address, SERVER_NAME, pki::pinned_client_config(&leaf))?;

    let Proofs { mac, proofs } = Transcript::new("asks", &nonce, &digest, own).prove(trust)?;
    let Introduction { name, rpc_address, expect, met, met_at, .. } = own.clone();
    let request = pb::IntroduceRequest {
        nonce: nonce.to_vec(),
        name,
        rpc_address,
        expect,
        met,
        mac,
        met_at,
        proofs,
        region: trust.region.clone(),
    };
    let reply = tokio::time::timeout(CALL_TIMEOUT, JoinClient::new(channel).introduce(request)).await;
    let reply = reply
        .map_err(|_| IntroduceError::TimedOut)?
        .map_err(|status| IntroduceError::Rejected(status.message().to_owned()))?;

    // The reply's proofs must cover the same nonce and certificate.
    let pb::IntroduceReply { name, rpc_address, expect, met, token, mac, met_at, proofs } = reply.into_inner();
    let other = Introduction { name, rpc_address, expect, met, met_at, token };
    let transcript = Transcript::new("answers", &nonce, &digest, &other);
    let is_proven = trust.accepts_reply(address.ip(), &transcript.parts(), &Proofs { mac, proofs });
    if is_proven { Ok(other) } else { Err(IntroduceError::InvalidProof) }
}

/// The response of a server that belongs to a cluster, with a join token for the caller. Without a token, the empty
/// list of met servers still prevents the caller from bootstrapping another cluster.
pub(crate) async fn on_introduction(
    gate: &JoinGate,
    caller: Option<Endpoints>,
    request: pb::IntroduceRequest,
) -> Result<pb::IntroduceReply, Status> {
    let leaf = pki::sha256(&gate.pki.credentials().current().leaf);
    let Verified { nonce, other, may_be_node } = verify_request(&gate.trust, caller, &leaf, request).await?;
    if gate.replica.catalog().borrow().cluster().bootstrap_record().is_none() {
        return Err(Status::unavailable("this server is still bootstrapping or joining a cluster"));
    }

    if may_be_node {
        check_expected(gate, caller.map(|caller| caller.client.ip().to_canonical())).await?;
    }

    let token = token_for(gate, Role::Server).await.unwrap_or_default();
    let may_join = !token.is_empty();
    tracing::info!(
        name = other.name,
        address = other.rpc_address,
        may_join,
        "a server with the cluster secret requests to join"
    );
    if other.expect == 1 {
        tracing::warn!(
            "the cluster grows with `bootstrap_expect = 1`, so a server that loses its data would create a second cluster; \
             on all servers, raise it and list them all in `retry_join`"
        );
    }

    let name = gate.membership.name.clone();
    let rpc_address = gate.membership.rpc_address.to_string();
    let introduction =
        Introduction { name, rpc_address, expect: other.expect, met: Vec::new(), met_at: Vec::new(), token };
    reply(&gate.trust, &leaf, &nonce, introduction)
}

/// Fails unless the operator has said that a server is at this address: it is one's address already, is in this server's
/// `retry_join`, or has been given to `join-peer` here.
async fn check_expected(gate: &JoinGate, address: Option<IpAddr>) -> Result<(), Status> {
    let Some(address) = address else { return Err(Status::permission_denied("permission denied: unknown address")) };
    let is_servers = gate.replica.snapshot().cluster().servers().any(|server| server.rpc_address.ip() == address);
    if is_servers || is_own_address(address) || gate.invited.lock().contains(&address) {
        return Ok(());
    }
    for entry in &gate.retry_join {
        match cloud::resolve(entry).await {
            Ok(found) if found.iter().any(|at| at.ip() == address) => return Ok(()),
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(entry = cloud::redact(entry), %error, "failed to resolve an entry of retry_join")
            }
        }
    }
    Err(Status::permission_denied(format!(
        "permission denied: nodes may have this key or certificate too, and the cluster expects no server at {address}; \
         run `meshctl server join-peer {address}` on one of its servers, or add the address to their `retry_join`"
    )))
}

/// A join token for one peer that has authenticated itself.
pub(super) async fn token_for(gate: &JoinGate, role: Role) -> Option<String> {
    let _place = gate.try_acquire().ok()?;
    let wanted = TokenRequest { role, uses: 1, ttl: Some(TOKEN_TTL) };
    let created = housekeeping::scope(gate.pki.create_join_token(wanted));
    let reason = match tokio::time::timeout(TOKEN_TIMEOUT, created).await {
        Ok(Ok((token, _))) => return Some(token),
        Ok(Err(error)) => ErrorChain(&error).to_string(),
        Err(_) => "timed out waiting for a quorum: start the other servers or, if they are permanently lost, run \
             `meshctl server recover` here"
            .to_owned(),
    };
    tracing::warn!(reason, "failed to create a join token for a new {}", role.as_str());
    None
}

pub(crate) struct Verified {
    pub nonce: Vec<u8>,
    pub other: Introduction,
    /// See [`JoinTrust::may_be_of_node`].
    pub may_be_node: bool,
}

/// Parses a request after verifying that it was made for the certificate with this digest.
pub(crate) async fn verify_request(
    trust: &JoinTrust,
    caller: Option<Endpoints>,
    leaf: &[u8; 32],
    request: pb::IntroduceRequest,
) -> Result<Verified, Status> {
    let pb::IntroduceRequest { nonce, name, rpc_address, expect, met, mac, met_at, proofs, region } = request;
    let is_valid = nonce.len() == 32 && is_valid_name(&name) && rpc_address.parse::<SocketAddr>().is_ok();
    if !is_valid || met.len().max(met_at.len()) > PEERS_MAX {
        return Err(Status::invalid_argument("invalid introduction"));
    }

    let introduction = Introduction { name, rpc_address, expect, met, met_at, token: String::new() };
    let transcript = Transcript::new("asks", &nonce, leaf, &introduction);
    let proofs = Proofs { mac, proofs };
    trust.check_caller(Role::Server, caller, &transcript.parts(), &proofs).await?;
    let may_be_node = trust.may_be_of_node(&transcript.parts(), &proofs);

    // The region is checked after the proofs, so that only an authenticated caller learns this server's region.
    if !region.is_empty() && region != trust.region {
        tracing::warn!(name = introduction.name, "refused to form a cluster with a server of another region");
        return Err(Status::failed_precondition(format!(
            "that server is in the region `{}`, and this one in `{region:.63}`; link regions with `meshctl region \
             invite`, or give all servers of a cluster the same `region`",
            trust.region
        )));
    }
    Ok(Verified { nonce, other: introduction, may_be_node })
}

pub(crate) fn reply(
    trust: &JoinTrust,
    leaf: &[u8; 32],
    nonce: &[u8],
    introduction: Introduction,
) -> Result<pb::IntroduceReply, Status> {
    let proofs = Transcript::new("answers", nonce, leaf, &introduction).prove(trust);
    let Proofs { mac, proofs } = proofs.map_err(|error| Status::internal(ErrorChain(&error).to_string()))?;
    let Introduction { name, rpc_address, expect, met, met_at, token } = introduction;
    Ok(pb::IntroduceReply { name, rpc_address, expect, met, token, mac, met_at, proofs })
}

/// What the proofs of one side cover.
struct Transcript([Vec<u8>; 8]);

impl Transcript {
    fn new(side: &str, nonce: &[u8], leaf: &[u8; 32], introduction: &Introduction) -> Self {
        Self([
            side.into(),
            nonce.into(),
            leaf.to_vec(),
            introduction.name.as_str().into(),
            introduction.rpc_address.as_str().into(),
            introduction.expect.to_be_bytes().into(),
            introduction.met.join("\n").into(),
            introduction.token.as_str().into(),
        ])
    }

    fn parts(&self) -> [&[u8]; 8] {
        self.0.each_ref().map(Vec::as_slice)
    }

    fn prove(&self, trust: &JoinTrust) -> Result<Proofs, pki::JoinCertificateError> {
        trust.prove(&self.parts())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_is_for_one_certificate_one_side_and_one_content() {
        let trust = JoinTrust { cluster_secret: Some(pki::ClusterSecret::generate().unwrap()), ..JoinTrust::default() };
        let nonce = [1; 32];
        let leaf = [2; 32];
        let introduction = Introduction { name: "a".to_owned(), expect: 3, ..Introduction::default() };
        let proofs = Transcript::new("asks", &nonce, &leaf, &introduction).prove(&trust).unwrap();
        let verify = |side, leaf, introduction: &Introduction| {
            let transcript = Transcript::new(side, &nonce, leaf, introduction);
            trust.accepts_reply([127, 0, 0, 1].into(), &transcript.parts(), &proofs)
        };
        assert!(verify("asks", &leaf, &introduction));
        assert!(!verify("answers", &leaf, &introduction));
        assert!(!verify("asks", &[3; 32], &introduction), "somebody in between");
        assert!(!verify("asks", &leaf, &Introduction { token: "x".to_owned(), ..introduction }));
    }
}
