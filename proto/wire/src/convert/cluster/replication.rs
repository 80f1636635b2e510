//! Conversions of what a region copies from its authoritative region.

use crate::convert::{FieldContext, Result, ToModel, ToPb, all, decoded, list, message, present, to_uuid, uuid};
use crate::pb;
use cluster_state::Namespace;
use cluster_state::acl::replication::{
    ReplicatedEdit, ReplicatedKey, ReplicatedObject, ReplicationChange, ReplicationRecords,
};
use prost::Message;
use std::sync::Arc;

impl ToPb<pb::ReplicatedKey> for ReplicatedKey {
    fn to_pb(&self) -> pb::ReplicatedKey {
        use pb::replicated_key::Key;
        let key = match self {
            Self::Namespace(name) => Key::Namespace(name.clone()),
            Self::Policy(name) => Key::Policy(name.clone()),
            Self::ConsulPolicy(id) => Key::ConsulPolicy(to_uuid(id.0)),
            Self::Role(id) => Key::Role(to_uuid(id.0)),
            Self::ConsulRole(id) => Key::ConsulRole(to_uuid(id.0)),
            Self::Token(id) => Key::Token(to_uuid(id.0)),
            Self::ConsulToken(id) => Key::ConsulToken(to_uuid(id.0)),
        };
        pb::ReplicatedKey { key: Some(key) }
    }
}

impl ToModel<ReplicatedKey> for pb::ReplicatedKey {
    fn to_model(self) -> Result<ReplicatedKey> {
        use pb::replicated_key::Key;
        Ok(match present(self.key, "key")? {
            Key::Namespace(name) => ReplicatedKey::Namespace(name),
            Key::Policy(name) => ReplicatedKey::Policy(name),
            Key::ConsulPolicy(id) => ReplicatedKey::ConsulPolicy(uuid(&id, "consul_policy")?),
            Key::Role(id) => ReplicatedKey::Role(uuid(&id, "role")?),
            Key::ConsulRole(id) => ReplicatedKey::ConsulRole(uuid(&id, "consul_role")?),
            Key::Token(id) => ReplicatedKey::Token(uuid(&id, "token")?),
            Key::ConsulToken(id) => ReplicatedKey::ConsulToken(uuid(&id, "consul_token")?),
        })
    }
}

impl ToPb<pb::ReplicatedEdit> for ReplicatedEdit {
    fn to_pb(&self) -> pb::ReplicatedEdit {
        use pb::replicated_edit::Edit;
        let edit = match self {
            Self::Remove(key) => Edit::Remove(key.to_pb()),
            Self::Set(ReplicatedObject::Namespace(one)) => Edit::Namespace(Namespace::to_pb(one).encode_to_vec()),
            Self::Set(ReplicatedObject::Policy(one)) => Edit::Policy(one.to_pb()),
            Self::Set(ReplicatedObject::ConsulPolicy(one)) => Edit::ConsulPolicy(one.to_pb()),
            Self::Set(ReplicatedObject::Role(one)) => Edit::Role(one.to_pb()),
            Self::Set(ReplicatedObject::ConsulRole(one)) => Edit::ConsulRole(one.to_pb()),
            Self::Set(ReplicatedObject::Token(one)) => Edit::Token(one.to_pb()),
            Self::Set(ReplicatedObject::ConsulToken(one)) => Edit::ConsulToken(one.to_pb()),
        };
        pb::ReplicatedEdit { edit: Some(edit) }
    }
}

impl ToModel<ReplicatedEdit> for pb::ReplicatedEdit {
    fn to_model(self) -> Result<ReplicatedEdit> {
        use pb::replicated_edit::Edit;
        Ok(ReplicatedEdit::Set(match present(self.edit, "edit")? {
            Edit::Remove(key) => return Ok(ReplicatedEdit::Remove(key.to_model().at("remove")?)),
            Edit::Namespace(bytes) => {
                ReplicatedObject::Namespace(Arc::new(decoded::<pb::Namespace, _>(bytes.into(), "namespace")?))
            }
            Edit::Policy(one) => ReplicatedObject::Policy(Arc::new(one.to_model().at("policy")?)),
            Edit::ConsulPolicy(one) => ReplicatedObject::ConsulPolicy(Arc::new(one.to_model().at("consul_policy")?)),
            Edit::Role(one) => ReplicatedObject::Role(Arc::new(one.to_model().at("role")?)),
            Edit::ConsulRole(one) => ReplicatedObject::ConsulRole(Arc::new(one.to_model().at("consul_role")?)),
            Edit::Token(one) => ReplicatedObject::Token(Arc::new(one.to_model().at("token")?)),
            Edit::ConsulToken(one) => ReplicatedObject::ConsulToken(Arc::new(one.to_model().at("consul_token")?)),
        }))
    }
}

impl ToPb<pb::ReplicationChange> for ReplicationChange {
    fn to_pb(&self) -> pb::ReplicationChange {
        use pb::replication_change::{Change, Edits, Release};
        let change = match self {
            Self::Copy { region, edits } => Change::Edits(Edits { region: region.clone(), edits: all(edits) }),
            Self::Release { keep_tokens } => Change::Release(Release { keep_tokens: *keep_tokens }),
        };
        pb::ReplicationChange { change: Some(change) }
    }
}

impl ToModel<ReplicationChange> for pb::ReplicationChange {
    fn to_model(self) -> Result<ReplicationChange> {
        use pb::replication_change::{Change, Edits, Release};
        Ok(match present(self.change, "change")? {
            Change::Edits(Edits { region, edits }) => ReplicationChange::Copy { region, edits: list(edits, "edits")? },
            Change::Release(Release { keep_tokens }) => ReplicationChange::Release { keep_tokens },
        })
    }
}

message! { ReplicationRecords = pb::ReplicationRecords { region, copies } }

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::acl::consul::{ConsulPolicy, ConsulToken};
    use model::{AccessorId, RoleId};

    #[test]
    fn copies_and_their_keys_survive_their_encoding() {
        let role = RoleId::from_random(1);
        let token = AccessorId::from_random(2);
        let copies = vec![
            ReplicatedKey::Namespace("a".to_owned()),
            ReplicatedKey::Policy("a".to_owned()),
            ReplicatedKey::ConsulPolicy(ConsulPolicy::GLOBAL_MANAGEMENT),
            ReplicatedKey::Role(role),
            ReplicatedKey::ConsulRole(role),
            ReplicatedKey::Token(token),
            ReplicatedKey::ConsulToken(token),
        ];
        let records = ReplicationRecords { region: Some("us".to_owned()), copies };
        assert_eq!(records.to_pb().to_model(), Ok(records));
        let edits = vec![
            ReplicatedEdit::Set(ReplicatedObject::Namespace(Arc::new(Namespace::named("dev")))),
            ReplicatedEdit::Set(ReplicatedObject::ConsulToken(Arc::new(ConsulToken::anonymous()))),
            ReplicatedEdit::Remove(ReplicatedKey::Token(token)),
        ];
        for change in [
            ReplicationChange::Copy { region: "us".to_owned(), edits },
            ReplicationChange::Release { keep_tokens: true },
        ] {
            assert_eq!(change.to_pb().to_model(), Ok(change));
        }
    }
}
