//! Daemons of a node: processes of this program that continue to serve while the agent is down. An
//! agent reuses the daemon of its predecessor or starts a new one. If the program or the settings have
//! changed, the new daemon takes over the sockets of the old one.
//!
//! ```text
//! agent ── DaemonClient ──> <directory>/socket ──> ControlSocket ──> ControlEvent
//!                                   ^              in `meshctl <command> <directory> <node> <settings>`
//!                                   └── successor ── Handover: sockets, and the state that the agent had sent
//! ```
//!
//! The daemon whose socket is at the directory's path is the one that serves. When a daemon finds that
//! it was replaced there, it finishes its active work and exits. So no coordination is needed, and a
//! successor that fails to start changes nothing.

#![deny(clippy::print_stderr, reason = "eprintln! panics when the disk is full; use complain!")]

/// Like `eprintln!`, but does not panic if writing fails: a task's supervisor, which has no log of its own, must
/// survive a full disk.
#[macro_export]
macro_rules! complain {
    ($($args:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), "{}", $crate::single_line(&format!($($args)*)));
    }};
}

/// Logs a daemon's warning on one line, whatever text it quotes.
#[macro_export]
macro_rules! log_warning {
    ($($args:tt)*) => {
        $crate::tracing::warn!("{}", $crate::single_line(&format!($($args)*)))
    };
}

#[doc(hidden)]
pub use {tracing, usertext::escape::single_line};

mod client;
mod control;
mod crash;
pub mod detach;
mod frame;
mod handover;
mod log;
mod ping;

pub use client::{DaemonClient, DaemonConnection, DaemonDir, DaemonError, Request};
pub use control::{ControlEvent, ControlSocket, HandoverState};
pub use crash::CrashReporter;
pub use frame::{frame, json_frame};
pub use handover::Handover;
pub use log::LogFollower;
pub use ping::{Pinger, Unresponsive, answer_pings};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::error::Error;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};
use usertext::one_line;

/// The socket on which the agent serves its API in a directory: a task's secrets directory, or that of a daemon.
pub const API_SOCKET: &str = "api.sock";

const SOCKET: &str = "socket";
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

pub type DaemonFailure = Box<dyn Error + Send + Sync>;

/// A kind of daemon that this program can run as.
#[derive(Clone, Copy, Debug)]
pub struct DaemonKind {
    /// The hidden command, which is also the name of the daemon's cgroup.
    pub command: &'static str,
    /// Serves from a directory with these settings until it is stopped.
    pub run: fn(&Path, &str) -> Result<(), DaemonFailure>,
}

impl DaemonKind {
    /// Runs the daemon if the process was started for that. Call this in `main`, before any thread exists.
    pub fn hidden_main(&self, args: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
        let args: Vec<OsString> = args.into_iter().skip(1).collect();
        let (command, args) = args.split_first()?;
        let [directory, node, settings @ ..] = args else { return None };
        let settings = settings.first().and_then(|settings| settings.to_str()).unwrap_or_default();
        (command == self.command).then(|| self.main(Path::new(directory), &node.to_string_lossy(), settings))
    }

    fn main(&self, directory: &Path, node: &str, settings: &str) -> ExitCode {
        let detached = detach::detach().map_err(DaemonFailure::from);
        log::init();
        // The process was started from /proc/self/exe, so `ps` and `ss` would call it `exe`. A name with `meshctl` in it
        // would make `pkill meshctl` stop it together with the agent.
        if let Err(error) = fs::write("/proc/self/comm", format!("mesh-{}", self.command)) {
            log_warning!("failed to set the name of the process: {error}");
        }
        detach::leave_agent_cgroups(node, self.command);
        match detached.and_then(|()| (self.run)(directory, settings)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                tracing::error!("{}", single_line(&one_line(&*error)));
                ExitCode::FAILURE
            }
        }
    }

    /// Like [`Self::stop`], and deletes the directory. Does nothing if the directory does not exist.
    pub fn remove(&self, directory: &Path, node: Option<&str>) -> io::Result<()> {
        if !directory.exists() {
            return Ok(());
        }
        self.stop(directory, node)?;
        fs::remove_dir_all(directory)
    }

    /// Stops the daemon of a directory, and replaced ones that are still draining.
    pub fn stop(&self, directory: &Path, node: Option<&str>) -> io::Result<()> {
        if let Ok(mut stream) = connect(directory) {
            stream.write_all(&frame(frame::STOP, &[]))?;
            let deadline = Instant::now() + STOP_TIMEOUT;
            while is_running(directory) && Instant::now() < deadline {
                sleep(Duration::from_millis(5));
            }
        }
        if let Some(node) = node {
            cgroups::kill_daemon(node, self.command).map_err(io::Error::other)?;
        }
        // A daemon that is still starting has no socket yet and is not in its cgroup.
        for process in processes_of(self.command, directory) {
            let _ = kill(process, Signal::SIGKILL);
        }
        if is_running(directory) {
            Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the daemon to stop"))
        } else {
            Ok(())
        }
    }
}

/// The processes with this command and directory as their first arguments.
fn processes_of(command: &str, directory: &Path) -> Vec<Pid> {
    let wanted = [command.as_bytes(), directory.as_os_str().as_bytes()];
    let is_wanted = |pid: &Pid| {
        let cmdline = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        cmdline.split(|byte| *byte == 0).skip(1).take(2).eq(wanted)
    };
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw));
    pids.filter(is_wanted).collect()
}

/// Whether a daemon serves from the directory.
pub fn is_running(directory: &Path) -> bool {
    connect(directory).is_ok()
}

fn connect(directory: &Path) -> io::Result<UnixStream> {
    let (_dir, path) = socket_path(directory)?;
    UnixStream::connect(path)
}

fn socket_path(directory: &Path) -> io::Result<(File, PathBuf)> {
    short_path(directory, SOCKET)
}

/// Returns a path to `name` in `directory` that fits into a socket address (108 bytes), however long the directory's own
/// path is. The path is valid while the returned file stays open.
pub fn short_path(directory: &Path, name: &str) -> io::Result<(File, PathBuf)> {
    let dir = File::open(directory)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
    Ok((dir, path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn a_daemon_that_is_still_starting_is_stopped_too() {
        let dir = tempfile::tempdir().expect("dir");
        std::fs::write(dir.path().join("serve"), "read line").expect("a script");
        let mut command = Command::new("sh");
        command.current_dir(dir.path()).arg("serve").arg(dir.path()).stdin(Stdio::piped());
        let mut child = command.spawn().expect("a shell");
        let kind = DaemonKind { command: "serve", run: |_, _| Ok(()) };
        kind.stop(&dir.path().join("other"), None).expect("there is none");
        assert!(child.try_wait().expect("a child").is_none(), "it belongs to another directory");
        kind.stop(dir.path(), None).expect("ends");
        assert!(!child.wait().expect("a child").success());
    }
}
