//! Namespaces in the JSON form of Nomad's API.

use crate::job::UnknownFields;
use crate::reader::{Reader, ValidationErrors};
use std::collections::BTreeMap;

nomad_struct!(Namespace {
    name: String,
    description: String,
    meta: BTreeMap<String, String>,
    quota: String,
    capabilities: NamespaceCapabilities,
    node_pool_configuration: NamespacePools,
    /// Not in Nomad.
    keys: NamespacePatterns,
    /// Not in Nomad.
    #[serde(skip_serializing_if = "Option::is_none")]
    hosts: NamespacePatterns,
    /// Not in Nomad.
    #[serde(skip_serializing_if = "Option::is_none")]
    allow_from: Vec<String>,
    create_index: u64,
    modify_index: u64,
});
nomad_struct!(NamespaceCapabilities {
    enabled_task_drivers: Vec<String>,
    disabled_task_drivers: Vec<String>,
    enabled_network_modes: Vec<String>,
    disabled_network_modes: Vec<String>,
});
nomad_struct!(NamespacePools { default: String, allowed: Vec<String>, denied: Vec<String> });
nomad_struct!(NamespacePatterns { allowed: Vec<String>, denied: Vec<String> });

/// Validates the namespace.
impl TryFrom<Namespace> for cluster_state::Namespace {
    type Error = ValidationErrors;

    fn try_from(namespace: Namespace) -> Result<Self, ValidationErrors> {
        let mut reader = Reader::default();
        reader.reject_unsupported("Namespace", &["VaultConfiguration", "ConsulConfiguration"], &namespace.others);
        let capabilities = namespace.capabilities.unwrap_or_default();
        let pools = namespace.node_pool_configuration.unwrap_or_default();
        let keys = namespace.keys.unwrap_or_default();
        let hosts = namespace.hosts.unwrap_or_default();
        let parsed = Self {
            name: namespace.name.unwrap_or_default(),
            description: namespace.description.unwrap_or_default(),
            meta: namespace.meta.unwrap_or_default(),
            quota: namespace.quota.filter(|name| !name.is_empty()),
            drivers: allow_deny_list(capabilities.enabled_task_drivers, capabilities.disabled_task_drivers),
            network_modes: allow_deny_list(capabilities.enabled_network_modes, capabilities.disabled_network_modes),
            pools: allow_deny_list(pools.allowed, pools.denied),
            default_pool: pools.default.unwrap_or_default(),
            keys: allow_deny_list(keys.allowed, keys.denied),
            hosts: allow_deny_list(hosts.allowed, hosts.denied),
            allow_from: namespace.allow_from,
            ..Self::default()
        };
        reader.rule("Namespace", parsed.check());
        reader.finish(parsed)
    }
}

fn allow_deny_list(allowed: Option<Vec<String>>, denied: Option<Vec<String>>) -> cluster_state::AllowDenyList {
    cluster_state::AllowDenyList { allowed: allowed.unwrap_or_default(), denied: denied.unwrap_or_default() }
}

impl Namespace {
    /// Lets these namespaces call it, too.
    #[must_use]
    pub fn allowing(mut self, callers: &[String]) -> Self {
        let allowed = self.allow_from.get_or_insert_default();
        for caller in callers {
            if !allowed.contains(caller) && self.name.as_ref() != Some(caller) {
                allowed.push(caller.clone());
            }
        }
        self
    }

    /// Leaves out the blocks that are not set, as Nomad does. Terraform would otherwise see a change in every plan.
    pub fn without_unset_blocks(stored: &cluster_state::Namespace) -> Self {
        let full = Self::from(stored);
        let is_set = |list: &cluster_state::AllowDenyList| !list.allowed.is_empty() || !list.denied.is_empty();
        let sets_pools = is_set(&stored.pools) || stored.default_pool() != "default";
        Self {
            meta: full.meta.filter(|meta| !meta.is_empty()),
            capabilities: full.capabilities.filter(|_| is_set(&stored.drivers) || is_set(&stored.network_modes)),
            node_pool_configuration: full.node_pool_configuration.filter(|_| sets_pools),
            hosts: full.hosts.filter(|_| is_set(&stored.hosts)),
            // Nomad writes the default namespace at index 1.
            create_index: full.create_index.max(Some(1)),
            modify_index: full.modify_index.max(Some(1)),
            ..full
        }
    }
}

impl From<&cluster_state::Namespace> for Namespace {
    fn from(namespace: &cluster_state::Namespace) -> Self {
        let list = |names: &[String]| Some(names.to_vec());
        let drivers = &namespace.drivers;
        let modes = &namespace.network_modes;
        let pools = &namespace.pools;
        Self {
            name: Some(namespace.name.clone()),
            description: Some(namespace.description.clone()),
            meta: Some(namespace.meta.clone()),
            quota: Some(namespace.quota.clone().unwrap_or_default()),
            capabilities: Some(NamespaceCapabilities {
                enabled_task_drivers: list(&drivers.allowed),
                disabled_task_drivers: list(&drivers.denied),
                enabled_network_modes: list(&modes.allowed),
                disabled_network_modes: list(&modes.denied),
                others: UnknownFields::new(),
            }),
            node_pool_configuration: Some(NamespacePools {
                default: Some(namespace.default_pool().to_owned()),
                allowed: list(&pools.allowed),
                denied: list(&pools.denied),
                others: UnknownFields::new(),
            }),
            keys: Some(NamespacePatterns {
                allowed: list(&namespace.keys.allowed),
                denied: list(&namespace.keys.denied),
                others: UnknownFields::new(),
            }),
            hosts: Some(NamespacePatterns {
                allowed: list(&namespace.hosts.allowed),
                denied: list(&namespace.hosts.denied),
                others: UnknownFields::new(),
            }),
            allow_from: namespace.allow_from.clone(),
            create_index: Some(namespace.created_at_index.0),
            modify_index: Some(namespace.modified_at_index.0),
            others: UnknownFields::new(),
        }
    }
}
