//! Starts a task: its files, the driver's preparation, and the supervisor process.

use super::{catch_panic, task_of};
use crate::state_machine::Event;
use crate::task_files::{self, PrepareFailure, Prepared, TaskInputs};
use crate::{AllocContext, EventMessage};
use agent_core::datapath::AllocNetwork;
use agent_core::util::api_socket::TaskSocket;
use drivers::{Directories, Driver, HandleError, Launch, PrepareError, StartError, TaskHandle, TaskSpec};
use model::{Allocation, NetworkMode, Node, Task};
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use usertext::one_line;

/// After this delay the task history says that something is being downloaded.
const DOWNLOAD_EVENT_DELAY: Duration = Duration::from_secs(3);

/// How long a start waits for the allocation to appear in the routing, which intentions need.
const INTENTIONS_TIMEOUT: Duration = Duration::from_secs(10);

/// Tasks that may start at the same time; each start forks and waits for the disk.
const LAUNCHES_MAX: usize = 32;

/// Limits concurrent starts, separately for each container engine: one that hangs does not block other
/// tasks.
pub struct LaunchLimiter {
    processes: Arc<Semaphore>,
    docker: Arc<Semaphore>,
    podman: Arc<Semaphore>,
}

impl Default for LaunchLimiter {
    fn default() -> Self {
        Self::with_permits(LAUNCHES_MAX)
    }
}

impl LaunchLimiter {
    pub(crate) fn with_permits(permits: usize) -> Self {
        let [processes, docker, podman] = std::array::from_fn(|_| Arc::new(Semaphore::new(permits)));
        Self { processes, docker, podman }
    }

    pub(crate) async fn acquire(&self, driver: &str) -> Result<OwnedSemaphorePermit, LaunchFailure> {
        let permits = match driver {
            "docker" => &self.docker,
            "podman" => &self.podman,
            _ => &self.processes,
        };
        Arc::clone(permits).acquire_owned().await.map_err(|_| LaunchFailure::Canceled)
    }
}

/// One start of one task, with everything it needs.
pub struct TaskLaunch {
    pub context: Arc<AllocContext>,
    pub alloc: Allocation,
    pub task: String,
    pub network: AllocNetwork,
}

/// A task with its supervisor, and its socket for the API.
pub struct StartedTask {
    pub handle: TaskHandle,
    pub api_socket: TaskSocket,
}

/// Why a task did not start.
pub enum LaunchFailure {
    /// No process was started. `fatal`: the same job would fail the same way again.
    NotStarted { reason: String, fatal: bool },
    /// No process was started, as the node lacks something that may still come. `fatal`: if it does not, the allocation
    /// is better off on another node.
    NotReady { reason: String, fatal: bool },
    /// A supervisor exists, but its task's state is unknown; it has to be asked.
    Unknown(String),
    /// The start was canceled before anything was started.
    Canceled,
}

impl LaunchFailure {
    fn fatal(reason: &str) -> Self {
        Self::NotStarted { reason: reason.to_owned(), fatal: true }
    }

    fn retryable(reason: String) -> Self {
        Self::NotStarted { reason, fatal: false }
    }

    fn retryable_error(error: impl std::error::Error) -> Self {
        Self::retryable(one_line(&error))
    }
}

impl From<StartError> for LaunchFailure {
    fn from(error: StartError) -> Self {
        let reason = one_line(&error);
        match error {
            StartError::Occupied(_) | StartError::Handle(_) => Self::Unknown(reason),
            StartError::Spec(_) => Self::NotStarted { reason, fatal: true },
            StartError::Spawn { .. } | StartError::NotStarted(_) => Self::NotStarted { reason, fatal: false },
        }
    }
}

