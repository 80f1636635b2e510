//! The tie between an instance of a job and the host volume that has its data.

use model::{AllocId, HostVolumeId, Index, Job, JobId, NodeId, TaskGroup};
use uuid::Uuid;

/// Made when an instance first gets a volume with `sticky = true`. It outlasts the instance's allocations, its node and a
/// stopped job. Only a purge of the job, or an operator, removes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StickyClaim {
    pub id: Uuid,
    pub job_id: JobId,
    pub group: String,
    pub slot: u32,
    /// The volume's name on its node.
    pub volume: String,
    /// `None` for a volume of the node's configuration.
    pub volume_id: Option<HostVolumeId>,
    pub node_id: NodeId,
    /// For messages, after the node is gone.
    pub node_name: String,
    /// The allocation for which the claim was made.
    pub alloc_id: AllocId,
    pub created_at_index: Index,
}

/// Where the claims of a job require one of its instances to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimedNode {
    Any,
    Only(NodeId),
    /// Its volumes are on different nodes.
    None,
}

impl ClaimedNode {
    pub fn of<'a>(claims: impl IntoIterator<Item = &'a StickyClaim>) -> Self {
        claims.into_iter().fold(Self::Any, |so_far, claim| match so_far.admits(claim.node_id) {
            true => Self::Only(claim.node_id),
            false => Self::None,
        })
    }

    pub fn admits(self, node: NodeId) -> bool {
        self == Self::Any || self == Self::Only(node)
    }
}

/// The claims that apply to an instance of `group`, out of those that its job has for the slot.
///
/// A group without a claim of its own takes that of a group which the job no longer has, so that renaming a group does not
/// part it from its data.
pub fn binding_claims<'a>(
    of_slot: &[&'a StickyClaim],
    job: &Job,
    group: &TaskGroup,
    slot: u32,
) -> Vec<&'a StickyClaim> {
    let mut binding = Vec::new();
    for request in group.host_volumes().filter(|request| request.sticky) {
        let volume = request.source_of(slot);
        let mut candidates = of_slot.iter().copied().filter(|claim| claim.slot == slot && claim.volume == volume);
        if let Some(own) = candidates.clone().find(|claim| claim.group == group.name) {
            binding.push(own);
        } else if let Some(orphaned) = candidates.find(|claim| job.group(&claim.group).is_none()) {
            binding.push(orphaned);
        }
    }
    binding
}
