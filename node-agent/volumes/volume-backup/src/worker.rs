//! The process that works on a store. It reads one [`Request`] per line from its standard input, and answers each with one
//! [`Reply`] after any number of [`Reply::Progress`]. When its input ends, it resumes paused tasks and exits at once.
//!
//! The agent starts it from its own binary, so both are always of the same release.

use crate::pause::Pause;
use crate::{Backup, BackupError, Location, Repositories, Result, Retention, Snapshot};
use cgroups::Cgroup;
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;
use usertext::one_line;

/// The hidden subcommand.
pub const COMMAND: &str = "backup-worker";

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// It shares the agent's cgroup, and must not delay the agent.
const NICENESS: i32 = 10;

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Always the first.
    Open {
        location: Location,
        password_file: PathBuf,
    },
    List {
        folder: String,
    },
    Restore {
        repository: String,
        id: String,
        into: PathBuf,
    },
    /// The following requests belong to this backup.
    BeginBackup {
        repository: String,
        root: PathBuf,
    },
    Pass {
        paused: Vec<Cgroup>,
        limit: Duration,
    },
    Commit {
        host: String,
        tag: String,
        description: String,
    },
    RemoveOld(Retention),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    Progress { bytes: u64 },
    Done,
    Passed { paused_for: Duration },
    Snapshots(Vec<Snapshot>),
    Failed(String),
}

#[derive(Default)]
struct Worker {
    repositories: Option<Repositories>,
    backup: Option<Backup>,
    progress: Arc<AtomicU64>,
    pause: Pause,
}

pub fn main() -> ExitCode {
    // Both only protect other processes, so the work goes on without them.
    let _ = rustix::process::setpriority_process(None, NICENESS);
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");

    let mut worker = Worker::default();
    let (sender, requests) = mpsc::channel();
    let pause = worker.pause.clone();
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(io::Result::ok) {
            let _ = sender.send(line);
        }
        pause.end();
        std::process::exit(0);
    });
    let progress = Arc::clone(&worker.progress);
    thread::spawn(move || {
        loop {
            thread::sleep(PROGRESS_INTERVAL);
            send(&Reply::Progress { bytes: progress.load(Ordering::Relaxed) });
        }
    });

    for line in requests {
        let reply = match serde_json::from_str(&line) {
            Ok(request) => worker.handle(request).unwrap_or_else(|error| Reply::Failed(one_line(&error))),
            Err(error) => Reply::Failed(format!("invalid request: {error}")),
        };
        send(&reply);
    }
    ExitCode::SUCCESS
}

impl Worker {
    fn handle(&mut self, request: Request) -> Result<Reply> {
        let out_of_order = || BackupError::Repository("the requests are out of order".to_owned());
        let repositories = self.repositories.as_ref().ok_or_else(out_of_order);
        let backup = self.backup.as_mut().ok_or_else(out_of_order);
        match request {
            Request::Open { location, password_file } => {
                self.repositories = Some(Repositories::new(&location, &password_file)?);
            }
            Request::List { folder } => return repositories?.list(&folder).map(Reply::Snapshots),
            Request::Restore { repository, id, into } => {
                repositories?.restore(&repository, &id, &into, &self.progress)?
            }
            Request::BeginBackup { repository, root } => {
                let backup = Backup::begin(repositories?, &repository, &root, Arc::clone(&self.progress))?;
                self.backup = Some(backup.with_pause(self.pause.clone()));
            }
            Request::Pass { paused, limit } => return Ok(Reply::Passed { paused_for: backup?.pass(&paused, limit)? }),
            Request::Commit { host, tag, description } => {
                return Ok(Reply::Snapshots(vec![backup?.commit(&host, &tag, &description)?]));
            }
            Request::RemoveOld(retention) => backup?.remove_old(&retention)?,
        }
        Ok(Reply::Done)
    }
}

fn send(reply: &Reply) {
    let line = serde_json::to_string(reply).expect("replies have only strings and numbers");
    // If the agent is gone, the end of the input follows.
    let _ = writeln!(io::stdout().lock(), "{line}");
}
