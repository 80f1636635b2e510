//! Notices when a daemon ends unexpectedly, and describes that with its exit status and its last lines.

use crate::log;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::process::Child;
use tokio::sync::mpsc;
use tracing::Instrument;

/// Further crashes are only logged, until the receiver has caught up.
const QUEUE_LEN: usize = 8;
/// The kernel tells the status of a process that is not our child only after its parent has waited for it.
const STATUS_ATTEMPTS: u32 = 20;
const STATUS_PAUSE: Duration = Duration::from_millis(100);

/// Watches the processes of daemons. The default one only logs their crashes.
#[derive(Clone, Debug, Default)]
pub struct CrashReporter {
    descriptions: Option<mpsc::Sender<String>>,
    /// The processes that are being watched, and that are expected to go on running.
    watched: Arc<parking_lot::Mutex<BTreeSet<i32>>>,
    /// Those of them that the agent has killed, and has reported by itself.
    killed: Arc<parking_lot::Mutex<BTreeSet<i32>>>,
}

/// One process of a daemon.
pub(crate) struct Watched {
    pub command: &'static str,
    pub directory: PathBuf,
    pub pid: i32,
    /// Where its own lines begin in the log.
    pub log_position: u64,
}

impl CrashReporter {
    pub fn new() -> (Self, mpsc::Receiver<String>) {
        let (sender, receiver) = mpsc::channel(QUEUE_LEN);
        (Self { descriptions: Some(sender), ..Self::default() }, receiver)
    }

    /// Also keeps the child from remaining a zombie.
    pub(crate) fn watch_child(&self, process: Watched, mut child: Child) {
        self.watched.lock().insert(process.pid);
        self.spawn(process, async move { child.wait().await.map(Some) });
    }

    /// Watches a process that an earlier agent has started. Does nothing if it is being watched already.
    pub(crate) fn watch_adopted(&self, process: Watched) {
        let Some(pid) = Pid::from_raw(process.pid) else { return };
        if self.watched.lock().insert(process.pid) {
            let pidfd = pidfd_open(pid, PidfdFlags::empty());
            self.spawn(process, async move { wait_for_adopted(pidfd?).await });
        }
    }

    /// Says that a process is being replaced, so that its end is no crash unless its status shows one.
    pub(crate) fn expect_exit(&self, pid: i32) {
        self.watched.lock().remove(&pid);
    }

    /// Says that the agent kills a process, so that its end is no crash.
    pub(crate) fn expect_kill(&self, pid: i32) {
        if self.watched.lock().contains(&pid) {
            self.killed.lock().insert(pid);
        }
    }

    fn spawn(&self, process: Watched, exit: impl Future<Output = io::Result<Option<ExitStatus>>> + Send + 'static) {
        let reporter = self.clone();
        tokio::spawn(async move { reporter.on_exit(&process, exit.await) }.in_current_span());
    }

    fn on_exit(&self, process: &Watched, exit: io::Result<Option<ExitStatus>>) {
        let command = process.command;
        let is_unexpected = self.watched.lock().remove(&process.pid);
        if self.killed.lock().remove(&process.pid) {
            return;
        }
        let status = match exit {
            Ok(Some(status)) if !status.success() => status.to_string(),
            Ok(None) if is_unexpected => "a status that this kernel tells only to its parent".to_owned(),
            Ok(_) => return,
            Err(error) => return tracing::warn!(%error, "failed to wait for `mesh-{command}`"),
        };
        let mut description = format!("`mesh-{command}` has ended with {status}");
        tracing::error!("{description}");
        let lines = log::last_lines(&process.directory, process.log_position);
        if !lines.is_empty() {
            description += &format!("; its last lines: {}", lines.join(" | "));
        }
        if let Some(descriptions) = &self.descriptions {
            let _ = descriptions.try_send(description);
        }
    }
}

#[expect(deprecated, reason = "its successor is unsafe for the sake of types that, unlike `OwnedFd`, may close early")]
async fn wait_for_adopted(pidfd: OwnedFd) -> io::Result<Option<ExitStatus>> {
    let pidfd = AsyncFd::with_interest(pidfd, Interest::READABLE)?;
    drop(pidfd.readable().await?);
    for _ in 0..STATUS_ATTEMPTS {
        if let Some(status) = syscalls::exit_status(pidfd.get_ref()) {
            return Ok(Some(status));
        }
        tokio::time::sleep(STATUS_PAUSE).await;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::process::Command;

    #[tokio::test]
    async fn only_an_irregular_end_is_described_with_the_last_lines_of_that_process() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(log::path(dir.path()), "earlier\n").unwrap();
        let (reporter, mut descriptions) = CrashReporter::new();
        for script in ["exit 0", "echo panicked at a.rs >&2; echo oops >&2; exit 101"] {
            let child = Command::new("sh").args(["-c", script]).stderr(log::open(dir.path()).unwrap()).spawn().unwrap();
            let pid = child.id().unwrap().cast_signed();
            reporter
                .watch_child(Watched { command: "ingress", directory: dir.path().into(), pid, log_position: 8 }, child);
        }
        drop(reporter);
        let expected = "`mesh-ingress` has ended with exit status: 101; its last lines: panicked at a.rs | oops";
        assert_eq!([descriptions.recv().await, descriptions.recv().await], [Some(expected.to_owned()), None]);
    }
}
