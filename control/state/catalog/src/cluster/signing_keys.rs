//! The keys that sign workload identities.

use super::Cluster;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Catalog};
use cluster_state::{Refusal, SigningKey, SigningKeyChange, Table};
use std::sync::Arc;

/// Maximum number of keys. Every verifier downloads all of them.
const KEYS_MAX: usize = 32;

impl Cluster {
    /// The keys whose signatures are valid, newest first. The newest one signs.
    pub fn signing_keys(&self) -> &[SigningKey] {
        &self.signing_keys
    }

    pub(crate) fn change_signing_keys(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        change: &SigningKeyChange,
    ) -> Result<(), Refusal> {
        let mut keys = Vec::clone(&self.signing_keys);
        let newest = keys.first().map(|key| key.id.clone());
        match change {
            SigningKeyChange::Add { replaced, .. } if *replaced != newest => {
                return Err(refusal("were modified concurrently; retry"));
            }
            SigningKeyChange::Add { .. } if keys.len() >= KEYS_MAX => {
                return Err(refusal("reached the limit of 32 keys; remove unused ones"));
            }
            SigningKeyChange::Add { key, .. } => {
                keys.insert(0, SigningKey { created_at: at.time, created_at_index: at.index, ..key.clone() });
            }
            SigningKeyChange::Remove { ids } if newest.is_some_and(|newest| ids.contains(&newest)) => {
                return Err(refusal("cannot remove the active key; rotate first"));
            }
            SigningKeyChange::Remove { ids } => keys.retain(|key| !ids.contains(&key.id)),
        }
        self.signing_keys = Arc::new(keys);
        indexes.touch(Table::Cluster, at);
        Ok(())
    }
}

impl Catalog {
    /// Replaced keys that no longer matter, because every allocation from their time has ended.
    pub fn unused_signing_keys(&self) -> Vec<String> {
        let oldest = self.allocs.iter().filter(|alloc| alloc.is_live()).map(|alloc| alloc.created_at_index).min();
        let mut unused = Vec::new();
        for pair in self.cluster.signing_keys.windows(2) {
            let [successor, replaced] = pair else { continue };
            if oldest.is_none_or(|oldest| oldest > successor.created_at_index) {
                unused.push(replaced.id.clone());
            }
        }
        unused
    }
}

fn refusal(reason: &str) -> Refusal {
    Refusal::StoreInvalid { name: "signing keys".to_owned(), reason: reason.to_owned() }
}
