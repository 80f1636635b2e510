//! Runs a container task in its supervisor: image, sandbox, container, output, exit status.
//!
//! ```text
//! fetch ─> sandbox ─> create ─> set owners ─> attach ─> start ─> output to files … wait ─> remove ─> record exit status
//! ```
//!
//! The engine may fail meanwhile. The supervisor keeps waiting as long as the container's first process
//! is alive. If that ends as well and no engine returns to report the exit status, the task counts as
//! lost. Signals reach the container even without the engine.

use super::dns_stub::EngineFile;
use crate::ImageVolumes;
use crate::supervisor::logs::Rotator;
use crate::supervisor::pinned_mounts::PinnedMounts;
use crate::supervisor::shared_state::{SharedState, SignalError, Target};
use crate::supervisor::{LaunchError, exit_status, step};
use crate::task::mount_source::check_mount_sources;
use crate::task::spec::{ContainerTask, Directories, Limits, TaskSpec, named_signal, parse_signal};
use crate::task::state::{ContainerRef, ExitStatus, Phase, ProcessOutcome, now_ns};
use crate::users::{self, Identity};
use cgroups::{Cgroup, Hierarchies, PODMAN_PREFIX};
use daemon::complain;
use docker_client::{
    ContainerSpec, Engine, EngineError, Frames, ListedVolume, Mount, MountKind, Network, Output, Status, VolumeOptions,
};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rustix::process::{PidfdFlags, pidfd_open, pidfd_send_signal};
use std::fs;
use std::future::Future;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use usertext::one_line;

/// How long to wait for an engine that disappeared together with its container, before the task counts as lost.
const ENGINE_OUTAGE_MAX: Duration = Duration::from_secs(30);

/// The same while the task is being stopped, when its exit status matters less.
const ENGINE_OUTAGE_MAX_AT_STOP: Duration = Duration::from_secs(2);

/// How long to wait for remaining output after the container's end.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a container is expected to run after its output has ended. If it takes longer, the output
/// is attached again.
const EXIT_AFTER_OUTPUT_TIMEOUT: Duration = Duration::from_secs(3);

const ENGINE_RESTARTED: &str =
    "the container engine restarted, which stops its containers; set \"live-restore\": true in its daemon.json";

const RETRY: Duration = Duration::from_millis(500);
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running container, with its process and cgroup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Running {
    pub container: ContainerRef,
    pid: i32,
    /// The container's own cgroup; empty if the engine created none with its name.
    cgroup: Cgroup,
}

