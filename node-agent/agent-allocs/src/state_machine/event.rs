//! Inputs (events) and outputs (actions) of an allocation's state machine.

use model::{Allocation, Health, TaskExit, Timestamp};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Directories and network exist. `address` is the allocation's own in bridge mode.
    SetupDone {
        address: Option<IpAddr>,
    },
    SetupFailed {
        reason: String,
    },
    /// Found a task that an earlier run of the agent started.
    Adopted {
        task: String,
        started_at: Timestamp,
    },
    /// The task's supervisor does not answer. The task may run, so no second one must be started.
    Unresponsive {
        task: String,
    },
    Started {
        task: String,
    },
    /// `fatal` when a retry cannot help, for example because the command does not exist.
    StartFailed {
        task: String,
        reason: String,
        fatal: bool,
    },
    /// The task did not start because the node lacks something that may still come, such as a container
    /// engine that is starting. `fatal` if the allocation has to move in the end, whatever its restart policy says.
    NotReady {
        task: String,
        reason: String,
        fatal: bool,
    },
    Ended {
        task: String,
        end: TaskEnd,
    },
    /// The machine rebooted while the task ran. The task starts again, and this does not count as a
    /// failure.
    LostInReboot {
        task: String,
    },
    RestartDue {
        task: String,
    },
    /// The delay before the kill signal has passed, in this run of the task.
    KillDue {
        task: String,
        run: u32,
    },
    /// The servers changed the allocation.
    Updated(Box<Allocation>),
    DrainFinished,
    /// The machine shuts down.
    ShutDown,
    /// The CSI volumes are unmounted and free for other allocations.
    VolumesReleased,
    /// The allocation may have reached its group's `max_run_duration`.
    RunTimeExpired,
    /// The allocation uses `mb` megabytes of disk, more than its group's `ephemeral_disk`.
    DiskExceeded {
        mb: u64,
    },
    Checked {
        id: String,
        health: Health,
        output: String,
    },
    /// Restart a running task without counting it as a failure.
    RestartTask {
        task: String,
        reason: String,
    },
    /// Only adds a task event to the history.
    Notice {
        task: String,
        kind: &'static str,
        message: String,
    },
}

impl Event {
    pub fn name(&self) -> &'static str {
        match self {
            Self::SetupDone { .. } => "setup done",
            Self::SetupFailed { .. } => "setup failed",
            Self::Adopted { .. } => "adopted",
            Self::Unresponsive { .. } => "unresponsive",
            Self::Started { .. } => "started",
            Self::StartFailed { .. } => "start failed",
            Self::NotReady { .. } => "not ready",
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
            Self::Notice { .. } => "notice",
        }
    }

    /// A task that did not start or ended badly, and why. It may have been ended on purpose.
    pub fn failure(&self) -> Option<(&str, &str)> {
        match self {
            Self::StartFailed { task, reason, .. } | Self::NotReady { task, reason, .. } => Some((task, reason)),
            Self::Ended { task, end } if !end.success => Some((task, &end.description)),
            _ => None,
        }
    }
}

/// How a task ended, as its driver reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskEnd {
    pub description: String,
    pub success: bool,
    pub exit: TaskExit,
}

impl TaskEnd {
    pub fn failure(description: &str) -> Self {
        Self {
            description: description.to_owned(),
            success: false,
            exit: TaskExit { code: -1, signal: 0, out_of_memory: false },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Start {
        task: String,
    },
    RestartAfter {
        task: String,
        delay: Duration,
    },
    /// Wait this long before signalling the tasks, until all nodes' load balancers have removed the
    /// allocation.
    DrainFor(Duration),
    KillAfter {
        task: String,
        /// Counts the task's starts, so that a late timer does not hit the next run.
        run: u32,
        delay: Duration,
    },
    Kill {
        task: String,
    },
    /// End the allocation after this time, the remainder of its `max_run_duration`.
    LimitRunTime(Duration),
    /// Apply changed resource limits to the running task.
    Resize {
        task: String,
    },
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
            Self::ReleaseVolumes => write!(f, "releasing volumes"),
            Self::TearDown => write!(f, "tearing down allocation"),
        }
    }
}

/// Which tasks an operator restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestartScope {
    Task(String),
    /// All running tasks.
    Running,
    /// The whole allocation, from its prestart tasks on.
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    Running,
    /// The task may be running: the agent may have died between starting it and recording that.
    MaybeRunning,
}
