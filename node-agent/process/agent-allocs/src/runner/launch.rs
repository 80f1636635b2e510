//! One attempt to start a task, which runs in the background.
//!
//! ```text
//!  files -> API socket -> image -> container's network -> service mesh -> intentions -> permit | specification -> supervisor
//!  `--------------------------------------- can be canceled -----------------------------------'
//! ```

use super::background::{Outbox, catch_panic};
use super::volumes;
use super::{container_network, task_of};
use crate::AllocContext;
use crate::state_machine::{Event, Severity};
use crate::task_files::{self, PrepareFailure, Prepared, TaskInputs};
use agent_core::datapath::OwnServices;
use agent_core::datapath::{AllocNetwork, PortAllowlists};
use agent_core::util::api_socket::TaskSocket;
use drivers::{
    ContainerNetwork, Directories, Driver, Fetched, HandleError, Launch, PrepareError, StartError, TaskHandle, TaskSpec,
};
use model::service::balancing::allowed_clients;
use model::{Allocation, NetworkMode, Node, Service, Task};
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use usertext::one_line;

/// If fetching an image takes longer than this, the task's history says that it is being downloaded.
const DOWNLOAD_EVENT_DELAY: Duration = Duration::from_secs(3);

/// The pause between events about a download's progress doubles from the first to the second. A task keeps only its last
/// events, and each is a write for the servers.
const PROGRESS_PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// How long a start waits for the allocation to appear in the routing, which intentions need.
const INTENTIONS_TIMEOUT: Duration = Duration::from_secs(10);

/// Everything that is needed to start one task, copied from the runner.
pub struct TaskLaunch {
    pub context: Arc<AllocContext>,
    pub alloc: Allocation,
    pub task: String,
    /// The task has run before, in this allocation.
    pub is_restart: bool,
    pub network: AllocNetwork,
    /// The overlay address that the container had.
    pub container_address: Option<Ipv4Addr>,
    pub outbox: Outbox,
}

pub struct StartedTask {
    pub handle: TaskHandle,
    pub api_socket: TaskSocket,
}

/// Why a launch did not produce a running task.
pub enum LaunchFailure {
    /// No process was started, because of an error.
    NotStarted { reason: String, severity: Severity },
    /// No process was started, because the node lacks something that may still come. `severity` applies if it does not.
    NodeNotReady { reason: String, severity: Severity },
    /// A supervisor may exist, so it has to be asked before the task is started again.
    Unconfirmed(String),
    /// No process was started, because the task was killed during its preparation.
    Canceled,
}

/// The result of applying the job's resource limits to a running task.
pub enum ResizeOutcome {
    Applied,
    /// The task keeps its limits: they were the same, or the attempt has failed for a reason that was logged.
    Unchanged,
    /// The running task cannot take the new limits, for example because it uses more memory than they allow.
    NeedsRestart(HandleError),
}

/// The result of the preparation, after which only the supervisor has to be started.
struct ReadyToStart {
    files: Prepared,
    fetched: Fetched,
    container_network: Option<ContainerNetwork>,
    api_socket: TaskSocket,
    locks: volumes::HeldLocks,
    permit: OwnedSemaphorePermit,
}

