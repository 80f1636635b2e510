//! A node whose disk is full while tasks are running.

use super::{Harness, restarts};
use model::{AllocUpdate, Allocation, ClientStatus, DesiredStatus};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use std::fs::{self, File};
use std::io::Write;
use std::sync::Arc;
use std::sync::mpsc::{self, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tempfile::TempDir;

/// A file system of a few megabytes. It is removed when nothing uses it any more.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn mount() -> Self {
        let at = tempfile::tempdir().unwrap();
        mount(Some("tmpfs"), at.path(), Some("tmpfs"), MsFlags::empty(), Some("size=32m")).unwrap();
        Self(at)
    }

    /// Fills the disk, and keeps it full until the returned value is dropped.
    fn fill(&self) -> Filler {
        let path = self.0.path().join("filler");
        let (ended, end) = mpsc::channel();
        let filling = thread::spawn(move || {
            let mut file = File::create(&path).unwrap();
            while end.try_recv() == Err(TryRecvError::Empty) {
                while file.write_all(&[7; 4096]).is_ok() {}
                thread::sleep(Duration::from_millis(1));
            }
            fs::remove_file(path).unwrap();
        });
        Filler(Some((ended, filling)))
    }
}

struct Filler(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Drop for Filler {
    fn drop(&mut self) {
        if let Some((ended, filling)) = self.0.take() {
            drop(ended);
            filling.join().unwrap();
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

fn full(disk: &SmallDisk) -> bool {
    nix::sys::statvfs::statvfs(disk.0.path()).unwrap().blocks_available() == 0
}

fn alloc(harness: &Harness, number: u128, script: &str) -> Allocation {
    let mut alloc = harness.alloc(number, script, 1);
    let group = &mut Arc::make_mut(&mut alloc.job).groups[0];
    group.services.clear();
    (group.restart.attempts, group.restart.delay) = (20, Duration::from_millis(500));
    alloc
}

fn runs(update: &AllocUpdate) -> bool {
    update.client == ClientStatus::Running
}

fn reasons(update: &AllocUpdate) -> Vec<&str> {
    let events = update.task_states["server"].events.iter().filter(|event| event.kind == "Driver Failure");
    events.map(|event| event.message.as_str()).collect()
}

/// Running tasks continue, even if they write; ends are recorded; new tasks report why they do not
/// start. When there is space again, everything is as wanted.
#[test]
#[ignore = "needs root"]
fn a_full_disk_blocks_only_new_tasks() {
    let disk = SmallDisk::mount();
    let harness = Harness::on(tempfile::tempdir_in(disk.0.path()).unwrap());
    let steady = alloc(&harness, 1, "while :; do echo tick; sleep 0.01; done");
    let mortal = alloc(&harness, 2, "exec sleep 600");
    let mut desired = vec![steady.clone(), mortal.clone()];
    let agent = harness.agent();
    agent.push(1, &desired);
    let pids = [&steady, &mortal].map(|alloc| {
        agent.wait_one(alloc, "running", runs);
        agent.pid(&harness.control(alloc))
    });

    let filler = disk.fill();
    while !full(&disk) {
        thread::sleep(Duration::from_millis(1));
    }
    // The agent's own file may free some space, which a fast task may still use to start.
    let refused = (3..30).find_map(|number| {
        desired.push(alloc(&harness, number, "exec sleep 600"));
        agent.push(number as u64, &desired);
        let report = agent
            .wait_one(&desired[desired.len() - 1], "a reason", |report| runs(report) || !reasons(report).is_empty());
        (!runs(&report)).then_some(report)
    });
    let refused = refused.expect("the disk is full");
    assert!(reasons(&refused)[0].contains("is full; free space there"), "{refused:#?}");
    // Only now, because its end frees space.
    kill(pids[1], Signal::SIGKILL).unwrap();
    agent.wait_one(&mortal, "its end", |update| update.task_states["server"].finished_at.0 > 0);
    agent.wait_one(&steady, "still running", |update| runs(update) && restarts(update) == 0);

    drop(filler);
    desired.iter().for_each(|alloc| drop(agent.wait_one(alloc, "a start after all", runs)));
    let again = agent.wait_one(&mortal, "a restart", |update| restarts(update) >= 1);
    let events = &again.task_states["server"].events;
    assert!(events.iter().any(|event| event.message.contains("Signal: 9")), "its end was lost: {events:#?}");
    assert_eq!(agent.pid(&harness.control(&steady)), pids[0]);
    let stop = |alloc: &Allocation| Allocation { desired: DesiredStatus::Stop, ..alloc.clone() };
    agent.push(30, &desired.iter().map(stop).collect::<Vec<_>>());
    for alloc in &desired {
        agent.wait_one(alloc, "the end", |update| update.client.is_terminal());
        agent.wait_removed(&harness.control(alloc));
    }
}
