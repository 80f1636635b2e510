//! Runs the commands of the quick start, the cluster guide and the pages that build on it as they are written.

mod database;
mod guarantees;
mod migration;
mod page;
mod recovery;

use anyhow::{Context, Result, bail, ensure};
use netns::cluster::START_TIMEOUT;
use netns::host::Host;
use netns::{Lab, Machine, artifacts, wait_for, wire};
use nix::sys::signal::Signal;
use page::Step;
use std::fs;
use std::time::Duration;
use test_images::programs;

/// A backup leaves the processor to others, so it takes minutes beside a build.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(480);

/// The image of the guides' first job.
const WEB_IMAGE: &str = "hashicorp/http-echo:1.0";

/// Separates the attempts at one step in its log.
const ATTEMPT: &str = "--- attempt ---";

/// The guide's table of machines.
const MACHINES: [(&str, &str, &str); 5] = [
    ("s1", "10.0.0.1", "server"),
    ("s2", "10.0.0.2", "server"),
    ("s3", "10.0.0.3", "server"),
    ("n1", "10.0.0.11", "agent"),
    ("n2", "10.0.0.12", "agent"),
];

/// The guide's placeholders, and the commands whose output the reader copies into them.
const COPIED: [(&str, &str); 2] = [("SECRET", "meshctl server secret"), ("TOKEN", "meshctl token create")];

/// A machine on which meshctl is installed, with its units.
pub fn installed<'a>(lab: &'a Lab, name: &str, role: &str) -> Result<Host<'a>> {
    let files = lab.dir().join(format!("{name}-files"));
    let host = Host::new(lab, name, Some(role), &files)?;
    let units = files.join("local/lib/systemd/system");
    fs::create_dir_all(&units)?;
    for unit in ["meshctl.service", "meshctl-server.service"] {
        let text = fs::read_to_string(artifacts::repository_file(&format!("packaging/systemd/{unit}")))?;
        fs::write(units.join(unit), text.replace("/usr/bin/meshctl", "/usr/local/bin/meshctl"))?;
    }
    host.run(&format!("mkdir -p /etc/meshctl /usr/local/bin; ln -s '{}' /usr/local/bin/meshctl", artifacts::binary()))?;
    // The guides' machines have no Docker, unlike the one that runs the tests.
    host.run("for program in $(which -a dockerd); do mount --bind /dev/null $program; done")?;
    Ok(host)
}

/// Runs a script to its end in a directory of the host, and returns its output. Units that it starts write to the same log.
fn run(host: &Host<'_>, log: &str, script: &str) -> Result<String> {
    let mut process = host.spawn(log, &format!("cd /run\n{script}"))?;
    let status = wait_for(script, COMMAND_TIMEOUT, || process.ended());
    let output = process.log();
    ensure!(status.is_ok_and(|status| status.success()), "this failed:\n{script}\nIts output:\n{output}");
    Ok(output)
}

/// Gives the cluster a stand-in for [`WEB_IMAGE`], because labs reach no registry.
fn push_web_image(host: &Host<'_>) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let archive = directory.path().join("image.tar");
    fs::write(&archive, programs::http_echo().archive(WEB_IMAGE))?;
    let push = format!("meshctl image push -archive {archive:?} {WEB_IMAGE}");
    wait_for("the nodes to take the image", START_TIMEOUT, || host.run(&push).map(Some)).map(drop)
}

/// A step that shows output only reads. It is repeated, because a reader is slower than this test.
fn follow(host: &Host<'_>, number: usize, step: &Step, script: &str) -> Result<String> {
    let log = format!("{}-step{number}", host.machine.name());
    if script.contains(WEB_IMAGE) {
        push_web_image(host)?;
    }
    if step.shown.is_empty() {
        return run(host, &log, script);
    }
    wait_for(script, START_TIMEOUT, || {
        let output = run(host, &log, &format!("echo '{ATTEMPT}'\n{script}"))?;
        let last = output.rsplit(ATTEMPT).next().unwrap_or_default();
        step.check(last)?;
        Ok(Some(last.to_owned()))
    })
}

