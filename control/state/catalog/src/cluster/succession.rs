//! What a new cluster takes over from the lost one whose snapshot is restored into it, so that the running tasks' addresses,
//! certificates and identities stay valid.

use super::Cluster;
use crate::ApplyContext;
use cluster_state::{CaState, CertificateAuthority, JoinToken, Predecessor, SigningKey};
use model::Index;
use std::sync::Arc;
use std::time::Duration;

/// No certificate of a service is valid for longer, so the lost cluster's have all expired by then.
pub const SERVICE_CERTIFICATE_VALIDITY_MAX: Duration = Duration::from_secs(24 * 3600);

impl Cluster {
    /// The certificate from which the cluster's IPv6 addresses and its trust domain are derived. It outlasts rotations and
    /// the loss of all servers.
    pub fn first_certificate_der(&self) -> Option<&[u8]> {
        match &self.ca.predecessor {
            Some(predecessor) => Some(&predecessor.first_certificate_der),
            None => Some(&self.bootstrap_record()?.authority.certificate_der),
        }
    }

    /// The lost cluster's authorities, as long as they are trusted between services.
    pub fn inherited_authorities(&self) -> &[CertificateAuthority] {
        self.ca.predecessor.as_ref().map_or(&[], |predecessor| &predecessor.authorities)
    }

    /// The authorities whose certificates services accept, with the one that signs first.
    pub fn service_authorities(&self) -> impl Iterator<Item = &CertificateAuthority> {
        self.authorities().chain(self.inherited_authorities())
    }

    /// Whether the awaited nodes are members that have yet to reconnect after `server recover`.
    pub fn is_recovering_own_log(&self) -> bool {
        self.ca.predecessor.as_ref().is_some_and(|lost| lost.is_own_log && lost.authorities.is_empty())
    }

    /// Records that the cluster's log after `known` may be lost.
    pub(crate) fn succeed_own_log(&mut self, at: ApplyContext, known: Index) {
        let Some(first) = self.first_certificate_der() else { return };
        let predecessor = Predecessor {
            first_certificate_der: first.to_vec(),
            authorities: self.inherited_authorities().to_vec(),
            trusted_until: at.time.plus(SERVICE_CERTIFICATE_VALIDITY_MAX),
            snapshot_index: known,
            restored_at: at.index,
            is_own_log: true,
        };
        self.ca = Arc::new(CaState { predecessor: Some(predecessor), ..CaState::clone(&self.ca) });
    }

    /// Records that another snapshot of the lost cluster has replaced the first.
    pub(crate) fn on_predecessor_restored(&mut self, at: ApplyContext, lost: &Cluster, snapshot_index: Index) {
        let is_same = |own: &&Predecessor| Some(&own.first_certificate_der[..]) == lost.first_certificate_der();
        if let Some(own) = self.ca.predecessor.as_ref().filter(is_same) {
            let predecessor = Predecessor { snapshot_index, restored_at: at.index, ..own.clone() };
            self.ca = Arc::new(CaState { predecessor: Some(predecessor), ..CaState::clone(&self.ca) });
        }
    }

    pub(crate) fn succeed(&mut self, at: ApplyContext, lost: &Cluster, snapshot_index: Index) {
        let Some(first) = lost.first_certificate_der() else { return };
        let Some(established) = lost.established_authority() else { return };

        // Services keep trusting the lost cluster's authorities until their certificates have expired.
        let others = lost.service_authorities().filter(|authority| *authority != established);
        let predecessor = Predecessor {
            first_certificate_der: first.to_vec(),
            authorities: std::iter::once(established).chain(others).cloned().collect(),
            trusted_until: at.time.plus(SERVICE_CERTIFICATE_VALIDITY_MAX),
            snapshot_index,
            restored_at: at.index,
            is_own_log: false,
        };
        self.ca = Arc::new(CaState { predecessor: Some(predecessor), ..CaState::clone(&self.ca) });

        // A key is dropped when no allocation is as old as the key after it. The restored ones are at most as old as this
        // command, so all keys count as made now.
        let made_now = |key: &SigningKey| SigningKey { created_at_index: at.index, ..key.clone() };
        self.signing_keys = Arc::new(self.signing_keys.iter().chain(lost.signing_keys.iter()).map(made_now).collect());

        // Nodes that the lost cluster had revoked stay revoked.
        let revocations = lost.join_tokens().filter(|token| token.marks_revoked_node());
        self.join_tokens.extend(revocations.map(|marker| (marker.digest, JoinToken::clone(marker))));
    }
}
