//! Prepares an allocation's directory, volumes and network before its first task starts.
//!
//! The setup also runs for an allocation that an earlier run of the agent has set up, so every step accepts what exists
//! already.

use super::background::{Message, Panicked, catch_panic};
use super::network::set_up_network;
use super::{NetworkState, Runner};
use crate::cni::CniError;
use crate::csi::CsiError;
use crate::state_machine::Event;
use crate::{AllocContext, EventMessage, disk_migration, exclusion, hidden_ports};
use agent_core::datapath::{AllocNetwork, NetError};
use agent_core::mesh;
use futures::future::BoxFuture;
use model::{Allocation, TaskEvent};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use usertext::one_line;

/// How long to retry creating the network. It may have to wait for the first routing push, which brings the node its
/// address block.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to retry mounting volumes. A volume may have to be attached first, or its plugin started.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(120);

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
    HiddenPort(#[from] hidden_ports::HiddenPort),
    #[error(transparent)]
    ServiceMesh(#[from] mesh::JoinError),
    #[error(transparent)]
    Panicked(#[from] Panicked),
}

/// One run of the setup, with everything that it needs to work in the background.
struct Setup {
    context: Arc<AllocContext>,
    alloc: Allocation,
    /// The address from an earlier setup.
    address: Option<std::net::IpAddr>,
    /// No setup has finished before, so the disk may still have to be taken over from the previous allocation.
    is_first: bool,
    has_tasks: bool,
    volume_timeout: Duration,
    network_timeout: Duration,
}

impl Runner {
    pub(super) fn start_setup(&mut self) {
        // Adopting the tasks, or a stop, may have been enough to end the allocation.
        if self.machine.is_past_tasks() {
            return;
        }

        let mut setup = Setup {
            context: Arc::clone(&self.context),
            alloc: self.machine.alloc().clone(),
            address: self.machine.report().address,
            is_first: !self.machine.was_set_up(),
            has_tasks: !self.handles.is_empty() || !self.unresponsive.is_empty(),
            volume_timeout: VOLUME_TIMEOUT,
            network_timeout: NETWORK_TIMEOUT,
        };
        // A failed setup would kill adopted tasks that are doing their work, so for them it is retried forever.
        if setup.has_tasks {
            setup.volume_timeout = Duration::MAX;
            setup.network_timeout = Duration::MAX;
        }

        let write_history = self.alloc_history_writer();
        let work = self.spawn_with_result(async move {
            let result = catch_panic(setup.run(write_history)).await;
            match result.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(network) => Message::SetupDone(network),
                Err(error) => {
                    let reason = one_line(&error);
                    tracing::warn!(error = reason, "failed to set up the allocation");
                    Message::Event(Event::SetupFailed { reason })
                }
            }
        });
        self.setup = Some(work);
    }

    pub(super) async fn on_setup_done(&mut self, network: AllocNetwork) {
        let address = network.address;
        self.network = network;
        self.network_state = NetworkState::Ready;

        // No task starts before the setup is done, so all that have a handle were adopted. Catch up on the work for
        // them that needs the network.
        let adopted = self.handles.clone();
        for (task, handle) in &adopted {
            let _span = self.task_span(task).entered();
            self.watch_files(task, handle.clone());
            self.observe_task(task, handle.clone());
        }
        for task in std::mem::take(&mut self.resize_pending) {
            self.resize_task(task);
        }

        let is_first = !self.machine.was_set_up();
        let actions = self.decide(Event::SetupDone { address });
        if is_first && exclusion::is_exclusive(self.machine.alloc()) {
            // The next run of the agent learns from the stored report that others have to wait for this allocation.
            self.publish().await;
            self.reporter.wait_until_stored().await;
        }
        self.perform_all(actions).await;

        // The state machine accepts restarts only from now on.
        for (task, handle) in adopted {
            self.restart_if_netns_replaced(&task, handle);
        }
    }
}

impl Setup {
    async fn run(
        &self,
        write_history: impl Fn(EventMessage) -> BoxFuture<'static, ()>,
    ) -> Result<AllocNetwork, SetupError> {
        // The directory comes before anything slow, because a successor of this allocation looks there for the disk.
        self.create_directory().map_err(SetupError::Directory)?;

        // Tasks that are running already are the volume's users, for whose end a hold waits.
        if !self.has_tasks {
            self.context.volume_holds.admit(&self.alloc, |message| write_history((TaskEvent::BLOCKED, message))).await;
        }
        self.context.csi.mount(&self.alloc, self.volume_timeout, &write_history).await?;
        if self.is_first {
            let migrated = disk_migration::migrate(&self.context, &self.alloc, write_history).await;
            migrated.map_err(SetupError::DiskMigration)?;
        }
        let network = set_up_network(&self.context, &self.alloc, self.address, self.network_timeout).await?;
        if self.is_first && !self.has_tasks {
            hidden_ports::check(&self.context, &self.alloc, NETWORK_TIMEOUT).await?;
        }
        if !self.has_tasks {
            self.context.port_claims.wait(&self.alloc, &self.context.node()).await;
        }
        Ok(network)
    }

    fn create_directory(&self) -> io::Result<()> {
        self.context.data_dir.create_alloc_dir(&self.alloc)?;
        if self.is_first {
            disk_migration::record_source(&self.context.data_dir, &self.alloc)?;
            disk_migration::record_sleeper(&self.context.data_dir, &self.alloc)?;
        }
        Ok(())
    }
}
