//! The persisted state of a task. Every state is written before it is reported, and an exit is also synced to disk.

use crate::task::session::Session;
use cgroups::{Cgroup, CgroupError};
use nix::fcntl::{FallocateFlags, fallocate};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

const FILE: &str = "state.json";

/// Disk space to reserve; larger than any state.
const RESERVED_BYTES: i64 = 8 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub phase: Phase,
    /// All cgroups in which the task may have processes.
    pub cgroup: Cgroup,
    /// Set if the task is a container, which then has to be removed. Its cgroup is managed by the engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerRef>,
    /// Set if the task runs without a cgroup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<Session>,
}

/// Identifies a container, also for processes that did not start it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerRef {
    pub socket: PathBuf,
    pub name: String,
    /// The signal by which its image wants to be stopped, once it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Starting,
    Running {
        /// Id of the task's first process on the node. For display only, because it may have been reused.
        pid: i32,
        started_at_ns: u64,
    },
    Exited(ExitStatus),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitStatus {
    pub outcome: ProcessOutcome,
    /// Whether the kernel killed a process of the task at its memory limit.
    pub oom_killed: bool,
    /// 0 if the task never ran.
    pub started_at_ns: u64,
    pub finished_at_ns: u64,
    /// A condition of the node that may explain the failure, with advice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspicion: Option<String>,
    /// The task did not end by itself: its end was requested, or the machine was shutting down.
    #[serde(default)]
    pub interrupted: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProcessOutcome {
    Exited(i32),
    Signaled(i32),
    /// The task never ran. The text says why, and what to do.
    NotStarted(String),
    /// The supervisor died, so the exit status is unknown.
    Lost(String),
}

impl ExitStatus {
    pub fn success(&self) -> bool {
        self.outcome == ProcessOutcome::Exited(0) && !self.oom_killed
    }

    /// Exit code as in Nomad: 128 plus the signal's number for a signal.
    pub fn exit_code(&self) -> i32 {
        match self.outcome {
            ProcessOutcome::Exited(code) => code,
            ProcessOutcome::Signaled(signal) => 128 + signal,
            ProcessOutcome::NotStarted(_) | ProcessOutcome::Lost(_) => -1,
        }
    }
}

impl fmt::Display for ExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.outcome {
            ProcessOutcome::Exited(code) => write!(f, "Exit Code: {code}")?,
            ProcessOutcome::Signaled(signal) => write!(f, "Exit Code: {}, Signal: {signal}", 128 + signal)?,
            ProcessOutcome::NotStarted(reason) => write!(f, "not started: {reason}")?,
            ProcessOutcome::Lost(reason) => write!(f, "lost: {reason}")?,
        }
        if self.oom_killed {
            f.write_str(", out of memory: raise the task's memory limit")?;
        }
        self.suspicion.iter().try_for_each(|suspicion| write!(f, "; {suspicion}"))
    }
}

impl State {
    /// Kills all processes of a task that is not a container, and returns when none is left.
    pub(crate) fn kill_processes(&self) -> Result<(), CgroupError> {
        self.session.iter().for_each(Session::kill_all);
        self.cgroup.kill_all()
    }

    /// The state of a task whose exit was not observed.
    pub(crate) fn ended(outcome: ProcessOutcome, started_at_ns: u64) -> Self {
        let finished_at_ns = now_ns();
        let oom_killed = false;
        let suspicion = None;
        let interrupted = false;
        let status = ExitStatus { outcome, oom_killed, started_at_ns, finished_at_ns, suspicion, interrupted };
        Self { phase: Phase::Exited(status), cgroup: Cgroup::default(), container: None, session: None }
    }

    /// Writes the state atomically, and reserves disk space for the next write, so that a full disk does
    /// not prevent an end from being recorded.
    pub(crate) fn write(&self, control: &Path) -> io::Result<()> {
        let fresh = control.join("state.json.new");
        let text = serde_json::to_vec(self).map_err(io::Error::other)?;
        // Not with `atomic_file`, which would give up the reserved space by truncating or removing this file.
        let mut file = File::options().write(true).create(true).truncate(false).open(&fresh)?;
        file.write_all(&text)?;
        file.set_len(text.len() as u64)?;
        if self.needs_fsync() {
            file.sync_all()?;
        }
        fs::rename(&fresh, control.join(FILE))?;
        if !matches!(self.phase, Phase::Exited(_)) {
            // If reserving fails, the next write has to wait for free space and reports that.
            let _ = File::create(&fresh)
                .map(|file| fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, RESERVED_BYTES));
        }
        if self.needs_fsync() { File::open(control)?.sync_all() } else { Ok(()) }
    }

    /// Whether the state has to survive a power failure. That kills all processes, so only exit statuses and containers
    /// still matter afterwards. Syncing other states would take longer than the rest of a task's start.
    fn needs_fsync(&self) -> bool {
        self.container.is_some() || matches!(self.phase, Phase::Exited(_))
    }

    /// Reads the state. `None` if no supervisor has written one, or if it was lost in a power failure.
    pub fn read(control: &Path) -> io::Result<Option<Self>> {
        match fs::read(control.join(FILE)) {
            Ok(text) if text.iter().all(|byte| *byte == 0) => Ok(None),
            Ok(text) => serde_json::from_slice(&text).map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The wall clock in nanoseconds since 1970, as in a task's state.
pub fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}
