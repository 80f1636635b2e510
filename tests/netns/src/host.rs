//! A machine of a lab with its own host name, /etc, /usr/local, /var/lib and /run. Scripts can install and start meshctl
//! there as on a real machine, and change nothing outside the lab. A stand-in for `systemctl` runs the units.

use crate::{Lab, Machine, Process, artifacts, wait_for};
use anyhow::{Result, ensure};
use std::fs;
use std::path::Path;
use std::time::Duration;

const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Host<'a> {
    pub machine: Machine,
    lab: &'a Lab,
    /// Keeps the mount namespace alive.
    holder: Process,
    /// Nothing comes from the caller's environment, which may hold real credentials.
    environment: Vec<String>,
}

impl<'a> Host<'a> {
    /// `files` gets the host's /usr/local as `local`, and its home directory as `home`. `role` names meshctl's data
    /// directory, which is put where the lab's clean-up looks for it.
    pub fn new(lab: &'a Lab, name: &str, role: Option<&str>, files: &Path) -> Result<Self> {
        let machine = lab.machine(name)?;
        let local = files.join("local");
        let home = files.join("home");
        fs::create_dir_all(&local)?;
        fs::create_dir_all(&home)?;

        let mut words = ["unshare", "--mount", "--uts"].map(str::to_owned).to_vec();
        words.extend([format!("{}/enter.sh", stand_ins()), name.to_owned(), text(&lab.dir().join(name)), text(&local)]);
        if let Some(role) = role {
            words.extend([text(&lab.dir().join(format!("{name}-{role}"))), format!("/var/lib/meshctl/{role}")]);
        }
        let mut holder = lab.spawn(&machine, &format!("{name}-mounts"), &borrowed(&words))?;
        wait_for("the private mounts", MOUNT_TIMEOUT, || {
            Ok((holder.log().contains("ready") || holder.ended()?.is_some()).then_some(()))
        })?;
        ensure!(holder.ended()?.is_none(), "failed to create the private mounts of {name}: {}", holder.log());

        let mut host = Host { machine, lab, holder, environment: Vec::new() };
        host.set("PATH", &Self::default_path());
        host.set("HOME", &text(&home));
        host.set("TMPDIR", "/run");
        host.set("MESHCTL_LAB", lab.name());
        Ok(host)
    }

    pub fn default_path() -> String {
        format!("{}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", stand_ins())
    }

    /// Sets an environment variable for all scripts that start from now on.
    pub fn set(&mut self, name: &str, value: &str) {
        self.environment.push(format!("{name}={value}"));
    }

    /// A process in this host's namespaces.
    pub fn pid(&self) -> u32 {
        self.holder.pid()
    }

    /// Starts a script that stops at its first error. Its output goes to a log of the lab.
    pub fn spawn(&self, name: &str, script: &str) -> Result<Process> {
        self.lab.spawn(&self.machine, name, &borrowed(&self.words(script)))
    }

    /// Runs a script, and returns its standard output.
    pub fn run(&self, script: &str) -> Result<String> {
        let output = self.machine.command(&borrowed(&self.words(script))).output()?;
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
}

fn stand_ins() -> String {
    artifacts::repository_file("tests/netns/stand-ins")
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn borrowed(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}
