//! Conversions of workload identities, their keys, and access to Vault.

use crate::convert::{Result, ToModel, ToPb, present, required, span, to_span};
use crate::pb;
use crate::pb::signing_key_change::Change;
use cluster_state::{SigningKey, SigningKeyChange};
use model::{Index, OnNewToken, Timestamp, VaultAccess, WorkloadIdentity};

impl ToPb<pb::WorkloadIdentity> for WorkloadIdentity {
    fn to_pb(&self) -> pb::WorkloadIdentity {
        pb::WorkloadIdentity {
            name: self.name.clone(),
            audience: self.audience.clone(),
            ttl: self.ttl.map(to_span),
            env: self.env,
            file: self.file.clone(),
            on_change: Some(self.on_change.to_pb()),
        }
    }
}

impl ToModel<WorkloadIdentity> for pb::WorkloadIdentity {
    fn to_model(self) -> Result<WorkloadIdentity> {
        Ok(WorkloadIdentity {
            name: self.name,
            audience: self.audience,
            ttl: self.ttl.map(|ttl| span(Some(ttl), "ttl")).transpose()?,
            env: self.env,
            file: self.file,
            on_change: required(self.on_change, "on_change")?,
        })
    }
}

impl ToPb<pb::VaultAccess> for VaultAccess {
    fn to_pb(&self) -> pb::VaultAccess {
        pb::VaultAccess {
            role: self.role.clone(),
            namespace: self.namespace.clone(),
            env: self.env,
            file: self.file,
            on_change: Some(self.on_change.to_pb()),
            may_expire: self.may_expire,
        }
    }
}

impl ToModel<VaultAccess> for pb::VaultAccess {
    fn to_model(self) -> Result<VaultAccess> {
        Ok(VaultAccess {
            role: self.role,
            namespace: self.namespace,
            env: self.env,
            file: self.file,
            on_change: required(self.on_change, "on_change")?,
            may_expire: self.may_expire,
        })
    }
}

impl ToPb<pb::OnNewToken> for OnNewToken {
    fn to_pb(&self) -> pb::OnNewToken {
        match self {
            OnNewToken::Noop => pb::OnNewToken { restart: false, signal: None },
            OnNewToken::Restart => pb::OnNewToken { restart: true, signal: None },
            OnNewToken::Signal(name) => pb::OnNewToken { restart: false, signal: Some(name.clone()) },
        }
    }
}

impl ToModel<OnNewToken> for pb::OnNewToken {
    fn to_model(self) -> Result<OnNewToken> {
        Ok(match (self.restart, self.signal) {
            (true, _) => OnNewToken::Restart,
            (false, Some(name)) => OnNewToken::Signal(name),
            (false, None) => OnNewToken::Noop,
        })
    }
}

impl ToPb<pb::SigningKey> for SigningKey {
    fn to_pb(&self) -> pb::SigningKey {
        pb::SigningKey {
            id: self.id.clone(),
            modulus: self.modulus.clone(),
            sealed_key: self.sealed_key.clone(),
            created_at: self.created_at.0,
            created_at_index: self.created_at_index.0,
        }
    }
}

impl ToModel<SigningKey> for pb::SigningKey {
    fn to_model(self) -> Result<SigningKey> {
        Ok(SigningKey {
            id: self.id,
            modulus: self.modulus,
            sealed_key: self.sealed_key,
            created_at: Timestamp(self.created_at),
            created_at_index: Index(self.created_at_index),
        })
    }
}

impl ToPb<pb::SigningKeyChange> for SigningKeyChange {
    fn to_pb(&self) -> pb::SigningKeyChange {
        let change = match self {
            SigningKeyChange::Add { key, replaced } => {
                Change::Add(pb::AddSigningKey { key: Some(key.to_pb()), replaced: replaced.clone() })
            }
            SigningKeyChange::Remove { ids } => Change::Remove(pb::RemoveSigningKeys { ids: ids.clone() }),
        };
        pb::SigningKeyChange { change: Some(change) }
    }
}

impl ToModel<SigningKeyChange> for pb::SigningKeyChange {
    fn to_model(self) -> Result<SigningKeyChange> {
        Ok(match present(self.change, "change")? {
            Change::Add(add) => SigningKeyChange::Add { key: required(add.key, "key")?, replaced: add.replaced },
            Change::Remove(remove) => SigningKeyChange::Remove { ids: remove.ids },
        })
    }
}
