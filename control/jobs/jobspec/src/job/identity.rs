//! Workload identities, Vault access and secrets.

use super::Reader;
use crate::section::{BlockSchema, Section};
use hcl_edit::structure::Block;
use model::{OnNewToken, SecretProvider, TaskSecret, VaultAccess, WorkloadIdentity};
use std::time::Duration;

pub(crate) const IDENTITY: BlockSchema = BlockSchema {
    name: "identity",
    keys: &["name", "aud", "ttl", "env", "file", "filepath", "change_mode", "change_signal"],
    blocks: &[],
    unsupported: &["extra_claims", "service_name"],
    default_only: &[],
};
pub(crate) const VAULT: BlockSchema = BlockSchema {
    name: "vault",
    keys: &[
        "role",
        "policies",
        "namespace",
        "env",
        "disable_file",
        "change_mode",
        "change_signal",
        "allow_token_expiration",
    ],
    blocks: &[],
    unsupported: &[],
    default_only: &[("cluster", "default")],
};

pub(crate) const SECRET: BlockSchema = BlockSchema {
    name: "secret",
    keys: &["provider", "path"],
    blocks: &["config"],
    unsupported: &["env"],
    default_only: &[],
};
/// Nodes detect the Vault engine themselves. Variables are always read from the job's namespace.
pub(crate) const SECRET_CONFIG: BlockSchema = BlockSchema {
    name: "secret's config",
    keys: &["engine"],
    blocks: &[],
    unsupported: &["namespace"],
    default_only: &[],
};

/// The built-in catalog corresponds to Consul's default cluster, namespace and partition.
pub(crate) const CONSUL: BlockSchema = BlockSchema {
    name: "consul",
    keys: &[],
    blocks: &[],
    unsupported: &[],
    default_only: &[("cluster", "default"), ("namespace", "default"), ("partition", "default")],
};

impl Reader<'_, '_, '_> {
    /// Reports what a `consul` block asks for beyond the default.
    pub(super) fn consul(&mut self, section: &Section<'_>) {
        for block in section.all("consul") {
            self.section(&block.body, &CONSUL);
        }
    }

    pub(super) fn identities(&mut self, section: &Section<'_>) -> Vec<WorkloadIdentity> {
        section.all("identity").map(|block| self.identity(block)).filter(WorkloadIdentity::has_effect).collect()
    }

    fn identity(&mut self, block: &Block) -> WorkloadIdentity {
        let section = self.section(&block.body, &IDENTITY);
        let name = self.text(section.get("name")).unwrap_or_else(|| WorkloadIdentity::DEFAULT.to_owned());
        let audience = match section.get("aud") {
            None if name == WorkloadIdentity::DEFAULT => vec![WorkloadIdentity::DEFAULT_AUDIENCE.to_owned()],
            at => self.texts(at),
        };
        let file = self.text(section.get("filepath")).filter(|path| !path.is_empty());
        let file = file.unwrap_or_else(|| WorkloadIdentity::default_file(&name));
        let identity = WorkloadIdentity {
            audience,
            ttl: section.get("ttl").map(|at| self.duration(Some(at), Duration::ZERO)),
            env: self.flag(section.get("env"), false),
            file: self.flag(section.get("file"), false).then_some(file),
            on_change: self.on_new_token(&section, &OnNewToken::Noop),
            name,
        };
        self.check_rule(&block.ident, "the identity", job_validation::identity(&identity));
        identity
    }

    /// Reads a `vault` block. Unset keys are inherited from the enclosing one.
    pub(super) fn vault(&mut self, section: &Section<'_>, outer: Option<&VaultAccess>) -> Option<VaultAccess> {
        let Some(block) = section.one("vault", self.source) else { return outer.cloned() };
        let section = self.section(&block.body, &VAULT);
        if let Some(at) = section.get("policies") {
            let hint = "policies come from the role: set `role`, or change the role's policies in Vault";
            self.source.warn(at, "key `policies` has no effect", hint);
        }
        let outer = outer.cloned().unwrap_or_default();
        Some(VaultAccess {
            role: self.text(section.get("role")).unwrap_or(outer.role),
            namespace: self.text(section.get("namespace")).unwrap_or(outer.namespace),
            env: self.flag(section.get("env"), outer.env),
            file: !self.flag(section.get("disable_file"), !outer.file),
            on_change: self.on_new_token(&section, &outer.on_change),
            may_expire: self.flag(section.get("allow_token_expiration"), outer.may_expire),
        })
    }

    /// Reads `secret` blocks, which are added to the inherited ones and override those with the same name.
    pub(super) fn secrets(&mut self, section: &Section<'_>, outer: &[TaskSecret]) -> Vec<TaskSecret> {
        let own: Vec<TaskSecret> = section.all("secret").map(|block| self.secret(block)).collect();
        let names: std::collections::BTreeSet<&String> = own.iter().map(|secret| &secret.name).collect();
        let is_new = |secret: &&TaskSecret| !names.contains(&secret.name);
        outer.iter().filter(is_new).cloned().chain(own.iter().cloned()).collect()
    }

    fn secret(&mut self, block: &Block) -> TaskSecret {
        let section = self.section(&block.body, &SECRET);
        if let Some(config) = section.one("config", self.source) {
            let config = self.section(&config.body, &SECRET_CONFIG);
            self.choice(config.get("engine"), "", &[("kv_v1", "kv_v1"), ("kv_v2", "kv_v2")]);
        }
        let name = self.label(block);
        self.required_text(block, &section, "provider");
        TaskSecret {
            provider: self.choice(section.get("provider"), SecretProvider::Variables, &SecretProvider::ALL),
            path: self.required_text(block, &section, "path"),
            name,
        }
    }

    fn on_new_token(&mut self, section: &Section<'_>, default: &OnNewToken) -> OnNewToken {
        let at = section.get("change_mode");
        let signal = self.signal(section.get("change_signal"));
        match self.choice(at, "", &[("noop", "noop"), ("restart", "restart"), ("signal", "signal")]) {
            "noop" => OnNewToken::Noop,
            "restart" => OnNewToken::Restart,
            "signal" => signal.map_or_else(
                || {
                    if let Some(at) = at.filter(|_| section.get("change_signal").is_none()) {
                        self.source.problem(at, "change_mode \"signal\" needs `change_signal`, such as \"SIGHUP\"");
                    }
                    default.clone()
                },
                OnNewToken::Signal,
            ),
            _ => default.clone(),
        }
    }
}
