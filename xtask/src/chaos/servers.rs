//! Real servers under steady writes, with all the failures that operators fear. Each step reports the longest
//! time without an acknowledged write, and checks that no acknowledged write was lost or took effect twice.

mod rack;

use crate::progress::step;
use anyhow::{Context, Result, ensure};
use netns::traffic::kv_writes::Writes;
use netns::{Cluster, ClusterOptions, wait_for};
use nix::sys::signal::Signal;
use std::cell::Cell;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The limits for the time without a leader: the median and the maximum, and the maximum if the leader's disk
/// fails.
const MEDIAN_MAX: Duration = Duration::from_millis(800);
const LONGEST_MAX: Duration = Duration::from_millis(1500);
const DISK_MAX: Duration = Duration::from_secs(2);
/// A shell command that runs a server on a small disk of its own.
const SMALL: &str = "mkdir -p $0 && mount -t tmpfs -o size=96m tmpfs $0 && exec \"$@\"";
const FREEZABLE: &str = "mkdir -p $0 && truncate -s 256m $0.disk && mkfs.ext4 -q $0.disk && mount -o loop $0.disk $0 && \
                         exec \"$@\"";

pub fn run(kills: usize) -> Result<()> {
    let mut scenario = Scenario::of(3)?;
    step(&format!("kill -9 the leader, {kills} times"), || scenario.kill_leaders(kills))?;
    step("stop the leader's process for 5 s, and let it go on", || scenario.pause_leader())?;
    step("cut the leader off together with its clients", || scenario.cut_off_leader())?;
    step("fill the leader's disk, and make room again", || scenario.fill_disk())?;
    step("hang the leader's disk for 5 s", || scenario.hang_disk())?;
    step("flip bits in a server's log", || scenario.damage_log())?;
    let missed = scenario.end();
    let mut scenario = Scenario::of(5)?;
    step("of five servers, kill two at once, the leader among them", || scenario.kill_two())?;
    let mut missed = missed + scenario.end();
    step("cut off the leader and a node at once", || {
        let (output, kept) = rack::lose_rack()?;
        missed += u32::from(!kept);
        Ok(output)
    })?;
    ensure!(missed == 0, "{missed} limits were exceeded");
    Ok(())
}

struct Scenario {
    cluster: Cluster,
    /// How many limits were exceeded.
    missed: Cell<u32>,
}

impl Scenario {
    fn of(servers: usize) -> Result<Scenario> {
        let mut cluster = Cluster::create("hurt", ClusterOptions { servers, nodes: 0 })?;
        step(&format!("{servers} servers"), || cluster.start_servers().map(|()| String::new()))?;
        cluster.meshctl(&["operator", "autopilot", "set-config", "-server-stabilization-time", "1s"])?;
        Ok(Scenario { cluster, missed: Cell::new(0) })
    }

    fn kill_leaders(&mut self, kills: usize) -> Result<String> {
        let writes = self.write("kills")?;
        let mut gaps = Vec::new();
        for _ in 0..kills {
            let leader = self.cluster.leader()?;
            writes.take_gap();
            self.cluster.servers[leader].process.take().context("the leader does not run")?.kill()?;
            gaps.push(gap(&writes)?);
            self.cluster.resume_server(leader)?;
            self.wait_until_caught_up(leader)?;
        }
        gaps.sort_unstable();
        let middle = gaps[gaps.len() / 2];
        let longest = gaps[gaps.len() - 1];
        let written = writes.check(&self.cluster)?;
        Ok(format!(
            "in the middle: {}\nat worst: {}\n{written}",
            self.against(middle, MEDIAN_MAX),
            self.against(longest, LONGEST_MAX)
        ))
    }

    fn pause_leader(&mut self) -> Result<String> {
        self.lose_leader("pause", LONGEST_MAX, |scenario, leader| {
            let process = scenario.cluster.servers[leader].process.as_ref().context("the leader does not run")?;
            process.signal(Signal::SIGSTOP)?;
            Ok(Box::new(|scenario: &Scenario, leader: usize| {
                std::thread::sleep(Duration::from_secs(4));
                let process = scenario.cluster.servers[leader].process.as_ref().context("it does not run")?;
                process.signal(Signal::SIGCONT)
            }))
        })
    }

