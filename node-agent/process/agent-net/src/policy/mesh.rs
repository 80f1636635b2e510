//! Keeps the kernel's tables of the service mesh in sync with the routing.

use agent_core::datapath::NetError;
use bpf_loader::Datapath;
use dataplane::mesh::{MeshImage, MeshInput, MeshTables, ServiceConfig};
use dataplane::sites::Sites;
use mesh_config::ConfigEntries;
use model::{ConnectRules, NodeId, RoutedMesh, RoutingSnapshot};
use std::ops::RangeInclusive;
use std::sync::Arc;

#[derive(Default)]
pub struct MeshPublisher {
    tables: MeshTables,
    /// A write has failed, so the maps have to be read again.
    is_stale: bool,
    config: Entries,
    /// What `config` was read from, and the default intention that the tables were compiled with.
    mesh: RoutedMesh,
    rules: Option<Arc<ConnectRules>>,
    /// Whether open connections may have lost their permission since the last call of [`Self::take_revocation`].
    may_revoke: bool,
}

#[derive(Default)]
struct Entries(ConfigEntries);

impl ServiceConfig for Entries {
    fn needs_proxy(&self, service: &str) -> bool {
        self.0.needs_proxy(service)
    }

    fn is_http(&self, service: &str) -> bool {
        self.0.protocol(service).is_http()
    }

    fn has_gateway(&self, service: &str) -> bool {
        !self.0.gateways_of(service).is_empty()
    }
}

impl MeshPublisher {
    /// Continues with what an earlier agent left in the maps.
    pub fn adopt(datapath: &Datapath) -> Result<Self, NetError> {
        Ok(Self { tables: MeshTables::adopt(datapath.load_mesh_image()?), ..Self::default() })
    }

    pub fn image(&self) -> &MeshImage {
        self.tables.image()
    }

    /// Writes what has changed. See [`MeshInput`] for the arguments.
    pub fn publish(
        &mut self,
        datapath: &mut Datapath,
        (node_id, routing, sites): (NodeId, &RoutingSnapshot, &Sites),
        rules: Option<Arc<ConnectRules>>,
        node_ports: Vec<RangeInclusive<u16>>,
    ) -> Result<(), NetError> {
        if self.is_stale {
            self.tables = MeshTables::adopt(datapath.load_mesh_image()?);
        }
        let mesh = &routing.mesh;
        let has_new_config = self.mesh.entries != mesh.entries || self.mesh.intentions != mesh.intentions;
        if has_new_config {
            // The mesh daemon's reconciler reports entries that cannot be read.
            self.config = Entries(ConfigEntries::from_mesh(mesh).0);
        }
        self.may_revoke |= has_new_config || self.mesh.policy != mesh.policy || self.rules != rules;
        (self.mesh, self.rules) = (mesh.clone(), rules.clone());
        let input = MeshInput { node_id, routing, sites, config: &self.config, rules, node_ports };
        let writes = self.tables.update(&input);
        let written = datapath.publish_mesh(&writes);
        self.is_stale = written.is_err();
        Ok(written?)
    }

    /// Whether open connections have to be checked against the intentions now.
    pub fn take_revocation(&mut self) -> bool {
        std::mem::take(&mut self.may_revoke) && self.mesh.policy.closes_revoked
    }
}
