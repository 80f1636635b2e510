//! State shared by a supervisor's threads: the task's state, which is persisted before anyone sees it,
//! and the target of signals.

use crate::supervisor::container::{self, Running};
use crate::task::spec::{is_real_time, parse_signal, real_time_number};
use crate::task::state::{ExitStatus, Phase, ProcessOutcome, State};
use cgroups::Cgroup;
use daemon::complain;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};
use usertext::one_line;

/// How long the supervisor stays after the task's end, for connected agents. Afterwards the state on
/// disk has all information.
const LINGER: Duration = Duration::from_secs(2);

/// Maximum wait of a client before it gets an interim answer, so that a vanished client is noticed.
pub(crate) const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const STACK: usize = 256 << 10;

/// State shared by the threads of the task and of clients.
pub(crate) struct SharedState {
    pub control: PathBuf,
    inner: Mutex<Inner>,
    pub changed: Condvar,
}

/// The target of signals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Process(Pid),
    Container(Running),
}

pub(crate) struct Inner {
    pub state: State,
    /// The task's first process or container, while it exists.
    pub main: Option<Target>,
    /// Signal that was requested while the task was starting; it is sent as soon as there is a target.
    pending: Option<Signal>,
    /// The timeout after the kill signal has passed: everything of the task is killed, and nothing may
    /// start.
    force_killed: bool,
    /// A kill was requested.
    kill_requested: bool,
    pub clients: usize,
    /// Clients that run a program in the task.
    execs: usize,
    pub forgotten: bool,
}

/// Why a signal was not sent to a task.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SignalError {
    #[error("invalid signal `{0}`: expected a name such as SIGTERM")]
    Unknown(String),
    #[error("SIGSTOP is not supported, because it would stop the task's init process; send SIGTSTP instead")]
    Stop,
    #[error("the task has exited")]
    Exited,
    #[error("failed to send the signal")]
    Process(#[source] nix::errno::Errno),
    #[error("failed to send the signal")]
    Engine(#[source] docker_client::EngineError),
    #[error("failed to start the thread that kills the task")]
    Thread(#[source] io::Error),
}

impl Target {
    fn signal(&self, signal: Signal) -> Result<(), SignalError> {
        match self {
            Target::Process(pid) => kill(*pid, signal).map_err(SignalError::Process),
            Target::Container(container) => container::signal(container, signal.as_str()),
        }
    }
}

impl Inner {
    pub fn ended(&self) -> Option<&ExitStatus> {
        match &self.state.phase {
            Phase::Exited(status) => Some(status),
            _ => None,
        }
    }

    /// Whether the task has started and ended.
    fn is_over(&self) -> bool {
        self.main.is_none() && self.state.phase != Phase::Starting
    }
}

/// A reservation for one exec session, released on drop.
pub(crate) struct ExecSlot<'a>(&'a SharedState);

impl Drop for ExecSlot<'_> {
    fn drop(&mut self) {
        self.0.lock().execs -= 1;
    }
}

