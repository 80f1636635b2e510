//! Why a server failed to start.

use super::bootstrap::BootstrapError;
use crate::cluster::aws::bootstrap::{ClusterSecretError, SealKeyError};
use crate::cluster::join_client::AdmissionError;
use crate::config::ConfigError;
use server_core::auth::renewal::RenewError;
use server_core::data_dir::DataDirError;
use server_core::raft::{ProposeError, ReadUnavailable, ReplicaError};
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{key}: failed to listen on {address}; {hint}")]
    Bind { key: &'static str, address: SocketAddr, hint: String, source: std::io::Error },
    #[error(transparent)]
    Listen(#[from] http_util::ListenError),
    #[error("join")]
    JoinCertificate(#[from] pki::JoinCertificateError),
    #[error("tls")]
    Tls(#[source] pki::CertificateError),
    #[error(
        "seal-key: the key differs from the cluster's in {0}, and can be chosen only for a new cluster; start with \
         `meshctl server run` and without -seal-key, or create a cluster with `meshctl server init -seal-key`"
    )]
    SealKeyMismatch(PathBuf),
    #[error("data_dir: server.pem belongs to {role} {id}, but server.json to server {expected}; restore both files")]
    CertificateMismatch { role: &'static str, id: String, expected: u64 },
    #[error("data_dir: server.pem was not issued by a CA in ca.pem; restore both files")]
    UntrustedCertificate,
    #[error("data_dir: invalid address range in founding.json")]
    Range(#[from] ipnet::AddrParseError),
    #[error("timed out waiting for this server to become leader, although it is the only voter")]
    ElectionTimeout,
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    ClusterSecret(#[from] ClusterSecretError),
    #[error(transparent)]
    SealKey(#[from] SealKeyError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Join(#[from] AdmissionError),
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error(transparent)]
    Renew(#[from] RenewError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Sign(#[from] pki::SignError),
    #[error(transparent)]
    Seal(#[from] pki::SealError),
    #[error(transparent)]
    Credentials(#[from] pki::CredentialsError),
    #[error(transparent)]
    Certificate(#[from] pki::PeerError),
}