impl TaskLaunch {
    /// Runs the start. `canceled` aborts it until the supervisor exists; from then on it is completed.
    pub async fn run<T: Future<Output = ()>>(
        self,
        mut canceled: oneshot::Receiver<()>,
        emit: impl Fn(Event) -> T,
    ) -> Result<StartedTask, LaunchFailure> {
        let (prepared, api_socket, permit) = tokio::select! {
            biased;
            _ = &mut canceled => return Err(LaunchFailure::Canceled),
            prepared = catch_panic(self.prepare(emit)) => match prepared.map_err(LaunchFailure::retryable_error).flatten() {
                Err(failure) => return Err(self.classify(failure).await),
                Ok(prepared) => prepared,
            },
        };
        let mut spec = self.spec(prepared)?;
        spec.mark_fetched();
        let announced = self.context.service_mesh.announce_task(self.alloc.id, &spec).await;
        let launched = self.context.launcher.start(&spec).await;
        if let Some(cgroup) = announced.filter(|_| launched.is_err()) {
            drop(std::fs::remove_dir(cgroup));
        }
        drop(permit);
        match launched {
            Ok(handle) => Ok(StartedTask { handle, api_socket }),
            Err(error) => Err(self.classify(error.into()).await),
        }
    }

    /// Attributes a failure to the node if the task's driver does not work, for example because the container engine is
    /// still starting.
    async fn classify(&self, failure: LaunchFailure) -> LaunchFailure {
        let LaunchFailure::NotStarted { reason, fatal: false } = failure else { return failure };
        let name = task_of(&self.alloc, &self.task).map_or_else(String::new, |task| task.driver.name().to_owned());
        let context = Arc::clone(&self.context);
        let works = move || context.driver(&name).is_none_or(|driver| driver.fingerprint().healthy);
        match spawn_blocking(works).await {
            Ok(false) => LaunchFailure::NotReady { reason, fatal: false },
            _ => LaunchFailure::retryable(reason),
        }
    }

    /// Prepares the task's files, which may take long and can be canceled, and then waits for a permit to
    /// start a process.
    async fn prepare<T: Future<Output = ()>>(
        &self,
        emit: impl Fn(Event) -> T,
    ) -> Result<(Prepared, TaskSocket, OwnedSemaphorePermit), LaunchFailure> {
        let task = self.job_task()?;
        let inputs = task_inputs(&self.context, &self.alloc, task, &self.network);
        let emit_note = |(kind, message)| emit(Event::Notice { task: self.task.clone(), kind, message });
        let prepared = task_files::prepare(&inputs, &self.context.sources, emit_note).await;
        let prepared =
            prepared.map_err(|PrepareFailure { reason, fatal }| LaunchFailure::NotStarted { reason, fatal })?;
        let api_socket = TaskSocket::open(&Directories::under(&inputs.root, &task.name).secrets)
            .map_err(LaunchFailure::retryable_error)?;
        self.fetch(prepared.clone(), emit_note).await?;
        self.context.service_mesh.wait_until_ready(&self.alloc).await.map_err(LaunchFailure::retryable_error)?;
        self.wait_for_intentions().await?;
        Ok((prepared, api_socket, self.context.launches.acquire(task.driver.name()).await?))
    }

    async fn fetch<T: Future<Output = ()>>(
        &self,
        prepared: Prepared,
        emit_note: impl Fn(EventMessage) -> T,
    ) -> Result<(), LaunchFailure> {
        let (spec, driver) = (self.spec(prepared)?, self.driver()?);
        let mut fetching = driver.fetch(&spec);
        let fetched = tokio::select! {
            fetched = &mut fetching => fetched,
            () = sleep(DOWNLOAD_EVENT_DELAY) => {
                emit_note(("Driver", "Downloading image".to_owned())).await;
                fetching.await
            }
        };
        let message = fetched.map_err(LaunchFailure::retryable_error)?;
        if let Some(message) = message {
            emit_note(("Driver", message)).await;
        }
        Ok(())
    }

