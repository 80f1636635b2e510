//! Creates an allocation's network, and connects the tasks that run outside of one.

use super::setup::SetupError;
use super::{Runner, container_network, task_of, tasks_of};
use crate::AllocContext;
use crate::state_machine::Event;
use agent_core::datapath::{AllocNetwork, NetworkRequest};
use agent_core::mesh::{MeshMembership, TaskCaller};
use drivers::{ATTACHED_FILE, Phase, State, TaskHandle, TaskSpec};
use model::{AllocId, Allocation, NetworkMode, Task, TaskDriver, TaskGroup};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use usertext::one_line;

/// How long to retry attaching a container, because the data path may still be starting.
const ATTACH_CONTAINER_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause between attempts.
pub const RETRY: Duration = Duration::from_millis(250);

/// The pause between attempts to set up a CNI network, each of which starts several programs.
const CNI_RETRY: Duration = Duration::from_secs(2);

/// The network that a task's `config` block chooses, where its group leaves the choice to the task.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskNetwork {
    /// If the task is a container, it has its own namespace: in the overlay, or behind NAT.
    Default,
    /// The task uses the host's network, or a network that the user has defined in the engine.
    Other,
}

/// The first process of a running task.
struct TaskProcess {
    pid: i32,
    state: State,
    /// `None` if it cannot be read.
    spec: Option<TaskSpec>,
}

/// Creates the network that the allocation's group asks for, and retries until `timeout` has passed.
pub async fn set_up_network(
    context: &AllocContext,
    alloc: &Allocation,
    recorded_address: Option<IpAddr>,
    timeout: Duration,
) -> Result<AllocNetwork, SetupError> {
    let mode = network_mode(alloc);
    let pause = if mode == NetworkMode::Cni { CNI_RETRY } else { RETRY };
    let started = Instant::now();
    loop {
        match try_set_up_network(context, alloc, recorded_address, mode).await {
            Ok(network) => return Ok(network),
            Err(error) if started.elapsed() >= timeout => return Err(error),
            Err(error) => tracing::info!(error = one_line(&error), "failed to create the network; will retry"),
        }
        sleep(pause).await;
    }
}

async fn try_set_up_network(
    context: &AllocContext,
    alloc: &Allocation,
    recorded_address: Option<IpAddr>,
    mode: NetworkMode,
) -> Result<AllocNetwork, SetupError> {
    let network = match mode {
        NetworkMode::Host => AllocNetwork::default(),
        NetworkMode::Bridge => {
            context.data_path.create_network(alloc.id, network_request(alloc, recorded_address)).await?
        }
        NetworkMode::Cni => create_cni_network(context, alloc).await?,
        // The namespace has no connection to anything, so the allocation does not join the service mesh.
        NetworkMode::None => return Ok(context.data_path.create_netns(alloc.id).await?),
    };
    if let Some(namespace) = own_namespace(alloc) {
        let supervisors = drivers::query_source(&alloc.id.to_string());
        context.data_path.add_dns_client(alloc.id, supervisors.into(), namespace).await?;
    }
    context.service_mesh.join(alloc, &network).await?;
    if let Some(group) = alloc.task_group()
        && let Err(error) = context.data_path.prepare_connections(group).await
    {
        tracing::warn!(error = one_line(&error), "failed to prepare the HTTP hooks; starting the tasks anyway");
    }
    Ok(network)
}

/// Lets the node's CNI plugins connect a new namespace.
async fn create_cni_network(context: &AllocContext, alloc: &Allocation) -> Result<AllocNetwork, SetupError> {
    let network = context.data_path.create_netns(alloc.id).await?;
    let netns = network.netns.as_ref().ok_or(SetupError::NoNetns)?;
    let attachment = context.cni.attach(alloc, netns).await?;
    Ok(AllocNetwork { address: Some(attachment.address), dns: attachment.dns, ..network })
}

