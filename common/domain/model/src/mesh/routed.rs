//! The mesh's part of the routing data. It is empty in clusters that do not use the mesh.

use crate::alloc::{AllocatedPort, Allocation, ClientStatus};
use crate::diff::changed;
use crate::federation::caller::deciding;
use crate::ids::{AllocId, Index, NodeId};
use crate::job::NetworkMode;
use crate::mesh::entry::{ConfigEntry, StoredEntries};
use crate::mesh::mtls::MtlsStage;
use crate::mesh::restrictions::Restrictions;
use crate::mesh::scope::Scoped;
use crate::node::Node;
use imbl::OrdMap;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// Cheap to clone and to compare.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RoutedMesh {
    pub policy: Arc<MeshPolicy>,
    pub entries: StoredEntries,
    /// By source and destination: those that exist, without a default. Empty unless the mesh [is used](Self::is_used),
    /// a node is a gateway, or [`Restrictions`] apply.
    pub intentions: OrdMap<(String, String), Arc<RoutedIntention>>,
    /// Empty unless the mesh is used or a node is a gateway.
    pub allocs: OrdMap<AllocId, Arc<MeshAlloc>>,
}

/// The mesh settings that nodes apply now.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MeshPolicy {
    pub stages: Scoped<MtlsStage>,
    /// Nodes that do not accept tunnels.
    pub plain_nodes: BTreeSet<NodeId>,
    /// See `Rollout::index`.
    pub index: Index,
    pub audit: Scoped<bool>,
    /// Whether open connections end when their intention is withdrawn.
    pub closes_revoked: bool,
    /// Audit mode changes no verdict, and counts the connections that only the default allows.
    pub audit_keeps_denials: bool,
    pub restrictions: Arc<Restrictions>,
}

/// What nodes need of an `Intention`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutedIntention {
    pub source: String,
    pub destination: String,
    pub allow: bool,
    /// See `Intention::permissions`; empty if it has none.
    pub permissions: String,
}

/// An allocation as a caller and as a destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshAlloc {
    pub id: AllocId,
    pub node_id: NodeId,
    pub namespace: String,
    /// `None` outside network mode `bridge`.
    pub address: Option<IpAddr>,
    /// See [`Allocation::identities`].
    pub identities: Vec<String>,
    /// A port that several services share is listed for each.
    pub ports: Vec<MeshPort>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshPort {
    /// 0 if the node has no port for it.
    pub host_port: u16,
    /// `None`: the node's own address.
    pub host_address: Option<IpAddr>,
    /// The port that the task listens on.
    pub to: u16,
    /// A [`crate::namespace::key()`].
    pub service: Option<String>,
}

/// The difference between two states.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MeshDelta {
    /// Set if it has changed.
    pub policy: Option<Arc<MeshPolicy>>,
    pub entries: Vec<ConfigEntry>,
    pub removed_entries: Vec<(String, String)>,
    pub intentions: Vec<RoutedIntention>,
    pub removed_intentions: Vec<(String, String)>,
    pub allocs: Vec<MeshAlloc>,
    pub removed_allocs: Vec<AllocId>,
}

impl MeshPolicy {
    /// Whether any service is past [`MtlsStage::Off`].
    pub fn is_active(&self) -> bool {
        self.stages.values().any(|stage| stage != MtlsStage::Off)
    }

    pub fn stage(&self, service: &str) -> MtlsStage {
        self.stages.of_service(service).unwrap_or_default()
    }

    /// The name of the mode that is in effect for the service. While nodes only accept tunnels, that is `off`.
    pub fn mode_name(&self, service: &str) -> &'static str {
        Some(self.stage(service)).filter(|stage| stage.encrypts()).unwrap_or_default().as_str()
    }

    /// The stage of ports that belong to no service.
    pub fn cluster_stage(&self) -> MtlsStage {
        self.stages.of_cluster().unwrap_or_default()
    }

    pub fn takes_tunnels(&self, node: NodeId) -> bool {
        !self.plain_nodes.contains(&node)
    }

    /// Whether connections to the service's instances on that node are to go through a tunnel.
    pub fn encrypts(&self, service: &str, node: NodeId) -> bool {
        match self.stage(service) {
            MtlsStage::Off | MtlsStage::Accepting => false,
            MtlsStage::Permissive => self.takes_tunnels(node),
            MtlsStage::Strict => true,
        }
    }

    /// Whether connections to the service that intentions deny are counted and let through.
    pub fn audits(&self, service: &str) -> bool {
        self.audit.of_service(service).unwrap_or_default()
    }

    pub fn suspends_denials(&self, service: &str) -> bool {
        self.audits(service) && !self.audit_keeps_denials
    }
}

impl MeshDelta {
    /// How many entries, intentions and allocations it changes. A policy counts as one.
    pub fn rows(&self) -> usize {
        let removed = self.removed_entries.len() + self.removed_intentions.len() + self.removed_allocs.len();
        self.policy.iter().len() + self.entries.len() + self.intentions.len() + self.allocs.len() + removed
    }
}

