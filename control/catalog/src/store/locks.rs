//! Lock sessions and the keys that they hold.

use crate::store::invalid;
use crate::{ApplyContext, Catalog};
use model::store::KEY_BYTES_MAX;
use model::store::lock::{
    LOCK_DELAY_MAX, LockChange, LockDelay, LockSession, LockedWrite, SessionBehavior, TTL_MAX, TTL_MIN,
};
use model::{Health, Index, KvEntry, LockSessionId, NodeId, NodeStatus, Refusal, Table};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of sessions, so that a client that never ends them is stopped here and not by the
/// server's memory.
const SESSIONS_MAX: usize = 1 << 14;
/// Maximum number of checks of a session.
const CHECKS_MAX: usize = 64;

impl Catalog {
    pub fn lock_session(&self, id: LockSessionId) -> Option<&Arc<LockSession>> {
        self.lock_sessions.get(&id)
    }

    /// Ordered by id.
    pub fn lock_sessions(&self) -> impl Iterator<Item = &Arc<LockSession>> {
        self.lock_sessions.values()
    }

    /// Keys that cannot be locked yet, ordered by key.
    pub fn lock_delays(&self) -> impl Iterator<Item = &Arc<LockDelay>> {
        self.lock_delays.values()
    }

    pub(crate) fn change_lock(&mut self, at: ApplyContext, change: &LockChange) -> Result<(), Refusal> {
        match change {
            LockChange::Create(session) => self.create_lock_session(at, session)?,
            LockChange::Renew { id } => {
                let existing = self.existing_session(*id)?;
                let renewed = LockSession { renewed_at_index: at.index, ..LockSession::clone(existing) };
                self.lock_sessions.insert(*id, Arc::new(renewed));
            }
            LockChange::Destroy { id, renewed_at } => {
                let is_not_renewed =
                    |session: &&Arc<LockSession>| renewed_at.is_none_or(|at| session.renewed_at_index <= at);
                if self.lock_session(*id).filter(is_not_renewed).is_some() {
                    self.destroy_lock_session(at, *id);
                }
            }
            LockChange::Acquire(write) => self.acquire(at, write)?,
            LockChange::Release(write) => self.release(at, write)?,
            LockChange::ExpireDelays(keys) => {
                for (key, since) in keys {
                    if self.lock_delays.get(key).is_some_and(|locked| locked.since == *since) {
                        self.lock_delays.remove(key);
                    }
                }
            }
        }
        Ok(())
    }

    fn existing_session(&self, id: LockSessionId) -> Result<&Arc<LockSession>, Refusal> {
        self.lock_session(id).ok_or(Refusal::SessionUnknown { id })
    }

