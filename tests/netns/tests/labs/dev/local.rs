//! Runs `meshctl dev` outside of a lab: on free ports of loopback, and with a temporary directory.

use super::TIMEOUT;
use anyhow::{Context, Result, ensure};
use fixtures::reserved_address;
use netns::{artifacts, run, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use std::fs::{self, File, Permissions};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use tempfile::TempDir;

const NOBODY: u32 = 65_534;

/// The binary is passed as standard input, because a process without privileges may not be allowed into its directory.
const BINARY: &str = "/proc/self/fd/0";

pub const WITHOUT_CAPABILITIES: [&str; 3] = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"];

/// The addresses and files of one cluster, which may be started several times.
pub struct Local {
    pub http: SocketAddr,
    pub consul: SocketAddr,
    pub dns: SocketAddr,
    pub ingress: SocketAddr,
    rpc: SocketAddr,
    ingress_admin: SocketAddr,
    dir: TempDir,
}

/// A `meshctl dev` that is interrupted when the value is dropped, so that a failed test leaves no tasks.
pub struct Running {
    child: Child,
    log: PathBuf,
}

impl Local {
    pub fn new() -> Result<Self> {
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in("/tmp")?;
        let local = Self {
            http: reserved_address(),
            consul: reserved_address(),
            dns: reserved_address(),
            ingress: reserved_address(),
            rpc: reserved_address(),
            ingress_admin: reserved_address(),
            dir,
        };
        fs::create_dir(local.tmp())?;
        fs::set_permissions(local.tmp(), Permissions::from_mode(0o1777))?;
        Ok(local)
    }

    /// The cluster's `TMPDIR`.
    pub fn tmp(&self) -> PathBuf {
        self.file("tmp")
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// `meshctl dev` without privileges. Root runs it as `nobody`, or without capabilities if it cannot.
    pub fn unprivileged(&self) -> Result<Command> {
        let command = |arguments: &[&str]| -> Result<Command> {
            let mut command = Command::new(BINARY);
            command.args(arguments).stdin(File::open(artifacts::binary()).context("meshctl has not been built")?);
            Ok(command)
        };
        if !geteuid().is_root() {
            return command(&["dev"]);
        }
        if command(&["version"])?.uid(NOBODY).gid(NOBODY).output().is_ok() {
            let mut dev = command(&["dev"])?;
            dev.uid(NOBODY).gid(NOBODY);
            return Ok(dev);
        }
        let has_capabilities = netns::sh(&format!("{} true", WITHOUT_CAPABILITIES.join(" "))).is_ok();
        self.as_root(if has_capabilities { &WITHOUT_CAPABILITIES } else { &["env"] })
    }

    /// `meshctl dev`, started by `wrapper`. Root's default data directory is the machine's, so it gets another.
    pub fn as_root(&self, wrapper: &[&str]) -> Result<Command> {
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).args([BINARY, "dev", "-data-dir"]).arg(self.file("data"));
        command.stdin(File::open(artifacts::binary()).context("meshctl has not been built")?);
        Ok(command)
    }

    /// Adds this cluster's flags and environment to the command.
    pub fn dev(&self, mut meshctl: Command, flags: &[&str]) -> Command {
        let addresses = [
            ("-http", self.http),
            ("-rpc", self.rpc),
            ("-consul", self.consul),
            ("-dns", self.dns),
            ("-ingress", self.ingress),
            ("-ingress-admin", self.ingress_admin),
        ];
        meshctl.args(flags).arg("-docker-socket").arg(self.file("no-docker.sock"));
        for (flag, address) in addresses {
            meshctl.arg(flag).arg(address.to_string());
        }
        meshctl.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        meshctl.env("HOME", "/nonexistent").env("TMPDIR", self.tmp()).current_dir("/");
        meshctl
    }

    /// Returns when the cluster has printed its last hint.
    pub fn start(&self, meshctl: Command, flags: &[&str]) -> Result<Running> {
        let log = self.file("dev.log");
        let output = File::create(&log)?;
        let child = self.dev(meshctl, flags).stderr(output.try_clone()?).stdout(output).spawn()?;
        let mut running = Running { child, log };
        let is_ready = wait_for("`meshctl dev`", TIMEOUT, || {
            let is_ready = running.output().contains("curl --cacert");
            Ok((is_ready || running.child.try_wait()?.is_some()).then_some(is_ready))
        });
        ensure!(is_ready.unwrap_or(false), "`meshctl dev` has not started:\n{}", running.output());
        Ok(running)
    }

    /// Runs a line as a user would in another shell, and returns its output.
    pub fn shell(&self, line: &str) -> Result<String> {
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).current_dir(self.dir.path());
        run(shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default()))
    }

    pub fn meshctl(&self, arguments: &str) -> Result<String> {
        self.shell(&format!("'{}' -address http://{} {arguments}", artifacts::binary(), self.http))
    }

    /// Repeats the line until its output has this text.
    pub fn expect(&self, line: &str, text: &str) -> Result<()> {
        wait_for(&format!("{text:?} from `{line}`"), TIMEOUT, || {
            let output = self.shell(line)?;
            ensure!(output.contains(text), "got {output:?}");
            Ok(Some(()))
        })
    }

    /// The last address in the answer to a query for `web.cluster` (RFC 1035, section 4.1).
    pub fn resolve_web(&self) -> Result<Ipv4Addr> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.send_to(b"\0\0\0\0\0\x01\0\0\0\0\0\0\x03web\x07cluster\0\0\x01\0\x01", self.dns)?;
        let mut answer = [0; 512];
        let length = socket.recv(&mut answer)?;
        ensure!(answer[7] > 0, "web.cluster has no address: {:?}", &answer[..length]);
        Ok(<[u8; 4]>::try_from(&answer[length - 4..length])?.into())
    }

    /// The processes that have the cluster's directory in their arguments or environment: daemons, supervisors and tasks.
    pub fn processes(&self) -> Result<Vec<PathBuf>> {
        let directory = self.dir.path().to_string_lossy();
        let mentions =
            |file: PathBuf| String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).contains(&*directory);
        let all = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
        Ok(all.filter(|process| mentions(process.join("cmdline")) || mentions(process.join("environ"))).collect())
    }
}

impl Running {
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The printed command that contains this text.
    pub fn hint(&self, text: &str) -> Result<String> {
        hint(&self.output(), text)
    }

    /// As Ctrl-C does.
    pub fn interrupt(mut self) -> Result<()> {
        let status = self.end(Signal::SIGINT)?;
        ensure!(status.success(), "`meshctl dev` ended with {status}:\n{}", self.output());
        Ok(())
    }

    pub fn kill(mut self) -> Result<()> {
        self.end(Signal::SIGKILL).map(drop)
    }

    fn end(&mut self, signal: Signal) -> Result<ExitStatus> {
        if self.child.try_wait()?.is_none() {
            kill(Pid::from_raw(self.child.id().cast_signed()), signal)?;
        }
        wait_for("`meshctl dev` to end", TIMEOUT, || Ok(self.child.try_wait()?))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.end(Signal::SIGINT).is_err() {
            self.child.kill().ok();
        }
    }
}

/// The command in the output of `meshctl dev` that contains this text. It is in backticks, or follows `HTTPS:`.
pub fn hint(output: &str, text: &str) -> Result<String> {
    let mut pieces = output.lines().flat_map(|line| line.split('`'));
    let found = pieces.find(|piece| piece.contains(text)).with_context(|| format!("no {text:?} in:\n{output}"))?;
    Ok(found.trim().trim_start_matches("HTTPS:").trim().to_owned())
}
