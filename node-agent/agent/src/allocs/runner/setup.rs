//! Prepares an allocation's volumes, directories and network before its first task, and clears them away
//! after the last one.

use super::network::set_up_network;
use super::{Message, Runner, catch_panic, event_emitter};
use crate::allocs::disk_migration;
use crate::allocs::state_machine::Event;
use crate::datapath::AllocNetwork;
use crate::node::data_dir::DataDir;
use drivers::{Directories, TaskHandle};
use model::Allocation;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::sleep;

/// How long to retry creating the network: it may have to wait for the first routing push, which brings
/// the node its address block.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to retry mounting volumes: one may have to be attached first, or its plugin started.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay between the last task's end and the removal of its network, so that the last FINs and RSTs
/// still pass.
const LINGER: Duration = Duration::from_secs(3);

impl Runner {
    pub(super) fn start_setup(&mut self) {
        if self.machine.has_ended() {
            return;
        }
        let (context, alloc) = (Arc::clone(&self.context), self.machine.alloc().clone());
        // Running tasks were set up once, so their network is retried forever: failing them would help nobody.
        let runs = !self.handles.is_empty() || !self.unresponsive.is_empty();
        let patience = |patience| if runs { Duration::MAX } else { patience };
        let (patience, volume_timeout) = (patience(NETWORK_TIMEOUT), patience(VOLUME_TIMEOUT));
        let (emit, is_new) = (event_emitter(&self.outbox, self.all_tasks()), !self.machine.was_set_up());
        let (id, job) = (alloc.id, alloc.job.id.clone());
        let setup = async move {
            create_directory(&context.data_dir, &alloc, is_new)?;
            context.csi.mount(&alloc, volume_timeout, &emit).await?;
            if is_new {
                disk_migration::migrate(&context, &alloc, emit).await?;
            }
            set_up_network(&context, &alloc, patience).await
        };
        self.setup = Some(self.background(async move {
            match catch_panic(setup).await.flatten() {
                Ok(network) => Message::SetupDone(network),
                Err(reason) => {
                    tracing::warn!(alloc = %id, %job, reason, "an allocation could not be set up");
                    Message::Event(Event::SetupFailed { reason })
                }
            }
        }));
    }

    pub(super) async fn on_setup_done(&mut self, network: AllocNetwork) {
        let address = network.address;
        self.network = network;
        self.has_network = true;
        let adopted = self.handles.clone();
        for (task, handle) in &adopted {
            self.watch_files(task, handle.clone());
        }
        for task in std::mem::take(&mut self.resize_pending) {
            self.resize(task);
        }
        self.apply(Event::SetupDone { address }).await;
        for (task, handle) in adopted {
            self.restart_if_netns_replaced(&task, handle);
        }
    }

    pub(super) fn release_volumes(&mut self) -> Option<Event> {
        self.setup.take().iter().for_each(AbortHandle::abort);
        let (csi, id) = (self.context.csi.clone(), self.machine.alloc().id);
        let emit = event_emitter(&self.outbox, self.all_tasks());
        self.background(async move {
            csi.release(id, emit).await;
            Message::Event(Event::VolumesReleased)
        });
        None
    }

    pub(super) fn tear_down(&mut self) -> Option<Event> {
        self.setup.take().iter().for_each(AbortHandle::abort);
        // A change of the job must not bring the allocation back into the service mesh.
        self.has_network = false;
        let (context, alloc, linger) = (Arc::clone(&self.context), self.machine.alloc().clone(), self.linger());
        let id = alloc.id;
        self.background(async move {
            crate::node::driver_set::release(&context.drivers, &alloc).await;
            crate::allocs::task_files::unmount_secrets(&context.data_dir.alloc(id));
            remove_unused(&context.data_dir.alloc(id), &alloc).await;
            sleep(linger).await;
            context.service_mesh.leave(id);
            if let Err(error) = context.cni.detach(id).await {
                tracing::warn!(alloc = %id, error, "the CNI plugins keep something of an allocation; they are asked again");
            }
            if let Err(error) = context.data_path.remove_network(id).await {
                tracing::warn!(alloc = %id, error, "the allocation's network could not be removed; the next start tries again");
            }
            Message::TornDown
        });
        None
    }

    fn linger(&self) -> Duration {
        if self.has_own_network() { LINGER } else { Duration::ZERO }
    }
}

/// Makes the allocation's directory. It comes before all that can take long, as a successor looks there for the disk.
fn create_directory(data: &DataDir, alloc: &Allocation, is_new: bool) -> Result<(), String> {
    let created = data
        .create_alloc_dir(alloc)
        .and_then(|()| if is_new { disk_migration::record_source(data, alloc) } else { Ok(()) });
    created.map_err(|error| format!("its directory cannot be made: {error}"))
}

/// Removes empty control directories, which an agent leaves if it dies between creating one and
/// recording its task.
async fn remove_unused(root: &Path, alloc: &Allocation) {
    for task in alloc.task_group().into_iter().flat_map(|group| &group.tasks) {
        let control = Directories::under(root, &task.name).control;
        if control.is_dir() && matches!(TaskHandle::adopt(&control).await, Ok(None)) {
            let _ = std::fs::remove_dir_all(control);
        }
    }
}