    fn create_lock_session(&mut self, at: ApplyContext, session: &LockSession) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err(invalid(&session.name, reason));
        if session.name.len() > KEY_BYTES_MAX || session.name.chars().any(char::is_control) {
            return refuse("invalid session name: must not exceed 512 bytes or contain control characters");
        }
        if session.ttl.is_some_and(|ttl| !(TTL_MIN..=TTL_MAX).contains(&ttl)) || session.lock_delay > LOCK_DELAY_MAX {
            return refuse("invalid session: the TTL must be between 10s and 24h, and the lock delay at most 60s");
        }
        if self.lock_sessions.len() >= SESSIONS_MAX {
            return refuse("reached the limit of 16384 sessions; destroy some, or give them a TTL");
        }
        if let Some(id) = session.node_id.filter(|id| self.is_invalidated_by_node(session, *id)) {
            return Err(Refusal::NodeUnknown { id });
        }
        if let Some(name) = session.details.external_node.as_ref().filter(|name| self.external_node(name).is_none()) {
            return Err(invalid(name, "the session's node is not registered"));
        }
        if session.details.ttl.len() > KEY_BYTES_MAX || !session.details.service_checks.is_subset(&session.checks) {
            return refuse("invalid session: its TTL is too long a text, or a service check is not among its checks");
        }
        if session.checks.len() > CHECKS_MAX {
            return refuse("a session may have at most 64 checks");
        }
        if let Some(check) = self.failed_check(session) {
            return Err(invalid(check, "check is critical, or is not registered at the session's node"));
        }
        let session =
            LockSession { created_at_index: at.index, renewed_at_index: at.index, ..LockSession::clone(session) };
        self.lock_sessions.insert(session.id, Arc::new(session));
        self.touch(Table::LockSessions, at);
        Ok(())
    }

    /// Whether the session ends because its node is down or gone.
    fn is_invalidated_by_node(&self, session: &LockSession, id: NodeId) -> bool {
        match self.node(id) {
            Some(node) => node.status == NodeStatus::Down && !session.survives_node,
            // Without a TTL, nothing else would ever end the session. Checks are gone with their node.
            None => !session.survives_node || session.ttl.is_none() || !session.checks.is_empty(),
        }
    }

    /// The ids of the non-critical checks that are registered at the node's agent.
    fn non_critical_checks(&self, id: NodeId) -> BTreeSet<&str> {
        let of_services = self.node_services(id).flat_map(|service| &service.checks);
        let all = self.node_checks(id).iter().chain(of_services);
        all.filter(|check| check.health != Health::Critical).map(|check| check.id.as_str()).collect()
    }

    /// A check of the session that is critical or that its node does not have.
    fn failed_check<'a>(&self, session: &'a LockSession) -> Option<&'a String> {
        if let Some(node) = &session.details.external_node {
            let works =
                |id: &str| self.external_check(node, id).is_some_and(|one| one.check.health != Health::Critical);
            return session.checks.iter().find(|id| !works(id));
        }
        let working = session.node_id.map(|id| self.non_critical_checks(id)).unwrap_or_default();
        session.checks.iter().find(|id| !working.contains(id.as_str()))
    }

    /// Ends the sessions of the node with a check that has failed or is gone.
    pub(crate) fn invalidate_sessions_of_failed_checks(&mut self, at: ApplyContext, id: NodeId) {
        self.sessions_of_failed_checks(id).into_iter().for_each(|id| self.destroy_lock_session(at, id));
    }

    /// Ends the sessions of an external node if it is gone, and those with a check that has failed or is gone.
    pub(crate) fn invalidate_sessions_of_external_node(&mut self, at: ApplyContext, name: &str) {
        let is_gone = self.external_node(name).is_none();
        let of_node = self.lock_sessions().filter(|session| session.details.external_node.as_deref() == Some(name));
        let ended = of_node.filter(|session| is_gone || self.failed_check(session).is_some());
        let ended: Vec<LockSessionId> = ended.map(|session| session.id).collect();
        ended.into_iter().for_each(|id| self.destroy_lock_session(at, id));
    }

    fn sessions_of_failed_checks(&self, id: NodeId) -> Vec<LockSessionId> {
        let has_checks = |session: &&Arc<LockSession>| session.node_id == Some(id) && !session.checks.is_empty();
        let sessions: Vec<&Arc<LockSession>> = self.lock_sessions().filter(has_checks).collect();
        // Few nodes have such sessions, and a node may have thousands of checks.
        if sessions.is_empty() {
            return Vec::new();
        }
        let working = self.non_critical_checks(id);
        let has_failed = |session: &&Arc<LockSession>| session.checks.iter().any(|id| !working.contains(id.as_str()));
        sessions.into_iter().filter(has_failed).map(|session| session.id).collect()
    }

    /// Ends restored sessions whose checks have failed or gone since: reports without a change are not applied.
    pub(crate) fn invalidate_restored_sessions(&mut self, at: ApplyContext) {
        let with_checks = self.lock_sessions().filter(|session| !session.checks.is_empty());
        let nodes: BTreeSet<NodeId> = with_checks.filter_map(|session| session.node_id).collect();
        nodes.into_iter().for_each(|id| self.invalidate_sessions_of_failed_checks(at, id));
    }

    /// Ends the sessions of nodes that are down or gone.
    pub(crate) fn invalidate_sessions_of_lost_nodes(&mut self, at: ApplyContext) {
        let is_lost =
            |session: &&Arc<LockSession>| session.node_id.is_some_and(|id| self.is_invalidated_by_node(session, id));
        let lost: Vec<LockSessionId> = self.lock_sessions().filter(is_lost).map(|session| session.id).collect();
        lost.into_iter().for_each(|id| self.destroy_lock_session(at, id));
    }

    fn destroy_lock_session(&mut self, at: ApplyContext, id: LockSessionId) {
        let Some(session) = self.lock_sessions.remove(&id) else { return };
        self.delete_session_queries(at, id);
        self.touch(Table::LockSessions, at);
        let keys: Vec<String> = self.keys_by_session.remove(&id).into_iter().flatten().collect();
        if !session.lock_delay.is_zero() {
            for key in &keys {
                let locked = LockDelay { key: key.clone(), delay: session.lock_delay, since: at.index };
                self.lock_delays.insert(key.clone(), Arc::new(locked));
            }
        }
        match session.behavior {
            SessionBehavior::Delete => self.delete_keys(at, keys),
            SessionBehavior::Release => keys.iter().for_each(|key| self.unlock(at, key)),
        }
    }

    fn unlock(&mut self, at: ApplyContext, key: &str) {
        if let Some(entry) = self.kv(key) {
            let entry = KvEntry { session: None, modified_at_index: at.index, ..KvEntry::clone(entry) };
            self.put_key(at, entry);
        }
    }

    pub(crate) fn acquire(&mut self, at: ApplyContext, write: &LockedWrite) -> Result<(), Refusal> {
        self.existing_session(write.session)?;
        let holder = self.kv(&write.key).and_then(|entry| entry.session);
        let is_free = holder.is_none() && !self.lock_delays.contains_key(&write.key);
        if !is_free && holder != Some(write.session) {
            return Err(Refusal::KeyLocked { key: write.key.clone() });
        }
        let mut entry = self.written_key(at, &write.key, &write.value, write.flags)?;
        entry.session = Some(write.session);
        // Acquiring a key again by its current holder only changes the value.
        entry.lock_index += u64::from(holder.is_none());
        self.put_key(at, entry);
        self.keys_by_session.entry(write.session).or_default().insert(write.key.clone());
        Ok(())
    }

    pub(crate) fn release(&mut self, at: ApplyContext, write: &LockedWrite) -> Result<(), Refusal> {
        if self.kv(&write.key).and_then(|entry| entry.session) != Some(write.session) {
            return Err(Refusal::KeyLocked { key: write.key.clone() });
        }
        let entry = self.written_key(at, &write.key, &write.value, write.flags)?;
        self.put_key(at, KvEntry { session: None, ..entry });
        self.unindex_lock(write.session, &write.key);
        Ok(())
    }

    /// Removes the key from those that the session holds.
    pub(crate) fn unindex_lock(&mut self, id: LockSessionId, key: &str) {
        if let Some(keys) = self.keys_by_session.get_mut(&id) {
            keys.remove(key);
            if keys.is_empty() {
                self.keys_by_session.remove(&id);
            }
        }
    }

    /// Rebuilds the list of keys per session from the keys.
    pub(crate) fn rebuild_lock_index(&mut self) {
        let locked: Vec<(LockSessionId, String)> =
            self.kv.values().filter_map(|entry| Some((entry.session?, entry.key.clone()))).collect();
        for (id, key) in locked {
            self.keys_by_session.entry(id).or_default().insert(key);
        }
    }
}

/// Restarts the TTL of a restored session, because its holder had no chance to renew it.
pub(crate) fn rebase_indexes(at: Index, session: &mut LockSession) {
    session.created_at_index = session.created_at_index.min(at);
    session.renewed_at_index = at;
}
