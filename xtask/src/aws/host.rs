//! A machine of the lab with its own /etc, /usr/local, /var/lib and /run, so that user data changes nothing outside it.

use super::tools::{self, fixture};
use crate::build::root;
use anyhow::{Context, Result, bail, ensure};
use netns::{Lab, Machine, Process, wait_for};
use std::fs;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where moto listens in its namespace, and where every host reaches it on its own loopback interface.
pub const MOTO: &str = "127.0.0.1:5000";
/// Where an instance finds the mocks of the metadata service and of Auto Scaling.
pub const METADATA: &str = "127.0.0.1:1338";

/// For any one script. Generous, for loaded machines.
pub const TIME_LIMIT: Duration = Duration::from_secs(900);

pub fn work_dir() -> PathBuf {
    root().join("target/aws/work")
}

pub struct Host<'a> {
    pub machine: Machine,
    lab: &'a Lab,
    /// Keeps the mount namespace alive.
    holder: Process,
    environment: Vec<String>,
}

impl<'a> Host<'a> {
    /// `role` names meshctl's data directory, which is put where the lab's clean-up looks for it.
    pub fn new(lab: &'a Lab, name: &str, role: Option<&str>) -> Result<Self> {
        let machine = lab.machine(name)?;
        let own = work_dir().join("hosts").join(name);
        ["local", "home"].iter().try_for_each(|directory| fs::create_dir_all(own.join(directory)))?;
        let mut arguments = vec![name.to_owned(), text(&lab.dir().join(name)), text(&own.join("local"))];
        if let Some(role) = role {
            arguments.extend([text(&lab.dir().join(format!("{name}-{role}"))), format!("/var/lib/meshctl/{role}")]);
        }
        let enter = text(&fixture("stand-ins/enter.sh"));
        let words = ["unshare", "--mount", "--uts", &enter].into_iter().chain(arguments.iter().map(String::as_str));
        let mut holder = lab.spawn(&machine, &format!("{name}-mounts"), &words.collect::<Vec<_>>())?;
        wait_for("the private mounts", TIME_LIMIT, || {
            Ok((holder.log().contains("ready") || holder.ended()?.is_some()).then_some(()))
        })?;
        ensure!(holder.ended()?.is_none(), "failed to create the private mounts of {name}: {}", holder.log());
        let mut host = Host { machine, lab, holder, environment: Vec::new() };
        host.set_defaults(&own.join("home"));
        Ok(host)
    }

    /// Nothing comes from the caller's environment, which may hold real credentials.
    fn set_defaults(&mut self, home: &Path) {
        let (stand_ins, conda) = (text(&fixture("stand-ins")), text(&tools::conda().join("bin")));
        self.set("PATH", &format!("{stand_ins}:{conda}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"));
        self.set("HOME", &text(home));
        self.set("TMPDIR", "/run");
        self.set("MESHCTL_LAB", self.lab.name());
        self.set("LAB_AWS_CLI", &text(&tools::python().join("bin/aws")));
        self.set("AWS_ENDPOINT_URL", &format!("http://{MOTO}"));
        self.set("AWS_EC2_METADATA_SERVICE_ENDPOINT", &format!("http://{METADATA}"));
    }

    pub fn set(&mut self, name: &str, value: &str) {
        self.environment.push(format!("{name}={value}"));
    }

    /// A process in this host's namespaces.
    pub fn pid(&self) -> u32 {
        self.holder.pid()
    }

    /// Starts a script that stops at its first error. Its output goes to a log of the lab.
    pub fn spawn(&self, name: &str, script: &str) -> Result<Process> {
        self.lab.spawn(&self.machine, name, &self.words(script).iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Runs a script, and returns its standard output.
    pub fn run(&self, script: &str) -> Result<String> {
        let words = self.words(script);
        let output = self.machine.command(&words.iter().map(String::as_str).collect::<Vec<_>>()).output()?;
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        ensure!(output.status.success(), "`{script}` failed with {}:\n{stdout}{stderr}", output.status);
        Ok(stdout)
    }

    fn words(&self, script: &str) -> Vec<String> {
        let enter =
            ["nsenter", "--mount", "--uts", "--target", &self.pid().to_string(), "env", "-i"].map(str::to_owned);
        let shell = ["bash", "--norc", "-e", "-o", "pipefail", "-c", script].map(str::to_owned);
        [&enter[..], &self.environment, &shell].concat()
    }

    pub fn listen(&self, address: &'static str) -> Result<TcpListener> {
        let bound = self.machine.enter(move || TcpListener::bind(address))?.join().ok().flatten();
        bound.context("a thread panicked")?.with_context(|| format!("failed to bind {address}"))
    }

    /// Relays connections from an address of this host to moto, until the program ends.
    pub fn relay_to(&self, moto: &Machine, address: &'static str) -> Result<()> {
        let listener = self.listen(address)?;
        moto.enter(move || {
            for client in listener.incoming().flatten() {
                if let Err(error) = relay(client) {
                    eprintln!("failed to relay a connection to moto: {error}");
                }
            }
        })?;
        Ok(())
    }
}

/// Waits for a script's end, and returns its output.
pub fn finish(process: &mut Process) -> Result<String> {
    let name = process.name().to_owned();
    let status = wait_for(&name, TIME_LIMIT, || process.ended());
    let log = process.log();
    if status.as_ref().is_ok_and(|status| status.success()) {
        return Ok(log);
    }
    let lines: Vec<&str> = log.lines().collect();
    let tail = lines[lines.len().saturating_sub(40)..].join("\n");
    bail!("{name} failed ({}); its output ends with:\n{tail}", status.map_or("timeout".to_owned(), |s| s.to_string()))
}

pub fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn relay(client: TcpStream) -> std::io::Result<()> {
    let server = TcpStream::connect(MOTO)?;
    for (mut from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
        // An error ends this direction as the end of the stream does.
        std::thread::spawn(move || {
            std::io::copy(&mut from, &mut to).ok();
            to.shutdown(Shutdown::Write).ok();
        });
    }
    Ok(())
}