#[test]
#[ignore = "needs lab, busybox, nginx"]
fn the_quick_start_works_as_written() -> Result<()> {
    let steps = page::read("docs/start/quick-start.md")?;
    let (first_shell, second_shell) = steps.split_first().context("the page has no commands")?;
    let mut lab = Lab::new("quick")?;
    {
        let host = installed(&lab, "m", "dev")?;
        let mut dev = host.spawn("dev", &format!("exec {}", first_shell.script))?;
        wait_for("the node", START_TIMEOUT, || Ok(host.run("meshctl node status")?.contains("ready").then_some(())))?;
        for (number, step) in second_shell.iter().enumerate() {
            follow(&host, number, step, &step.script)?;
        }
        dev.signal(Signal::SIGINT)?;
        let status = wait_for("`meshctl dev` to end", COMMAND_TIMEOUT, || dev.ended())?;
        ensure!(status.success(), "`meshctl dev` ended with {status}");
        // Only the file stays by which the next start knows that it may empty the directory.
        let left = host.run("find /var/lib/meshctl/dev /sys/fs/bpf/meshctl -mindepth 1 ! -name emptied-by-meshctl-dev 2>/dev/null || true")?;
        ensure!(left.is_empty(), "`meshctl dev` left:\n{left}");
    }
    lab.passed();
    Ok(())
}

/// The machines of the cluster guide, and what its reader has copied so far.
struct Guided<'a> {
    hosts: Vec<Host<'a>>,
    copied: Vec<(&'static str, String)>,
    steps_done: usize,
}

impl<'a> Guided<'a> {
    fn by_cluster_guide(lab: &'a Lab) -> Result<Self> {
        let switch = lab.machine("switch")?;
        switch.sh("ip link add br0 up type bridge")?;
        let mut cluster = Self { hosts: Vec::new(), copied: Vec::new(), steps_done: 0 };
        for (name, address, role) in MACHINES {
            let host = installed(lab, name, role)?;
            connect(&host.machine, address, &switch)?;
            cluster.hosts.push(host);
        }
        cluster.follow_all(&page::read("docs/install/cluster.md")?)?;
        Ok(cluster)
    }

    fn host(&self, name: &str) -> Result<&Host<'a>> {
        let position = MACHINES.iter().position(|(known, ..)| *known == name);
        position.and_then(|position| self.hosts.get(position)).with_context(|| format!("no machine {name}"))
    }

    fn follow_all(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps {
            let machines: &[&str] = match step.script.lines().next().unwrap_or_default() {
                "# On s1" => &["s1"],
                "# On each server" => &["s1", "s2", "s3"],
                "# On the other servers" => &["s2", "s3"],
                "# On each node" => &["n1", "n2"],
                _ => bail!("this block does not say where it runs:\n{}", step.script),
            };
            for name in machines {
                self.follow_on(name, step)?;
            }
        }
        Ok(())
    }

    fn follow_on(&mut self, name: &str, step: &Step) -> Result<()> {
        let (_, address, _) = MACHINES.iter().find(|(known, ..)| *known == name).context("no such machine")?;
        let mut script = step.script.replace("ADDRESS", address);
        for (placeholder, value) in self.copied.iter().rev() {
            script = script.replace(placeholder, value);
        }
        self.steps_done += 1;
        let output = follow(self.host(name)?, self.steps_done, step, &script)?;
        if let Some((placeholder, _)) = COPIED.iter().find(|(_, command)| script.contains(command)) {
            self.copied.push((placeholder, output.lines().next().context("nothing to copy")?.to_owned()));
        }
        Ok(())
    }
}

pub fn connect(machine: &Machine, address: &str, switch: &Machine) -> Result<()> {
    wire(machine, "eth0", switch, machine.name())?;
    switch.sh(&format!("ip link set {} master br0", machine.name()))?;
    machine.sh(&format!("ip address add {address}/24 dev eth0")).map(drop)
}
