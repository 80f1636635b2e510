//! Lock sessions. A session ends on request, when its TTL expires, or when its node or one of its checks fails.

use super::Store;
use crate::refusals::invalid;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Catalog, Nodes, Registrations};
use cluster_state::store::KEY_BYTES_MAX;
use cluster_state::store::lock::{
    LOCK_DELAY_MAX, LockChange, LockDelay, LockSession, SessionBehavior, TTL_FLOOR, TTL_MAX, TTL_MIN,
};
use cluster_state::{Refusal, Table};
use model::{Index, LockSessionId, NodeId, NodeStatus};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of sessions, so that a client that never ends them is stopped here and not by the
/// server's memory.
const SESSIONS_MAX: usize = 1 << 14;
/// Maximum number of checks of a session.
const CHECKS_MAX: usize = 64;

impl Store {
    pub fn lock_session(&self, id: LockSessionId) -> Option<&Arc<LockSession>> {
        self.lock_sessions.get(&id)
    }

    /// All lock sessions, ordered by id.
    pub fn lock_sessions(&self) -> impl Iterator<Item = &Arc<LockSession>> {
        self.lock_sessions.values()
    }

    pub(super) fn existing_session(&self, id: LockSessionId) -> Result<&Arc<LockSession>, Refusal> {
        self.lock_session(id).ok_or(Refusal::SessionUnknown { id })
    }

    fn create_lock_session(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        nodes: &Nodes,
        registrations: &Registrations,
        session: &LockSession,
    ) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err(invalid(&session.name, reason));
        if session.name.len() > KEY_BYTES_MAX || session.name.chars().any(char::is_control) {
            return refuse("invalid session name: must not exceed 512 bytes or contain control characters");
        }
        let shortest = if at.feature_level >= crate::features::SHORT_SESSION_TTLS { TTL_FLOOR } else { TTL_MIN };
        if session.ttl.is_some_and(|ttl| !(shortest..=TTL_MAX).contains(&ttl)) || session.lock_delay > LOCK_DELAY_MAX {
            return refuse("invalid session: the TTL must be between 10s and 24h, and the lock delay at most 60s");
        }
        if self.lock_sessions.len() >= SESSIONS_MAX {
            return refuse("reached the limit of 16384 sessions; destroy some, or give them a TTL");
        }

        // A session cannot begin in a state that would end it, such as a lost node or a failed check.
        if let Some(id) = session.node_id.filter(|id| is_invalidated_by_node(nodes, session, *id)) {
            return Err(Refusal::NodeUnknown { id });
        }
        if let Some(name) = &session.details.external_node
            && registrations.external_node(name).is_none()
        {
            return Err(invalid(name, "the session's node is not registered"));
        }
        if session.details.ttl.len() > KEY_BYTES_MAX || !session.details.service_checks.is_subset(&session.checks) {
            return refuse("invalid session: its TTL is too long a text, or a service check is not among its checks");
        }
        if session.checks.len() > CHECKS_MAX {
            return refuse("a session may have at most 64 checks");
        }
        if let Some(check) = registrations.failed_check_of(session) {
            return Err(invalid(check, "check is critical, or is not registered at the session's node"));
        }

        let session =
            LockSession { created_at_index: at.index, renewed_at_index: at.index, ..LockSession::clone(session) };
        self.lock_sessions.insert(session.id, Arc::new(session));
        indexes.touch(Table::LockSessions, at);
        Ok(())
    }

    fn sessions_of_failed_checks(&self, registrations: &Registrations, id: NodeId) -> Vec<LockSessionId> {
        let has_checks = |session: &&Arc<LockSession>| session.node_id == Some(id) && !session.checks.is_empty();
        let sessions: Vec<&Arc<LockSession>> = self.lock_sessions().filter(has_checks).collect();
        // Few nodes have such sessions, and a node may have thousands of checks.
        if sessions.is_empty() {
            return Vec::new();
        }
        let working = registrations.non_critical_checks(id);
        let has_failed = |session: &&Arc<LockSession>| match session.details.external_node {
            None => session.checks.iter().any(|id| !working.contains(id.as_str())),
            Some(_) => registrations.failed_check_of(session).is_some(),
        };
        sessions.into_iter().filter(has_failed).map(|session| session.id).collect()
    }
}

