//! Conversions of keys, variables and autopilot settings.

pub(crate) mod lock;

use super::{FieldContext, Result, ToModel, ToPb, message, optional, present, required, to_uuid, uuid};
use crate::pb;
use cluster_state::{
    Autopilot, ExternalId, ExternalOp, ExternalRecord, KvChange, KvEntry, TxnOp, Variable, VariableChange,
};
use model::{Index, NodeId};
use std::sync::Arc;

message! { KvEntry = pb::KvEntry { key, value, flags, session, lock_index, created_at_index, modified_at_index } }

impl ToPb<pb::KvChange> for KvChange {
    fn to_pb(&self) -> pb::KvChange {
        use pb::kv_change::Change;
        let change = match self.clone() {
            KvChange::Set { key, value, flags, cas } => {
                Change::Set(pb::KvSet { key, value, flags, cas: cas.map(|index| index.0) })
            }
            KvChange::Delete { key, cas } => Change::Delete(pb::KvDelete { key, cas: cas.map(|index| index.0) }),
            KvChange::DeletePrefix { prefix } => Change::DeletePrefix(prefix),
        };
        pb::KvChange { change: Some(change) }
    }
}

impl ToModel<KvChange> for pb::KvChange {
    fn to_model(self) -> Result<KvChange> {
        use pb::kv_change::Change;
        Ok(match present(self.change, "change")? {
            Change::Set(pb::KvSet { key, value, flags, cas }) => {
                KvChange::Set { key, value, flags, cas: cas.map(Index) }
            }
            Change::Delete(pb::KvDelete { key, cas }) => KvChange::Delete { key, cas: cas.map(Index) },
            Change::DeletePrefix(prefix) => KvChange::DeletePrefix { prefix },
        })
    }
}

impl ToPb<pb::TxnOp> for TxnOp {
    fn to_pb(&self) -> pb::TxnOp {
        use pb::txn_op::Step;
        let step = match self.clone() {
            TxnOp::Change(change) => Step::Change(change.to_pb()),
            TxnOp::Acquire(write) => Step::Acquire(write.to_pb()),
            TxnOp::Release(write) => Step::Release(write.to_pb()),
            TxnOp::Read { key, must_exist: true } => Step::Read(key),
            TxnOp::Read { key, must_exist: false } => Step::ReadOrEmpty(key),
            TxnOp::ReadPrefix { prefix } => Step::ReadPrefix(prefix),
            TxnOp::CheckIndex { key, index } => Step::CheckIndex(pb::KeyAtIndex { key, index: index.0 }),
            TxnOp::CheckSession { key, session } => {
                Step::CheckSession(pb::KeyOfSession { key, session: to_uuid(session.0) })
            }
            TxnOp::CheckAbsent { key } => Step::CheckAbsent(key),
            TxnOp::External(step) => match *step {
                ExternalOp::Change { change, cas } => {
                    Step::External(pb::ExternalOp { change: Some(change.to_pb()), cas: cas.map(|index| index.0) })
                }
                ExternalOp::Get(id) => Step::GetExternal(id.to_pb()),
            },
        };
        pb::TxnOp { step: Some(step) }
    }
}

impl ToModel<TxnOp> for pb::TxnOp {
    fn to_model(self) -> Result<TxnOp> {
        use pb::txn_op::Step;
        Ok(match present(self.step, "step")? {
            Step::Change(change) => TxnOp::Change(change.to_model().at("change")?),
            Step::Acquire(write) => TxnOp::Acquire(write.to_model().at("acquire")?),
            Step::Release(write) => TxnOp::Release(write.to_model().at("release")?),
            Step::Read(key) => TxnOp::Read { key, must_exist: true },
            Step::ReadOrEmpty(key) => TxnOp::Read { key, must_exist: false },
            Step::ReadPrefix(prefix) => TxnOp::ReadPrefix { prefix },
            Step::CheckIndex(pb::KeyAtIndex { key, index }) => TxnOp::CheckIndex { key, index: Index(index) },
            Step::CheckSession(pb::KeyOfSession { key, session }) => {
                TxnOp::CheckSession { key, session: uuid(&session, "check_session.session")? }
            }
            Step::CheckAbsent(key) => TxnOp::CheckAbsent { key },
            Step::External(pb::ExternalOp { change, cas }) => {
                let change = required(change, "external.change")?;
                TxnOp::External(Box::new(ExternalOp::Change { change, cas: cas.map(Index) }))
            }
            Step::GetExternal(id) => TxnOp::External(Box::new(ExternalOp::Get(id.to_model()?))),
        })
    }
}