    /// The clients on the leader's own machine keep writing, and must be told nothing that the others do not know.
    fn cut_off_leader(&mut self) -> Result<String> {
        let output = self.lose_leader("cut", LONGEST_MAX, |scenario, leader| {
            let machine = &scenario.cluster.servers[leader].machine;
            let its_own = Writes::start([&scenario.cluster.servers[leader]], "cut-off")?;
            wait_for("its own clients to write", TIMEOUT, || Ok((its_own.acknowledged() > 10).then_some(())))?;
            scenario.cluster.disconnect(machine)?;
            let before = its_own.acknowledged();
            Ok(Box::new(move |scenario: &Scenario, leader: usize| {
                std::thread::sleep(Duration::from_secs(4));
                let since = its_own.acknowledged() - before;
                // One answer may have been on its way.
                ensure!(since <= 1, "the leader acknowledged {since} writes while it was cut off");
                scenario.cluster.reconnect(&scenario.cluster.servers[leader].machine)?;
                scenario.wait_until_caught_up(leader)?;
                its_own.check(&scenario.cluster).map(drop)
            }))
        })?;
        Ok(format!("{output}\nits own clients were promised nothing meanwhile"))
    }

    fn fill_disk(&mut self) -> Result<String> {
        self.lose_disk("full", SMALL, |disk| {
            let filler = disk.join("filler");
            // Fails when the disk is full, which is the purpose.
            let _ = netns::sh(&format!("dd if=/dev/zero of={} bs=1M", filler.display()));
            Ok(Box::new(move || {
                std::thread::sleep(Duration::from_secs(2));
                std::fs::remove_file(&filler).context("failed to make room")
            }))
        })
    }

    /// Makes the leader's disk hang: writes wait in the kernel. The disk recovers by itself, even if this process
    /// ends early.
    fn hang_disk(&mut self) -> Result<String> {
        self.lose_disk("hang", FREEZABLE, |disk| {
            let mut hung = Command::new("sh");
            hung.args(["-c", "fsfreeze -f $0; sleep 5; fsfreeze -u $0"]).arg(disk);
            let mut hung = hung.spawn().context("failed to start sh")?;
            Ok(Box::new(move || hung.wait().map(drop).context("the disk hangs for ever")))
        })
    }

    /// Adds a server with its own disk and makes it the leader. Then `lose` damages the disk, and returns how to
    /// repair it.
    fn lose_disk(
        &mut self,
        name: &str,
        disk: &str,
        lose: impl FnOnce(PathBuf) -> Result<Box<dyn FnOnce() -> Result<()>>>,
    ) -> Result<String> {
        let directory = self.cluster.lab.dir().join(format!("s{}-server", self.cluster.servers.len() + 1));
        let directory = directory.to_string_lossy().into_owned();
        let own = self.cluster.add_server(&["unshare", "--mount", "sh", "-c", disk, &directory])?;
        let address = format!("{}:4647", self.cluster.servers[own].address);
        self.cluster.meshctl(&["operator", "raft", "transfer-leadership", "-peer-address", &address])?;
        wait_for("the server with a disk of its own to lead", TIMEOUT, || {
            Ok((self.cluster.leader()? == own).then_some(()))
        })?;
        let output = self.lose_leader(name, DISK_MAX, |scenario, leader| {
            let give_back = lose(scenario.inside(leader)?)?;
            Ok(Box::new(move |_: &Scenario, _: usize| give_back()))
        })?;
        self.cluster.meshctl(&["operator", "raft", "remove-peer", "-peer-address", &address])?;
        self.cluster.servers[own].process = None;
        Ok(output)
    }

    /// The data directory as seen in the server's own mount namespace.
    fn inside(&self, server: usize) -> Result<PathBuf> {
        let pid = self.cluster.servers[server].process.as_ref().context("it does not run")?.pid();
        let directory = self.cluster.server_dir(server);
        Ok(PathBuf::from(format!("/proc/{pid}/root{}", directory.display())))
    }