impl SharedState {
    /// `None` if `limit` exec sessions are running already.
    pub fn claim_exec(&self, limit: usize) -> Option<ExecSlot<'_>> {
        let mut inner = self.lock();
        (inner.execs < limit).then(|| {
            inner.execs += 1;
            ExecSlot(self)
        })
    }

    pub fn open(control: &Path) -> io::Result<Self> {
        let state = State { phase: Phase::Starting, cgroup: Cgroup::default(), container: None, session: None };
        state.write(control)?;
        let pending = None;
        let force_killed = false;
        let kill_requested = false;
        let forgotten = false;
        let inner = Inner { state, main: None, pending, force_killed, kill_requested, clients: 0, execs: 0, forgotten };
        Ok(Self { control: control.to_owned(), inner: Mutex::new(inner), changed: Condvar::new() })
    }

    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Changes the state. It is written to disk before agents can see it.
    pub fn record(&self, change: impl FnOnce(&mut State)) -> io::Result<()> {
        let mut inner = self.lock();
        let mut state = inner.state.clone();
        change(&mut state);
        state.write(&self.control)?;
        inner.state = state;
        self.changed.notify_all();
        Ok(())
    }

    pub fn set_main(&self, main: Option<Target>) {
        self.lock().main = main;
        self.changed.notify_all();
    }

    /// Records the task's end. A full disk delays this, because an end is reported only after it was
    /// persisted. The exception is a task that never started: that remains true without a record.
    pub fn finish(&self, status: ExitStatus) {
        while let Err(error) = self.record(|state| state.phase = Phase::Exited(status.clone())) {
            complain!("failed to write the exit status: {error}; free some disk space");
            if matches!(status.outcome, ProcessOutcome::NotStarted(_)) {
                self.lock().state.phase = Phase::Exited(status);
                self.changed.notify_all();
                return;
            }
            thread::sleep(Duration::from_secs(1));
        }
    }

    pub fn linger(&self) {
        let mut quiet_since = Instant::now();
        let mut inner = self.lock();
        while !inner.forgotten && quiet_since.elapsed() < LINGER {
            self.changed.wait_for(&mut inner, LINGER / 4);
            if inner.clients > 0 {
                quiet_since = Instant::now();
            }
        }
    }

    /// Waits until the condition holds or the time has passed.
    pub fn wait_until(&self, timeout: Duration, condition: impl Fn(&Inner) -> bool) -> MutexGuard<'_, Inner> {
        let deadline = Instant::now() + timeout;
        let mut inner = self.lock();
        while !condition(&inner) {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            self.changed.wait_for(&mut inner, left);
        }
        inner
    }

    pub fn signal(&self, signal: &str) -> Result<(), SignalError> {
        let known = parse_sendable(signal)?;
        let inner = self.wait_until(Duration::from_secs(5), |inner| inner.state.phase != Phase::Starting);
        let main = inner.main.clone().ok_or(SignalError::Exited)?;
        match main {
            // The process id cannot be reused while the lock is held.
            Target::Process(_) => main.signal(known),
            Target::Container(_) => {
                drop(inner);
                main.signal(known)
            }
        }
    }

    /// Ends the task: sends the signal, and SIGKILL after the timeout. Returns at once; a separate thread
    /// completes it. A task that is still starting gets the signal once it has started.
    pub fn kill(self: &Arc<Self>, signal: &str, timeout: Duration) -> Result<(), SignalError> {
        // An error would let the task run forever: jobs may specify SIGSTOP, as in Nomad.
        let known = parse_sendable(signal).unwrap_or(Signal::SIGKILL);
        let shared = Arc::clone(self);
        let started = Instant::now();
        let mut inner = self.lock();
        inner.kill_requested = true;
        let target = inner.main.clone();
        if inner.state.phase == Phase::Starting {
            inner.pending = Some(known);
        }
        if let Some(Target::Process(pid)) = target {
            // The process id cannot be reused while the lock is held.
            let _ = syscalls::isolation::send_signal(pid.as_raw(), real_time_number(signal).unwrap_or(known as i32));
        }
        drop(inner);
        self.changed.notify_all();
        let of_container = if is_real_time(signal) { signal } else { known.as_str() };
        let of_container = of_container.to_owned();
        let finish_kill = move || {
            if let Some(Target::Container(running)) = target
                && let Err(error) = container::signal(&running, &of_container)
            {
                complain!("failed to kill the task: {}", one_line(&error));
            }
            shared.force_kill_after(timeout.saturating_sub(started.elapsed()));
        };
        let thread = thread::Builder::new().stack_size(STACK).spawn(finish_kill);
        thread.map(drop).map_err(SignalError::Thread)
    }

    fn force_kill_after(&self, timeout: Duration) {
        let mut inner = self.wait_until(timeout, Inner::is_over);
        if inner.is_over() {
            return;
        }
        inner.force_killed = true;
        let container = inner.state.container.clone();
        drop(inner);
        self.changed.notify_all();
        match container {
            Some(container) => container::force_kill(&container, || {
                let inner = self.lock();
                (!inner.is_over()).then(|| inner.state.cgroup.clone())
            }),
            None => self.kill_processes(),
        }
    }

    /// Kills all processes of a task that is not a container.
    pub fn kill_processes(&self) {
        let state = self.lock().state.clone();
        if let Err(error) = state.kill_processes() {
            complain!("failed to kill the task: {}", one_line(&error));
        }
    }

    /// Whether a kill was requested.
    pub fn is_kill_requested(&self) -> bool {
        self.lock().kill_requested
    }

    /// Whether the task was killed before it started.
    pub fn is_start_cancelled(&self) -> bool {
        let inner = self.lock();
        inner.force_killed || inner.pending.is_some()
    }

    /// Performs a kill that was requested while the task was starting.
    pub fn apply_pending_kill(&self) {
        let mut inner = self.lock();
        let main = inner.main.clone();
        let pending = inner.pending.take();
        let force_killed = inner.force_killed;
        let is_container = inner.state.container.is_some();
        drop(inner);
        if let (Some(main), Some(signal)) = (main, pending)
            && let Err(error) = main.signal(signal)
        {
            complain!("failed to kill the task: {}", one_line(&error));
        }
        if force_killed && !is_container {
            self.kill_processes();
        }
    }
}

/// Parses the name of a signal that may be sent to tasks.
pub(crate) fn parse_sendable(signal: &str) -> Result<Signal, SignalError> {
    match parse_signal(signal) {
        None => Err(SignalError::Unknown(signal.to_owned())),
        Some(Signal::SIGSTOP) => Err(SignalError::Stop),
        Some(known) => Ok(known),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;
    use wait::{Limit, wait_for};

    #[test]
    fn kill_during_start_is_recorded_and_forced_after_the_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let shared = Arc::new(SharedState::open(dir.path()).unwrap());
        assert!(!shared.is_start_cancelled());
        shared.kill("SIGTERM", Duration::from_millis(20)).unwrap();
        assert_eq!(shared.lock().pending, Some(Signal::SIGTERM));
        assert!(shared.is_start_cancelled(), "it must not begin any more");
        wait_for("the timeout to kill a task that is still starting", Limit::secs(5).every_ms(5), || {
            shared.lock().force_killed
        });
        shared.kill("SIGSTOP", Duration::from_secs(60)).unwrap();
        assert_eq!(shared.lock().pending, Some(Signal::SIGKILL), "what is not sent ends it nevertheless");
    }

    #[test]
    fn exec_slots_are_limited_and_released() {
        let dir = tempfile::tempdir().unwrap();
        let shared = SharedState::open(dir.path()).unwrap();
        let slots = [(); 3].map(|()| shared.claim_exec(2));
        assert_eq!(slots.each_ref().map(Option::is_some), [true, true, false]);
        drop(slots);
        assert!(shared.claim_exec(2).is_some());
    }

    #[test]
    fn a_task_that_began_meanwhile_gets_the_remembered_signal() {
        let dir = tempfile::tempdir().unwrap();
        let shared = Arc::new(SharedState::open(dir.path()).unwrap());
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = child.id().cast_signed();
        shared.kill("SIGTERM", Duration::from_secs(60)).unwrap();
        shared.set_main(Some(Target::Process(Pid::from_raw(pid))));
        shared.record(|state| state.phase = Phase::Running { pid, started_at_ns: 1 }).unwrap();
        shared.apply_pending_kill();
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::SIGTERM as i32));
        shared.set_main(None);
        assert!(!shared.is_start_cancelled());
    }
}
