//! Why an agent cannot start or continue.

use crate::cluster::enroll::EnrollError;
use crate::cluster::session::RegistrationRefused;
use crate::datapath::NetError;
use crate::node::data_dir::DataDirError;
use crate::node::store::StoreError;
use crate::preflight::PreflightError;
use bpf_loader::one_line;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("failed to install signal handlers")]
    Signals(#[source] io::Error),
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to read random bytes")]
    Random(#[source] io::Error),
    #[error("failed to read the kernel's boot id")]
    BootId(#[source] io::Error),
    #[error(transparent)]
    Enroll(#[from] EnrollError),
    #[error("vault: invalid TLS configuration")]
    VaultTls(#[source] pki::external::TlsConfigError),
    #[error("tls: failed to load the certificate")]
    Tls(#[source] pki::CertificateError),
    #[error("http_bind: failed to listen on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error(transparent)]
    Net(#[from] NetError),
    #[error("failed to attach the data path: {}{hint}", one_line(&**error))]
    DataPathAttach {
        error: Arc<NetError>,
        /// Names other nodes whose programs are still attached on this machine.
        hint: String,
    },
    #[error("the data path failed")]
    DataPathFailed(#[source] Arc<NetError>),
    #[error(transparent)]
    Refused(#[from] RegistrationRefused),
    #[error("internal error: {0}; please report this as a bug")]
    Panicked(String),
}
