//! Converts workload identities and `Vault` blocks.

use crate::job::*;
use crate::reader::{Reader, or_default};
use model::OnNewToken;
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
        let on_change = self.on_new_token(identity.change_mode, identity.change_signal, OnNewToken::Noop, path);
        let converted = model::WorkloadIdentity {
            audience: identity.audience.unwrap_or_default(),
            ttl: ttl.map(|nanos| self.duration(Some(nanos), Duration::ZERO, &format!("{path}.TTL"))),
            env: identity.env.unwrap_or(false),
            file: identity.file.unwrap_or(false).then_some(file),
            on_change,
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
        model::VaultAccess {
            role: vault.role.unwrap_or_default(),
            namespace: vault.namespace.unwrap_or_default(),
            env: vault.env.unwrap_or(default.env),
            file: !vault.disable_file.unwrap_or(false),
            on_change: self.on_new_token(vault.change_mode, vault.change_signal, default.on_change, &path),
            may_expire: vault.allow_token_expiration.unwrap_or(false),
        }
    }

    fn on_new_token(
        &mut self,
        mode: Option<String>,
        signal: Option<String>,
        default: OnNewToken,
        path: &str,
    ) -> OnNewToken {
        match mode.as_deref().unwrap_or_default() {
            "" => default,
            "noop" => OnNewToken::Noop,
            "restart" => OnNewToken::Restart,
            "signal" => match job_validation::signal(&signal.unwrap_or_default()) {
                Ok(name) => OnNewToken::Signal(name.to_owned()),
                Err(reason) => {
                    self.invalid(&format!("{path}.ChangeSignal"), reason);
                    default
                }
            },
            other => {
                let reason = format!("invalid value {other:?}: expected \"restart\", \"noop\" or \"signal\"");
                self.invalid(&format!("{path}.ChangeMode"), reason);
                default
            }
        }
    }
}
