//! Conversions of sessions and locks.

use crate::convert::scalar::{span, to_span};
use crate::convert::{FieldContext, Result, ToModel, ToPb, message, present, to_uuid, uuid};
use crate::pb;
use cluster_state::store::lock::{LockChange, LockDelay, LockSession, LockedWrite, SessionBehavior, SessionDetails};
use model::Index;

impl ToPb<pb::LockSession> for LockSession {
    fn to_pb(&self) -> pb::LockSession {
        pb::LockSession {
            id: to_uuid(self.id.0),
            name: self.name.clone(),
            node_id: self.node_id.map(|id| to_uuid(id.0)),
            ttl: self.ttl.map(to_span),
            lock_delay: Some(to_span(self.lock_delay)),
            deletes_keys: self.behavior == SessionBehavior::Delete,
            created_at_index: self.created_at_index.0,
            renewed_at_index: self.renewed_at_index.0,
            survives_node: self.survives_node,
            checks: self.checks.iter().cloned().collect(),
            external_node: self.details.external_node.clone(),
            ttl_text: self.details.ttl.clone(),
            service_checks: self.details.service_checks.iter().cloned().collect(),
        }
    }
}

impl ToModel<LockSession> for pb::LockSession {
    fn to_model(self) -> Result<LockSession> {
        Ok(LockSession {
            id: uuid(&self.id, "id")?,
            name: self.name,
            node_id: self.node_id.map(|id| uuid(&id, "node_id")).transpose()?,
            survives_node: self.survives_node,
            checks: self.checks.into_iter().collect(),
            ttl: self.ttl.map(|ttl| span(Some(ttl), "ttl")).transpose()?,
            lock_delay: span(self.lock_delay, "lock_delay")?,
            behavior: if self.deletes_keys { SessionBehavior::Delete } else { SessionBehavior::Release },
            created_at_index: Index(self.created_at_index),
            renewed_at_index: Index(self.renewed_at_index),
            details: SessionDetails {
                external_node: self.external_node,
                ttl: self.ttl_text,
                service_checks: self.service_checks.into_iter().collect(),
            },
        })
    }
}

message! { LockDelay = pb::LockDelay { key, delay, since } }

message! { LockedWrite = pb::LockedWrite { key, value, flags, session } }

impl ToPb<pb::LockChange> for LockChange {
    fn to_pb(&self) -> pb::LockChange {
        use pb::lock_change::Change;
        let free = |(key, since): &(String, Index)| pb::ExpiredLockDelay { key: key.clone(), since: since.0 };
        let change = match self {
            LockChange::Create(session) => Change::Open(session.to_pb()),
            LockChange::Renew { id } => Change::Renew(to_uuid(id.0)),
            LockChange::Destroy { id, renewed_at } => {
                Change::End(pb::EndLockSession { id: to_uuid(id.0), renewed_at: renewed_at.map(|index| index.0) })
            }
            LockChange::Acquire(write) => Change::Acquire(write.to_pb()),
            LockChange::Release(write) => Change::Release(write.to_pb()),
            LockChange::ExpireDelays(keys) => {
                Change::Free(pb::ExpireLockDelays { keys: keys.iter().map(free).collect() })
            }
        };
        pb::LockChange { change: Some(change) }
    }
}

impl ToModel<LockChange> for pb::LockChange {
    fn to_model(self) -> Result<LockChange> {
        use pb::lock_change::Change;
        Ok(match present(self.change, "change")? {
            Change::Open(session) => LockChange::Create(session.to_model().at("open")?),
            Change::Renew(id) => LockChange::Renew { id: uuid(&id, "renew")? },
            Change::End(pb::EndLockSession { id, renewed_at }) => {
                LockChange::Destroy { id: uuid(&id, "end")?, renewed_at: renewed_at.map(Index) }
            }
            Change::Acquire(write) => LockChange::Acquire(write.to_model().at("acquire")?),
            Change::Release(write) => LockChange::Release(write.to_model().at("release")?),
            Change::Free(free) => {
                LockChange::ExpireDelays(free.keys.into_iter().map(|key| (key.key, Index(key.since))).collect())
            }
        })
    }
}
