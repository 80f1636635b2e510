//! A single network namespace, for tests that do not need a whole [`DatapathLab`](super::lab::DatapathLab).

use std::{fs::File, os::fd::AsRawFd, path::PathBuf, process::Command, thread};

use nix::sched::{CloneFlags, setns, unshare};

/// A network namespace that lasts as long as this does.
pub struct Netns(File);

impl Netns {
    pub fn new() -> Self {
        let create = || unshare(CloneFlags::CLONE_NEWNET).map(|()| File::open("/proc/thread-self/ns/net").unwrap());
        let netns = Self(thread::spawn(create).join().unwrap().unwrap());
        netns.sh("ip link set lo up");
        netns
    }

    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()).into()
    }

    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter = || setns(&self.0, CloneFlags::CLONE_NEWNET).map(|()| work());
        thread::scope(|scope| scope.spawn(enter).join().unwrap().unwrap())
    }

    pub fn sh(&self, line: &str) {
        assert!(self.within(|| Command::new("sh").args(["-ec", line]).status()).unwrap().success(), "{line}");
    }
}
