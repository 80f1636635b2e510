//! Why a write or a consistent read failed, and the HTTP status of each cause.

use axum::http::StatusCode;
use cluster_state::Refusal;
use http_util::HttpError;
use tonic::Status;

#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The replicated state refused the command. Every server gives the same result.
    #[error("{0}")]
    Refused(Refusal),
    #[error("no leader is elected; check that a majority of the servers is running, then try again")]
    NoLeader,
    /// Contains the reason that the leader gives, such as a full disk.
    #[error("the leader rejected the command: {0}")]
    Rejected(String),
    #[error("the leader's disk is full or stalled; free some space, then try again")]
    DiskStalled,
    #[error(
        "the disk is full on too many servers for a quorum, so nothing was written; free some space in their data \
         directories, then try again"
    )]
    DiskFull,
    #[error(
        "this server's disk is full and no leader accepts writes, so nothing was written; free some space in the \
         servers' data directories, then try again"
    )]
    DiskFullWithoutLeader,
    #[error("too many pending commands; try again in a moment")]
    Overloaded,
    #[error("{reason}")]
    TooLarge { reason: String },
    #[error("timed out waiting for the leader; check whether the change took effect before repeating it")]
    OutcomeUnknown,
    #[error("the command requires feature level {needed}, but the cluster is at {cluster}; upgrade every server first")]
    FeatureLevel { cluster: u32, needed: u32 },
    #[error("failed to decode the leader's response: {0}; run the same release on every server")]
    InvalidResponse(String),
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum ReadUnavailable {
    #[error(
        "no leader is elected, so consistent reads are unavailable; check that a majority of the servers is \
         running, or allow stale reads (?stale, in commands -stale)"
    )]
    NoLeader,
    #[error("too many pending reads; try again in a moment, or add ?stale to read this server's own state")]
    Overloaded,
}

impl From<ProposeError> for HttpError {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        match error {
            ProposeError::Refused(Refusal::JobUnknown { .. }) => Self::not_found("job not found"),
            ProposeError::Refused(Refusal::NodeUnknown { .. }) => Self::not_found("node not found"),
            ProposeError::Refused(Refusal::DeploymentUnknown { .. }) => Self::not_found("deployment not found"),
            ProposeError::Refused(Refusal::JobIndexConflict { .. } | Refusal::CasMismatch { .. }) => {
                Self::new(StatusCode::CONFLICT, text)
            }
            // Consul's clients open a new session when they see this text with this status.
            ProposeError::Refused(Refusal::SessionUnknown { .. }) => Self::internal(text),
            ProposeError::Refused(_) | ProposeError::FeatureLevel { .. } => Self::bad_request(text),
            ProposeError::TooLarge { .. } => Self::new(StatusCode::PAYLOAD_TOO_LARGE, text),
            ProposeError::NoLeader => Self::internal(format!("No cluster leader: {text}")),
            ProposeError::Overloaded => Self::new(StatusCode::TOO_MANY_REQUESTS, text),
            ProposeError::Rejected(_)
            | ProposeError::DiskStalled
            | ProposeError::DiskFull
            | ProposeError::DiskFullWithoutLeader
            | ProposeError::OutcomeUnknown
            | ProposeError::InvalidResponse(_) => Self::internal(text),
        }
    }
}

impl From<ReadUnavailable> for HttpError {
    fn from(error: ReadUnavailable) -> Self {
        match error {
            ReadUnavailable::NoLeader => Self::internal(format!("No cluster leader: {error}")),
            ReadUnavailable::Overloaded => Self::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()),
        }
    }
}

impl From<ReadUnavailable> for Status {
    fn from(error: ReadUnavailable) -> Self {
        Self::unavailable(error.to_string())
    }
}
