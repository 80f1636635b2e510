//! A container engine for a lab: dockerd on its own socket, with one small image. It ends when its value is
//! dropped, or at the latest with this process, and leaves nothing behind.

use crate::cluster::START_TIMEOUT;
use crate::{Machine, run, wait_for};
use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// An image with busybox under a few of its names.
pub const IMAGE: &str = "localhost/lab:1";

const APPLETS: [&str; 6] = ["sh", "httpd", "sleep", "cat", "echo", "mkdir"];

/// A shell that supervises the engine. The kernel signals it when this process ends; it then stops the engine
/// and cleans up. If the file `again` exists when the engine ends, it starts another.
const WATCHDOG: &str = "dir=$1; shift; trap : TERM; \
                      while :; do \"$@\" >>$dir/log 2>&1 & pid=$!; wait $pid; rm $dir/again || break; done; \
                      kill $pid; wait $pid; \
                      for m in $(grep -o \"$dir[^ ]*\" /proc/self/mounts | sort -r); do umount -l $m; done; rm -rf \"$dir\"";

pub struct Engine {
    watchdog: Child,
    dir: PathBuf,
}

impl Engine {
    /// Must be called from the main thread: the parent-death signal is tied to the thread that starts a process.
    pub fn start() -> Result<Engine> {
        Self::spawn("", &["dockerd", "--iptables=false", "--bridge=none"])
    }

    /// As [`Engine::start`], inside a machine, where it sets up its default network and its firewall rules.
    pub fn start_on(machine: &Machine) -> Result<Engine> {
        Self::spawn(machine.namespace(), &["nsenter", &format!("--net={}", machine.path().display()), "dockerd"])
    }

    fn spawn(name: &str, dockerd: &[&str]) -> Result<Engine> {
        let dir = std::env::temp_dir().join(format!("meshctl-engine-{}-{name}", std::process::id()));
        fs::create_dir_all(&dir)?;
        let at = |name: &str| dir.join(name).display().to_string();
        let socket = format!("unix://{}", at("sock"));
        let options = ["--data-root", &at("data"), "--exec-root", &at("exec"), "-p", &at("pid"), "-H", &socket];
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM", "sh", "-c", WATCHDOG, "sh"]).arg(&dir).args(dockerd).args(options);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let engine =
            Engine { watchdog: command.stderr(Stdio::null()).spawn().context("no setpriv of util-linux")?, dir };
        wait_for("dockerd", START_TIMEOUT, || Ok(UnixStream::connect(engine.socket()).is_ok().then_some(())))
            .with_context(|| fs::read_to_string(engine.dir.join("log")).unwrap_or_default())?;
        engine.import()?;
        Ok(engine)
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.join("sock")
    }

    pub fn docker(&self, words: &[&str]) -> Result<String> {
        run(Command::new("docker").arg("-H").arg(format!("unix://{}", self.socket().display())).args(words))
    }

    fn import(&self) -> Result<()> {
        let root = self.dir.join("image");
        fs::create_dir_all(root.join("etc"))?;
        test_images::programs::copy_busybox(&root);
        APPLETS.iter().try_for_each(|name| symlink("busybox", root.join("bin").join(name)))?;
        fs::write(root.join("etc/passwd"), "root:x:0:0::/:/bin/sh\n")?;
        let archive = self.dir.join("image.tar");
        run(Command::new("tar").arg("-C").arg(&root).arg("-cf").arg(&archive).arg("."))?;
        self.docker(&["import", &archive.to_string_lossy(), IMAGE]).map(drop)
    }

    /// The engine stops its containers, and then starts those whose restart policy asks for it.
    pub fn restart(&self) -> Result<()> {
        let again = self.dir.join("again");
        fs::write(&again, "")?;
        kill(Pid::from_raw(fs::read_to_string(self.dir.join("pid"))?.trim().parse()?), Signal::SIGTERM)?;
        wait_for("dockerd to end", START_TIMEOUT, || Ok((!again.exists()).then_some(())))?;
        wait_for("the new dockerd", START_TIMEOUT, || self.docker(&["ps"]).map(|_| Some(())))
    }

    /// Number of containers on a node, running or not.
    pub fn containers(&self, node: &str) -> Result<usize> {
        let filter = format!("label=meshctl.node={node}");
        Ok(self.docker(&["ps", "--all", "--quiet", "--filter", &filter])?.lines().count())
    }

    /// Stops the engine, and returns when nothing of it is left.
    pub fn stop(mut self) -> Result<()> {
        let dir = self.dir.clone();
        self.end();
        ensure!(!Path::new(&dir).exists(), "{} is left", dir.display());
        Ok(())
    }

    fn end(&mut self) {
        if let Ok(pid) = i32::try_from(self.watchdog.id()) {
            // It may have ended already.
            kill(Pid::from_raw(pid), Signal::SIGTERM).ok();
        }
        self.watchdog.wait().ok();
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if matches!(self.watchdog.try_wait(), Ok(None)) {
            self.end();
        }
    }
}
