//! The process that works on a store. It reads one [`Request`] per line from its standard input, and answers each with one
//! [`Reply`] after any number of [`Reply::Progress`]. When its input ends, it resumes paused tasks and exits at once.
//!
//! The agent starts it from its own binary, so both are always of the same release.

use crate::pause::Pause;
use crate::store::PATIENCE;
use crate::{
    Backup, BackupError, Location, Ownership, Paused, Repositories, Result, Retention, Selection, Snapshot, Writers,
};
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
/// All tasks together have a CPU weight of 100. While some are frozen, they wait for this process.
const BACKGROUND_WEIGHT: u64 = 8;
const PAUSE_WEIGHT: u64 = 1000;
/// For a node without cgroups.
const NICENESS: i32 = 10;

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Always the first.
    Open {
        location: Location,
        password_file: PathBuf,
        /// As in the names of the node's cgroups.
        node: String,
    },
    List {
        folder: String,
    },
    Restore {
        repository: String,
        id: String,
        into: PathBuf,
    },
    Verify {
        repository: String,
        selection: Selection,
    },
    Try {
        repository: String,
        id: String,
    },
    Delete {
        repository: String,
        id: String,
    },
    ClearIfUnused {
        repository: String,
    },
    Claim {
        repository: String,
        generation: u64,
    },
    Ownership {
        repository: Option<String>,
    },
    SetOwner {
        cluster: String,
    },
    /// The next four requests are about all backups that have begun.
    BeginBackup {
        repository: String,
        root: PathBuf,
        generation: u64,
    },
    Pass,
    /// Whether the files are still as the pass has seen them.
    Compare,
    PreparePause {
        spare: PathBuf,
    },
    Pause {
        writers: Writers,
        limit: Duration,
    },
    /// This request and the next two are about the backup that has begun as the `number`th, counted from 0.
    Commit {
        number: usize,
        host: String,
        tag: String,
        description: String,
    },
    VerifyShare {
        number: usize,
        percent: u32,
    },
    RemoveOld {
        number: usize,
        retention: Retention,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    Progress {
        bytes: u64,
    },
    Done,
    Ownership(Ownership),
    Unchanged(bool),
    Resumed(Paused),
    /// Why the pause will have to wait for the store.
    NoSpool(String),
    Snapshots(Vec<Snapshot>),
    Failed(String),
}

#[derive(Default)]
struct Worker {
    repositories: Option<Repositories>,
    backups: Vec<Backup>,
    progress: Arc<AtomicU64>,
    pause: Pause,
    node: String,
}

pub fn main() -> ExitCode {
    // This only protects other processes, so the work goes on without it.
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
            if crate::stall::duration() > PATIENCE {
                send(&Reply::Failed(format!("the store has not answered for {PATIENCE:?}; check its file server")));
                return;
            }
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
        match request {
            Request::Open { location, password_file, node } => {
                join_cgroup(&node, "restore", 100);
                self.node = node;
                self.repositories = Some(Repositories::new(&location, &password_file)?);
            }
            Request::List { folder } => return repositories?.list(&folder).map(Reply::Snapshots),
            Request::Restore { repository, id, into } => {
                repositories?.restore(&repository, &id, &into, &self.progress)?
            }
            Request::Verify { repository, selection } => {
                join_cgroup(&self.node, "backup", BACKGROUND_WEIGHT);
                return repositories?.verify(&repository, &selection, &self.progress).map(Reply::Snapshots);
            }
            Request::Try { repository, id } => repositories?.try_reading(&repository, &id)?,
            Request::Delete { repository, id } => repositories?.delete(&repository, &id)?,
            Request::ClearIfUnused { repository } => repositories?.clear_if_unused(&repository)?,
            Request::Claim { repository, generation } => repositories?.claim(&repository, generation)?,
            Request::Ownership { repository } => {
                return repositories?.ownership(repository.as_deref()).map(Reply::Ownership);
            }
            Request::SetOwner { cluster } => repositories?.set_owner(&cluster)?,
            Request::BeginBackup { repository, root, generation } => {
                let backup = Backup::begin(repositories?, &repository, &root, generation, Arc::clone(&self.progress))?;
                self.backups.push(backup.with_pause(self.pause.clone()));
                join_cgroup(&self.node, "backup", BACKGROUND_WEIGHT);
            }
            Request::Pass => self.backups.iter_mut().try_for_each(Backup::pass)?,
            Request::Compare => return Backup::are_unchanged(&self.backups).map(Reply::Unchanged),
            Request::PreparePause { spare } => {
                let mut obstacles = Vec::new();
                for backup in &mut self.backups {
                    obstacles.extend(backup.prepare_pause(&spare)?);
                }
                if let Some(obstacle) = obstacles.first() {
                    return Ok(Reply::NoSpool(one_line(obstacle)));
                }
            }
            Request::Pause { writers, limit } => {
                join_cgroup(&self.node, "pause", PAUSE_WEIGHT);
                let paused = Backup::pause(&mut self.backups, &writers, limit);
                join_cgroup(&self.node, "backup", BACKGROUND_WEIGHT);
                return paused.map(Reply::Resumed);
            }
            Request::Commit { number, host, tag, description } => {
                let backup = self.backups.get_mut(number).ok_or_else(out_of_order)?;
                return Ok(Reply::Snapshots(vec![backup.commit(&host, &tag, &description)?]));
            }
            Request::VerifyShare { number, percent } => {
                self.backups.get(number).ok_or_else(out_of_order)?.verify(percent)?
            }
            Request::RemoveOld { number, retention } => {
                return self.backups.get(number).ok_or_else(out_of_order)?.remove_old(&retention).map(Reply::Snapshots);
            }
        }
        Ok(Reply::Done)
    }
}

/// The agent's own cgroup outweighs all tasks.
fn join_cgroup(node: &str, name: &str, weight: u64) {
    if cgroups::join_own(node, name).and_then(|cgroup| cgroup.set_cpu_weight(weight)).is_err() {
        let _ = rustix::process::setpriority_process(None, NICENESS);
    }
}

fn send(reply: &Reply) {
    let line = serde_json::to_string(reply).expect("replies have only strings and numbers");
    // If the agent is gone, the end of the input follows.
    let _ = writeln!(io::stdout().lock(), "{line}");
}
