//! CSI, the Container Storage Interface: the storage plugins on nodes, the registered volumes, and the rules
//! for sharing a volume.
//!
//! Claims are not stored separately. A live allocation has the volumes that its group asks for, and it stays live until
//! its node has released them. [`unavailable_volumes`] decides whether an allocation can get its volumes. The scheduler
//! calls it when it plans, and the catalog when it applies a plan.

use crate::alloc::Allocation;
use crate::ids::{AllocId, Index, NodeId};
use crate::job::TaskGroup;
use crate::job::files::{MountOptions, VolumeAccess, VolumeRequest};
use crate::node::Node;
use crate::node::inventory::InventoryUsage;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// Where a node or volume is, in the plugin's own terms: `zone` = `z1`.
pub type Topology = BTreeMap<String, String>;

/// Makes a task a CSI plugin, and says where the task finds the directories that it shares with the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsiService {
    /// The plugin's id, the same on every node, by which volumes refer to it.
    pub plugin: String,
    pub role: CsiRole,
    /// The directory of the plugin's socket.
    pub mount_dir: String,
    /// The directory below which the plugin mounts volumes.
    pub stage_publish_base_dir: String,
    /// The task is restarted if its plugin does not answer for this long.
    pub health_timeout: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CsiRole {
    /// Mounts volumes on its own node.
    Node,
    /// Creates volumes and attaches them to nodes; may run on any node.
    Controller,
    Monolith,
}

/// The state of a plugin on one node, as its tasks report it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CsiPlugin {
    /// The plugin's own name, such as `ebs.csi.aws.com`.
    pub provider: String,
    pub version: String,
    pub node: Option<CsiNode>,
    pub controller: Option<CsiController>,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CsiNode {
    pub healthy: bool,
    /// The plugin's id for the node.
    pub name: String,
    /// How many volumes the plugin can mount on the node; 0 is no limit.
    pub volumes_max: u64,
    pub topology: Topology,
    /// Whether the plugin has a controller. If so, it may be unable to mount anything without it.
    pub has_controller: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Hash)]
pub struct CsiController {
    pub healthy: bool,
    /// Whether volumes must be attached to a node by the controller before the node can mount them.
    pub attaches: bool,
    pub attaches_read_only: bool,
    pub creates: bool,
}

/// A volume that jobs may ask for.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CsiVolume {
    /// The name by which jobs refer to the volume, unique across namespaces: see [`crate::namespace::key()`].
    pub id: String,
    pub name: String,
    pub plugin: String,
    /// The plugin's id for the volume.
    pub external_id: String,
    /// Never empty.
    pub access: BTreeSet<VolumeAccess>,
    pub mount: MountOptions,
    /// Sealed under the servers' seal key; empty if there are none.
    pub secrets: Vec<u8>,
    pub parameters: BTreeMap<String, String>,
    /// Values that the plugin requires in every call for this volume.
    pub context: BTreeMap<String, String>,
    /// Where the volume can be reached. Empty: everywhere.
    pub topologies: Vec<Topology>,
    /// 0 if unknown.
    pub capacity_bytes: u64,
    /// Nodes to which the volume is attached, or is being attached.
    pub attached: BTreeMap<NodeId, Attachment>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Attachment {
    /// The plugin's id for the node.
    pub node_name: String,
    /// The volume is being detached, so new allocations must not rely on it.
    pub detaching: bool,
}

/// A volume as users describe it, with data that only its plugin gets.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct VolumeSpec {
    pub volume: CsiVolume,
    pub secrets: BTreeMap<String, String>,
    /// Minimum size in bytes of a volume to create; 0 leaves it to the plugin.
    pub capacity_min: u64,
    pub capacity_max: u64,
    pub preferred: Vec<Topology>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeChange {
    /// Adds or updates a volume. Its attachments stay. Refused if the change would turn it into another volume
    /// while it is in use.
    Register(Box<CsiVolume>),
    /// Refused while the volume is in use or attached, unless `force` is set.
    Deregister {
        id: String,
        force: bool,
    },
    /// Recorded before the controller is asked to attach the volume, so that no attachment goes unnoticed.
    Attach {
        id: String,
        node_id: NodeId,
        node_name: String,
    },
    /// Recorded before the controller is asked to detach the volume. Refused while an allocation on that node
    /// uses it.
    BeginDetach {
        id: String,
        node_id: NodeId,
    },
    Detached {
        id: String,
        node_id: NodeId,
    },
}

/// The allocations that use a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    holders: BTreeMap<AllocId, Claim>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub node: NodeId,
    pub access: VolumeAccess,
    pub writes: bool,
}

/// Looks up volumes and their claims.
pub trait Volumes {
    fn volume(&self, id: &str) -> Option<&CsiVolume>;
    fn claims(&self, id: &str) -> Option<&Claims>;
}

