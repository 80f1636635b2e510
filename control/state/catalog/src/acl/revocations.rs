//! Keeps deleted tokens deleted when a cluster returns to an earlier state of its own.

use super::{Acl, TOKENS_MAX};
use cluster_state::acl::AclRecords;
use cluster_state::acl::consul::{ConsulPolicy, ConsulToken};
use model::AccessorId;
use std::collections::BTreeSet;

impl Acl {
    /// Removes the tokens from a snapshot's records that have been deleted since.
    pub(crate) fn keep_revocations(&self, restored: &mut AclRecords) {
        let current = self.records();
        let mut known = current.displaced.clone();
        known.extend(accessors(&current));
        let is_known = BTreeSet::from_iter(known.iter().copied());

        // If a management token is gone, those that have replaced it must stay, or nobody could manage the cluster.
        let deleted: Vec<_> = restored.tokens.extract_if(.., |token| !is_known.contains(&token.accessor)).collect();
        if deleted.iter().any(|token| token.is_management) {
            for token in current.tokens.into_iter().filter(|token| token.is_management) {
                restored.tokens.retain(|old| old.accessor != token.accessor);
                restored.tokens.push(token);
            }
        }
        let consul = &mut restored.consul.tokens;
        let deleted: Vec<_> = consul.extract_if(.., |token| !is_known.contains(&token.accessor)).collect();
        if deleted.iter().any(manages_consul) {
            for token in current.consul.tokens.into_iter().filter(manages_consul) {
                consul.retain(|old| old.accessor != token.accessor);
                consul.push(token);
            }
        }

        let kept: BTreeSet<AccessorId> = accessors(restored).collect();
        known.retain(|accessor| !kept.contains(accessor));
        restored.displaced = known.split_off(known.len().saturating_sub(TOKENS_MAX));
    }
}

fn accessors(records: &AclRecords) -> impl Iterator<Item = AccessorId> {
    records.tokens.iter().map(|token| token.accessor).chain(records.consul.tokens.iter().map(|token| token.accessor))
}

fn manages_consul(token: &ConsulToken) -> bool {
    token.grants.policies.contains(&ConsulPolicy::GLOBAL_MANAGEMENT)
}
