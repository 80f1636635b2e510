//! Identities of servers and nodes: the cluster's CA, certificates that contain a role and an id, join tokens, the
//! verified first contact, TLS for all RPCs, and workload identity tokens.
//!
//! ```text
//!   token  mesh1.<ca digest | role | secret>
//!     |
//!   fetch_ca(addr, digest)     TLS whose verifier looks for exactly that CA in the presented chain
//!     |
//!   Join(token, CSR)           ordinary verification with that CA and the name server.mesh
//!     |
//!   Credentials                leaf (mesh://server/<id> or mesh://agent/<node id>) + CA: mTLS from here on
//! ```
//!
//! Only TLS 1.3 and the ring provider are supported. Certificates are short-lived and renewed at half of their lifetime
//! ([`renew_at`]); handshakes present the newest one ([`LiveCredentials`]). A machine that was offline until its
//! certificate expired is recognized by its key ([`expired_identity`]), and within [`REJOIN_WINDOW`] it needs no token
//! to rejoin.
//!
//! External clients trust other CAs, so their listeners have separate certificates ([`Certificates`]).

mod cluster;
pub mod external;
mod handshake_signatures;
mod join;
mod jwt;
mod one_time;
mod rpc;

pub use cluster::ca::{CertificateAuthority, KeyAndRequest, SignError, Subject, VALIDITY_DEFAULT};
pub use cluster::credentials::{
    Credentials, CredentialsError, MtlsConfigs, anonymous_client_config, certificate_pem, is_raft_connection,
};
pub use cluster::details::CertificateDetails;
pub use cluster::peer::{PeerError, is_valid_at, peer_role, valid_until};
pub use cluster::renewal::{LiveCredentials, ReplaceError, renew_at, retry_renewal_in, wait_until_due};
pub use cluster::seal::{SealError, SealKey};
pub use cluster::service_mesh::service_of;
pub use external::certificates::{CertificateError, Certificates};
pub use join::certificate_proof::{JoinCertificate, JoinCertificateError};
pub use join::cluster_secret::{
    ClusterSecret, ProvisionalError, SecretError, fetch_leaf, nonce, pinned_client_config, provisional_credentials,
};
pub use join::fetch_ca::{FirstContactError, check_cluster, fetch_ca, is_unknown_ca_error};
pub use join::rejoin::{ExpiredIdentity, REJOIN_WINDOW, expired_identity};
pub use join::secrets::{Enrollment, JoinKey, JoinKeyError, JoinSecrets};
pub use join::token::{Token, TokenError};
pub use jwt::{Signer, SignerError, UnverifiedToken};
pub use one_time::OneTimeIdentity;
pub use rpc::connector::Connector;
pub use rpc::pool::ConnectionPool;
pub use rpc::silence::{PING_TIMEOUT, Patience, SilenceLimit};
pub use rpc::{
    CONNECTION_WINDOW_BYTES, InvalidServerName, RPC_MESSAGE_BYTES_MAX, SHARED_CALLS_MAX, STREAM_WINDOW_BYTES, channel,
    patient_channel,
};

use model::ServerId;

/// The DNS name that every server's certificate carries.
pub const SERVER_NAME: &str = "server.mesh";

/// The DNS name of one server. Connections that require this name refuse all other servers, although the same
/// CA signed their certificates.
pub fn server_name(id: ServerId) -> String {
    format!("{id}.{SERVER_NAME}")
}

/// Computes a SHA-256 digest. Tokens contain the CA's, and the catalog stores that of each token's secret.
pub fn sha256(data: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, data).as_ref());
    out
}

/// Computes [`sha256`] incrementally, for data that arrives in chunks.
pub struct Digest(ring::digest::Context);

impl Default for Digest {
    fn default() -> Self {
        Self(ring::digest::Context::new(&ring::digest::SHA256))
    }
}

impl Digest {
    pub fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    pub fn finish(self) -> [u8; 32] {
        let mut out = [0; 32];
        out.copy_from_slice(self.0.finish().as_ref());
        out
    }
}

fn random<const N: usize>() -> Result<[u8; N], NoRandomness> {
    let mut bytes = [0; N];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes).map_err(|_| NoRandomness)?;
    Ok(bytes)
}

/// The kernel returned no random bytes (getrandom failed), so this machine cannot create secrets now.
#[derive(Debug, thiserror::Error)]
#[error("failed to get random bytes from the kernel; check that getrandom(2) is not blocked by a seccomp filter")]
pub struct NoRandomness;

#[cfg(test)]
mod tests;
