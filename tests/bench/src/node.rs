//! A server and an agent of the shipped binary, started and used as a user does: by configuration file, command line and
//! Consul's API. The agent has its data path, cgroups and daemons.

use crate::on_core;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use wait::{Limit, try_wait_for};

/// The address of the uplink that [`enter_network`] creates.
pub const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 2);
/// The core of the agent. Its daemons and tasks inherit it, and the ingress starts one worker.
pub const AGENT_CORE: usize = 0;
/// The core of the server, which stands for another machine.
pub const SERVER_CORE: usize = 1;
/// The server has the default ports.
const AGENT_HTTP: &str = "127.0.0.1:4656";
const AGENT_CONSUL: &str = "127.0.0.1:8510";

/// Stops and removes everything when it is dropped.
pub struct Node {
    binary: PathBuf,
    directory: PathBuf,
    processes: Vec<Child>,
    token: String,
    consul: Option<BufReader<TcpStream>>,
}

/// Moves the calling thread, and all that it starts, into a new network namespace with loopback and an uplink.
pub fn enter_network() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    let script = format!(
        "ip link set lo up; ip link add up0 type veth peer name up1; ip address add {NODE_ADDRESS}/24 dev up0
         ip link set up0 up; ip link set up1 up"
    );
    output(Command::new("sh").args(["-ec", &script])).map(drop)
}

/// The binary that `cargo xtask bench` builds.
pub fn shipped_binary() -> PathBuf {
    let path = format!("../../target/{}-unknown-linux-gnu/release/meshctl", std::env::consts::ARCH);
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

impl Node {
    /// Starts a cluster of one server and one agent, after [`enter_network`]. `settings` go into the agent's file.
    pub fn start(binary: &Path, directory: &Path, settings: &str) -> io::Result<Self> {
        fs::create_dir(directory)?;
        let mut node = Self {
            binary: binary.to_owned(),
            directory: directory.to_owned(),
            processes: Vec::new(),
            token: String::new(),
            consul: None,
        };
        let rpc = format!("{NODE_ADDRESS}:4647");
        node.spawn(SERVER_CORE, "server", &["server", "init", "--rpc", &rpc])?;
        let created = retry("the server", || node.run(&["acl", "token", "create", "-type", "management", "-json"]))?;
        serde_json::from_str::<Value>(&created)?["SecretID"].as_str().unwrap_or_default().clone_into(&mut node.token);
        let join = node.run(&["token", "create", "--role", "agent"])?;
        let join = join.split_whitespace().find(|word| word.starts_with("mesh1."));
        let join = join.ok_or_else(|| io::Error::other("`token create` has printed no token"))?;

        let file = directory.join("agent.hcl");
        fs::write(&file, settings)?;
        let flags = ["--servers", &rpc, "--token", join, "--uplink", "up0", "--raw-exec"];
        let addresses = ["--http", AGENT_HTTP, "--consul", AGENT_CONSUL];
        let file = file.to_string_lossy();
        node.spawn(AGENT_CORE, "agent", &[&["agent", "run", "--config", &file][..], &flags, &addresses].concat())?;
        retry("a ready node", || require(node.run(&["node", "status"])?.contains(" ready")))?;
        let consul = retry("the agent's API", || TcpStream::connect(AGENT_CONSUL))?;
        consul.set_nodelay(true)?;
        node.consul = Some(BufReader::new(consul));
        // This is answered once the data path is attached.
        retry("the data path", || node.run(&["route"]))?;
        Ok(node)
    }

    /// A command of the binary, for this cluster.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(words).env("MESHCTL_TOKEN", &self.token).stdin(Stdio::null());
        command
    }

    /// Runs a command that must succeed, and returns what it has printed.
    pub fn run(&self, words: &[&str]) -> io::Result<String> {
        output(&mut self.command(words))
    }

    /// Registers a service with the agent, as a program on the node would.
    pub fn register(&mut self, service: &Value) -> io::Result<()> {
        let consul = self.consul.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let body = service.to_string();
        let request = format!(
            "PUT /v1/agent/service/register HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {}\r\nContent-Length: {}\r\n\r\n{body}",
            self.token,
            body.len()
        );
        consul.get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && consul.read_line(&mut head)? > 0 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut reason = String::new();
        consul.take(length.unwrap_or(0)).read_to_string(&mut reason)?;
        if head.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(io::Error::other(head + &reason)) }
    }

    /// The process of the daemon with this hidden command. Fails while there is none, or a replaced one still runs.
    pub fn daemon_pid(&self, command: &str) -> io::Result<u32> {
        let prefix = [b"meshctl\0", command.as_bytes(), b"\0", self.directory.as_os_str().as_bytes(), b"/"].concat();
        let pids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let is_daemon =
            |pid: &u32| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(&prefix));
        match pids.filter(is_daemon).collect::<Vec<u32>>()[..] {
            [pid] => Ok(pid),
            ref found => Err(io::Error::other(format!("expected one process `meshctl {command}`, found {found:?}"))),
        }
    }

    fn spawn(&mut self, core: usize, name: &str, words: &[&str]) -> io::Result<()> {
        let log = File::create(self.directory.join(format!("{name}.log")))?;
        let mut command = on_core(core, &self.binary);
        command.args(words).args(["--name", name, "--data-dir"]).arg(self.directory.join(name));
        self.processes.push(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?);
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        while let Some(mut process) = self.processes.pop() {
            // It may have exited already.
            let _ = kill(Pid::from_raw(process.id().cast_signed()), Signal::SIGINT);
            let _ = process.wait();
        }
        let data = self.directory.join("agent");
        if data.exists()
            && let Err(error) = output(self.command(&["agent", "purge", "--data-dir"]).arg(&data))
        {
            eprintln!("failed to remove the node in {}: {error}", data.display());
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Repeats a step until it succeeds. The error after a timeout includes the step's last one.
pub fn retry<T>(what: &str, mut step: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut last = String::new();
    let outcome = try_wait_for(what, Limit::secs(120), || step().inspect_err(|error| last = error.to_string()).ok());
    outcome.map_err(|error| io::Error::other(format!("{error}: {last}")))
}

/// Turns a condition into a step for [`retry`].
pub fn require(condition: bool) -> io::Result<()> {
    if condition { Ok(()) } else { Err(io::Error::other("the condition does not hold")) }
}

fn output(command: &mut Command) -> io::Result<String> {
    let output = command.output()?;
    if !output.status.success() {
        let program = command.get_program().display();
        return Err(io::Error::other(format!("{program} failed: {}", String::from_utf8_lossy(&output.stderr))));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