impl TaskLaunch {
    /// Starts the task. Dropping the sender of `canceled` aborts the preparation. Starting the supervisor is never
    /// aborted, because the process would be left without an owner.
    pub async fn run(self, mut canceled: oneshot::Receiver<()>) -> Result<StartedTask, LaunchFailure> {
        let preparation = tokio::select! {
            biased;
            _ = &mut canceled => return Err(LaunchFailure::Canceled),
            preparation = catch_panic(self.prepare()) => preparation,
        };
        // No process exists yet, so even a panic is an ordinary failure.
        let ready = match preparation.unwrap_or_else(|panic| Err(LaunchFailure::recoverable(panic))) {
            Ok(ready) => ready,
            Err(failure) => return Err(self.blame_node_if_driver_is_down(failure).await),
        };

        // The specification is built again, because the node may have changed during the download.
        let mut spec = self.task_spec(ready.files, ready.container_network.as_ref())?;
        if spec.container_ports.is_some() != ready.container_network.is_some() {
            let reason = "the node changed its container runtime while the task was starting".to_owned();
            return Err(LaunchFailure::NotStarted { reason, severity: Severity::Recoverable });
        }
        spec.writer_locks.clone_from(&ready.locks.locks);
        spec.image_volumes = volumes::image_volumes(&self.context, &self.alloc, self.job_task()?).map(|kept| kept.0);
        ready.fetched.apply_to(&mut spec).map_err(StartError::Spec)?;
        let started = self.start_supervisor(&spec).await;
        drop(ready.permit);

        match started {
            Ok(handle) => Ok(StartedTask { handle, api_socket: ready.api_socket }),
            Err(error) => Err(self.blame_node_if_driver_is_down(error.into()).await),
        }
    }

    async fn prepare(&self) -> Result<ReadyToStart, LaunchFailure> {
        // Fill the task's directory: tokens, artifacts and templates.
        let task = self.job_task()?;
        let inputs =
            TaskInputs { is_restart: self.is_restart, ..task_inputs(&self.context, &self.alloc, task, &self.network) };
        let write_history = self.outbox.history_writer(vec![self.task.clone()]);
        let files = task_files::prepare(&inputs, &self.context.sources, write_history).await?;

        // The socket exists before the process does, so that the task can use the API from its first moment.
        let secrets = Directories::under(&inputs.root, &task.name).secrets;
        let api_socket = TaskSocket::open(&secrets).map_err(LaunchFailure::recoverable)?;

        let spec = self.task_spec(files.clone(), None)?;
        let mut fetched = self.fetch_image(&spec).await;
        // A task that was stopped for a restart must not stay down because of its registry.
        if let Err(LaunchFailure::NotStarted { reason, .. }) = &fetched
            && let Some(unforced) = spec.without_forced_pull().filter(|_| self.is_restart)
        {
            self.record_driver_event(format!("Restarting with the node's copy of the image: {reason}")).await;
            fetched = self.fetch_image(&unforced).await;
        }
        let fetched = fetched?;
        if task.kill_timeout > self.context.kill_timeout_max {
            let [asked, allowed] = [task.kill_timeout, self.context.kill_timeout_max].map(|time| time.as_secs());
            let cut =
                format!("It has {allowed}s to stop instead of {asked}s; raise this node's `client.max_kill_timeout`");
            self.record_driver_event(cut).await;
        }
        let locks = volumes::enter(&self.context, &self.alloc, task, &self.outbox).await;
        let locks = locks.map_err(LaunchFailure::recoverable)?;
        if let Some(kept) = volumes::image_volumes(&self.context, &self.alloc, task) {
            let tasks: Vec<String> = super::tasks_of(&self.alloc).iter().map(|task| task.name.clone()).collect();
            let tidied = spawn_blocking(move || kept.remove_unwritten().and_then(|()| kept.collect_orphans(&tasks)));
            tidied.await.map_err(LaunchFailure::recoverable)?.map_err(LaunchFailure::recoverable)?;
        }
        let attaching =
            container_network::attach(&self.context, &self.alloc, &spec, self.container_address, &self.outbox);
        let container_network = attaching.await.map_err(LaunchFailure::recoverable)?;

        // Wait until the task's first connections would be treated correctly.
        self.context.service_mesh.wait_until_ready(&self.alloc).await.map_err(LaunchFailure::recoverable)?;
        self.wait_for_intentions(container_network.as_ref()).await?;
        self.restrict_host_ports().await?;

        // The permit comes last, so that a slow download holds up no other task.
        let permit = self.context.launches.acquire(task.driver.name()).await.map_err(|_| LaunchFailure::Canceled)?;
        Ok(ReadyToStart { files, fetched, container_network, api_socket, locks, permit })
    }

