//! Finds out whether a daemon hangs. It answers a ping only when each of its event loops has run.

use super::frame::{PING, frame};
use super::{DaemonDir, socket_path};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use std::fs;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The wait is counted in steps, so that a pause of the agent or the whole machine counts as one.
const STEP: Duration = Duration::from_millis(250);
/// A process that neither answers nor runs for so many steps is stopped or in a deadlock.
const IDLE_STEPS_MAX: u32 = 10;
/// One that runs, or waits for a CPU or a disk, may only be overloaded. Killing it drops all its connections.
const BUSY_STEPS_MAX: u32 = 120;

/// One for each worker thread of this process.
static WORKERS: Mutex<Vec<mpsc::Sender<oneshot::Sender<()>>>> = Mutex::new(Vec::new());

/// Makes pings wait for the calling thread's runtime, for as long as that exists.
pub fn answer_pings() {
    let (sender, mut pings) = mpsc::channel::<oneshot::Sender<()>>(1);
    WORKERS.lock().push(sender);
    tokio::spawn(async move {
        while let Some(reply) = pings.recv().await {
            let _ = reply.send(());
        }
    });
}

/// Returns when all worker threads have answered or ended.
pub(crate) async fn ping_workers() {
    let workers = {
        let mut workers = WORKERS.lock();
        workers.retain(|worker| !worker.is_closed());
        workers.clone()
    };
    for worker in workers {
        let (reply, answer) = oneshot::channel();
        if worker.send(reply).await.is_ok() {
            let _ = answer.await;
        }
    }
}

/// The agent's side: pings whichever daemon serves from a directory.
pub struct Pinger {
    dir: DaemonDir,
    connection: Option<UnixStream>,
}

/// A daemon's process that has not answered.
pub struct Unresponsive {
    pid: i32,
    pub waited: Duration,
}

impl Pinger {
    pub fn new(dir: DaemonDir) -> Self {
        Self { dir, connection: None }
    }

    /// `None` if the daemon has answered, or there is none.
    pub async fn ping(&mut self) -> Option<Unresponsive> {
        let mut stream = match self.connection.take() {
            Some(stream) => stream,
            None => {
                let (_dir, path) = socket_path(&self.dir.directory).ok()?;
                UnixStream::connect(path).await.ok()?
            }
        };
        // A daemon may run on a thread of this process.
        let pid = stream.peer_cred().ok()?.pid().filter(|pid| *pid > 0 && pid.cast_unsigned() != std::process::id())?;
        let request = frame(PING, &[]);
        stream.write_all(&request).await.ok()?;

        let mut answer = request;
        let mut activity = None;
        let mut idle_steps = 0;
        for step in 1..=BUSY_STEPS_MAX {
            match timeout(STEP, stream.read(&mut answer)).await {
                // A daemon that closes the connection is not stuck.
                Ok(Ok(0) | Err(_)) => return None,
                Ok(Ok(_)) => {
                    self.connection = Some(stream);
                    return None;
                }
                Err(_) => {}
            }
            let before = activity.replace(Activity::of(pid));
            let is_idle = activity.is_some_and(|now| !now.is_busy && before.is_none_or(|before| before == now));
            idle_steps = if is_idle { idle_steps + 1 } else { 0 };
            if idle_steps == IDLE_STEPS_MAX {
                return Some(Unresponsive { pid, waited: STEP * step });
            }
        }
        Some(Unresponsive { pid, waited: STEP * BUSY_STEPS_MAX })
    }

    /// Ends the process, which makes the agent start another one.
    pub fn kill(&self, daemon: &Unresponsive) -> nix::Result<()> {
        self.dir.crashes.expect_kill(daemon.pid);
        kill(Pid::from_raw(daemon.pid), Signal::SIGKILL)
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Activity {
    cpu_ticks: u64,
    /// A thread runs, or waits for a CPU or a disk.
    is_busy: bool,
}

impl Activity {
    fn of(pid: i32) -> Self {
        let mut activity = Self::default();
        for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            // See proc_pid_stat(5). The name may contain spaces, so fields are counted from its end.
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            let fields: Vec<&str> = stat.rsplit(") ").next().unwrap_or_default().split(' ').collect();
            activity.is_busy |= matches!(fields[0], "R" | "D");
            activity.cpu_ticks +=
                fields.iter().skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>();
        }
        activity
    }
}
