//! What operators do to the cluster, and what breaks in it.

use super::recovery::RECOVERY_TIMEOUT;
use super::{Chaos, MACHINES, meshctl, workload};
use crate::{Machine, Process, pids_with_argument, wait_for};
use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::RngExt;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Rollout,
    BrokenUpdate,
    ChangeKey,
    /// It is canceled at the end of the round.
    Drain,
    ForcedDrain,
    RotateCa,
    Restore,
    CollectGarbage,
    /// The database's volume. It does not wait for the end.
    MoveVolume,
    BackUpVolume,
    KillServer,
    KillAllServers,
    /// They are replaced with new ones, from the last snapshot.
    LoseAllServers,
    KillAgent,
    KillMeshProxy,
    /// The ingress and the DNS resolver.
    KillDaemons,
    /// A task or its supervisor.
    KillTask,
    FreezeServer,
    FreezeAgent,
    /// The ingress, the DNS resolver and the mesh proxy.
    FreezeDaemons,
    FreezeTask,
    Partition,
    /// Two nodes cannot reach each other, but both reach everything else.
    CutPeers,
    FillDisk,
}

use Operation::*;

impl Operation {
    pub const ALL: [Self; 24] = [
        MoveVolume,
        BackUpVolume,
        BrokenUpdate,
        CollectGarbage,
        LoseAllServers,
        FreezeServer,
        FreezeAgent,
        FreezeDaemons,
        FreezeTask,
        Rollout,
        ChangeKey,
        Drain,
        ForcedDrain,
        RotateCa,
        Restore,
        KillServer,
        KillAllServers,
        KillAgent,
        KillMeshProxy,
        KillDaemons,
        KillTask,
        Partition,
        CutPeers,
        FillDisk,
    ];

    /// Whether guarantee 2 allows that a service is down because of it.
    pub fn may_cause_outage(self) -> bool {
        matches!(
            self,
            ForcedDrain | Restore | KillMeshProxy | KillDaemons | KillTask | FreezeDaemons | FreezeTask | FillDisk
        )
    }

    pub fn is_command(self) -> bool {
        matches!(
            self,
            Rollout
                | BrokenUpdate
                | ChangeKey
                | Drain
                | ForcedDrain
                | RotateCa
                | Restore
                | CollectGarbage
                | MoveVolume
                | BackUpVolume
        )
    }

    pub fn describe(self, target: usize) -> String {
        let number = target + 1;
        match self {
            Rollout => format!("{self:?} of {}", workload::SERVICES[target]),
            BrokenUpdate => format!("{self:?} of web, with {}", workload::FAULTS[target].0),
            ChangeKey | RotateCa | Restore | CollectGarbage | KillAllServers | LoseAllServers => format!("{self:?}"),
            BackUpVolume => format!("{self:?}"),
            MoveVolume => format!("{self:?} to n{number}"),
            CutPeers => format!("{self:?} n{number} and n{}", number % MACHINES + 1),
            KillServer | FreezeServer => format!("{self:?} s{number}"),
            Partition | FillDisk => format!("{self:?} of n{number} and s{number}"),
            Drain | ForcedDrain | KillAgent | KillMeshProxy | KillDaemons | KillTask | FreezeAgent | FreezeDaemons
            | FreezeTask => format!("{self:?} n{number}"),
        }
    }
}

impl Chaos {
    /// `target` is the index of a node, a server or a service.
    pub(super) fn begin(&mut self, operation: Operation, target: usize) -> Result<()> {
        self.revision += 1;
        let node = self.cluster.nodes[target].name.clone();
        match operation {
            Rollout => workload::submit(&self.cluster, workload::SERVICES[target], self.revision),
            BrokenUpdate => workload::submit_broken(&self.cluster, target),
            CollectGarbage => self.command(&["system", "gc"]),
            MoveVolume => self.command(&["volume", "move", "-detach", "-to", &node, workload::VOLUME_NAME]),
            BackUpVolume => self.command(&["volume", "backup", "-detach", workload::VOLUME_NAME]),
            ChangeKey => workload::set_key(&self.cluster, self.revision),
            Drain => self.command(&["node", "drain", "-enable", "-no-deadline", "-detach", "-yes", &node]),
            ForcedDrain => self.command(&["node", "drain", "-enable", "-force", "-detach", "-yes", &node]),
            RotateCa => self.command(&["operator", "ca", "rotate"]),
            Restore => self.command(&["operator", "snapshot", "restore", &self.snapshot_file()]),
            KillServer => self.kill_server(target),
            KillAllServers => (0..MACHINES).try_for_each(|index| self.kill_server(index)),
            LoseAllServers => {
                self.are_servers_lost = true;
                (0..MACHINES).try_for_each(|index| self.kill_server(index))
            }
            KillAgent => self.cluster.nodes[target].agent.take().map_or(Ok(()), Process::kill),
            KillMeshProxy => self.kill_daemon(target, "connect"),
            KillDaemons => ["ingress", "resolve"].into_iter().try_for_each(|name| self.kill_daemon(target, name)),
            KillTask => self.choose_task(target).map(|pid| signal_all(pid, Signal::SIGKILL)),
            FreezeServer | FreezeAgent | FreezeDaemons | FreezeTask => self.freeze(operation, target),
            Partition => self.machines(target).into_iter().try_for_each(|machine| self.cluster.disconnect(machine)),
            CutPeers => self.cluster.cut(&node, &self.cluster.nodes[(target + 1) % MACHINES].name),
            FillDisk => self.fillers(target).iter().try_for_each(fill),
        }
    }

