//! The requests and responses of `/v1/mesh/mtls`: the service mesh's settings, and how far they are in effect.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MeshStatus {
    /// The index of the leader's state.
    pub index: u64,
    /// Whether every mode is in effect on every node that is up.
    pub settled: bool,
    /// The cluster's, and those of namespaces and services that have their own.
    pub modes: Vec<ScopeMode>,
    pub audit: Vec<ScopeAudit>,
    /// Whether open connections end when their intention is withdrawn.
    pub closes_revoked: bool,
    #[serde(default)]
    pub audit_keeps_denials: bool,
    /// Nodes that the rollout waits for.
    pub waiting: Vec<NodeProblem>,
    /// Other nodes whose connections are not encrypted as they should be.
    pub problems: Vec<NodeProblem>,
    /// Open connections that began before their service's mode took effect, and so are still plain.
    pub plain_connections: u64,
}

/// The cluster if both are absent. A service without a namespace is in `default`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct Scope {
    pub namespace: Option<String>,
    pub service: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ScopeMode {
    pub scope: Scope,
    /// What is asked for: `off`, `permissive` or `strict`.
    pub mode: String,
    /// `setting`, `config entry`, `job`, `configuration` or `default`.
    pub source: String,
    /// What nodes do now: a mode, or `accepting`.
    pub stage: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ScopeAudit {
    pub scope: Scope,
    pub audit: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeProblem {
    /// Empty if the caller may not read the node.
    pub node: String,
    pub reason: String,
    /// Whether it lasts until an operator upgrades, changes or removes the node.
    pub needs_operator: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct SetMode {
    #[serde(default)]
    pub scope: Scope,
    /// A mode, or `inherit`.
    pub mode: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct SetAudit {
    #[serde(default)]
    pub scope: Scope,
    /// `on`, `off` or `inherit`.
    pub audit: String,
    /// For all scopes. Without it, the setting stays as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeps_denials: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct SetRevocation {
    pub closes_revoked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Changed {
    pub index: u64,
}

impl Scope {
    pub fn to_model(&self) -> model::MeshScope {
        match (&self.namespace, &self.service) {
            (None, None) => model::MeshScope::Cluster,
            (Some(name), None) => model::MeshScope::Namespace(name.clone()),
            (namespace, Some(service)) => model::MeshScope::Service(
                model::namespace::key(namespace.as_deref().unwrap_or(""), service).into_owned(),
            ),
        }
    }
}

impl From<&model::MeshScope> for Scope {
    fn from(scope: &model::MeshScope) -> Self {
        let service = match scope {
            model::MeshScope::Service(key) => Some(model::namespace::split(key).1.to_owned()),
            model::MeshScope::Cluster | model::MeshScope::Namespace(_) => None,
        };
        Self { namespace: scope.namespace().map(str::to_owned), service }
    }
}
