//! Conversions of workload identities, their keys, and access to Vault.

use crate::convert::{Result, ToModel, ToPb, message, present, required};
use crate::pb;
use crate::pb::signing_key_change::Change;
use cluster_state::{SigningKey, SigningKeyChange};
use model::{OnNewToken, VaultAccess, WorkloadIdentity};

message! { WorkloadIdentity = pb::WorkloadIdentity { name, audience, ttl, env, file, on_change } }

message! { VaultAccess = pb::VaultAccess { role, namespace, env, file, on_change, may_expire } }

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

message! { SigningKey = pb::SigningKey { id, modulus, sealed_key, created_at, created_at_index } }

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