/// Why an allocation cannot get one of its volumes on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeUnavailable {
    Unknown { volume: String },
    NoPlugin { plugin: String },
    Unhealthy { plugin: String },
    Full { plugin: String, volumes_max: u64 },
    Unreachable { volume: String },
    Access { volume: String, access: VolumeAccess },
    InUse { volume: String },
    Attached { volume: String },
    Detaching { volume: String },
}

impl fmt::Display for VolumeUnavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VolumeUnavailable::Unknown { volume } => write!(f, "CSI volume {volume} is not registered"),
            VolumeUnavailable::NoPlugin { plugin } => write!(f, "CSI plugin {plugin} is not running on the node"),
            VolumeUnavailable::Unhealthy { plugin } => write!(f, "CSI plugin {plugin} is not healthy on the node"),
            VolumeUnavailable::Full { plugin, volumes_max } => {
                write!(f, "CSI plugin {plugin} has reached its limit of {volumes_max} volumes per node")
            }
            VolumeUnavailable::Unreachable { volume } => {
                write!(f, "CSI volume {volume} cannot be reached from the node")
            }
            VolumeUnavailable::Access { volume, access } => {
                write!(f, "CSI volume {volume} does not allow {}", access.as_str())
            }
            VolumeUnavailable::InUse { volume } => write!(f, "CSI volume {volume} is in use"),
            VolumeUnavailable::Attached { volume } => {
                write!(f, "CSI volume {volume} is still attached to another node")
            }
            VolumeUnavailable::Detaching { volume } => write!(f, "CSI volume {volume} is being detached from the node"),
        }
    }
}

/// Everything that keeps an allocation of the group, in this slot, from getting its CSI volumes on the node.
pub fn unavailable_volumes(
    volumes: &dyn Volumes,
    node: &Node,
    usage: &InventoryUsage,
    claimant: VolumeClaimant<'_>,
) -> Vec<VolumeUnavailable> {
    claimant.group.csi_volumes().flat_map(|request| check_request(volumes, node, usage, claimant, request)).collect()
}

/// The allocation to place: its namespace, group and slot.
#[derive(Clone, Copy, Debug)]
pub struct VolumeClaimant<'a> {
    pub namespace: &'a str,
    pub group: &'a TaskGroup,
    pub slot: u32,
}

fn check_request(
    volumes: &dyn Volumes,
    node: &Node,
    usage: &InventoryUsage,
    claimant: VolumeClaimant<'_>,
    request: &VolumeRequest,
) -> Vec<VolumeUnavailable> {
    let id_of = |request: &VolumeRequest| request.volume_of(claimant.namespace, claimant.slot);
    let id = id_of(request);
    let Some(volume) = volumes.volume(&id) else { return vec![VolumeUnavailable::Unknown { volume: id }] };
    let claims = volumes.claims(&id);
    let claim = Claim::of(node.id, request);
    let (plugin, access) = (|| volume.plugin.clone(), request.access);
    let requested = || claimant.group.csi_volumes().map(id_of);
    let by_node = match node.inventory.plugins.get(&volume.plugin).and_then(|plugin| plugin.node.as_ref()) {
        None => Some(VolumeUnavailable::NoPlugin { plugin: plugin() }),
        Some(plugin_node) if !plugin_node.healthy => Some(VolumeUnavailable::Unhealthy { plugin: plugin() }),
        Some(plugin_node) if !volume.is_reachable_from(&plugin_node.topology) => {
            Some(VolumeUnavailable::Unreachable { volume: id.clone() })
        }
        Some(plugin_node)
            if plugin_node.volumes_max > 0
                && volume_count(volumes, usage, requested(), volume) > plugin_node.volumes_max =>
        {
            Some(VolumeUnavailable::Full { plugin: plugin(), volumes_max: plugin_node.volumes_max })
        }
        Some(_) => None,
    };
    let elsewhere = volume.attached.keys().any(|other| *other != node.id);
    let by_volume = [
        (!volume.access.contains(&access), VolumeUnavailable::Access { volume: id.clone(), access }),
        (claims.is_some_and(|claims| !claims.admit(claim)), VolumeUnavailable::InUse { volume: id.clone() }),
        (elsewhere && access.is_single_node(), VolumeUnavailable::Attached { volume: id.clone() }),
        (
            volume.attached.get(&node.id).is_some_and(|plugin_node| plugin_node.detaching),
            VolumeUnavailable::Detaching { volume: id },
        ),
    ];
    by_node.into_iter().chain(by_volume.into_iter().filter(|(holds, _)| *holds).map(|(_, reason)| reason)).collect()
}

/// How many volumes of the same plugin the node would then have.
fn volume_count(
    volumes: &dyn Volumes,
    usage: &InventoryUsage,
    requested: impl Iterator<Item = String>,
    like: &CsiVolume,
) -> u64 {
    let all: BTreeSet<String> = usage.csi_volumes.keys().cloned().chain(requested).collect();
    let alike = |id: &&String| volumes.volume(id).is_some_and(|volume| volume.plugin == like.plugin);
    all.iter().filter(alike).count() as u64
}

