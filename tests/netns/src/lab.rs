//! The life cycle of a lab: its name, its record on disk, and the removal of everything that it created, even
//! after its process was killed.

use crate::artifacts;
use crate::machine::Machine;
use crate::process::Process;
use crate::{run, sh};
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// Directory for records, data directories and logs of labs. It is on a tmpfs, so a reboot deletes them.
pub const LABS: &str = "/run/meshctl-labs";

/// Environment variable of every process in a lab, by which left-over processes are recognized.
const MARK: &str = "MESHCTL_LAB";

/// Owns namespaces, processes and files, and removes them when it is dropped.
///
/// Call [`Lab::passed`] after success. Otherwise, logs and captures are copied to `target/netns/<lab>/`
/// first.
pub struct Lab {
    name: String,
    dir: PathBuf,
    kept: bool,
    passed: bool,
}

impl Lab {
    /// Creates a lab. `purpose` becomes part of its name; only the first six letters are used, because interface
    /// names are limited to 15.
    pub fn new(purpose: &str) -> Result<Lab> {
        static COUNTER: AtomicU32 = AtomicU32::new(0);
        let purpose: String = purpose.chars().filter(char::is_ascii_alphanumeric).take(6).collect();
        let name = format!("{purpose}{}x{}", std::process::id(), COUNTER.fetch_add(1, Ordering::Relaxed));
        let dir = Path::new(LABS).join(&name);
        // Renamed once its owner is recorded: a lab without an owner would be taken for dead.
        let unowned = Path::new(LABS).join(format!(".{name}"));
        fs::create_dir_all(&unowned).with_context(|| format!("failed to make {} (labs need root)", dir.display()))?;
        fs::write(unowned.join("owner"), owner_record(std::process::id()))?;
        fs::rename(&unowned, &dir)?;
        Ok(Lab { name, dir, kept: false, passed: false })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Directory for logs and data of the lab's processes.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Directory in which the lab's agents pin their maps and links.
    pub fn pin_root(&self) -> PathBuf {
        pin_root(&self.name)
    }

    /// Creates a network namespace whose loopback is up, and that has no IPv6.
    pub fn machine(&self, name: &str) -> Result<Machine> {
        let machine = self.dual_stack_machine(name)?;
        machine.sh("sysctl -qw net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1")?;
        Ok(machine)
    }

    fn dual_stack_machine(&self, name: &str) -> Result<Machine> {
        let machine = Machine::new(&self.name, name);
        sh(&format!("ip netns add {}", machine.namespace()))?;
        sh(&format!("ip -n {} link set lo up", machine.namespace()))?;
        Ok(machine)
    }

    /// A lab for a test that loads the data path in its own process, and so has no logs to preserve. It has these
    /// dual-stack machines, and its [`Self::pin_root`] exists.
    pub fn in_process(purpose: &str, machines: &[&str]) -> Result<Lab> {
        let mut lab = Lab::new(purpose)?;
        lab.passed();
        fs::create_dir_all(lab.pin_root()).context("failed to create the lab's directory for pins")?;
        for name in machines {
            lab.dual_stack_machine(name)?;
        }
        Ok(lab)
    }

    /// What a machine's name follows in the name of its namespace.
    pub fn namespace_prefix(&self) -> String {
        format!("{}-", self.name)
    }

    /// Starts a process inside `machine`. Its output goes to `<name>.log` in the lab's directory.
    pub fn spawn(&self, machine: &Machine, name: &str, command: &[&str]) -> Result<Process> {
        let log = self.dir.join(format!("{name}.log"));
        Process::start(machine.command(command).env(MARK, &self.name), name, &log)
    }

    /// Records the packet headers on an interface of `machine` in `<name>.pcap`, up to the newest 40 MB, until
    /// the returned process is dropped. Frames that an XDP program consumes are invisible on its own interface:
    /// capture at the other end of the link.
    pub fn capture(&self, machine: &Machine, interface: &str, name: &str) -> Result<Process> {
        let file = self.dir.join(format!("{name}.pcap"));
        let file = file.to_string_lossy();
        let bounds = ["-s", "160", "-C", "20", "-W", "2", "-Z", "root"];
        let words = [&["tcpdump", "-U", "-n", "-i", interface, "-w", &file][..], &bounds].concat();
        self.spawn(machine, &format!("tcpdump-{name}"), &words)
    }

    /// Gives a directory in the lab's own a file system that a test can fill.
    pub fn small_disk(&self, directory: &Path, megabytes: u32) -> Result<()> {
        fs::create_dir_all(directory)?;
        sh(&format!("mount -t tmpfs -o size={megabytes}m,mode=755 tmpfs {}", directory.display())).map(drop)
    }

    /// Reports success, so that the logs are not preserved.
    pub fn passed(&mut self) {
        self.passed = true;
    }

    /// Keeps everything when this value is dropped; the next [`Lab::reap_dead`] skips it as well.
    pub fn keep(&mut self) -> Result<()> {
        self.kept = true;
        fs::write(self.dir.join("kept"), "").context("failed to mark the lab as kept")
    }

    /// Removes the labs whose owners have ended, except those that were kept on purpose. Returns their names.
    pub fn reap_dead() -> Result<Vec<String>> {
        Self::reap(|dir| !dir.join("kept").exists())
    }

    /// Removes every lab whose owner has ended, including kept ones.
    pub fn reap_kept() -> Result<Vec<String>> {
        Self::reap(|_| true)
    }

    fn reap(wanted: impl Fn(&Path) -> bool) -> Result<Vec<String>> {
        let mut reaped = Vec::new();
        let Ok(entries) = fs::read_dir(LABS) else { return Ok(reaped) };
        for dir in entries.flatten().map(|entry| entry.path()) {
            let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if !name.starts_with('.') && wanted(&dir) && !owner_lives(&dir) {
                remove(&name, &dir);
                reaped.push(name);
            }
        }
        Ok(reaped)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        if !self.passed {
            report(preserve(&self.name, &self.dir));
        }
        remove(&self.name, &self.dir);
    }
}

/// Saves logs and captures of a failed run.
fn preserve(name: &str, dir: &Path) -> Result<()> {
    let kept = PathBuf::from(artifacts::failures()).join(name);
    fs::create_dir_all(&kept)?;
    for file in list(&dir.to_string_lossy()).iter().filter(|file| file.ends_with(".log") || file.contains(".pcap")) {
        fs::copy(dir.join(file), kept.join(file))?;
    }
    eprintln!("the lab's logs and captures are in {}", kept.display());
    Ok(())
}

fn pin_root(lab: &str) -> PathBuf {
    Path::new("/sys/fs/bpf").join(format!("meshctl-{lab}"))
}

/// Identifies a process by its pid and start time, as a pid may be reused.
fn owner_record(pid: u32) -> String {
    format!("{pid} {}", start_time(pid).unwrap_or_default())
}

fn owner_lives(dir: &Path) -> bool {
    let record = fs::read_to_string(dir.join("owner")).unwrap_or_default();
    let pid = record.split(' ').next().and_then(|pid| pid.parse().ok());
    pid.is_some_and(|pid| start_time(pid).is_some() && owner_record(pid) == record)
}

/// Field 22 of /proc/pid/stat (proc(5)), counted after the command name, which may contain spaces.
pub fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(19)?.parse().ok()
}