    /// Lets the driver fetch what it needs, which for a container is its image.
    async fn fetch_image(&self, spec: &TaskSpec) -> Result<Fetched, LaunchFailure> {
        let origin = self.context.image_origin(self.alloc.id, spec).await;
        let progress = Arc::default();
        let fetched = tokio::select! {
            fetched = self.driver()?.fetch_from(spec, origin, Arc::clone(&progress)) => fetched,
            never = self.report_download(spec, &progress) => match never {},
        };
        let mut fetched = fetched.map_err(LaunchFailure::recoverable)?;
        for message in std::mem::take(&mut fetched.events) {
            self.record_driver_event(message).await;
        }
        Ok(fetched)
    }

    /// Records events about a download until it is dropped. Only the built-in runtime knows its progress.
    async fn report_download(&self, spec: &TaskSpec, progress: &images::Progress) -> Infallible {
        let Some(image) = spec.image() else {
            sleep(DOWNLOAD_EVENT_DELAY).await;
            self.record_driver_event("Downloading image".to_owned()).await;
            std::future::pending::<!>().await;
        };
        let [mut pause, pause_max] = PROGRESS_PAUSES;
        let mut reported = String::new();
        loop {
            sleep(pause).await;
            pause = pause_max.min(pause * 2);
            let message = match progress.has_begun() {
                true => format!("Downloading image {}: {progress}", image.name),
                false => format!("Downloading image {}", image.name),
            };
            if message != reported {
                reported.clone_from(&message);
                self.record_driver_event(message).await;
            }
        }
    }

    async fn record_driver_event(&self, message: String) {
        self.outbox.send_event(Event::Notice { task: self.task.clone(), kind: "Driver", message }).await;
    }

    /// Where callers can be refused, waits until the nodes know the allocation's namespace and services. Otherwise its first
    /// connections would be refused, and its own protected ports would be open.
    async fn wait_for_intentions(&self, own: Option<&ContainerNetwork>) -> Result<(), LaunchFailure> {
        let Some(group) = self.alloc.task_group() else { return Ok(()) };
        if own.is_none() && group.network_mode() != NetworkMode::Bridge {
            return Ok(());
        }

        let container = own.map(|_| self.task.as_str());
        let id = container.map_or(self.alloc.id, |task| self.alloc.network_id(task));
        let has_protected_ports = self.alloc.services_in(container).any(Service::is_guarded);
        let services = match group.all_services().next() {
            _ if has_protected_ports => OwnServices::Guarded,
            Some(_) => OwnServices::Unguarded,
            None => OwnServices::None,
        };
        let waiting = self.context.data_path.wait_for_intentions(id, services);
        let reason = match timeout(INTENTIONS_TIMEOUT, waiting).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => one_line(&error),
            Err(_) => "timed out waiting for the intentions of the allocation's services (mesh.intentions)".to_owned(),
        };

