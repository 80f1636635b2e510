//! Takes back the allocations of a node that was given up although its tasks kept running.

use crate::{ApplyContext, Catalog};
use cluster_state::Refusal;
use model::{AllocId, Allocation, ClientStatus, DesiredStatus, Node, NodeStatus, VolumeKind};

impl Catalog {
    /// Both happen in one command, so that no plan places a replacement on the node in between.
    pub(crate) fn return_node(&mut self, at: ApplyContext, node: &Node, running: &[AllocId]) -> Result<(), Refusal> {
        let was_down = self.nodes.get(node.id).is_some_and(|known| known.status == NodeStatus::Down);
        self.register_node(at, node)?;
        for id in running.iter().filter(|_| was_down) {
            let Some(lost) = self.allocs.get(*id).filter(|lost| lost.node_id == node.id && self.may_return(lost))
            else {
                continue;
            };
            let returned = Allocation {
                desired: DesiredStatus::Run,
                desired_description: String::new(),
                client: ClientStatus::Running,
                client_description: String::new(),
                ..Allocation::clone(lost)
            };
            self.put_alloc(at, returned);
        }
        Ok(())
    }

    fn may_return(&self, lost: &Allocation) -> bool {
        let Some((group, node)) = lost.task_group().zip(self.nodes.get(lost.node_id)) else { return false };
        let is_replaced =
            self.allocs.of_job(lost.job_id()).filter(|other| other.is_canary() == lost.is_canary()).any(|other| {
                let is_in_slot = !lost.job.kind.is_system() && other.group == lost.group && other.slot == lost.slot;
                other.previous == Some(lost.id) || (is_in_slot && other.node_id != lost.node_id && other.is_live())
            });
        // A CSI volume may have been detached, and a host volume restored elsewhere.
        let has_volumes = group.volumes.iter().all(|volume| {
            volume.kind == VolumeKind::Host
                && node.inventory.check_mount(&volume.source_of(lost.slot), lost.job_id().namespace(), volume).is_ok()
        });
        let is_wanted = self.jobs.get(lost.job_id()).is_some_and(|job| !job.stopped);
        lost.client == ClientStatus::Lost && is_wanted && has_volumes && !is_replaced
    }
}