    pub(super) fn end(&mut self, operation: Operation, target: usize) -> Result<()> {
        match operation {
            Drain | ForcedDrain => {
                let cancel = ["node", "drain", "-disable", "-yes", &self.cluster.nodes[target].name];
                wait_for("a server to cancel the drain", RECOVERY_TIMEOUT, || self.command(&cancel).map(Some))
            }
            KillServer | KillAllServers => self.resume_servers(),
            KillAgent => self.cluster.start_agent(target, None),
            Partition => self.machines(target).into_iter().try_for_each(|machine| self.cluster.reconnect(machine)),
            CutPeers => self.cluster.heal_switch(),
            FillDisk => Ok(self.fillers(target).iter().try_for_each(fs::remove_file)?),
            FreezeServer | FreezeAgent | FreezeDaemons | FreezeTask => {
                signal_all(self.frozen.drain(..), Signal::SIGCONT);
                Ok(())
            }
            // The round ends it, because it has to know the other operations.
            LoseAllServers => Ok(()),
            Rollout | BrokenUpdate | ChangeKey | RotateCa | Restore | CollectGarbage => Ok(()),
            MoveVolume | BackUpVolume | KillMeshProxy | KillDaemons | KillTask => Ok(()),
        }
    }

    pub(super) fn command(&self, words: &[&str]) -> Result<()> {
        meshctl(&self.cluster, words).map(drop)
    }

    pub(super) fn kill_server(&mut self, index: usize) -> Result<()> {
        self.cluster.servers[index].process.take().map_or(Ok(()), Process::kill)
    }

    pub(super) fn resume_servers(&mut self) -> Result<()> {
        for index in 0..MACHINES {
            if self.cluster.servers[index].process.is_none() && !self.are_servers_lost {
                self.cluster.resume_server(index)?;
            }
        }
        Ok(())
    }

    pub(super) fn kill_daemon(&self, node: usize, name: &str) -> Result<()> {
        signal_all(self.pids_of(node, name)?, Signal::SIGKILL);
        Ok(())
    }

    /// The node's processes that run this subcommand of the binary.
    fn pids_of(&self, node: usize, name: &str) -> Result<Vec<u32>> {
        pids_with_argument(&format!("\0{name}\0{}", self.cluster.agent_dir(node).display()))
    }

    fn freeze(&mut self, operation: Operation, target: usize) -> Result<()> {
        let mut pids = Vec::new();
        match operation {
            FreezeServer => pids.extend(self.cluster.servers[target].process.as_ref().map(Process::pid)),
            FreezeAgent => pids.extend(self.cluster.nodes[target].agent.as_ref().map(Process::pid)),
            FreezeTask => pids.extend(self.choose_task(target)?),
            _ => {
                for name in ["ingress", "resolve", "connect"] {
                    pids.extend(self.pids_of(target, name)?);
                }
            }
        }
        signal_all(pids.iter().copied(), Signal::SIGSTOP);
        self.frozen.extend(pids);
        Ok(())
    }

    /// A task of the node, or its supervisor.
    fn choose_task(&mut self, node: usize) -> Result<Option<u32>> {
        // Drawn in any case, so that the seed's later choices do not depend on what runs here.
        let choice: u32 = self.random.random();
        let supervisors = self.pids_of(node, "supervise")?;
        if supervisors.is_empty() {
            return Ok(None);
        }
        let supervisor = supervisors[choice as usize / 2 % supervisors.len()];
        // The supervisor's child is the task's init, whose child is the task.
        let task = first_child(supervisor).and_then(first_child);
        Ok(Some(task.filter(|_| choice.is_multiple_of(2)).unwrap_or(supervisor)))
    }

    fn machines(&self, index: usize) -> [&Machine; 2] {
        [&self.cluster.nodes[index].machine, &self.cluster.servers[index].machine]
    }

    fn fillers(&self, index: usize) -> [PathBuf; 2] {
        [self.cluster.agent_dir(index), self.cluster.server_dir(index)].map(|directory| directory.join("filler"))
    }
}

fn fill(path: &PathBuf) -> Result<()> {
    let mut file = File::create(path)?;
    let megabyte = vec![0; 1 << 20];
    while file.write_all(&megabyte).is_ok() {}
    Ok(())
}

fn first_child(pid: u32) -> Option<u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?;
    let mut lists = threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
    lists.find_map(|children| children.split_whitespace().next()?.parse().ok())
}

fn signal_all(pids: impl IntoIterator<Item = u32>, signal: Signal) {
    for pid in pids {
        // It may have ended by itself.
        let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
    }
}