        // Refused connections are a lesser harm than a task that does not start, but open ports are not.
        if has_protected_ports {
            return Err(LaunchFailure::NotStarted { reason, severity: Severity::Recoverable });
        }
        tracing::debug!(error = reason, "failed to wait for intentions; starting the task anyway");
        Ok(())
    }

    /// In the node's network, a port with `mesh.allow` would otherwise be open until the servers list its instance.
    async fn restrict_host_ports(&self) -> Result<(), LaunchFailure> {
        let mut lists = PortAllowlists::new();
        if self.alloc.task_group().is_some_and(|group| group.network_mode() == NetworkMode::Host) {
            for service in self.alloc.services_in(None) {
                let Some(port) = service.port_label.as_ref().and_then(|label| self.alloc.service_port(label)) else {
                    continue;
                };
                lists.entry(port.host_port).or_default().extend(allowed_clients(self.alloc.meta_of(service)));
            }
        }
        lists.retain(|_, clients| !clients.is_empty());
        if lists.is_empty() {
            return Ok(());
        }
        self.context.data_path.restrict_ports(self.alloc.id, lists).await.map_err(LaunchFailure::recoverable)
    }

    async fn start_supervisor(&self, spec: &TaskSpec) -> Result<TaskHandle, StartError> {
        // In the host's network the service mesh knows a task by its cgroup, so it creates that ahead of the process.
        let cgroup = match spec.container_ports {
            Some(_) => None,
            None => self.context.service_mesh.announce_task(self.alloc.id, spec).await,
        };
        let started = self.context.launcher.start(spec).await;
        if started.is_err()
            && let Some(cgroup) = cgroup
            && let Err(error) = std::fs::remove_dir(&cgroup)
        {
            // A supervisor may have removed the cgroup already, or may be using it.
            tracing::debug!(path = %cgroup.display(), %error, "failed to remove an unstarted task's cgroup");
        }
        started
    }

    /// Attributes a recoverable failure to the node if the task's driver does not work, for example because the
    /// container engine is still starting. Such a failure costs the task no restart.
    async fn blame_node_if_driver_is_down(&self, failure: LaunchFailure) -> LaunchFailure {
        match failure {
            LaunchFailure::NotStarted { reason, severity: Severity::Recoverable } => {
                if self.is_driver_down().await {
                    LaunchFailure::NodeNotReady { reason, severity: Severity::Recoverable }
                } else {
                    LaunchFailure::NotStarted { reason, severity: Severity::Recoverable }
                }
            }
            other => other,
        }
    }

    async fn is_driver_down(&self) -> bool {
        let Some(task) = task_of(&self.alloc, &self.task) else { return false };
        let name = task.driver.name().to_owned();
        let context = Arc::clone(&self.context);
        // A fingerprint blocks while it waits for the container engine.
        let probe = spawn_blocking(move || context.driver(&name).is_some_and(|driver| !driver.fingerprint().healthy));
        probe.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to check the health of the task's driver");
            false
        })
    }

    /// Applies the task's current resource limits while it runs.
    pub async fn resize(&self, running: &TaskHandle) -> ResizeOutcome {
        // The limits do not depend on the task's files.
        let spec = match self.task_spec(Prepared::default(), None) {
            Ok(spec) => spec,
            Err(failure) => {
                tracing::warn!(error = failure.reason(), "failed to determine the task's new resource limits");
                return ResizeOutcome::Unchanged;
            }
        };
        match running.resize(&spec.limits).await {
            Ok(true) => ResizeOutcome::Applied,
            Ok(false) => ResizeOutcome::Unchanged,
            Err(error @ HandleError::Resize { .. }) => ResizeOutcome::NeedsRestart(error),
            Err(error) => {
                tracing::warn!(error = one_line(&error), "failed to apply the task's new resource limits");
                ResizeOutcome::Unchanged
            }
        }
    }

    /// Lets the driver turn the job's task into the specification that a supervisor runs.
    fn task_spec(
        &self,
        files: Prepared,
        container_network: Option<&ContainerNetwork>,
    ) -> Result<TaskSpec, LaunchFailure> {
        let Self { context, alloc, network, .. } = self;
        let task = self.job_task()?;
        if let Some(path) = missing_device(alloc, &task.name) {
            let reason = format!("device {path} not found; if it does not appear, check its driver on the node");
            return Err(LaunchFailure::NodeNotReady { reason, severity: Severity::Fatal });
        }

        // Add the mounts of CSI volumes. A task that is a CSI plugin also gets `CSI_ENDPOINT` in its environment.
        let mut task = task.clone();
        let binds = context.csi.prepare_task(alloc, &mut task).map_err(LaunchFailure::recoverable)?;

        let root = context.data_dir.alloc(alloc.id);
        let shared_cores = context.cores.shared();
        let node = context.node();
        let launch = Launch {
            node: &node,
            alloc,
            task: &task,
            env: &files.env,
            secrets: &files.secrets,
            root: &root,
            netns: network.netns.clone(),
            address: network.address,
            resolver: network.resolver,
            container_network,
            dns: network.dns.as_ref(),
            shared_cores: shared_cores.as_deref(),
            binds: &binds,
            allow_caps: context.allow_caps.get(task.driver.name()),
        };
        let mut spec = self.driver()?.prepare(&launch)?;
        spec.secret_copy.clone_from(&files.spec_copy);
        if let Some(dns) = context.cluster_dns.clone().filter(|_| drivers::ClusterDns::applies_to(alloc, &task)) {
            let resolver_addresses =
                network.resolver.into_iter().chain(container_network.map(|own| own.gateway)).collect();
            spec.cluster_dns = Some(drivers::ClusterDns { resolver_addresses, ..dns });
        }
        Ok(spec)
    }

    fn job_task(&self) -> Result<&Task, LaunchFailure> {
        task_of(&self.alloc, &self.task).ok_or_else(|| LaunchFailure::fatal("the task is no longer in the job"))
    }

    fn driver(&self) -> Result<&dyn Driver, LaunchFailure> {
        let name = self.job_task()?.driver.name();
        self.context.driver(name).ok_or_else(|| LaunchFailure::fatal(&format!("driver {name} not found on this node")))
    }
}