    /// Where services want intentions enforced, tasks start once the nodes know which services the allocation has. Its
    /// first connections would be refused otherwise, and its own protected ports would be open.
    async fn wait_for_intentions(&self) -> Result<(), LaunchFailure> {
        let Some(group) = self.alloc.task_group().filter(|group| group.all_services().next().is_some()) else {
            return Ok(());
        };
        let is_guarded = group.is_guarded();
        if group.network_mode() != NetworkMode::Bridge {
            return Ok(());
        }
        match timeout(INTENTIONS_TIMEOUT, self.context.data_path.wait_for_intentions(self.alloc.id, is_guarded)).await {
            Ok(Err(error)) if is_guarded => Err(LaunchFailure::retryable_error(error)),
            Err(_) if is_guarded => {
                let reason = "timed out waiting for the intentions of the allocation's services (mesh.intentions)";
                Err(LaunchFailure::retryable(reason.to_owned()))
            }
            _ => Ok(()),
        }
    }

    fn job_task(&self) -> Result<&Task, LaunchFailure> {
        task_of(&self.alloc, &self.task).ok_or_else(|| LaunchFailure::fatal("the task is no longer in the job"))
    }

    fn driver(&self) -> Result<&dyn Driver, LaunchFailure> {
        let name = self.job_task()?.driver.name();
        self.context.driver(name).ok_or_else(|| LaunchFailure::fatal(&format!("driver {name} not found on this node")))
    }

    /// Applies the task's current resource limits while it runs, and returns whether they changed. An error means that
    /// the task has to be restarted to get them.
    pub async fn resize(&self, running: &TaskHandle) -> Result<bool, HandleError> {
        let Ok(spec) = self.spec(Prepared::default()) else { return Ok(false) };
        match running.resize(&spec.limits).await {
            Err(error) if !matches!(error, HandleError::Resize { .. }) => {
                tracing::warn!(error = one_line(&error), "failed to apply the task's new resource limits");
                Ok(false)
            }
            result => result,
        }
    }

    fn spec(&self, prepared: Prepared) -> Result<TaskSpec, LaunchFailure> {
        let Self { context, alloc, network, .. } = self;
        let task = self.job_task()?;
        if let Some(path) = missing_device(alloc, &task.name) {
            let reason = format!("device {path} not found; if it does not appear, check its driver on the node");
            return Err(LaunchFailure::NotReady { reason, fatal: true });
        }
        let mut task = task.clone();
        let binds = context.csi.prepare_task(alloc, &mut task);
        let binds = binds.map_err(LaunchFailure::retryable_error)?;
        let root = context.data_dir.alloc(alloc.id);
        let shared_cores = context.cores.shared();
        let node = context.node();
        let launch = Launch {
            node: &node,
            alloc,
            task: &task,
            env: &prepared.env,
            secrets: &prepared.secrets,
            root: &root,
            netns: network.netns.clone(),
            address: network.address,
            resolver: network.resolver,
            dns: network.dns.as_ref(),
            shared_cores: shared_cores.as_deref(),
            binds: &binds,
            allow_caps: context.allow_caps.get(task.driver.name()),
        };
        self.driver()?.prepare(&launch).map_err(|error| match error {
            // Its disk may not be mounted yet.
            PrepareError::Volume { .. } => LaunchFailure::NotReady { reason: one_line(&error), fatal: true },
            _ => LaunchFailure::fatal(&one_line(&error)),
        })
    }
}

/// A device file that the task was granted and the node lacks, as while the device's driver is loading after a boot.
fn missing_device<'a>(alloc: &'a Allocation, task: &'a str) -> Option<&'a String> {
    let granted = alloc.grants.iter().flat_map(|grants| grants.devices_of(task));
    granted.flat_map(|granted| &granted.units).find(|path| !Path::new(path).exists())
}

/// Input for preparing a task's files.
pub fn task_inputs(context: &AllocContext, alloc: &Allocation, task: &Task, network: &AllocNetwork) -> TaskInputs {
    let mut task = task.clone();
    task.identities.extend(alloc.task_group().and_then(|group| group.native_identity(&task)));
    TaskInputs {
        node: Node::clone(&context.node()),
        alloc: alloc.clone(),
        task,
        root: context.data_dir.alloc(alloc.id),
        address: network.address,
    }
}
