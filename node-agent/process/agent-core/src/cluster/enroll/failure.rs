//! The failures of an attempt to join, by whether a retry or another server may help.

use super::EnrollError;
use pki::FirstContactError;

/// Why an attempt to join through one server failed.
pub(super) enum JoinFailure {
    /// A retry, or another server, may succeed.
    Transient(String),
    /// The server belongs to another cluster than the token; other servers may belong to the right one.
    OtherCluster(FirstContactError),
    /// The server and this node share no secret; other servers may.
    Denied(EnrollError),
    Fatal(EnrollError),
}

pub(super) fn classify_contact_error(error: FirstContactError) -> JoinFailure {
    match error {
        FirstContactError::UnknownCa { .. } => JoinFailure::OtherCluster(error),
        // An overloaded server aborts handshakes.
        transient => JoinFailure::Transient(transient.to_string()),
    }
}