pub fn network_request(alloc: &Allocation, address: Option<IpAddr>) -> NetworkRequest {
    let group = alloc.task_group();
    NetworkRequest {
        container: None,
        namespace: own_namespace(alloc),
        job: Some(alloc.job_id().clone()),
        egress: group.and_then(|group| group.egress_policy(alloc.job_id().namespace())),
        ports: alloc.published_ports(),
        disable_socket_lb: group.is_some_and(TaskGroup::socket_lb_disabled),
        guards: alloc.port_guards(None),
        address,
    }
}

/// `None` for `default`.
fn own_namespace(alloc: &Allocation) -> Option<String> {
    Some(alloc.job_id().namespace()).filter(|name| *name != model::namespace::DEFAULT).map(str::to_owned)
}

fn network_mode(alloc: &Allocation) -> NetworkMode {
    alloc.task_group().map_or(NetworkMode::Host, TaskGroup::network_mode)
}

impl Runner {
    pub(super) fn has_own_network(&self) -> bool {
        let mut tasks = tasks_of(self.machine.alloc()).iter();
        self.network.address.is_some() || tasks.any(|task| self.machine.container_address(&task.name).is_some())
    }

    /// The namespace of a running container that is attached to the overlay.
    pub(super) fn container_netns(&self, task: &str) -> Option<PathBuf> {
        self.machine.container_address(task)?;
        self.handles.get(task)?.spec().ok()??.netns
    }

    /// Makes a task of a group in network mode `host` known to the service mesh and the data path. In the other modes
    /// they know the allocation's namespace, which covers all of its tasks. So they do that of an attached container.
    pub(super) fn connect_host_network_task(&mut self, task: &str, handle: TaskHandle) {
        let alloc = self.machine.alloc();
        if network_mode(alloc) != NetworkMode::Host {
            return;
        }
        let alloc_id = alloc.id;
        let network = task_of(alloc, task).map_or(TaskNetwork::Other, TaskNetwork::of);

        let mesh = Arc::clone(&self.context.service_mesh);
        self.spawn(identify_to_mesh(mesh, alloc_id, task.to_owned(), handle.clone(), network));
        if network == TaskNetwork::Default {
            self.spawn(attach_container(Arc::clone(&self.context), handle));
        }
    }

    /// Restarts an adopted task that still lives in a network namespace that has been replaced since. The task's
    /// process is examined, because the agent that replaced the namespace may have died before it could record that.
    pub(super) fn restart_if_netns_replaced(&mut self, task: &str, handle: TaskHandle) {
        let of_alloc = self.network.netns.clone();
        let alloc = self.machine.alloc().clone();
        let recorded = self.machine.container_address(task);
        let context = Arc::clone(&self.context);
        let _span = self.task_span(task).entered();
        let task = task.to_owned();
        let outbox = self.outbox.clone();
        self.spawn(async move {
            let Some(process) = wait_for_process(&handle).await else { return };
            let expected = match &process.spec {
                Some(spec) if spec.container_ports.is_some() => {
                    match container_network::attach(&context, &alloc, spec, recorded, &outbox).await {
                        Ok(network) => network.map(|network| network.netns),
                        Err(error) => {
                            tracing::warn!(
                                error = one_line(&error),
                                "failed to adopt the container's network; restart the task if it is unreachable"
                            );
                            None
                        }
                    }
                }
                // A container may have chosen another network than its group's.
                Some(spec) if spec.netns.is_none() || spec.is_behind_nat() => None,
                _ => of_alloc,
            };
            let Some(netns) = expected else { return };
            match is_same_netns(&process.netns(), &netns) {
                Ok(true) => {}
                Ok(false) => {
                    let reason = "the allocation's network namespace was recreated".to_owned();
                    outbox.send_event(Event::RestartTask { task, reason }).await;
                }
                // A task that has just ended has no namespace.
                Err(error) => tracing::debug!(%error, "failed to examine the task's network namespace"),
            }
        });
    }
}

/// The host ports that an engine forwards to the allocation's containers, unless those are attached to the overlay.
pub fn published_ports(alloc: &Allocation, node: IpAddr) -> Vec<SocketAddr> {
    let is_published = |label: &str| alloc.task_group().is_some_and(|group| group.container_at_port(label).is_some());
    alloc.ports.iter().filter(|port| is_published(&port.label)).map(|port| port.socket_addr(node)).collect()
}

