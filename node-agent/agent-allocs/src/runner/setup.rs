//! Prepares an allocation's volumes, directories and network before its first task, and removes them
//! after the last one.

use super::network::set_up_network;
use super::{Message, Panicked, Runner, catch_panic, event_emitter};
use crate::cni::CniError;
use crate::csi::CsiError;
use crate::state_machine::Event;
use crate::{disk_migration, task_files};
use agent_core::datapath::{AllocNetwork, NetError};
use agent_core::mesh;
use agent_core::node::data_dir::DataDir;
use agent_core::node::driver_set;
use drivers::{Directories, TaskHandle};
use model::Allocation;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::sleep;
use usertext::one_line;

/// How long to retry creating the network: it may have to wait for the first routing push, which brings
/// the node its address block.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to retry mounting volumes: one may have to be attached first, or its plugin started.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay between the last task's end and the removal of its network, so that the last FINs and RSTs
/// still pass.
const LINGER: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("failed to create the allocation's directory")]
    Directory(#[source] io::Error),
    #[error(transparent)]
    Volume(#[from] CsiError),
    #[error("failed to move the previous allocation's data into this allocation's directory")]
    DiskMigration(#[source] io::Error),
    #[error(transparent)]
    Network(#[from] NetError),
    #[error("the data path created no network namespace")]
    NoNetns,
    #[error(transparent)]
    Cni(#[from] CniError),
    #[error(transparent)]
    ServiceMesh(#[from] mesh::JoinError),
    #[error(transparent)]
    Panicked(#[from] Panicked),
}

impl Runner {
    pub(super) fn start_setup(&mut self) {
        if self.machine.has_ended() {
            return;
        }
        let (context, alloc) = (Arc::clone(&self.context), self.machine.alloc().clone());
        // Running tasks were set up once, so their network is retried forever: failing them would help nobody.
        let runs = !self.handles.is_empty() || !self.unresponsive.is_empty();
        let unless_running = |timeout| if runs { Duration::MAX } else { timeout };
        let (network_timeout, volume_timeout) = (unless_running(NETWORK_TIMEOUT), unless_running(VOLUME_TIMEOUT));
        let (emit, is_new) = (event_emitter(&self.outbox, self.all_tasks()), !self.machine.was_set_up());
        let setup = async move {
            create_directory(&context.data_dir, &alloc, is_new).map_err(SetupError::Directory)?;
            context.csi.mount(&alloc, volume_timeout, &emit).await?;
            if is_new {
                disk_migration::migrate(&context, &alloc, emit).await.map_err(SetupError::DiskMigration)?;
            }
            set_up_network(&context, &alloc, network_timeout).await
        };
        self.setup = Some(self.background(async move {
            match catch_panic(setup).await.map_err(SetupError::from).flatten() {
                Ok(network) => Message::SetupDone(network),
                Err(error) => {
                    let reason = one_line(&error);
                    tracing::warn!(error = reason, "failed to set up the allocation");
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
            let _span = self.task_span(task).entered();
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
            driver_set::release(&context.drivers, &alloc).await;
            task_files::unmount_secrets(&context.data_dir.alloc(id));
            remove_unused(&context.data_dir.alloc(id), &alloc).await;
            sleep(linger).await;
            context.service_mesh.leave(id);
            if let Err(error) = context.cni.detach(id).await {
                tracing::warn!(
                    error = one_line(&error),
                    "failed to detach the allocation from its CNI network; will retry"
                );
            }
            if let Err(error) = context.data_path.remove_network(id).await {
                tracing::warn!(error = one_line(&error), "failed to remove the allocation's network; will retry");
            }
            Message::TornDown
        });
        None
    }

    fn linger(&self) -> Duration {
        if self.has_own_network() { LINGER } else { Duration::ZERO }
    }
}

/// Creates the allocation's directory. This comes before anything slow, because a successor looks there for the disk.
fn create_directory(data_dir: &DataDir, alloc: &Allocation, is_new: bool) -> io::Result<()> {
    data_dir.create_alloc_dir(alloc)?;
    if is_new { disk_migration::record_source(data_dir, alloc) } else { Ok(()) }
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
