//! The network of an allocation and of its containers, as far as it concerns the tasks.

use super::setup::SetupError;
use super::{Message, Runner, task_of};
use crate::AllocContext;
use crate::state_machine::Event;
use agent_core::datapath::{AllocNetwork, NetworkRequest};
use agent_core::mesh::{MeshMembership, TaskCaller};
use drivers::{Phase, State, TaskHandle};
use model::{AllocId, Allocation, NetworkMode, Task, TaskDriver, TaskGroup};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use usertext::one_line;

/// How long a container may be refused by the data path, which may still be starting.
const ATTACH_CONTAINER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_millis(250);
/// Every attempt starts several programs.
const CNI_RETRY: Duration = Duration::from_secs(2);

impl Runner {
    pub(super) fn has_own_network(&self) -> bool {
        self.network.address.is_some()
    }

    /// Lets a container in its engine's default network reach services as allocations do. Containers in
    /// user-defined networks cannot.
    pub(super) fn attach_container(&mut self, task: &str, handle: TaskHandle) {
        let alloc = self.machine.alloc();
        let in_nodes_network = alloc.task_group().is_none_or(|group| group.network_mode() == NetworkMode::Host);
        let is_in_default = |task: &Task| match &task.driver {
            TaskDriver::Plugin(config) => matches!(config.text("network_mode"), None | Some("" | "default" | "bridge")),
            _ => false,
        };
        let (id, is_in_default) = (alloc.id, task_of(alloc, task).is_some_and(is_in_default));
        if in_nodes_network {
            let mesh = self.context.service_mesh.clone();
            self.spawn(identify_to_mesh(mesh, id, task.to_owned(), handle.clone(), is_in_default));
        }
        if in_nodes_network && is_in_default {
            self.spawn(attach_container(Arc::clone(&self.context), handle));
        }
    }

    /// Checks whether an adopted task still lives in a network namespace that has been replaced since. The
    /// task itself is examined, because the agent that replaced the namespace may have died right after.
    pub(super) fn restart_if_netns_replaced(&mut self, task: &str, handle: TaskHandle) {
        let Some(netns) = self.network.netns.clone() else { return };
        let _span = self.task_span(task).entered();
        let (task, outbox) = (task.to_owned(), self.outbox.clone());
        self.spawn(async move {
            if wait_for_pid(&handle).await.is_some_and(|(pid, _)| is_in_other_netns(pid, &netns)) {
                let reason = "the allocation's network namespace was recreated".to_owned();
                outbox.send(Message::Event(Event::RestartTask { task, reason })).await;
            }
        });
    }
}

pub async fn set_up_network(
    context: &AllocContext,
    alloc: &Allocation,
    timeout: Duration,
) -> Result<AllocNetwork, SetupError> {
    let mode = alloc.task_group().map_or(NetworkMode::Host, |group| group.network_mode());
    let started = Instant::now();
    loop {
        let result = match mode {
            NetworkMode::Host => host(context, alloc).await,
            NetworkMode::Bridge => bridge(context, alloc).await,
            NetworkMode::None => context.data_path.create_netns(alloc.id).await.map_err(SetupError::from),
            NetworkMode::Cni => cni(context, alloc).await,
        };
        match result {
            Ok(network) => return Ok(network),
            Err(error) if started.elapsed() >= timeout => return Err(error),
            Err(error) => tracing::info!(error = one_line(&error), "failed to create the network; will retry"),
        }
        sleep(if mode == NetworkMode::Cni { CNI_RETRY } else { RETRY }).await;
    }
}

async fn host(context: &AllocContext, alloc: &Allocation) -> Result<AllocNetwork, SetupError> {
    let network = AllocNetwork::default();
    context.service_mesh.join(alloc, &network).await?;
    Ok(network)
}

async fn bridge(context: &AllocContext, alloc: &Allocation) -> Result<AllocNetwork, SetupError> {
    let network = context.data_path.create_network(alloc.id, network_request(alloc)).await?;
    context.service_mesh.join(alloc, &network).await?;
    Ok(network)
}

/// Lets the node's CNI plugins connect a new namespace.
async fn cni(context: &AllocContext, alloc: &Allocation) -> Result<AllocNetwork, SetupError> {
    let network = context.data_path.create_netns(alloc.id).await?;
    let netns = network.netns.as_ref().ok_or(SetupError::NoNetns)?;
    let attachment = context.cni.attach(alloc, netns).await?;
    let network = AllocNetwork { address: Some(attachment.address), dns: attachment.dns, ..network };
    context.service_mesh.join(alloc, &network).await?;
    Ok(network)
}

fn network_request(alloc: &Allocation) -> NetworkRequest {
    let keeps_sockets = alloc.task_group().is_some_and(TaskGroup::socket_lb_disabled);
    let egress = alloc.task_group().and_then(|group| group.egress_policy(alloc.job_id().namespace()));
    NetworkRequest { egress, ports: alloc.ports.clone(), disable_socket_lb: keeps_sockets, guards: alloc.port_guards() }
}

async fn attach_container(context: Arc<AllocContext>, handle: TaskHandle) {
    let Some((pid, State { container: Some(_), .. })) = wait_for_pid(&handle).await else { return };
    let started = Instant::now();
    while let Err(error) = context.data_path.add_container_netns(format!("/proc/{pid}/ns/net").into()).await {
        if started.elapsed() >= ATTACH_CONTAINER_TIMEOUT {
            return tracing::warn!(
                error = one_line(&error),
                "failed to attach the container's network; it cannot reach services at their virtual addresses"
            );
        }
        sleep(RETRY).await;
    }
}

/// Tells the service mesh how to recognize the connections of a task that has no allocation's namespace around it.
async fn identify_to_mesh(
    mesh: Arc<dyn MeshMembership>,
    id: AllocId,
    task: String,
    handle: TaskHandle,
    has_own_netns: bool,
) {
    let Some((pid, state)) = wait_for_pid(&handle).await else { return };
    let caller = if has_own_netns && state.container.is_some() {
        TaskCaller::Netns(format!("/proc/{pid}/ns/net").into())
    } else {
        // The id of a version 2 cgroup is the inode number of its directory.
        TaskCaller::Cgroup(state.cgroup.v2.and_then(|dir| dir.metadata().ok()).map(|dir| dir.ino()))
    };
    mesh.on_task_started(id, task, caller);
}

/// Waits until the task has a first process, which an adopted container may lack while its engine
/// starts it. `None` after the task's end.
async fn wait_for_pid(handle: &TaskHandle) -> Option<(i32, State)> {
    while handle.control().exists() {
        match handle.status().await {
            Ok(state) => match state.phase {
                Phase::Running { pid, .. } => return Some((pid, state)),
                Phase::Exited(_) => return None,
                Phase::Starting => {}
            },
            // The work that waits for the task's exit reports it.
            Err(error) => tracing::debug!(error = one_line(&error), "failed to read the task's status; will retry"),
        }
        sleep(RETRY).await;
    }
    None
}

fn is_in_other_netns(pid: i32, netns: &Path) -> bool {
    let identity = |path: &Path| std::fs::metadata(path).map(|namespace| (namespace.dev(), namespace.ino()));
    // A task that has just ended has no namespace.
    let own = identity(Path::new(&format!("/proc/{pid}/ns/net")));
    own.is_ok_and(|own| identity(netns).is_ok_and(|netns| own != netns))
}