impl Catalog {
    pub(crate) fn change_lock(&mut self, at: ApplyContext, change: &LockChange) -> Result<(), Refusal> {
        match change {
            LockChange::Create(session) => {
                self.store.create_lock_session(at, &mut self.indexes, &self.nodes, &self.registrations, session)?
            }
            LockChange::Renew { id } => {
                // A renewal touches no table, so it wakes no blocking query.
                let existing = self.store.existing_session(*id)?;
                let renewed = LockSession { renewed_at_index: at.index, ..LockSession::clone(existing) };
                self.store.lock_sessions.insert(*id, Arc::new(renewed));
            }
            LockChange::Destroy { id, renewed_at } => {
                // A renewal may have come between the leader's decision that the TTL has expired and this command.
                if let Some(session) = self.store.lock_session(*id)
                    && renewed_at.is_none_or(|seen| session.renewed_at_index <= seen)
                {
                    self.destroy_lock_session(at, *id);
                }
            }
            LockChange::Acquire(write) => self.store.acquire(at, &mut self.indexes, write)?,
            LockChange::Release(write) => self.store.release(at, &mut self.indexes, write)?,
            LockChange::ExpireDelays(keys) => {
                for (key, since) in keys {
                    if self.store.lock_delays.get(key).is_some_and(|locked| locked.since == *since) {
                        self.store.lock_delays.remove(key);
                    }
                }
            }
        }
        Ok(())
    }

    /// Ends the sessions of the node with a check that has failed or is gone.
    pub(crate) fn invalidate_sessions_of_failed_checks(&mut self, at: ApplyContext, id: NodeId) {
        for id in self.store.sessions_of_failed_checks(&self.registrations, id) {
            self.destroy_lock_session(at, id);
        }
    }

    /// Ends the sessions of an external node if it is gone, and those with a check that has failed or is gone.
    pub(crate) fn invalidate_sessions_of_external_node(&mut self, at: ApplyContext, name: &str) {
        let is_gone = self.registrations.external_node(name).is_none();
        let of_node =
            self.store.lock_sessions().filter(|session| session.details.external_node.as_deref() == Some(name));
        let ended = of_node.filter(|session| is_gone || self.registrations.failed_check_of(session).is_some());
        let ended: Vec<LockSessionId> = ended.map(|session| session.id).collect();
        for id in ended {
            self.destroy_lock_session(at, id);
        }
    }

    /// Ends restored sessions whose checks have failed or disappeared since the snapshot. Nothing else would end them,
    /// because an agent's report is applied only if it changes something.
    pub(crate) fn invalidate_restored_sessions(&mut self, at: ApplyContext) {
        let with_checks = self.store.lock_sessions().filter(|session| !session.checks.is_empty());
        let nodes: BTreeSet<NodeId> = with_checks.filter_map(|session| session.node_id).collect();
        for id in nodes {
            self.invalidate_sessions_of_failed_checks(at, id);
        }
    }

    /// Ends the sessions of nodes that are down or gone.
    pub(crate) fn invalidate_sessions_of_lost_nodes(&mut self, at: ApplyContext) {
        let is_lost = |session: &&Arc<LockSession>| {
            session.node_id.is_some_and(|id| is_invalidated_by_node(&self.nodes, session, id))
        };
        let lost: Vec<LockSessionId> = self.store.lock_sessions().filter(is_lost).map(|session| session.id).collect();
        for id in lost {
            self.destroy_lock_session(at, id);
        }
    }

    fn destroy_lock_session(&mut self, at: ApplyContext, id: LockSessionId) {
        let Some(session) = self.store.lock_sessions.remove(&id) else { return };
        self.services.delete_session_queries(at, &mut self.indexes, id);
        self.indexes.touch(Table::LockSessions, at);

        // Nobody can lock the session's keys until its lock delay has passed.
        let keys: Vec<String> = self.store.keys_by_session.remove(&id).into_iter().flatten().collect();
        if !session.lock_delay.is_zero() {
            for key in &keys {
                let locked = LockDelay { key: key.clone(), delay: session.lock_delay, since: at.index };
                self.store.lock_delays.insert(key.clone(), Arc::new(locked));
            }
        }

        match session.behavior {
            SessionBehavior::Delete => self.store.delete_keys(at, &mut self.indexes, keys),
            SessionBehavior::Release => {
                for key in &keys {
                    self.store.unlock(at, &mut self.indexes, key);
                }
            }
        }
    }
}

/// Restarts the TTL of a restored session, because its holder had no chance to renew it.
pub(crate) fn rebase_session(at: Index, session: &mut LockSession) {
    session.created_at_index = session.created_at_index.min(at);
    session.renewed_at_index = at;
}

/// Whether the session ends because its node is down or gone.
fn is_invalidated_by_node(nodes: &Nodes, session: &LockSession, id: NodeId) -> bool {
    match nodes.get(id) {
        Some(node) => node.status == NodeStatus::Down && !session.survives_node,
        // Without a TTL, nothing else would ever end the session. Checks are gone with their node.
        None => !session.survives_node || session.ttl.is_none() || !session.checks.is_empty(),
    }
}
