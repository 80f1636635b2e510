//! What the replicated state knows of the servers' audit logs.

use model::{ServerId, Timestamp};

/// The last line of a server's audit log that was on disk at some time. Lines up to it cannot be removed unnoticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditCheckpoint {
    pub server: ServerId,
    /// The line's sequence number.
    pub seq: u64,
    /// Its keyed hash, which covers all earlier lines.
    pub mac: [u8; 16],
    pub time: Timestamp,
}
