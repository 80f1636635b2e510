//! Deletes expired tokens. They are rejected at once, and deleted by the leader a day later.

use crate::clock;
use crate::raft::Replica;
use cluster_state::Command;
use cluster_state::acl::AclChange;
use cluster_state::acl::consul::ConsulAclChange;
use cluster_state::acl::replication::ReplicatedKey;
use model::AccessorId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const EXPIRY_TICK: Duration = Duration::from_secs(1);
/// How long a token must have been expired, by the monotonic clock, before it is deleted. If the
/// wall clock was wrong, the token becomes valid again when the clock is corrected.
const EXPIRED_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of expired tokens that are kept for that time.
const EXPIRED_MAX: usize = 1 << 14;
/// Maximum number of tokens that one command deletes.
const DELETES_MAX: usize = 1 << 14;

/// Runs while this server leads.
pub async fn delete_expired_tokens(replica: &Replica) {
    let mut nomad_since = BTreeMap::new();
    let mut consul_since = BTreeMap::new();
    loop {
        tokio::time::sleep(EXPIRY_TICK).await;
        let catalog = replica.snapshot();
        let now = clock::now();

        // The authoritative region deletes the tokens that are replicated from it.
        let mut nomad = BTreeSet::new();
        for token in catalog.acl().tokens() {
            if token.has_expired(now) && !catalog.acl().is_replicated(&ReplicatedKey::Token(token.accessor)) {
                nomad.insert(token.accessor);
            }
        }
        let nomad = long_expired(&mut nomad_since, &nomad, Instant::now());
        let mut consul = BTreeSet::new();
        for token in catalog.acl().consul_tokens() {
            if token.has_expired(now) && !catalog.acl().is_replicated(&ReplicatedKey::ConsulToken(token.accessor)) {
                consul.insert(token.accessor);
            }
        }
        let consul = long_expired(&mut consul_since, &consul, Instant::now());

        let mut changes = Vec::new();
        if !nomad.is_empty() {
            changes.push(AclChange::DeleteTokens(nomad));
        }
        if !consul.is_empty() {
            changes.push(AclChange::Consul(ConsulAclChange::DeleteTokens(consul)));
        }
        for change in changes {
            if let Err(error) = replica.propose(Command::ChangeAcl(change)).await {
                tracing::warn!(%error, "failed to delete expired ACL tokens; will retry");
            }
        }
    }
}

/// Returns the tokens to delete, as many as fit into one command. `since` records when each was first seen expired.
fn long_expired(
    since: &mut BTreeMap<AccessorId, Instant>,
    expired: &BTreeSet<AccessorId>,
    now: Instant,
) -> Vec<AccessorId> {
    since.retain(|accessor, _| expired.contains(accessor));
    for accessor in expired {
        since.entry(*accessor).or_insert(now);
    }
    let mut oldest: Vec<(Instant, AccessorId)> = since.iter().map(|(accessor, since)| (*since, *accessor)).collect();
    oldest.sort_unstable();
    let surplus = oldest.len().saturating_sub(EXPIRED_MAX);

    let mut to_delete = Vec::new();
    for (position, (since, accessor)) in oldest.into_iter().enumerate() {
        if to_delete.len() == DELETES_MAX {
            break;
        }
        if position < surplus || now - since >= EXPIRED_RETENTION {
            to_delete.push(accessor);
        }
    }
    to_delete
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wall_clock_that_jumps_deletes_no_token() {
        let token = AccessorId::from_random(1);
        let began = Instant::now();
        let mut since = BTreeMap::new();
        let mut deletable =
            |expired: &[AccessorId], after| long_expired(&mut since, &expired.iter().copied().collect(), began + after);
        assert_eq!(deletable(&[token], Duration::ZERO), []);
        assert_eq!(deletable(&[], EXPIRED_RETENTION / 2), [], "the clock was set right");
        assert_eq!(deletable(&[token], EXPIRED_RETENTION), []);
        assert_eq!(deletable(&[token], EXPIRED_RETENTION * 2), [token]);
        let many: Vec<_> = (1..=EXPIRED_MAX as u128 + 2).map(AccessorId::from_random).collect();
        assert_eq!(deletable(&many, EXPIRED_RETENTION * 2).len(), 2, "the others are retained");
        assert_eq!(deletable(&many, EXPIRED_RETENTION * 3).len(), DELETES_MAX, "the others follow");
    }
}
