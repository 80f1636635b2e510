//! Errors of CSI plugins and volumes.

use agent_core::util::clock::human;
use agent_core::util::grpc::{self, RpcError};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, thiserror::Error)]
pub enum CsiError {
    #[error("failed to connect to the plugin's socket {}", socket.display())]
    Connect { socket: PathBuf, source: tonic::transport::Error },
    #[error("{call}: {}", grpc::describe(status))]
    Call { call: &'static str, status: tonic::Status },
    #[error("{call}: timed out after {}", human(*timeout))]
    Timeout { call: &'static str, timeout: Duration },
    #[error("the plugin is not ready")]
    NotReady,
    #[error("the plugin has no controller service; set its type to \"node\"")]
    NoControllerService,
    #[error("CreateVolume: the response contains no volume")]
    NoVolumeCreated,
    #[error("invalid access mode `{0}`")]
    AccessMode(String),
    #[error("the controller call failed")]
    ControllerTask(#[from] tokio::task::JoinError),
    #[error("CSI plugin {0} is not running or not healthy on this node; check the job that runs it")]
    PluginUnavailable(String),
    #[error("failed to create the directories of CSI plugin {plugin}")]
    PluginDirs { plugin: String, source: io::Error },
    #[error("invalid volume source")]
    Source(#[from] model::ValidationError),
    #[error("this agent has no servers")]
    NoServers,
    #[error(transparent)]
    Claim(#[from] RpcError),
    #[error("failed to access the node's CSI mounts and records")]
    Files(#[from] io::Error),
    #[error("the plugin no longer knows the volume; unmount {} manually", .0.display())]
    StillMounted(PathBuf),
    #[error("volume {name}")]
    Volume { name: String, source: Box<CsiError> },
}

impl CsiError {
    pub(super) fn for_volume(self, name: &str) -> Self {
        Self::Volume { name: name.to_owned(), source: Box::new(self) }
    }
}