    fn damage_log(&mut self) -> Result<String> {
        let leader = self.cluster.leader()?;
        let victim = (0..3).find(|server| *server != leader).context("there is only a leader")?;
        let writes = self.write("damage")?;
        self.cluster.servers[victim].process.take().context("it does not run")?.stop()?;
        let log = self.cluster.server_dir(victim).join("raft/raft.redb");
        let mut content = std::fs::read(&log)?;
        // Flips one bit on every page, so that whatever is in use is damaged.
        content.iter_mut().skip(100).step_by(4096).for_each(|byte| *byte ^= 1);
        std::fs::write(&log, content)?;
        self.cluster.resume_server(victim)?;
        wait_for("the damaged server to refuse", TIMEOUT, || {
            self.cluster.servers[victim].process.as_mut().context("it was not started")?.ended()
        })?;
        let process = self.cluster.servers[victim].process.take().context("it was not started")?;
        let output = process.log().lines().rev().find(|line| line.contains("damaged")).unwrap_or_default().to_owned();
        ensure!(output.contains("join again"), "it ended without saying what to do:\n{}", process.log());
        self.join_again(victim)?;
        let written = writes.check(&self.cluster)?;
        Ok(format!("it voted with nothing and said: {}\nit has joined again\n{written}", output.trim()))
    }

    /// Does what the damaged server has asked for.
    fn join_again(&mut self, victim: usize) -> Result<()> {
        let address = format!("{}:4647", self.cluster.servers[victim].address);
        self.cluster.meshctl(&["operator", "raft", "remove-peer", "-peer-address", &address])?;
        std::fs::remove_dir_all(self.cluster.server_dir(victim))?;
        self.cluster.join_server(victim, &[])?;
        self.wait_until_caught_up(victim)
    }

    fn kill_two(&mut self) -> Result<String> {
        let leader = self.cluster.leader()?;
        let writes = self.write("two")?;
        writes.take_gap();
        for server in [leader, (leader + 1) % 5] {
            self.cluster.servers[server].process.take().context("it does not run")?.kill()?;
        }
        let gap = gap(&writes)?;
        let written = writes.check(&self.cluster)?;
        Ok(format!("{}\n{written}", self.against(gap, LONGEST_MAX)))
    }

    /// Removes the leader with `lose`, measures how long nobody can write, and restores it with the function that
    /// `lose` returns.
    fn lose_leader(
        &mut self,
        name: &str,
        longest: Duration,
        lose: impl FnOnce(&Scenario, usize) -> Result<Box<dyn FnOnce(&Scenario, usize) -> Result<()>>>,
    ) -> Result<String> {
        let leader = self.cluster.leader()?;
        // The leader's own clients would be lost with it.
        let others = self.cluster.servers.iter().enumerate().filter(|(at, _)| *at != leader);
        let running = others.map(|(_, server)| server).filter(|server| server.process.is_some());
        let writes = Writes::start(running, name)?;
        std::thread::sleep(Duration::from_millis(500));
        writes.take_gap();
        let give_back = lose(self, leader)?;
        let gap = gap(&writes)?;
        give_back(self, leader)?;
        self.wait_until_caught_up(leader)?;
        let written = writes.check(&self.cluster)?;
        Ok(format!("{}; it follows again\n{written}", self.against(gap, longest)))
    }

    /// Describes a gap with its limit. An exceeded limit makes the whole run fail, but only after all other
    /// steps.
    fn against(&self, gap: Duration, bar: Duration) -> String {
        self.missed.set(self.missed.get() + u32::from(gap > bar));
        let missed = if gap > bar { ", missed" } else { "" };
        format!("no write for {gap:.0?} (target {bar:.1?}{missed})")
    }

    fn end(mut self) -> u32 {
        self.cluster.lab.passed();
        self.missed.get()
    }

    fn write(&self, name: &str) -> Result<Writes> {
        let writes = Writes::start(self.cluster.servers.iter().filter(|server| server.process.is_some()), name)?;
        std::thread::sleep(Duration::from_millis(500));
        Ok(writes)
    }

    /// Waits until the server answers a consistent read, for which it must have the leader's state.
    fn wait_until_caught_up(&self, server: usize) -> Result<()> {
        let machine = &self.cluster.servers[server].machine;
        wait_for("the server to follow again", TIMEOUT, || {
            self.cluster.meshctl_on(machine, &["operator", "api", "/v1/nodes"]).map(|_| Some(()))
        })
    }
}

/// Waits until writes succeed again, and returns the longest time without an acknowledged one.
fn gap(writes: &Writes) -> Result<Duration> {
    let began = Instant::now();
    let before = writes.acknowledged();
    let mut last = before;
    wait_for("writes to go on", TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(200));
        let now = writes.acknowledged();
        // Answers that were already on their way to the client do not count.
        let goes_on = began.elapsed() > Duration::from_secs(1) && now > last + 5;
        last = now;
        Ok(goes_on.then_some(()))
    })?;
    Ok(writes.take_gap())
}
