//! Decides which of the two processes runs the server, and which the node's agent.

use cli_base::program::Program;
use serde::{Deserialize, Serialize};

/// What a process could run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    pub server: bool,
    /// Whether its server is, or has been, a member of a cluster.
    pub has_cluster: bool,
    pub node: bool,
    /// A process in dev mode keeps nothing, and is forgotten when it exits.
    pub is_dev: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roles {
    pub server: Option<Program>,
    pub node: Option<Program>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data directories of `nomad agent` and `consul agent` each hold a cluster; empty one of them, after `meshctl \
     migrate import` if it has data to keep"
)]
pub struct TwoClusters;

impl Roles {
    pub fn alone(program: Program, own: Capacity) -> Self {
        Self { server: own.server.then_some(program), node: own.node.then_some(program) }
    }

    /// A server runs where its data lasts, and stays there. A new one runs in Consul's process, which units start first and stop last. The
    /// node runs in Nomad's process if that is a client, because only that one is expected to be root.
    pub fn shared(nomad: Capacity, consul: Capacity) -> Result<Self, TwoClusters> {
        let server = match (nomad.server, consul.server) {
            (true, true) if nomad.is_dev && !consul.is_dev => Some(Program::Consul),
            (true, true) if consul.is_dev && !nomad.is_dev => Some(Program::Nomad),
            (true, true) if nomad.has_cluster && consul.has_cluster => return Err(TwoClusters),
            (true, true) if nomad.has_cluster => Some(Program::Nomad),
            (_, true) => Some(Program::Consul),
            (true, false) => Some(Program::Nomad),
            (false, false) => None,
        };
        Ok(Self { server, node: Some(if nomad.node { Program::Nomad } else { Program::Consul }) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Program::{Consul, Nomad};

    const CLIENT: Capacity = Capacity { server: false, has_cluster: false, node: true, is_dev: false };
    const SERVER: Capacity = Capacity { server: true, has_cluster: false, node: false, is_dev: false };
    const BOTH: Capacity = Capacity { server: true, has_cluster: false, node: true, is_dev: false };
    const FORMED: Capacity = Capacity { has_cluster: true, ..BOTH };
    const DEV: Capacity = Capacity { is_dev: true, ..FORMED };

    #[test]
    fn a_machine_gets_one_server_at_most_and_one_node() {
        for (nomad, consul, server, node) in [
            (CLIENT, CLIENT, None, Nomad),
            (SERVER, BOTH, Some(Consul), Consul),
            (BOTH, FORMED, Some(Consul), Nomad),
            (SERVER, CLIENT, Some(Nomad), Consul),
            (CLIENT, BOTH, Some(Consul), Nomad),
            (FORMED, BOTH, Some(Nomad), Nomad),
            (SERVER, DEV, Some(Nomad), Consul),
            (DEV, BOTH, Some(Consul), Nomad),
        ] {
            assert_eq!(Roles::shared(nomad, consul), Ok(Roles { server, node: Some(node) }), "{nomad:?} {consul:?}");
        }
    }

    #[test]
    fn neither_of_two_clusters_is_abandoned() {
        assert_eq!(Roles::shared(FORMED, FORMED), Err(TwoClusters));
    }
}