/// Removes a lab as far as possible: processes, then what the agents created (by the product's own command),
/// then namespaces, pins and files. Each step runs even if the one before failed. If an agent's remains could
/// not be removed, the record stays, so that the next run tries again.
fn remove(name: &str, dir: &Path) {
    kill_marked(name);
    let purged = purge_agents(name, dir);
    kill_marked(name);
    let prefix = format!("{name}-");
    for namespace in list("/run/netns").into_iter().filter(|ns| ns.starts_with(&prefix)) {
        report(sh(&format!("ip netns del {namespace}")));
    }
    remove_pins(&pin_root(name));
    for entry in list(&dir.to_string_lossy()).iter().filter(|_| purged.is_ok()) {
        // This fails for all but the directories of `Lab::small_disk`.
        let _ = nix::mount::umount2(&dir.join(entry), nix::mount::MntFlags::MNT_DETACH);
    }
    match purged {
        Ok(()) => report(fs::remove_dir_all(dir).context("failed to remove the lab's directory")),
        failed => report(failed),
    }
}

/// `agent purge` stops an agent's tasks and removes its namespaces, cgroups and pins. Machines whose own namespace is
/// gone were cleared before, as well as was possible.
fn purge_agents(name: &str, dir: &Path) -> Result<()> {
    let binary = artifacts::binary();
    let pin_root = pin_root(name).to_string_lossy().into_owned();
    let namespaces = list("/run/netns");
    let is_left = |machine: &String| namespaces.contains(&format!("{name}-{machine}"));
    for (machine, data_dir) in agents(dir).into_iter().filter(|(machine, _)| is_left(machine)) {
        let machine = Machine::new(name, &machine);
        let data_dir = data_dir.to_string_lossy();
        let words = [binary.as_str(), "agent", "purge", "--data-dir", &data_dir, "--pin-root", &pin_root];
        run(&mut machine.command(&words))?;
    }
    Ok(())
}

/// Machines, with the data directories of their agents: `<machine>-agent`, or those that `dev` and
/// `nomad agent` make in `<machine>-dev` and `<machine>-nomad`.
fn agents(dir: &Path) -> Vec<(String, PathBuf)> {
    let agent = |entry: &String| {
        let kinds = [("-agent", ""), ("-dev", "agent"), ("-nomad", "meshctl/agent")];
        let found = |(suffix, below)| Some((entry.strip_suffix(suffix)?.to_owned(), dir.join(entry).join(below)));
        kinds.into_iter().find_map(found)
    };
    let has_files = |data_dir: &Path| !list(&data_dir.to_string_lossy()).is_empty();
    list(&dir.to_string_lossy()).iter().filter_map(agent).filter(|(_, data_dir)| has_files(data_dir)).collect()
}

/// Kills every process with the lab's mark in its environment, until there is none.
fn kill_marked(name: &str) {
    let mark = format!("{MARK}={name}");
    for _ in 0..20 {
        let pids = marked(&mark);
        if pids.is_empty() {
            return;
        }
        for pid in pids {
            report(
                nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL)
                    .context("failed to kill a stray process"),
            );
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}

fn marked(mark: &str) -> Vec<nix::unistd::Pid> {
    let own = std::process::id().to_string();
    let carries = |pid: &str| {
        let environ = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environ.split(|byte| *byte == 0).any(|variable| variable == mark.as_bytes())
    };
    let pids = list("/proc").into_iter().filter(|pid| *pid != own && carries(pid));
    pids.filter_map(|pid| pid.parse().ok()).map(nix::unistd::Pid::from_raw).collect()
}

/// Deletes the pins. A pinned link is detached when its pin is deleted and nothing else holds it.
fn remove_pins(root: &Path) {
    if root.exists() {
        report(run(Command::new("rm").arg("-r").arg(root)));
    }
}

fn list(dir: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

fn report<T>(result: Result<T>) {
    if let Err(error) = result {
        eprintln!("lab clean-up: {error:#}");
    }
}
