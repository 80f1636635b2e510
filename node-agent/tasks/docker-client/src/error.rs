//! Errors of container engines, worded for task events.

use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error(
        "failed to connect to the container engine at {socket} (start it, or set its socket in the agent's configuration)"
    )]
    Unreachable {
        socket: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("timed out waiting for the container engine at {socket}; check its log or restart it")]
    Timeout { socket: PathBuf },
    #[error("failed to {action}: lost the connection to the container engine (restart it and check its log)")]
    Disconnected {
        action: &'static str,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// `message` is the engine's own text.
    #[error("failed to {action}: the container engine returned: {message}")]
    Refused { action: &'static str, status: u16, message: String },
    #[error("failed to {action}")]
    InvalidResponse {
        action: &'static str,
        #[source]
        source: Box<bollard::errors::Error>,
    },
    #[error("image {image}: {problem}")]
    Image { image: String, problem: String },
    #[error("failed to {action}")]
    Io {
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("failed to start the allocation's sandbox container: {problem}")]
    Sandbox { problem: String },
    #[error("{0}")]
    Other(String),
}

impl EngineError {
    /// Whether the engine could not be reached, as opposed to having refused the request.
    pub fn is_unavailable(&self) -> bool {
        matches!(self, EngineError::Unreachable { .. } | EngineError::Timeout { .. } | EngineError::Disconnected { .. })
    }

    pub fn status(&self) -> Option<u16> {
        match self {
            EngineError::Refused { status, .. } => Some(*status),
            _ => None,
        }
    }

    pub(crate) fn from_engine(action: &'static str) -> impl Fn(bollard::errors::Error) -> Self {
        use bollard::errors::Error;
        move |error| match error {
            Error::DockerResponseServerError { status_code, message } => {
                Self::Refused { action, status: status_code, message }
            }
            Error::DockerStreamError { error } => Self::Refused { action, status: 500, message: error },
            source @ Error::JsonDataError { .. } => Self::InvalidResponse { action, source: Box::new(source) },
            source => Self::Disconnected { action, source: Box::new(source) },
        }
    }

    /// Converts an error of the connection to the engine.
    pub(crate) fn connection(action: &'static str) -> impl Fn(io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof};
        move |source| match source.kind() {
            BrokenPipe | ConnectionRefused | ConnectionReset | NotFound | UnexpectedEof => {
                Self::Disconnected { action, source: Box::new(source) }
            }
            _ => Self::Io { action, source },
        }
    }

    pub(crate) fn io(action: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }
}
