//! Inputs (events) and outputs (actions) of an allocation's state machine.

use model::{Allocation, Health, PendingRestart, TaskExit, Timestamp};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Something that has happened to the allocation or to one of its tasks.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Directories, volumes and network exist. `address` is the allocation's own, if it has its own network.
    SetupDone { address: Option<IpAddr> },
    /// A container has a network of its own in the overlay.
    Attached { task: String, address: std::net::Ipv4Addr },
    /// The setup has failed and will not be retried.
    SetupFailed { reason: String },
    /// The runner has found a task that an earlier run of the agent started.
    Adopted { task: String, started_at: Timestamp },
    /// The task's supervisor does not answer. The task may run, so no second one must be started.
    Unresponsive { task: String },
    /// The task's process runs.
    Started { task: String },
    /// An attempt to start the task has failed, and left no process.
    StartFailed { task: String, reason: String, severity: Severity },
    /// The task did not start because the node lacks something that may still come, such as a container engine that
    /// is starting. `severity` applies only if the node is still not ready after several minutes.
    NodeNotReady { task: String, reason: String, severity: Severity },
    /// The task has no process any more, whether it exited by itself or was killed.
    Ended { task: String, end: TaskEnd },
    /// The machine rebooted while the task ran. The task starts again, and this does not count as a failure.
    LostInReboot { task: String },
    /// The timer of [`Action::RestartAfter`] has fired.
    RestartDue { task: String },
    /// The timer of [`Action::KillAfter`] has fired.
    KillDue { task: String, run: u32 },
    /// The servers changed the allocation.
    Updated(Box<Allocation>),
    /// The timer of [`Action::DrainFor`] has fired.
    DrainFinished,
    /// The machine is shutting down.
    ShutDown,
    /// The CSI volumes are unmounted and free for other allocations.
    VolumesReleased,
    /// The timer of [`Action::LimitRunTime`] has fired.
    RunTimeExpired,
    /// The allocation uses `mb` megabytes of disk, more than its group's `ephemeral_disk`.
    DiskExceeded { mb: u64 },
    /// A probe of a health check has a result.
    Checked { id: String, health: Health, output: String },
    /// A running task needs a restart at once that is not its fault, for example because its network was replaced.
    RestartTask { task: String, reason: String },
    /// A running task needs a restart or a reload that can wait for its turn, for example for a changed template.
    RestartWanted { task: String, restart: PendingRestart },
    /// The restarts that wait for a permit have to begin without one.
    RestartOverdue { reason: &'static str },
    /// [`Action::Reload`] has been performed.
    Reloaded { task: String },
    /// Something has happened that only needs an entry in the task's history.
    Notice { task: String, kind: &'static str, message: String },
    /// What the node sees of a running task has changed.
    Observed { task: String, observation: Observation },
    /// The egress policy denied a connection shortly before the task failed.
    EgressDenied { task: String, to: SocketAddr },
    /// The task has failed while the disk of this volume is full.
    VolumeFull { task: String, volume: String },
    /// What the volumes of a container's image have.
    ImageData { task: String, found: drivers::ImageData },
}

/// The part of [`model::Findings`] that the runner measures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    pub listeners: Vec<SocketAddr>,
    pub udp_ports: Vec<u16>,
    pub keep_alive_ports: Vec<u16>,
    pub is_throttled: bool,
    pub denied_egress: Option<SocketAddr>,
    pub stalled_port: Option<u16>,
    /// A port of a service without checks, at which nothing listens.
    pub silent_port: Option<u16>,
    pub killed_processes: u32,
    pub full_volume: String,
}

