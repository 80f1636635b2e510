//! The tie between an instance of a job and the volume that has its data.

use model::job::data::{IMAGE_CACHE, IMAGE_VOLUMES};
use model::{AllocId, HostVolumeId, Index, Job, JobId, Node, NodeId, TaskGroup};
use uuid::Uuid;

/// Made when an instance first gets a volume for its data; see [`model::job::data`]. It outlasts the instance's allocations,
/// its node and its job, and ends with the volume, or when an operator removes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StickyClaim {
    pub id: Uuid,
    pub job_id: JobId,
    pub group: String,
    pub slot: u32,
    /// The volume's name on its node. That of a container's volume has a prefix.
    pub volume: String,
    /// `None` for a volume of the node's configuration.
    pub volume_id: Option<HostVolumeId>,
    pub node_id: NodeId,
    /// For messages, after the node is gone.
    pub node_name: String,
    /// The allocation for which the claim was made.
    pub alloc_id: AllocId,
    pub created_at_index: Index,
    /// What [`Node::share_of`] was at the last placement; empty if nothing.
    pub share: String,
}

impl StickyClaim {
    /// Whether `other` has the claimed data too. `holder` is the claim's own node, if the cluster still has it.
    pub fn is_shared_with(&self, holder: Option<&Node>, other: &Node) -> bool {
        let now = holder.and_then(|holder| holder.share_of(&self.volume));
        other.id != self.node_id
            && other.share_of(&self.volume).is_some_and(|share| share == self.share || Some(share) == now)
    }
}

/// The claims that apply to an instance of `group`, out of those that its job has for the slot.
///
/// A group without a claim of its own takes that of a group which the job no longer has, so that renaming a group does not
/// part it from its data. Any group could take one on an image's `VOLUME`, so the catalog renames those instead.
pub fn binding_claims<'a>(
    of_slot: &[&'a StickyClaim],
    job: &Job,
    group: &TaskGroup,
    slot: u32,
) -> Vec<&'a StickyClaim> {
    let mut binding = Vec::new();
    if of_slot.is_empty() {
        return binding;
    }
    let of_images = (!group.is_cache(IMAGE_CACHE)).then(|| IMAGE_VOLUMES.to_owned());
    for volume in group.claimed_volumes(slot).into_iter().chain(of_images) {
        let mut candidates = of_slot.iter().copied().filter(|claim| claim.slot == slot && claim.volume == volume);
        if let Some(own) = candidates.clone().find(|claim| claim.group == group.name) {
            binding.push(own);
        } else if volume != IMAGE_VOLUMES {
            binding.extend(candidates.find(|claim| job.group(&claim.group).is_none()));
        }
    }
    binding
}
