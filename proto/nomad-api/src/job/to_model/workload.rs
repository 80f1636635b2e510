//! Converts workload identities, `Vault` blocks and secrets.

use crate::job::*;
use crate::reader::{Reader, is_default, or_default};
use model::{OnNewToken, SecretProvider, TaskSecret};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

impl Reader {
    /// Reads the identities, leaving out those without effect, which Nomad's clients and servers add.
    pub(super) fn identities(
        &mut self,
        default: Option<WorkloadIdentity>,
        others: Option<Vec<WorkloadIdentity>>,
        path: &str,
    ) -> Vec<model::WorkloadIdentity> {
        let others = others.unwrap_or_default().into_iter().enumerate();
        let others = others.map(|(at, identity)| (identity, format!("{path}.Identities[{at}]")));
        let all = default.into_iter().map(|identity| (identity, format!("{path}.Identity"))).chain(others);
        let converted = all.map(|(identity, path)| self.identity(identity, &path));
        converted.filter(model::WorkloadIdentity::has_effect).collect()
    }

    fn identity(&mut self, identity: WorkloadIdentity, path: &str) -> model::WorkloadIdentity {
        self.reject_unsupported(path, &["ExtraClaims", "ServiceName"], &identity.others);
        let name = or_default(identity.name, model::WorkloadIdentity::DEFAULT);
        let file = or_default(identity.filepath, &model::WorkloadIdentity::default_file(&name));
        let ttl = identity.ttl.filter(|nanos| *nanos != 0);
        let on_change = self.on_new_token(identity.change_mode.as_deref(), identity.change_signal, path);
        let converted = model::WorkloadIdentity {
            audience: identity.audience.unwrap_or_default(),
            ttl: ttl.map(|nanos| self.duration(Some(nanos), Duration::ZERO, &format!("{path}.TTL"))),
            env: identity.env.unwrap_or(false),
            file: identity.file.unwrap_or(false).then_some(file),
            on_change: on_change.unwrap_or(OnNewToken::Noop),
            name,
        };
        self.rule(path, job_validation::identity(&converted));
        converted
    }

    pub(super) fn vault(&mut self, vault: Vault, path: &str) -> model::VaultAccess {
        let path = format!("{path}.Vault");
        if !matches!(vault.cluster.as_deref(), None | Some("" | "default")) {
            self.unsupported(format!("{path}.Cluster other than \"default\""));
        }
        let default = model::VaultAccess::default();
        let on_change = self.on_new_token(vault.change_mode.as_deref(), vault.change_signal, &path);
        model::VaultAccess {
            role: vault.role.unwrap_or_default(),
            namespace: vault.namespace.unwrap_or_default(),
            env: vault.env.unwrap_or(default.env),
            file: !vault.disable_file.unwrap_or(false),
            on_change: on_change.unwrap_or(default.on_change),
            may_expire: vault.allow_token_expiration.unwrap_or(false),
        }
    }

    fn on_new_token(&mut self, mode: Option<&str>, signal: Option<String>, path: &str) -> Option<OnNewToken> {
        match self.word(mode, &["noop", "restart", "signal"], &format!("{path}.ChangeMode"))? {
            "noop" => Some(OnNewToken::Noop),
            "restart" => Some(OnNewToken::Restart),
            _ => {
                let path = format!("{path}.ChangeSignal");
                let signal = self.text(signal, &path);
                self.signal(Some(&signal), &path).map(OnNewToken::Signal)
            }
        }
    }

    /// The secrets of a job, group or task come after the inherited ones, and override those with the same name.
    pub(super) fn secrets(
        &mut self,
        own: Option<Vec<Secret>>,
        inherited: &[TaskSecret],
        path: &str,
    ) -> Vec<TaskSecret> {
        let convert = |(at, secret)| self.secret(secret, &format!("{path}.Secrets[{at}]"));
        let own: Vec<TaskSecret> = own.into_iter().flatten().enumerate().map(convert).collect();
        let names: BTreeSet<&String> = own.iter().map(|secret| &secret.name).collect();
        inherited.iter().filter(|secret| !names.contains(&secret.name)).chain(&own).cloned().collect()
    }

    fn secret(&mut self, secret: Secret, path: &str) -> TaskSecret {
        // Nodes detect the secrets engine themselves.
        for (key, value) in secret.config.unwrap_or_default() {
            if let ("engine", Some(engine)) = (key.as_str(), value.as_str()) {
                self.word(Some(engine), &["kv_v1", "kv_v2"], &format!("{path}.Config.engine"));
            } else if !is_default(&value, &Value::Null) {
                self.unsupported(format!("{path}.Config.{key}"));
            }
        }
        let at = format!("{path}.Provider");
        let provider = self.text(secret.provider, &at);
        let provider = self.choice(Some(&provider), &SecretProvider::ALL, |(_, name)| name, &at);
        TaskSecret {
            name: secret.name.unwrap_or_default(),
            provider: provider.map_or(SecretProvider::Variables, |(provider, _)| provider),
            path: self.text(secret.path, &format!("{path}.Path")),
        }
    }
}
