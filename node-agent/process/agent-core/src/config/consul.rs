//! What a node is and has in Consul's API: its names there, and the services and checks of its configuration files.

use config::Definition;
use model::node::consul_node::{DATACENTER_KEY, ID_KEY, META_PREFIX};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::fmt;

#[derive(Clone, Default, PartialEq)]
pub struct ConsulConfig {
    /// The node's datacenter in Consul's API and in DNS, instead of the one that jobs see.
    pub datacenter: Option<String>,
    /// A UUID, which Consul's API shows instead of the node's own id.
    pub node_id: Option<String>,
    /// Shown in Consul's API, over the node's other meta.
    pub node_meta: BTreeMap<String, String>,
    pub services: Vec<Definition>,
    pub checks: Vec<Definition>,
    /// `None`: definitions with a script are refused.
    pub script_checks: Option<ScriptChecks>,
    /// For definitions without a `token`. `None`: the agent's default token.
    pub registration_token: Option<String>,
    /// Set if a Nomad server runs on this machine, which the agent then registers as `nomad`.
    pub nomad_server: Option<NomadServerPorts>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ScriptChecks {
    /// The user and group of scripts. `None`: those of the agent.
    pub run_as: Option<(u32, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NomadServerPorts {
    /// `None` if it is not open at the node's address.
    pub http: Option<u16>,
    pub rpc: u16,
    pub serf: u16,
}

impl ConsulConfig {
    /// The keys that tell servers and other nodes how this one appears in Consul's API.
    pub fn reserved_meta(&self) -> BTreeMap<String, String> {
        let names = [(DATACENTER_KEY, &self.datacenter), (ID_KEY, &self.node_id)];
        let names = names.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value.clone()?)));
        names
            .chain(self.node_meta.iter().map(|(key, value)| (format!("{META_PREFIX}{key}"), value.clone())))
            .collect_map()
    }
}

/// Definitions are left out because they may include tokens.
impl fmt::Debug for ConsulConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsulConfig")
            .field("datacenter", &self.datacenter)
            .field("node_id", &self.node_id)
            .field("node_meta", &self.node_meta)
            .field("script_checks", &self.script_checks)
            .finish_non_exhaustive()
    }
}
