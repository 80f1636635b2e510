//! Removes what the setup has created, once the last task has ended. The allocation's directory stays until it is
//! garbage collected, so that its logs can still be read.

use super::background::Message;
use super::{NetworkState, Runner, tasks_of};
use crate::state_machine::Event;
use crate::{AllocContext, task_files};
use agent_core::node::driver_set;
use drivers::{Directories, TaskHandle};
use model::Allocation;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use usertext::one_line;

/// The delay between the last task's end and the removal of its network, so that the last FINs and RSTs still pass.
const LINGER: Duration = Duration::from_secs(3);

impl Runner {
    pub(super) fn release_volumes(&mut self) {
        self.abort_setup();
        let csi = self.context.csi.clone();
        let alloc_id = self.machine.alloc().id;
        let write_history = self.alloc_history_writer();
        self.spawn_with_result(async move {
            // This retries until it succeeds.
            csi.release(alloc_id, write_history).await;
            Message::Event(Event::VolumesReleased)
        });
    }

    pub(super) fn tear_down(&mut self) {
        self.abort_setup();
        self.network_state = NetworkState::Removing;
        let context = Arc::clone(&self.context);
        let alloc = self.machine.alloc().clone();
        let linger = if self.has_own_network() { LINGER } else { Duration::ZERO };
        self.spawn_with_result(async move {
            // Release what the tasks have used.
            let directory = context.data_dir.alloc(alloc.id);
            driver_set::release(&context.drivers, &alloc).await;
            task_files::unmount_secrets(&directory);
            remove_unused_control_directories(&directory, &alloc).await;

            sleep(linger).await;
            remove_network(&context, &alloc).await;
            Message::TornDown
        });
    }

    /// An allocation can end while it is still being set up. The setup must not create anything after that.
    fn abort_setup(&mut self) {
        if let Some(setup) = self.setup.take() {
            setup.abort();
        }
    }
}

/// Failures are only logged. The manager's search for leaked resources tries again.
async fn remove_network(context: &AllocContext, alloc: &Allocation) {
    context.service_mesh.leave(alloc.id);
    if let Err(error) = context.cni.detach(alloc.id).await {
        tracing::warn!(error = one_line(&error), "failed to detach the allocation from its CNI network; will retry");
    }
    for id in alloc.network_ids() {
        if let Err(error) = context.data_path.remove_network(id).await {
            tracing::warn!(error = one_line(&error), "failed to remove the allocation's network; will retry");
        }
    }
}

/// Removes control directories without a task. An agent leaves one if it dies between creating it and starting the
/// supervisor.
async fn remove_unused_control_directories(alloc_directory: &Path, alloc: &Allocation) {
    for task in tasks_of(alloc) {
        let control = Directories::under(alloc_directory, &task.name).control;
        if !control.is_dir() {
            continue;
        }
        match TaskHandle::adopt(&control).await {
            Ok(None) => {
                if let Err(error) = std::fs::remove_dir_all(&control) {
                    tracing::warn!(task = task.name, %error, "failed to remove an unused control directory");
                }
            }
            Ok(Some(_)) => {}
            Err(error) => {
                tracing::debug!(task = task.name, error = one_line(&error), "failed to examine a control directory");
            }
        }
    }
}