impl ToPb<pb::ExternalId> for ExternalId {
    fn to_pb(&self) -> pb::ExternalId {
        let (node, service_id, check_id) = match self.clone() {
            ExternalId::Node { name } => (name, None, None),
            ExternalId::Service { node, id } => (node, Some(id), None),
            ExternalId::Check { node, id } => (node, None, Some(id)),
        };
        pb::ExternalId { node, service_id, check_id }
    }
}

impl ToModel<ExternalId> for pb::ExternalId {
    fn to_model(self) -> Result<ExternalId> {
        Ok(match (self.service_id, self.check_id) {
            (Some(id), _) => ExternalId::Service { node: self.node, id },
            (None, Some(id)) => ExternalId::Check { node: self.node, id },
            (None, None) => ExternalId::Node { name: self.node },
        })
    }
}

impl ToPb<pb::ExternalRecord> for ExternalRecord {
    fn to_pb(&self) -> pb::ExternalRecord {
        let empty = pb::ExternalRecord::default();
        match self {
            ExternalRecord::Node(node) => pb::ExternalRecord { node: Some(node.to_pb()), ..empty },
            ExternalRecord::Service { service, modified_at_index } => {
                let modified_at_index = modified_at_index.0;
                pb::ExternalRecord { service: Some(service.to_pb()), modified_at_index, ..empty }
            }
            ExternalRecord::Check { check, service } => {
                let service = service.as_ref().map(ToPb::to_pb);
                pb::ExternalRecord { check: Some(check.to_pb()), service, ..empty }
            }
        }
    }
}

impl ToModel<ExternalRecord> for pb::ExternalRecord {
    fn to_model(self) -> Result<ExternalRecord> {
        let modified_at_index = Index(self.modified_at_index);
        let service = optional(self.service, "service")?.map(Arc::new);
        Ok(match (optional(self.node, "node")?, optional(self.check, "check")?) {
            (Some(node), _) => ExternalRecord::Node(Arc::new(node)),
            (None, Some(check)) => ExternalRecord::Check { check: Arc::new(check), service },
            (None, None) => ExternalRecord::Service { service: present(service, "service")?, modified_at_index },
        })
    }
}

message! {
    Variable = pb::Variable {
        namespace, path, sealed, created_at, modified_at, history with omit_default, created_at_index,
        modified_at_index,
    }
}

impl ToPb<pb::VariableChange> for VariableChange {
    fn to_pb(&self) -> pb::VariableChange {
        let (namespace, path, sealed, cas, lock) = match self.clone() {
            VariableChange::Set { namespace, path, sealed, cas, lock } => (namespace, path, Some(sealed), cas, lock),
            VariableChange::Delete { namespace, path, cas } => (namespace, path, None, cas, None),
        };
        pb::VariableChange {
            namespace,
            path,
            cas: cas.map(|index| index.0),
            sealed,
            lock: lock.map(|id| to_uuid(id.0)),
        }
    }
}

impl ToModel<VariableChange> for pb::VariableChange {
    fn to_model(self) -> Result<VariableChange> {
        let pb::VariableChange { namespace, path, cas, sealed, lock } = self;
        let cas = cas.map(Index);
        Ok(match sealed {
            Some(sealed) => {
                let lock = lock.map(|id| uuid(&id, "lock")).transpose()?;
                VariableChange::Set { namespace, path, sealed, cas, lock }
            }
            None => VariableChange::Delete { namespace, path, cas },
        })
    }
}

message! {
    Autopilot = pb::Autopilot {
        cleanup_dead_servers, last_contact_ms_max, trailing_logs_max, quorum_min, stabilization_ms,
        dead_server_after_ms, modified_at_index,
    }
}

impl ToPb<pb::NodeReason> for (NodeId, String) {
    fn to_pb(&self) -> pb::NodeReason {
        pb::NodeReason { node_id: to_uuid(self.0.0), reason: self.1.clone() }
    }
}

impl ToModel<(NodeId, String)> for pb::NodeReason {
    fn to_model(self) -> Result<(NodeId, String)> {
        Ok((uuid(&self.node_id, "node_id")?, self.reason))
    }
}
