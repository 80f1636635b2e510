//! Takes back the allocations of a node that was given up, and has kept its tasks or started them again. One that has been
//! replaced meanwhile comes back too, and the scheduler stops it once its replacement serves.

use crate::{ApplyContext, Catalog};
use cluster_state::{Command, Refusal};
use model::{AllocId, AllocUpdate, Allocation, ClientStatus, DesiredStatus, Node, NodeStatus, Timestamp, VolumeKind};
use std::sync::Arc;
use std::time::Duration;

/// How long garbage collection spares an allocation that may be serving out of reach, and its node.
const MISSED_FOR: Duration = Duration::from_secs(24 * 3600);

impl Catalog {
    /// The command that registers a node with these reports, which are `None` if its agent has lost its records.
    pub fn registration(&self, node: Node, reports: Option<&[AllocUpdate]>) -> Command {
        if self.nodes.get(node.id).is_none_or(|known| known.status.is_reachable()) {
            return Command::RegisterNode(Box::new(node));
        }
        // Batch work that has ended meanwhile is taken back too, so that the report which follows records its result.
        let is_taken_back = |update: &&AllocUpdate| {
            !update.client.is_terminal()
                || self.allocs.get(update.alloc_id).is_some_and(|alloc| alloc.job.kind.is_batch())
        };
        let running = match reports {
            Some(reports) => reports.iter().filter(is_taken_back).map(|update| update.alloc_id).collect(),
            None => {
                self.allocs.of_node(node.id).filter(|alloc| !self.is_replaced(alloc)).map(|alloc| alloc.id).collect()
            }
        };
        Command::ReturnNode { node: Box::new(node), running }
    }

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
                desired_description: if self.is_replaced(lost) { Allocation::RETURNED } else { "" }.to_owned(),
                client: ClientStatus::Running,
                client_description: String::new(),
                ..Allocation::clone(lost)
            };
            self.put_alloc(at, returned);
        }
        Ok(())
    }

    /// Whether a lost allocation may still be all that serves in its slot. Its node would stop it unless it can be taken back.
    pub(crate) fn is_missed(&self, lost: &Allocation, now: Timestamp) -> bool {
        let is_away = |node: &Node| node.status == NodeStatus::Down && now.since(node.status_changed_at) < MISSED_FOR;
        let serves_slot = |other: &Allocation| other.slot == lost.slot && other.is_healthy();
        self.rules().gates_by_default
            && self.nodes.get(lost.node_id).is_some_and(|node| is_away(node))
            && !lost.job.kind.is_system()
            && lost.task_group().is_some_and(|group| group.all_services().next().is_some())
            && self.may_return(lost)
            && !self.allocs.of_job(lost.job_id()).any(|other| other.group == lost.group && serves_slot(other))
    }

    /// Whether another allocation has taken the place of a lost one.
    fn is_replaced(&self, lost: &Allocation) -> bool {
        // The canary that has replaced a lost one may have been promoted since.
        let has_same_role = |other: &&Arc<Allocation>| {
            other.is_canary() == lost.is_canary() || (lost.is_canary() && other.job.version == lost.job.version)
        };
        self.allocs.of_job(lost.job_id()).filter(has_same_role).any(|other| {
            let is_in_slot = !lost.job.kind.is_system() && other.group == lost.group && other.slot == lost.slot;
            other.previous == Some(lost.id) || (is_in_slot && other.node_id != lost.node_id && other.is_live())
        })
    }

    fn may_return(&self, lost: &Allocation) -> bool {
        let Some((group, node)) = lost.task_group().zip(self.nodes.get(lost.node_id)) else { return false };
        let may_overlap =
            self.rules().gates_by_default && lost.job.may_run_twice(group) && !lost.has_written_image_volumes();
        // A CSI volume may have been detached, and a host volume restored elsewhere.
        let has_volumes = group.volumes.iter().all(|volume| {
            volume.kind == VolumeKind::Host
                && node.inventory.check_mount(&volume.source_of(lost.slot), lost.job_id().namespace(), volume).is_ok()
        });
        let is_wanted = self.jobs.get(lost.job_id()).is_some_and(|job| !job.stopped);
        lost.client == ClientStatus::Lost && is_wanted && has_volumes && (may_overlap || !self.is_replaced(lost))
    }
}