impl LaunchFailure {
    fn fatal(reason: &str) -> Self {
        Self::NotStarted { reason: reason.to_owned(), severity: Severity::Fatal }
    }

    fn recoverable(error: impl std::error::Error) -> Self {
        Self::NotStarted { reason: one_line(&error), severity: Severity::Recoverable }
    }

    fn reason(&self) -> &str {
        match self {
            Self::NotStarted { reason, .. } | Self::NodeNotReady { reason, .. } | Self::Unconfirmed(reason) => reason,
            Self::Canceled => "the start was canceled",
        }
    }
}

impl From<PrepareFailure> for LaunchFailure {
    fn from(failure: PrepareFailure) -> Self {
        let severity = if failure.fatal { Severity::Fatal } else { Severity::Recoverable };
        Self::NotStarted { reason: failure.reason, severity }
    }
}

impl From<PrepareError> for LaunchFailure {
    fn from(error: PrepareError) -> Self {
        let reason = one_line(&error);
        match error {
            // The disk of a host volume may not be mounted yet.
            PrepareError::Volume { .. } => Self::NodeNotReady { reason, severity: Severity::Fatal },
            _ => Self::NotStarted { reason, severity: Severity::Fatal },
        }
    }
}

impl From<StartError> for LaunchFailure {
    fn from(error: StartError) -> Self {
        let reason = one_line(&error);
        match error {
            StartError::Occupied(_) | StartError::Handle(_) => Self::Unconfirmed(reason),
            StartError::Spec(_) => Self::NotStarted { reason, severity: Severity::Fatal },
            StartError::Spawn { .. } | StartError::NotStarted(_) => {
                Self::NotStarted { reason, severity: Severity::Recoverable }
            }
        }
    }
}

/// A device file that the task was granted but the node lacks, as while the device's driver is loading after a boot.
fn missing_device<'a>(alloc: &'a Allocation, task: &'a str) -> Option<&'a String> {
    let devices = alloc.grants.as_ref()?.devices_of(task);
    devices.flat_map(|device| &device.units).find(|path| !Path::new(path).exists())
}

/// Collects what is needed to prepare a task's files and to keep them up to date.
pub fn task_inputs(context: &AllocContext, alloc: &Allocation, task: &Task, network: &AllocNetwork) -> TaskInputs {
    // The task of a Connect-native service needs a token that its job does not declare.
    let mut task = task.clone();
    if let Some(identity) = alloc.task_group().and_then(|group| group.native_identity(&task)) {
        task.identities.push(identity);
    }
    TaskInputs {
        pauses: context.volume_holds.pauses().clone(),
        node: Node::clone(&context.node()),
        alloc: alloc.clone(),
        task,
        root: context.data_dir.alloc(alloc.id),
        address: network.address,
        is_restart: false,
    }
}