impl RoutedMesh {
    /// Whether the cluster has opted into anything for which nodes need intentions and allocations.
    pub fn is_used(&self) -> bool {
        self.policy.is_active() || !self.entries.is_empty() || self.policy.audit.values().any(|audits| audits)
    }

    /// The intention that decides; see [`deciding`].
    pub fn intention(&self, source: &str, destination: &str) -> Option<&RoutedIntention> {
        let find = |from: &str, to: &str| self.intentions.get(&(from.to_owned(), to.to_owned())).map(Arc::as_ref);
        deciding(source, destination, find, |intention| intention.allow)
    }

    /// The identities that count for a caller of this destination; see [`super::identity::judged`].
    pub fn judged<'a, T: AsRef<str>>(&self, identities: &'a [T], destination: &str) -> &'a [T] {
        super::identity::judged(identities, destination, |from, to| {
            self.intentions.get(&(from.to_owned(), to.to_owned())).map(|intention| intention.allow)
        })
    }

    pub fn delta_to(&self, newer: &RoutedMesh) -> MeshDelta {
        let mut delta = MeshDelta {
            policy: (self.policy != newer.policy).then(|| Arc::clone(&newer.policy)),
            ..MeshDelta::default()
        };
        (delta.entries, delta.removed_entries) = changed(&self.entries, &newer.entries);
        (delta.allocs, delta.removed_allocs) = changed(&self.allocs, &newer.allocs);
        (delta.intentions, delta.removed_intentions) = changed(&self.intentions, &newer.intentions);
        delta
    }

    pub fn apply(&mut self, delta: MeshDelta) {
        if let Some(policy) = delta.policy {
            self.policy = policy;
        }
        for key in &delta.removed_entries {
            self.entries.remove(key);
        }
        self.entries.extend(delta.entries.into_iter().map(|entry| (entry.key(), Arc::new(entry))));
        for sides in &delta.removed_intentions {
            self.intentions.remove(sides);
        }
        let keyed = |one: RoutedIntention| ((one.source.clone(), one.destination.clone()), Arc::new(one));
        self.intentions.extend(delta.intentions.into_iter().map(keyed));
        for id in &delta.removed_allocs {
            self.allocs.remove(id);
        }
        self.allocs.extend(delta.allocs.into_iter().map(|alloc| (alloc.id, Arc::new(alloc))));
    }
}

impl Allocation {
    /// The allocation, followed by its attached containers. Empty until its node has set it up, and once it has ended.
    /// The allocation itself is left out if it has neither an address nor ports.
    pub fn routed_in_mesh(&self, node: &Node) -> Vec<MeshAlloc> {
        let has_address = self.address.is_some() || self.attached_containers().next().is_some();
        if !self.is_live() || (self.client == ClientStatus::Pending && !has_address) {
            return Vec::new();
        }
        let mut own = self.in_mesh(node);
        let is_listed = own.address.is_some() || !own.ports.is_empty();

        // Each container takes the ports that lead to it.
        let mut routed = Vec::new();
        for container in self.attached_containers() {
            let leads_here = |port: &&AllocatedPort| {
                self.container_at_port(&port.label).is_some_and(|owner| owner.address == container.address)
            };
            let published: Vec<_> = self.ports.iter().filter(leads_here).map(AllocatedPort::as_host_port).collect();
            let ports = own.ports.extract_if(.., |port| published.contains(&(port.host_address, port.host_port)));
            let ports = ports.collect();
            let id = self.network_id(&container.task.name);
            routed.push(MeshAlloc { id, address: Some(container.address), ports, ..own.clone() });
        }
        if is_listed {
            routed.insert(0, own);
        }
        routed
    }

    pub fn in_mesh(&self, node: &Node) -> MeshAlloc {
        let group = self.task_group();
        let mut ports = Vec::new();
        for service in group.into_iter().flat_map(|group| group.all_services()) {
            if let Some(label) = &service.port_label
                && let Some(port) = self.service_port(label)
                && let Some(identity) = self.service_identity(node, service)
            {
                ports.push(mesh_port(&port, Some(identity)));
            }
        }

        // The remaining ports belong to no service.
        let with_service = ports.len();
        for port in &self.ports {
            if !ports[..with_service].iter().any(|one| one.host_port == port.host_port && one.to == port.to) {
                ports.push(mesh_port(port, None));
            }
        }

        let is_bridged = group.is_some_and(|group| group.network_mode() == NetworkMode::Bridge);
        MeshAlloc {
            id: self.id,
            node_id: self.node_id,
            namespace: self.job_id().namespace().to_owned(),
            address: if is_bridged { self.address } else { None },
            identities: self.identities(node),
            ports,
        }
    }
}

fn mesh_port(port: &AllocatedPort, service: Option<String>) -> MeshPort {
    MeshPort { host_port: port.host_port, host_address: port.address, to: port.to, service }
}
