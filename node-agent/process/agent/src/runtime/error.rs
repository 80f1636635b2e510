//! Why an agent cannot start or continue.

use crate::preflight::PreflightError;
use agent_core::cluster::enroll::EnrollError;
use agent_core::cluster::session::RegistrationRefused;
use agent_core::config::AgentMode;
use agent_core::datapath::NetError;
use agent_core::node::data_dir::DataDirError;
use agent_core::node::store::StoreError;
use model::NodeId;
use std::io;
use std::sync::Arc;
use usertext::one_line;

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error(transparent)]
    KeptSettings(#[from] agent_core::node::kept_settings::KeptSettingsError),
    #[error(transparent)]
    Definition(#[from] agent_registry::DefinitionError),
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
    #[error(transparent)]
    LogSink(#[from] log_shipper::StartError),
    #[error("vault: invalid TLS configuration")]
    VaultTls(#[source] pki::external::TlsConfigError),
    #[error("tls: failed to load the certificate")]
    Tls(#[source] pki::CertificateError),
    #[error("{key}: failed to listen on {address}")]
    Listen { key: &'static str, address: String, source: io::Error },
    #[error(
        "node_id: the data directory belongs to node {stored}, not {configured}; correct or remove the setting, or use \
         another directory"
    )]
    OtherNodeId { stored: NodeId, configured: NodeId },
    #[error(
        "client.mode: `{}` cannot continue the allocations that still run on this node; drain the node in its former \
         mode first, or run `meshctl agent purge`",
        .0.as_str()
    )]
    LiveAllocations(AgentMode),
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
