//! Finds the processes of a task that has no cgroup, because the agent may not create one: those in the session of the
//! task's first process, and their descendants. A daemon that leaves both is not found.

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, SysconfVar, sysconf};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long to wait for killed processes to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// A session, told apart from later ones with the same number by the start of its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    id: i32,
    boot_id: String,
    /// Clock ticks since the boot.
    started: u64,
}

/// A process with its resource usage, which includes that of the children that it has waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    pub cpu_user: Duration,
    pub cpu_system: Duration,
    pub rss_bytes: u64,
    parent: i32,
    session: i32,
    started: u64,
    is_zombie: bool,
}

impl Session {
    /// The session of a child that has called `setsid` and has not been waited for.
    pub(crate) fn led_by(pid: i32) -> Option<Self> {
        Some(Self { id: pid, boot_id: boot_id(), started: Process::read(pid)?.started })
    }

    pub fn processes(&self) -> Vec<Process> {
        if self.boot_id != boot_id() {
            return Vec::new();
        }
        self.members(Process::all())
    }

    /// Kills all processes that this user may signal, and waits for their end.
    pub(crate) fn kill_all(&self) {
        let deadline = Instant::now() + KILL_TIMEOUT;
        let kill_one = |process: &&Process| kill(Pid::from_raw(process.pid), Signal::SIGKILL).is_ok();
        while self.processes().iter().filter(kill_one).count() > 0 && Instant::now() < deadline {
            sleep(Duration::from_millis(2));
        }
    }

    /// The session's processes among all of the machine, provided that it has not rebooted since the session began.
    pub fn members(&self, mut all: Vec<Process>) -> Vec<Process> {
        // The kernel reuses a number only after the session with that number has ended.
        if all.iter().any(|process| process.pid == self.id && process.started != self.started) {
            return Vec::new();
        }
        let mut found = BTreeSet::new();
        loop {
            let is_member = |process: &&Process| process.session == self.id || found.contains(&process.parent);
            let members: BTreeSet<i32> = all.iter().filter(is_member).map(|process| process.pid).collect();
            if members == found {
                all.retain(|process| found.contains(&process.pid) && !process.is_zombie);
                return all;
            }
            found = members;
        }
    }
}

impl Process {
    /// All processes of the machine.
    pub fn all() -> Vec<Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.filter_map(|entry| Self::read(entry.file_name().to_str()?.parse().ok()?)).collect()
    }

    fn read(pid: i32) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        Self::parse(pid, &String::from_utf8_lossy(&stat))
    }

    /// Fields are numbered as in proc_pid_stat(5). The name, the second one, may contain spaces and parentheses.
    fn parse(pid: i32, stat: &str) -> Option<Self> {
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
        let unit = |name| sysconf(name).ok().flatten().and_then(|value| u64::try_from(value).ok());
        let ticks_per_second = unit(SysconfVar::CLK_TCK)?;
        let page_bytes = unit(SysconfVar::PAGE_SIZE)?;
        let time = |own, of_children| {
            Some(Duration::from_millis(((number(own)? + number(of_children)?) * 1000).checked_div(ticks_per_second)?))
        };
        Some(Self {
            pid,
            cpu_user: time(14, 16)?,
            cpu_system: time(15, 17)?,
            rss_bytes: number(24)?.saturating_mul(page_bytes),
            parent: number(4)?.try_into().ok()?,
            session: number(6)?.try_into().ok()?,
            started: number(22)?,
            is_zombie: fields.first() == Some(&"Z"),
        })
    }
}

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: i32, state: char, parent: i32, session: i32, started: u64) -> Process {
        let stat = format!("{pid} (a) b) {state} {parent} 1 {session} 0 -1 0 0 0 0 0 7 2 3 1 20 0 1 0 {started} 9 4 0");
        Process::parse(pid, &stat).expect("parses")
    }

    fn members(all: Vec<Process>) -> Vec<i32> {
        let session = Session { id: 10, boot_id: String::new(), started: 500 };
        session.members(all).iter().map(|process| process.pid).collect()
    }

    #[test]
    fn orphans_of_the_session_and_descendants_in_other_sessions_are_members() {
        let leader = process(10, 'Z', 9, 10, 500);
        let orphan = process(11, 'S', 1, 10, 501);
        let child = process(12, 'S', 11, 12, 502);
        let grandchild = process(3, 'S', 12, 12, 503);
        assert_eq!(members(vec![grandchild, process(9, 'S', 1, 9, 499), leader, orphan, child]), [3, 11, 12]);
        assert_eq!((orphan.cpu_user, orphan.cpu_system), (Duration::from_millis(100), Duration::from_millis(30)));
    }

    #[test]
    fn a_later_session_with_the_same_number_is_left_alone() {
        assert_eq!(members(vec![process(10, 'S', 1, 10, 900), process(11, 'S', 10, 10, 901)]), [0; 0]);
        let own = Session::led_by(std::process::id().cast_signed()).expect("this process exists");
        assert_eq!(Session { boot_id: "another".to_owned(), ..own }.processes(), []);
    }
}