/// The volumes that an allocation uses for as long as it is live.
pub fn claims_of(alloc: &Allocation) -> impl Iterator<Item = (String, Claim)> {
    let requests = alloc.task_group().into_iter().flat_map(TaskGroup::csi_volumes);
    requests.map(|request| {
        let id = request.volume_of(alloc.job_id().namespace(), alloc.slot);
        (id, Claim::of(alloc.node_id, request))
    })
}

impl Claim {
    fn of(node: NodeId, request: &VolumeRequest) -> Self {
        Self { node, access: request.access, writes: request.writes() }
    }
}

impl Claims {
    pub fn add(&mut self, alloc: AllocId, claim: Claim) {
        self.holders.insert(alloc, claim);
    }

    pub fn remove(&mut self, alloc: AllocId) {
        self.holders.remove(&alloc);
    }

    pub fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    pub fn holders(&self) -> impl Iterator<Item = (AllocId, Claim)> {
        self.holders.iter().map(|(id, claim)| (*id, *claim))
    }

    pub fn are_on(&self, node: NodeId) -> bool {
        self.holders.values().any(|claim| claim.node == node)
    }

    /// Whether another allocation may use the volume as well. All users of a volume must have the same access
    /// mode.
    pub fn admit(&self, requested: Claim) -> bool {
        let is_compatible = |held: &Claim| {
            held.access == requested.access
                && match requested.access {
                    VolumeAccess::SharedReader | VolumeAccess::SharedWriter => true,
                    VolumeAccess::SharedSingleWriter => !(held.writes && requested.writes),
                    _ => false,
                }
        };
        self.holders.values().all(is_compatible)
    }
}

impl CsiVolume {
    /// Whether a node with this topology can reach the volume. All segments of one of the volume's topologies
    /// must match.
    pub fn is_reachable_from(&self, node: &Topology) -> bool {
        let within = |topology: &Topology| topology.iter().all(|(key, value)| node.get(key) == Some(value));
        self.topologies.is_empty() || self.topologies.iter().any(within)
    }
}

impl CsiPlugin {
    /// The properties in which nodes must agree so that the same volumes fit on them.
    pub(crate) fn class_key(&self) -> impl std::hash::Hash + PartialEq + use<'_> {
        let node = self.node.as_ref().map(|node| (node.healthy, node.volumes_max, &node.topology));
        (node, self.controller)
    }
}

impl CsiRole {
    pub const ALL: [CsiRole; 3] = [CsiRole::Node, CsiRole::Controller, CsiRole::Monolith];

    pub fn as_str(self) -> &'static str {
        match self {
            CsiRole::Node => "node",
            CsiRole::Controller => "controller",
            CsiRole::Monolith => "monolith",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == text)
    }

    pub fn mounts(self) -> bool {
        self != CsiRole::Controller
    }

    pub fn controls(self) -> bool {
        self != CsiRole::Node
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_modes_limit_concurrent_claims() {
        use VolumeAccess::*;
        let check = |access, held: &[bool], writes, expected| {
            let node = NodeId::from_random(1);
            let holders = held.iter().enumerate();
            let holders =
                holders.map(|(id, writes)| (AllocId::from_random(id as u128), Claim { node, access, writes: *writes }));
            let claims = Claims { holders: holders.collect() };
            assert_eq!(claims.admit(Claim { node, access, writes }), expected, "{access:?} {held:?} {writes}");
        };
        for access in VolumeAccess::CSI {
            check(access, &[], false, true);
        }
        check(Writer, &[true], false, false);
        check(Reader, &[false], false, false);
        check(SharedReader, &[false, false], false, true);
        check(SharedSingleWriter, &[false, false], true, true);
        check(SharedSingleWriter, &[false, true], true, false);
        check(SharedSingleWriter, &[true], false, true);
        check(SharedWriter, &[true, true], true, true);
        let other = Claim { node: NodeId::from_random(1), access: SharedReader, writes: false };
        let claims = Claims { holders: BTreeMap::from([(AllocId::from_random(1), other)]) };
        assert!(!claims.admit(Claim { access: SharedWriter, ..other }), "access modes must not be mixed");
    }

    #[test]
    fn a_volume_is_reachable_if_one_topology_matches() {
        let topology = |pairs: &[(&str, &str)]| -> Topology {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let check = |topologies: &[&[(&str, &str)]], node: &[(&str, &str)], expected| {
            let topologies = topologies.iter().map(|pairs| topology(pairs)).collect();
            let volume = CsiVolume { topologies, ..CsiVolume::default() };
            assert_eq!(volume.is_reachable_from(&topology(node)), expected);
        };
        check(&[], &[], true);
        check(&[&[("zone", "1")]], &[], false);
        check(&[&[("zone", "1")], &[("zone", "2")]], &[("zone", "2"), ("rack", "7")], true);
        check(&[&[("zone", "2"), ("rack", "1")]], &[("zone", "2"), ("rack", "7")], false);
    }
}
