//! The rules for sharing a CSI volume.
//!
//! Claims are not stored separately. A live allocation has the volumes that its group asks for, and it stays live until
//! its node has released them. [`unavailable_volumes`] decides whether an allocation can get its volumes. The scheduler
//! calls it when it plans, and the catalog when it applies a plan.

use crate::scheduling::inventory::InventoryUsage;
use crate::volume::csi::CsiVolume;
use model::{AllocId, Allocation, Node, NodeId, TaskGroup, VolumeAccess, VolumeRequest};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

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
    let id = request.volume_of(claimant.namespace, claimant.slot);
    let Some(volume) = volumes.volume(&id) else { return vec![VolumeUnavailable::Unknown { volume: id }] };
    let claims = volumes.claims(&id);
    let mut reasons = Vec::new();

    // The node's plugin must be able to attach the volume.
    match node.inventory.plugins.get(&volume.plugin).and_then(|plugin| plugin.node.as_ref()) {
        None => reasons.push(VolumeUnavailable::NoPlugin { plugin: volume.plugin.clone() }),
        Some(plugin_node) if !plugin_node.healthy => {
            reasons.push(VolumeUnavailable::Unhealthy { plugin: volume.plugin.clone() });
        }
        Some(plugin_node) if !volume.is_reachable_from(&plugin_node.topology) => {
            reasons.push(VolumeUnavailable::Unreachable { volume: id.clone() });
        }
        Some(plugin_node) => {
            let volumes_max = plugin_node.volumes_max;
            let requested = claimant.group.csi_volumes().map(|one| one.volume_of(claimant.namespace, claimant.slot));
            if volumes_max > 0 && volume_count(volumes, usage, requested, volume) > volumes_max {
                reasons.push(VolumeUnavailable::Full { plugin: volume.plugin.clone(), volumes_max });
            }
        }
    }

    // The volume must admit the claim.
    let access = request.access;
    if !volume.access.contains(&access) {
        reasons.push(VolumeUnavailable::Access { volume: id.clone(), access });
    }
    if claims.is_some_and(|claims| !claims.admit(Claim::of(node.id, request))) {
        reasons.push(VolumeUnavailable::InUse { volume: id.clone() });
    }
    if access.is_single_node() && volume.attached.keys().any(|other| *other != node.id) {
        reasons.push(VolumeUnavailable::Attached { volume: id.clone() });
    }
    if volume.attached.get(&node.id).is_some_and(|attachment| attachment.detaching) {
        reasons.push(VolumeUnavailable::Detaching { volume: id });
    }
    reasons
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
}
