//! The cluster's certificate authority (CA), and its replacement while certificates of the old and the new one are
//! in use.
//!
//! ```text
//! announced ──everybody trusts it──> issuing ──every server shows a certificate of it──> settled
//!                                       certificates of the old one are all expired ──> retired
//! ```

use model::{Index, Timestamp};

/// The CA that signs instead of the bootstrap CA. By default there is none.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CaState {
    pub successor: Option<CertificateAuthority>,
    pub rotation: Option<CaRotation>,
    pub predecessor: Option<Predecessor>,
}

/// The lost cluster that this one has replaced. Its CAs are trusted between services, never between nodes and servers: a
/// node that was revoked after the snapshot still has a certificate of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Predecessor {
    /// The certificate from which the lost cluster derived its IPv6 addresses and its trust domain.
    pub first_certificate_der: Vec<u8>,
    /// The one that all its nodes trust comes first. Empty once they are retired.
    pub authorities: Vec<CertificateAuthority>,
    /// When the last certificate that they have signed for a service expires.
    pub trusted_until: Timestamp,
    /// The index of the restored snapshot, in the lost cluster's log.
    pub snapshot_index: Index,
    /// The index of the restore, in this cluster's log.
    pub restored_at: Index,
    /// What was lost is the end of this cluster's own log, by `server recover`. Cleared at `trusted_until`.
    pub is_own_log: bool,
}

impl Predecessor {
    /// Whether its nodes are still believed.
    pub fn is_trusted(&self) -> bool {
        self.is_own_log || !self.authorities.is_empty()
    }
}

/// A replacement of the CA that is in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaRotation {
    pub next: CertificateAuthority,
    /// The next CA's key, signed by the previous CA, for machines that only trust that one.
    pub cross_certificate_der: Vec<u8>,
    pub stage: RotationStage,
    /// Identifies this rotation.
    pub announced_at: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationStage {
    Announced,
    Issuing,
    Settled {
        /// When the last certificate of the previous CA expires.
        old_until: Timestamp,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CaChange {
    /// Refused while another rotation is in progress.
    Announce { next: CertificateAuthority, cross_certificate_der: Vec<u8> },
    /// Moves the rotation to its next stage; refused for any other stage.
    Advance { announced_at: Index, stage: RotationStage },
    /// The old CA is no longer trusted.
    Retire { announced_at: Index },
    /// The CAs of the [`Predecessor`] are no longer trusted.
    RetirePredecessor,
}

/// The cluster's certificate authority. Its private key is sealed under the servers' seal key, so that Raft
/// never stores it in the clear.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateAuthority {
    pub certificate_der: Vec<u8>,
    pub sealed_key: Vec<u8>,
}

impl CaState {
    pub fn stage(&self) -> Option<RotationStage> {
        self.rotation.as_ref().map(|rotation| rotation.stage)
    }
}