impl TaskNetwork {
    fn of(task: &Task) -> Self {
        let TaskDriver::Plugin(config) = &task.driver else { return Self::Other };
        match config.text("network_mode") {
            None | Some("" | "default" | "bridge") => Self::Default,
            Some(_) => Self::Other,
        }
    }
}

impl TaskProcess {
    fn is_attached_container(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.container_ports.is_some())
    }

    /// For a task in the default network.
    fn is_behind_nat(&self) -> bool {
        let is_of_engine = self.state.container.is_some() && !self.is_attached_container();
        is_of_engine || self.spec.as_ref().is_some_and(TaskSpec::is_behind_nat)
    }

    fn netns(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/ns/net", self.pid))
    }

    /// The ID of the task's version 2 cgroup, which is the inode number of its directory.
    fn cgroup_id(&self) -> Option<u64> {
        let directory = self.state.cgroup.v2.as_ref()?;
        match directory.metadata() {
            Ok(metadata) => Some(metadata.ino()),
            Err(error) => {
                // A task that has just ended has no cgroup.
                tracing::debug!(path = %directory.display(), %error, "failed to examine the task's cgroup");
                None
            }
        }
    }
}

/// Lets a container behind NAT, as in its engine's default network, reach services as allocations do. Containers in user-defined
/// networks cannot.
async fn attach_container(context: Arc<AllocContext>, handle: TaskHandle) {
    let Some(process) = wait_for_process(&handle).await else { return };
    if !process.is_behind_nat() {
        return;
    }
    let started = Instant::now();
    while let Err(error) = context.data_path.add_container_netns(process.netns()).await {
        if started.elapsed() >= ATTACH_CONTAINER_TIMEOUT {
            tracing::warn!(
                error = one_line(&error),
                "failed to attach the container's network; it cannot reach services at their virtual addresses"
            );
            return;
        }
        tracing::debug!(error = one_line(&error), "failed to attach the container's network; will retry");
        sleep(RETRY).await;
    }
    if let Err(error) = tokio::fs::write(handle.control().join(ATTACHED_FILE), "").await {
        tracing::debug!(%error, "failed to tell the supervisor that the container's network is attached");
    }
}

/// Tells the service mesh how to recognize the connections of a task: by its own namespace if it has one, and by its
/// cgroup otherwise.
async fn identify_to_mesh(
    mesh: Arc<dyn MeshMembership>,
    alloc_id: AllocId,
    task: String,
    handle: TaskHandle,
    network: TaskNetwork,
) {
    let Some(process) = wait_for_process(&handle).await else { return };
    if process.is_attached_container() {
        return;
    }
    let caller = if network == TaskNetwork::Default && process.is_behind_nat() {
        TaskCaller::Netns(process.netns())
    } else {
        TaskCaller::Cgroup(process.cgroup_id())
    };
    mesh.on_task_started(alloc_id, task, caller);
}

/// Waits until the task has a process, which an adopted container may lack while its engine starts it. Returns `None`
/// if the task has ended.
async fn wait_for_process(handle: &TaskHandle) -> Option<TaskProcess> {
    while handle.control().exists() {
        match handle.status().await {
            Ok(state) => match state.phase {
                Phase::Running { pid, .. } => {
                    return Some(TaskProcess { pid, state, spec: handle.spec().ok().flatten() });
                }
                Phase::Exited(_) => return None,
                Phase::Starting => {}
            },
            // The work that waits for the task's exit warns about an unresponsive supervisor.
            Err(error) => tracing::debug!(error = one_line(&error), "failed to read the task's status; will retry"),
        }
        sleep(RETRY).await;
    }
    None
}

/// Two paths refer to the same namespace if they have the same device and inode; see namespaces(7).
fn is_same_netns(first: &Path, second: &Path) -> io::Result<bool> {
    let first = std::fs::metadata(first)?;
    let second = std::fs::metadata(second)?;
    Ok(first.dev() == second.dev() && first.ino() == second.ino())
}