impl Event {
    /// The event's name in the log.
    pub fn name(&self) -> &'static str {
        match self {
            Self::SetupDone { .. } => "setup done",
            Self::Attached { .. } => "attached",
            Self::SetupFailed { .. } => "setup failed",
            Self::Adopted { .. } => "adopted",
            Self::Unresponsive { .. } => "unresponsive",
            Self::Started { .. } => "started",
            Self::StartFailed { .. } => "start failed",
            Self::NodeNotReady { .. } => "not ready",
            Self::Ended { .. } => "ended",
            Self::LostInReboot { .. } => "lost in reboot",
            Self::RestartDue { .. } => "restart due",
            Self::KillDue { .. } => "kill due",
            Self::Updated(_) => "updated",
            Self::DrainFinished => "drain finished",
            Self::ShutDown => "shut down",
            Self::VolumesReleased => "volumes released",
            Self::RunTimeExpired => "run time expired",
            Self::DiskExceeded { .. } => "disk exceeded",
            Self::Checked { .. } => "checked",
            Self::RestartTask { .. } => "restart task",
            Self::RestartWanted { .. } => "restart wanted",
            Self::RestartOverdue { .. } => "restart overdue",
            Self::Reloaded { .. } => "reloaded",
            Self::Notice { .. } => "notice",
            Self::Observed { .. } => "observed",
            Self::EgressDenied { .. } => "egress denied",
            Self::VolumeFull { .. } => "volume full",
            Self::ImageData { .. } => "image data",
        }
    }

    /// The task and the reason, if the event reports a failed start or an unsuccessful exit. A task that was killed on
    /// purpose also exits unsuccessfully.
    pub fn failure(&self) -> Option<(&str, &str)> {
        match self {
            Self::StartFailed { task, reason, .. } | Self::NodeNotReady { task, reason, .. } => Some((task, reason)),
            Self::Ended { task, end } if !end.success => Some((task, &end.description)),
            _ => None,
        }
    }
}

/// Whether it is worth trying a failed start again on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// Another attempt may succeed, so the restart policy decides.
    Recoverable,
    /// Another attempt would fail in the same way, for example because the command does not exist. The task fails,
    /// whatever its restart policy says.
    Fatal,
}

/// How a task ended, as its driver reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskEnd {
    pub description: String,
    pub success: bool,
    pub exit: TaskExit,
}

impl TaskEnd {
    /// An end for which there is no exit status.
    pub fn failure(description: &str) -> Self {
        Self {
            description: description.to_owned(),
            success: false,
            exit: TaskExit { code: -1, signal: 0, out_of_memory: false },
        }
    }
}

/// Something that the runner has to do. It reports the result as an [`Event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Prepare the task's files and start its process.
    Start { task: String },
    /// Wait for the task's restart delay.
    RestartAfter { task: String, delay: Duration },
    /// Wait this long before signalling the tasks, until all nodes' load balancers have removed the allocation.
    DrainFor(Duration),
    /// Wait before signalling one task: for its `shutdown_delay`, or until the load balancers have removed it.
    KillAfter {
        task: String,
        /// Counts the task's starts, so that a late timer does not hit the next run.
        run: u32,
        delay: Duration,
    },
    /// Send the task its kill signal, and SIGKILL after its `kill_timeout`.
    Kill { task: String },
    /// Wait for the rest of the allocation's `max_run_duration`.
    LimitRunTime(Duration),
    /// Apply changed resource limits to the running task.
    Resize { task: String },
    /// Send the signals and run the scripts that the task's templates and tokens have asked for.
    Reload { task: String },
    /// All tasks have ended; unmount the volumes.
    ReleaseVolumes,
    /// Everything has ended; remove the network once its last packets have left.
    TearDown,
}

impl Action {
    /// The task that the action applies to; `None` for the whole allocation.
    pub fn task(&self) -> Option<&str> {
        match self {
            Self::Start { task }
            | Self::RestartAfter { task, .. }
            | Self::KillAfter { task, .. }
            | Self::Kill { task }
            | Self::Reload { task }
            | Self::Resize { task } => Some(task),
            Self::DrainFor(_) | Self::LimitRunTime(_) | Self::ReleaseVolumes | Self::TearDown => None,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start { .. } => write!(f, "starting task"),
            Self::RestartAfter { delay, .. } => write!(f, "restarting task in {:.1}s", delay.as_secs_f64()),
            Self::DrainFor(delay) => write!(f, "draining for {:.1}s", delay.as_secs_f64()),
            Self::KillAfter { delay, .. } => write!(f, "killing task in {:.1}s", delay.as_secs_f64()),
            Self::Kill { .. } => write!(f, "killing task"),
            Self::LimitRunTime(left) => write!(f, "max_run_duration expires in {:.1}s", left.as_secs_f64()),
            Self::Resize { .. } => write!(f, "updating the task's resource limits"),
            Self::Reload { .. } => write!(f, "reloading task"),
            Self::ReleaseVolumes => write!(f, "releasing volumes"),
            Self::TearDown => write!(f, "tearing down allocation"),
        }
    }
}
