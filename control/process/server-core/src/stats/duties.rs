//! Outcomes of the leader's duties that depend on services outside the cluster, for metrics.

use std::sync::atomic::AtomicU64;

#[derive(Default)]
pub struct DutyStats {
    /// When the newest scheduled snapshot was saved, in Unix time; 0 if none is known.
    pub snapshot_saved_at: AtomicU64,
    pub snapshot_failures: AtomicU64,
    pub secrets_failures: AtomicU64,
    pub jwks_failures: AtomicU64,
    pub acme: CertificateStats,
    pub vault_kv: CertificateStats,
    pub vault_pki: CertificateStats,
}

/// Of one source of the ingress's certificates.
#[derive(Default)]
pub struct CertificateStats {
    /// New and renewed certificates.
    pub updates: AtomicU64,
    pub failures: AtomicU64,
}
