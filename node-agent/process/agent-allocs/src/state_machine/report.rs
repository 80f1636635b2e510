//! Derives what the servers are told about an allocation, and what else the state file keeps.

use super::lifecycle::Role;
use super::task_run::TaskRun;
use super::{AllocStateMachine, Stage};
use agent_core::node::store::LocalState;
use model::{AllocUpdate, ClientStatus, TaskPhase, TaskState};
use std::net::Ipv4Addr;

impl AllocStateMachine {
    /// The complete state to report to the servers.
    pub fn report(&self) -> AllocUpdate {
        AllocUpdate {
            alloc_id: self.alloc.id,
            client: self.client_status(),
            client_description: self.description.clone(),
            task_states: self.tasks.iter().map(|(task, run)| (task.clone(), run.state.clone())).collect(),
            address: self.address,
            checks: self.checks.iter().map(|(id, tracker)| (id.clone(), tracker.state.clone())).collect(),
        }
    }

    /// The overlay address of a container with a network of its own.
    pub fn container_address(&self, task: &str) -> Option<Ipv4Addr> {
        self.tasks.get(task)?.state.address
    }

    /// The same for the container to which a host port leads.
    pub fn address_behind_port(&self, label: &str) -> Option<Ipv4Addr> {
        self.container_address(&self.alloc.task_group()?.container_at_port(label)?.name)
    }

    /// What [`Self::restore`] needs besides the report. The servers never see it.
    pub fn local_state(&self) -> LocalState {
        LocalState {
            restarts: self.tasks.iter().map(|(task, run)| (task.clone(), run.restarts.count())).collect(),
            running_since: self.running_since,
            restarting: self.is_restarting_as_a_whole(),
        }
    }

    fn client_status(&self) -> ClientStatus {
        // A terminal status would let the servers give the volumes to another allocation while they are mounted here.
        if self.stage == Stage::Releasing {
            return ClientStatus::Pending;
        }

        // A running prestart task does not make the allocation running. All main tasks have to have started.
        let status = status_of_tasks(self.tasks.values().map(|run| &run.state));
        let have_main_tasks_started = self.tasks_with_role(Role::Main).all(TaskRun::has_started);
        if status == ClientStatus::Running && !self.stage.is_ending() && !have_main_tasks_started {
            return ClientStatus::Pending;
        }
        status
    }
}

/// Derives the client status as Nomad does, with one exception: an allocation is terminal only when every task has
/// ended, because until then it occupies ports and memory of the node.
pub fn status_of_tasks<'a>(tasks: impl Iterator<Item = &'a TaskState> + Clone) -> ClientStatus {
    let has_no_tasks = tasks.clone().next().is_none();
    let has_failed = has_no_tasks || tasks.clone().any(|state| state.failed);
    let are_all_dead = tasks.clone().all(|state| state.phase == TaskPhase::Dead);
    let is_any_running = tasks.clone().any(|state| state.phase == TaskPhase::Running);

    if are_all_dead && has_failed {
        ClientStatus::Failed
    } else if are_all_dead {
        ClientStatus::Complete
    } else if is_any_running && !has_failed {
        ClientStatus::Running
    } else {
        ClientStatus::Pending
    }
}