/// Why a container's exit status is unknown.
#[derive(Debug, thiserror::Error)]
enum ContainerLost {
    #[error("the container was removed externally")]
    Removed,
    #[error("the container exited while its engine was unavailable")]
    EngineDown(#[source] EngineError),
}

struct ContainerExit {
    outcome: ProcessOutcome,
    oom_killed: bool,
    hint: Option<String>,
}

/// Runs a task's container until it ends.
pub(crate) fn run(spec: &TaskSpec, task: &ContainerTask, shared: &Arc<SharedState>) -> ExitStatus {
    match runtime().and_then(|runtime| runtime.block_on(run_container(spec, task, shared))) {
        Ok(ContainerExit { outcome, oom_killed, hint }) => {
            ExitStatus { suspicion: hint, ..exit_status(Ok(outcome), oom_killed, shared) }
        }
        Err(error) => exit_status(Err(error), false, shared),
    }
}

/// Signals a running container through its engine, or directly if that fails. Blocks until that is
/// done.
pub(crate) fn signal(running: &Running, signal: &str) -> Result<(), SignalError> {
    signal_by_engine(&running.container, signal).or_else(|error| running.signal(signal).map_err(|_| error))
}

fn signal_by_engine(container: &ContainerRef, signal: &str) -> Result<(), SignalError> {
    let container = container.clone();
    let signal = signal.to_owned();
    let sent = blocking(async move { Engine::open(&container.socket).await?.kill(&container.name, &signal).await });
    sent.map_err(SignalError::Engine)
}

impl Running {
    /// Signals the first process directly. The pidfd guarantees that its process id is not reused
    /// meanwhile.
    fn signal(&self, signal: &str) -> io::Result<()> {
        let absent = || io::Error::from(io::ErrorKind::NotFound);
        let process = pidfd_open(rustix::process::Pid::from_raw(self.pid).ok_or_else(absent)?, PidfdFlags::empty())?;
        let is_there = !self.cgroup.is_empty() && self.cgroup.has(self.pid);
        let signal = parse_signal(signal).filter(|_| is_there).ok_or_else(absent)?;
        let signal = rustix::process::Signal::from_named_raw(signal as i32).ok_or_else(absent)?;
        Ok(pidfd_send_signal(process, signal)?)
    }
}

/// Sends SIGKILL repeatedly until the container has ended. `left` returns its cgroup while it is
/// running.
pub(crate) fn force_kill(container: &ContainerRef, left: impl Fn() -> Option<Cgroup>) {
    while let Some(cgroup) = left() {
        if let Err(error) = signal_by_engine(container, "SIGKILL") {
            complain!("failed to kill the task: {}", one_line(&error));
            cgroup.kill_all().unwrap_or_else(|error| complain!("failed to kill the task: {}", one_line(&error)));
        }
        std::thread::sleep(RETRY);
    }
}

/// Removes the container that a dead supervisor left.
pub(crate) fn clear(container: &ContainerRef) -> Result<(), EngineError> {
    let container = container.clone();
    blocking(async move { Engine::open(&container.socket).await?.remove(&container.name).await })
}

/// Runs a future on a separate thread, because callers have small stacks or are inside a runtime.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl Future<Output = Result<T, EngineError>> + Send + 'static,
) -> Result<T, EngineError> {
    let broken = |error: &dyn std::fmt::Display| {
        EngineError::Other(format!("failed to start the container engine's client: {error}"))
    };
    let run = move || tokio::runtime::Builder::new_current_thread().enable_all().build().map(|on| on.block_on(work));
    let thread = std::thread::Builder::new().name("engine".to_owned()).spawn(run).map_err(|error| broken(&error))?;
    match thread.join() {
        Ok(Ok(done)) => done,
        Ok(Err(error)) => Err(broken(&error)),
        Err(_) => Err(EngineError::Other("the container engine's client thread panicked".to_owned())),
    }
}

fn runtime() -> Result<tokio::runtime::Runtime, LaunchError> {
    step("start a runtime", tokio::runtime::Builder::new_current_thread().enable_all().build())
}

async fn run_container(
    spec: &TaskSpec,
    task: &ContainerTask,
    shared: &Arc<SharedState>,
) -> Result<ContainerExit, LaunchError> {
    let socket = task.container.socket.clone();
    let name = task.container.name.clone();
    let mut container = ContainerRef { socket, name, stop_signal: None };
    step("write the state", shared.record(|state| state.container = Some(container.clone())))?;
    let mut logs = step("open the task's logs", Logs::open(spec))?;
    let engine = Engine::open(&container.socket).await?;
    let mut prepared = unless_killed(shared, prepare(&engine, spec, task)).await?;
    let pinned = step("mount the allocation's directories", PinnedMounts::pin(&mut prepared, &spec.dirs))?;
    let resolv_conf =
        unless_killed(shared, async { Ok(EngineFile::prepare(&engine, spec, &mut prepared).await) }).await?;
    let mut created = None;
    let started = async {
        let (id, user) = unless_killed(shared, create(&engine, &prepared, &spec.dirs)).await?;
        created = Some(id.clone());
        let frames = start(&engine, &id, spec, task).await?;
        let status = engine.status(&id).await?;
        Ok((id, user, frames, status.unwrap_or_default()))
    };
    let (id, user, frames, status) = match started.await {
        Ok(started) => started,
        Err(error) => {
            remove(&engine, &container.name, ENGINE_OUTAGE_MAX).await;
            created.iter().for_each(|id| clear_groups(&spec.node, id));
            return Err(error);
        }
    };
    let _dns_stubs = resolv_conf.serve(spec, &prepared.network, &status);
    let Status { pid, stop_signal, .. } = status;
    drop(pinned);
    container.stop_signal = named_signal(&stop_signal);
    record_running(&engine, &id, pid, container, shared).await?;
    let tty = task.container.tty;
    let mut monitor =
        Monitor { engine, id, tty, pid, supervised: shared, frames: Some(frames), logs: &mut logs, saw_outage: false };
    let end = monitor.wait().await;
    shared.set_main(None);
    monitor.engine.record_use(&task.container);
    let timeout = if end.is_ok() { ENGINE_OUTAGE_MAX } else { Duration::ZERO };
    remove(&monitor.engine, &monitor.id, timeout).await;
    let status = match end {
        Ok(status) => status,
        Err(error) => return Ok(ContainerExit::lost(one_line(&error))),
    };
    let outcome = outcome(status.exit_code);
    let was_killed = outcome == ProcessOutcome::Signaled(Signal::SIGKILL as i32);
    let oom_killed = status.oom_killed || (was_killed && crate::supervisor::oom::was_oom_killed(pid, &monitor.id));
    let hint = (outcome != ProcessOutcome::Exited(0) && !oom_killed && !shared.is_kill_requested()).then(|| {
        let restarted = monitor.saw_outage.then(|| ENGINE_RESTARTED.to_owned());
        restarted.or_else(|| unwritable_volume_hint(&prepared, &spec.dirs, &user))
    });
    Ok(ContainerExit { outcome, oom_killed, hint: hint.flatten() })
}

/// Aborts `work` with an error when a kill arrives, because nothing of the task may start after that.
async fn unless_killed<T>(
    shared: &SharedState,
    work: impl Future<Output = Result<T, LaunchError>>,
) -> Result<T, LaunchError> {
    let killed = async {
        while !shared.is_start_cancelled() {
            sleep(KILL_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        done = work => if shared.is_start_cancelled() { Err(killed_before_start()) } else { done },
        () = killed => Err(killed_before_start()),
    }
}

fn killed_before_start() -> LaunchError {
    LaunchError::Reported("the task was killed before it started".to_owned())
}

/// Prepares the container's description and everything that it needs on the node.
async fn prepare(engine: &Engine, spec: &TaskSpec, task: &ContainerTask) -> Result<ContainerSpec, LaunchError> {
    if let Some(netns) = &spec.netns {
        step("find the network namespace", fs::metadata(netns)).map_err(|error| with_path(error, netns))?;
    }
    // Before missing directories are made.
    check_legacy_volumes(engine, &task.container).await?;
    check_mount_sources(&task.container, &spec.dirs)?;
    let image = engine.ensure_image(&task.container).await?;
    image.warning.iter().for_each(|warning| complain!("{warning}"));
    if let Network::Sandbox(sandbox) = &task.container.network {
        engine.ensure_sandbox(sandbox, &task.container.images).await?;
    }
    let files = step("write the container's files", write_files(spec, task))?;
    let mut container = ContainerSpec {
        env: spec.env.clone(),
        user: spec.user.clone().or(Some(image.user).filter(|user| !user.is_empty())),
        limits: limits(&spec.limits),
        ..task.container.clone()
    };
    container.mounts.extend(files);
    if let Some(kept) = spec.image_volumes.clone().map(ImageVolumes) {
        step("create the image's volumes", keep_image_volumes(&mut container, &image.volumes, &kept))?;
    }
    request_selinux_labels(&mut container, &spec.dirs);
    Ok(container)
}

/// Backs the `declared` volumes at which nothing is mounted by directories of the node. Unlike a bind mount, such a volume is
/// filled from the image. Removing it with the container leaves the directory.
fn keep_image_volumes(container: &mut ContainerSpec, declared: &[String], kept: &ImageVolumes) -> std::io::Result<()> {
    // A volume without a name or an option only repeats what the image declares.
    let unnamed = MountKind::Volume { name: String::new(), options: VolumeOptions::default() };
    container.mounts.retain(|mount| {
        let is_declared = declared.iter().any(|path| Path::new(path) == Path::new(&mount.target));
        !(mount.kind == unnamed && !mount.read_only && is_declared)
    });
    let listed = container.volumes.iter().map(|volume| &volume.target);
    let mounted: Vec<PathBuf> =
        container.mounts.iter().map(|mount| &mount.target).chain(listed).map(PathBuf::from).collect();
    let targets: Vec<PathBuf> = declared.iter().map(PathBuf::from).filter(|target| !mounted.contains(target)).collect();
    kept.check_not_moved(&targets)?;
    for target in targets {
        let Some(path) = kept.path_for(&target)? else { continue };
        // Other users of the node must not reach the set-user-id programs that a container may write.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(&path))?;
        fs::create_dir_all(&path)?;
        let bind = [("type", "none".to_owned()), ("o", "bind".to_owned()), ("device", path.display().to_string())];
        let options = VolumeOptions {
            driver: Some("local".to_owned()),
            driver_options: bind.map(|(key, value)| (key.to_owned(), value)).into(),
            ..VolumeOptions::default()
        };
        let kind = MountKind::Volume { name: String::new(), options };
        container.mounts.push(Mount { kind, target: target.display().to_string(), read_only: false });
    }
    Ok(())
}

/// Has the engine label the allocation's files, without which SELinux denies them to a container. Only the notation of
/// `volumes` can ask for that, and engines ignore it where SELinux is off. The label is `z`, as tasks share these files.
fn request_selinux_labels(container: &mut ContainerSpec, dirs: &Directories) {
    let Some(root) = dirs.alloc.parent() else { return };
    container.mounts.retain(|mount| {
        let MountKind::Bind { source, propagation: None } = &mount.kind else { return true };
        // The engine would create a missing source instead of reporting it.
        if !source.starts_with(root) || !source.exists() {
            return true;
        }
        let source = source.display().to_string();
        let target = mount.target.clone();
        if source.contains(':') || target.contains(':') {
            complain!("{target} gets no SELinux label, because the engine cannot label a path with a colon");
            return true;
        }
        let options = if mount.read_only { "ro,z" } else { "rw,z" }.to_owned();
        container.volumes.push(ListedVolume { source, target, options, former: None });
        false
    });
}

/// Refuses to mount a new directory where older releases mounted a named volume of the engine, because the task would
/// lose its data.
async fn check_legacy_volumes(engine: &Engine, container: &ContainerSpec) -> Result<(), LaunchError> {
    for volume in &container.volumes {
        let Some(name) = volume.former.as_ref().filter(|_| fs::symlink_metadata(&volume.source).is_err()) else {
            continue;
        };
        if engine.has_volume(name).await? {
            return Err(LaunchError::Reported(format!(
                "config: `volumes`: `{name}` is a directory of the task now, but the engine has a volume of that name, which earlier \
                 releases mounted at {}; set `volume_driver = \"local\"` to keep its data, or write \"local/{name}\" for a new directory",
                volume.target
            )));
        }
    }
    Ok(())
}

/// Creates the container, and determines the user that it runs as.
async fn create(
    engine: &Engine,
    container: &ContainerSpec,
    dirs: &Directories,
) -> Result<(String, Identity), LaunchError> {
    let id = engine.create(container).await?;
    let user = container.user.as_deref().unwrap_or_default();
    let user = chown_directories(engine, &id, user, dirs).await?;
    Ok((id, user))
}

fn with_path(error: LaunchError, path: &Path) -> LaunchError {
    LaunchError::Reported(format!("{}: {}", path.display(), one_line(&error)))
}

/// Changes the limits of a running container. Returns `false` if the engine does not support it: Podman
/// before version 5 answers as if the container did not exist.
pub(crate) async fn resize(container: &ContainerRef, limits: &Limits) -> Result<bool, EngineError> {
    match Engine::open(&container.socket).await?.resize(&container.name, &self::limits(limits)).await {
        Ok(()) => Ok(true),
        Err(EngineError::Refused { status: 404, .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

fn limits(limits: &Limits) -> docker_client::Limits {
    docker_client::Limits {
        cpu_shares: limits.cpu_mhz.max(2),
        cpu_quota_us: limits.cpu_quota.map(|quota| quota.us),
        cpu_period_us: limits.cpu_quota.map(|quota| quota.period_us),
        cpuset: limits.cpuset.clone(),
        memory_bytes: limits.memory_ceiling(),
        memory_reserved_bytes: limits.memory_max_bytes.map(|_| limits.memory_bytes),
        pids_max: limits.pids_max,
    }
}

/// Starts the container. It is attached before that, so that no output is lost.
async fn start(engine: &Engine, id: &str, spec: &TaskSpec, task: &ContainerTask) -> Result<Frames, LaunchError> {
    // Checked again, because a container of an earlier attempt may have been running until this one
    // replaced it.
    check_mount_sources(&task.container, &spec.dirs)?;
    // Podman creates the processes when it is attached to, so the start may already fail here.
    let refused = |error| explain_start_error(error, spec, &task.container);
    let (frames, _) = engine.attach(id, task.container.tty).await.map_err(refused)?;
    engine.start(id).await.map_err(refused)?;
    Ok(frames)
}

/// Explains the engine's error when a program cannot be executed, with advice.
fn explain_start_error(error: EngineError, spec: &TaskSpec, container: &ContainerSpec) -> LaunchError {
    let EngineError::Refused { message, .. } = &error else { return error.into() };
    let program = container.entrypoint.first().or(container.command.first()).or(spec.argv.first());
    let program = program.map_or("", String::as_str);
    let hint = if message.contains("no such file") || message.contains("not found") {
        format!("not found in image {} or in its PATH; use its full path", container.image)
    } else if message.contains("permission denied") {
        format!(
            "is not executable by the container's user: permission denied; check its mode in image {}",
            container.image
        )
    } else if message.contains("address already in use") {
        return LaunchError::Reported(format!(
            "failed to publish a port: it is in use by another program on the node (see `ss -ltnp`); stop it, or add the port to `reserved_ports` in the node's configuration ({message})"
        ));
    } else {
        return error.into();
    };
    LaunchError::Reported(format!("command `{program}` {hint} ({message})"))
}

/// Records that the container runs, and performs a kill that was requested meanwhile.
async fn record_running(
    engine: &Engine,
    id: &str,
    pid: i32,
    container: ContainerRef,
    shared: &Arc<SharedState>,
) -> Result<(), LaunchError> {
    let cgroup = Hierarchies::detect().map(|on| Cgroup::of_process(&on, pid).named(id)).unwrap_or_default();
    let target = Running { container: container.clone(), pid, cgroup: cgroup.clone() };
    shared.set_main(Some(Target::Container(target)));
    let running = shared.record(|state| {
        state.container = Some(container);
        state.phase = Phase::Running { pid, started_at_ns: now_ns() };
        state.cgroup = cgroup;
    });
    if let Err(error) = running {
        shared.set_main(None);
        remove(engine, id, ENGINE_OUTAGE_MAX).await;
        return step("write the state", Err(error));
    }
    let shared = Arc::clone(shared);
    // On a separate thread, because it waits for the engine.
    let _ = tokio::task::spawn_blocking(move || shared.apply_pending_kill()).await;
    Ok(())
}

impl ContainerExit {
    fn lost(reason: String) -> Self {
        Self { outcome: ProcessOutcome::Lost(reason), oom_killed: false, hint: None }
    }
}

struct Monitor<'a> {
    engine: Engine,
    id: String,
    tty: bool,
    pid: i32,
    supervised: &'a SharedState,
    /// `None` while not attached.
    frames: Option<Frames>,
    logs: &'a mut Logs,
    /// Whether the engine was unreachable at some time.
    saw_outage: bool,
}

impl Monitor<'_> {
    /// Waits for the container's end while copying its output. Returns the exit status, or why it is
    /// unknown.
    async fn wait(&mut self) -> Result<Status, ContainerLost> {
        let mut down_since = None;
        loop {
            let waited = {
                let wait = self.engine.wait(&self.id);
                let copy = copy(&mut self.frames, self.logs);
                tokio::pin!(wait);
                tokio::select! {
                    waited = &mut wait => waited,
                    () = copy => tokio::time::timeout(EXIT_AFTER_OUTPUT_TIMEOUT, wait).await.unwrap_or(Ok(Some(still_running()))),
                }
            };
            match waited {
                Ok(Some(status)) if !status.running => {
                    if self.frames.is_some() {
                        let _ = tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, copy(&mut self.frames, self.logs)).await;
                    }
                    return Ok(status);
                }
                Ok(Some(_)) => down_since = None,
                Ok(None) => return Err(ContainerLost::Removed),
                Err(error) => {
                    complain!("failed to wait for the container: {}", one_line(&error));
                    self.saw_outage = true;
                    let since = *down_since.get_or_insert_with(Instant::now);
                    let timeout =
                        if self.supervised.is_kill_requested() { ENGINE_OUTAGE_MAX_AT_STOP } else { ENGINE_OUTAGE_MAX };
                    if since.elapsed() > timeout && !is_alive(self.pid) {
                        return Err(ContainerLost::EngineDown(error));
                    }
                    sleep(RETRY).await;
                }
            }
            self.reattach().await;
        }
    }

    /// Attaches to the output again, but only if the container is running: attaching to an ended one makes Podman
    /// create its processes again and forget the exit status.
    async fn reattach(&mut self) {
        if self.frames.is_none()
            && self.engine.status(&self.id).await.is_ok_and(|found| found.is_some_and(|it| it.running))
        {
            self.frames = self.engine.attach(&self.id, self.tty).await.ok().map(|(frames, _)| frames);
        }
    }
}

/// Removes processes that an engine left when it died while starting the container, and that it does
/// not know about.
fn clear_groups(node: &str, id: &str) {
    for name in [id.to_owned(), format!("{PODMAN_PREFIX}{id}")] {
        cgroups::clear_container(node, &name).unwrap_or_else(|error| complain!("{}", one_line(&error)));
    }
}

fn still_running() -> Status {
    Status { running: true, ..Status::default() }
}

/// Copies output to the log files until it ends.
async fn copy(frames: &mut Option<Frames>, logs: &mut Logs) {
    let Some(open) = frames else { return std::future::pending().await };
    while let Ok(Some(chunk)) = open.next().await {
        logs.write(chunk.from, &chunk.bytes);
    }
    *frames = None;
}

fn is_alive(pid: i32) -> bool {
    pid > 0 && nix::sys::signal::kill(Pid::from_raw(pid), None) != Err(nix::errno::Errno::ESRCH)
}

/// Removes the container, retrying while the engine is unreachable: when it returns, it may start a
/// half-created container.
async fn remove(engine: &Engine, id: &str, timeout: Duration) {
    let began = Instant::now();
    while let Err(error) = engine.remove(id).await {
        complain!("{}", one_line(&error));
        if !error.is_unavailable() || began.elapsed() >= timeout {
            break;
        }
        sleep(RETRY).await;
    }
}

/// Converts an exit code; engines report a signal as 128 plus its number, as shells do.
fn outcome(code: i64) -> ProcessOutcome {
    let code = i32::try_from(code).unwrap_or(-1);
    match Signal::try_from(code - 128) {
        Ok(signal) => ProcessOutcome::Signaled(signal as i32),
        Err(_) => ProcessOutcome::Exited(code),
    }
}

struct Logs {
    /// Log files for stdout and stderr; `None` if output is discarded.
    files: Option<[Rotator; 2]>,
    losing: bool,
}

impl Logs {
    fn open(spec: &TaskSpec) -> io::Result<Self> {
        let open = |stream: &str| Rotator::open(&spec.dirs.logs, &format!("{}.{stream}", spec.task), spec.logs);
        let files = if spec.logs.files_max > 0 { Some([open("stdout")?, open("stderr")?]) } else { None };
        Ok(Self { files, losing: false })
    }

    /// Writes output to its file. If the disk is full, output is lost, but the task is not blocked.
    fn write(&mut self, from: Output, bytes: &[u8]) {
        let Some([stdout, stderr]) = &mut self.files else { return };
        let failed = match from {
            Output::Stdout => stdout.write(bytes),
            Output::Stderr => stderr.write(bytes),
        }
        .err();
        if let Some(error) = failed.as_ref().filter(|_| !self.losing) {
            complain!("failed to write task logs, dropping output: {error}; free some disk space");
        }
        self.losing = failed.is_some();
    }
}

/// Writes the task's generated files into the control directory, which is removed with the task.
fn write_files(spec: &TaskSpec, task: &ContainerTask) -> io::Result<Vec<Mount>> {
    let dir = spec.dirs.control.join("files");
    fs::create_dir_all(&dir)?;
    let write = |(index, (target, text)): (usize, (&String, &String))| {
        let source = dir.join(index.to_string());
        fs::write(&source, text)?;
        fs::set_permissions(&source, fs::Permissions::from_mode(0o644))?;
        // A task may add names to its hosts file. In the default network mode, images expect to write the others too.
        let read_only = target != "/etc/hosts" && spec.container_ports.is_none();
        Ok(Mount { kind: MountKind::Bind { source, propagation: None }, target: target.clone(), read_only })
    };
    task.files.iter().enumerate().map(write).collect()
}

/// Makes the container's user the owner of `local` and `secrets`. A user given by name is looked up in
/// the container's own `/etc/passwd`.
async fn chown_directories(engine: &Engine, id: &str, user: &str, dirs: &Directories) -> Result<Identity, LaunchError> {
    let found = match numeric_user(user) {
        Some((uid, gid)) => Identity { uid, gid, groups: Vec::new() },
        None => {
            let missing = || {
                LaunchError::Reported(format!("user `{user}` not found in the image's /etc/passwd; use a numeric id"))
            };
            let passwd = match engine.file(id, "/etc/passwd").await {
                // Podman looks up the container's user before it reads any file.
                Err(EngineError::Refused { message, .. }) if message.contains("unknown user") => return Err(missing()),
                read => read?.unwrap_or_default(),
            };
            let group = engine.file(id, "/etc/group").await?.unwrap_or_default();
            let name = user.split(':').next().unwrap_or(user);
            users::find(name, &passwd, &group).ok_or_else(missing)?
        }
    };
    // Only root may give files away. The directories are writable for the container's user either way.
    let owned = if crate::may_chown() { dirs.chown_to(&found) } else { Ok(()) };
    step("change the owner of the task's directories", owned.and_then(|()| dirs.make_writable_for_task()))?;
    Ok(found)
}

/// A warning about a volume that is mounted for writing, but that the container's user cannot write to.
/// It is not an error, because the program may only read.
fn unwritable_volume_hint(container: &ContainerSpec, dirs: &Directories, user: &Identity) -> Option<String> {
    let is_others = |source: &Path| dirs.alloc.parent().is_none_or(|own| !source.starts_with(own));
    let mounts = container.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Bind { source, .. } if !mount.read_only => Some((source.as_path(), &mount.target)),
        _ => None,
    });
    let listed = container.volumes.iter().filter(|volume| !volume.options.split(',').any(|option| option == "ro"));
    let listed = listed.map(|volume| (Path::new(&volume.source), &volume.target));
    let mut wanted = mounts.chain(listed).filter(|(source, _)| source.is_absolute() && is_others(source));
    let (source, target) = wanted.find(|(source, _)| !users::may_write(user, source))?;
    Some(format!(
        "the volume at {target} is not writable by the container's user {}; if that is the cause, give that user write access to {} on the node",
        user.uid,
        source.display()
    ))
}

/// Parses a numeric user and group. The default is root, also for the group.
fn numeric_user(user: &str) -> Option<(u32, u32)> {
    let mut parts = user.splitn(2, ':');
    match (parts.next().unwrap_or(""), parts.next()) {
        ("" | "root", None) => Some((0, 0)),
        (uid, None) => Some((uid.parse().ok()?, 0)),
        (uid, Some(gid)) => Some((uid.parse().ok()?, gid.parse().ok()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_of_signals_are_recognized() {
        for (code, expect) in [
            (0, ProcessOutcome::Exited(0)),
            (42, ProcessOutcome::Exited(42)),
            (128, ProcessOutcome::Exited(128)),
            (137, ProcessOutcome::Signaled(9)),
            (139, ProcessOutcome::Signaled(11)),
            (255, ProcessOutcome::Exited(255)),
        ] {
            assert_eq!(outcome(code), expect);
        }
    }

    #[test]
    fn signals_of_images_are_names_or_numbers() {
        for (text, expect) in [("SIGINT", "SIGINT"), ("quit", "SIGQUIT"), ("15", "SIGTERM")] {
            assert_eq!(named_signal(text).as_deref(), Some(expect));
        }
        // Systemd's, for which there is no other name.
        for text in ["SIGRTMIN+3", "RTMAX", "37"] {
            assert_eq!(named_signal(text).as_deref(), Some(text));
        }
        assert_eq!(["", "0", "SIGNONE", "65"].map(named_signal), [None, None, None, None]);
    }

    #[test]
    fn numeric_users_need_no_passwd_file() {
        assert_eq!(
            [numeric_user(""), numeric_user("root"), numeric_user("7"), numeric_user("7:8")],
            [Some((0, 0)), Some((0, 0)), Some((7, 0)), Some((7, 8))]
        );
        assert_eq!([numeric_user("web"), numeric_user("web:8"), numeric_user("7:staff")], [None, None, None]);
    }
}
