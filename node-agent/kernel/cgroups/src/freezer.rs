//! Stops all processes of a cgroup for a while. Unlike with SIGSTOP, neither they nor their parents notice.

use crate::{Cgroup, CgroupError, io_error, write};
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{fs, io};

/// A process freezes only when it returns from the disk.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// The files of one version's freezer.
struct Freezer {
    control: &'static str,
    frozen: &'static str,
    thawed: &'static str,
    /// The file that says when all processes are frozen, and the line by which it does.
    state: &'static str,
    done: &'static str,
}

const V1: Freezer =
    Freezer { control: "freezer.state", frozen: "FROZEN", thawed: "THAWED", state: "freezer.state", done: "FROZEN" };
const V2: Freezer =
    Freezer { control: "cgroup.freeze", frozen: "1", thawed: "0", state: "cgroup.events", done: "frozen 1" };

impl Cgroup {
    /// Returns when no process runs any more. After an error, the caller has to thaw the cgroup.
    pub fn freeze(&self) -> Result<(), CgroupError> {
        let (dir, freezer) = self.freezer().ok_or(CgroupError::Missing { name: "freezer" })?;
        write(&dir.join(freezer.control), freezer.frozen)?;
        let state = dir.join(freezer.state);
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        while !fs::read_to_string(&state).map_err(io_error(&state, "read"))?.lines().any(|line| line == freezer.done) {
            if Instant::now() > deadline {
                return Err(io_error(dir, "freeze")(io::ErrorKind::TimedOut.into()));
            }
            sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    pub fn is_frozen(&self) -> bool {
        self.freezer().is_some_and(|(dir, freezer)| {
            fs::read_to_string(dir.join(freezer.control)).is_ok_and(|state| state.trim() == freezer.frozen)
        })
    }

    /// Succeeds if the cgroup is not frozen, or gone.
    pub fn thaw(&self) -> Result<(), CgroupError> {
        match self.freezer() {
            Some((dir, freezer)) if dir.exists() => write(&dir.join(freezer.control), freezer.thawed),
            _ => Ok(()),
        }
    }

    /// The processes that [`Self::freeze`] stops, also those in cgroups below this one.
    pub fn freezable_processes(&self) -> Result<Vec<i32>, CgroupError> {
        self.freezer().map_or(Ok(Vec::new()), |(dir, _)| crate::all_processes(dir))
    }

    /// Version 2 comes first, because processes that it has frozen can still be killed.
    fn freezer(&self) -> Option<(&std::path::PathBuf, Freezer)> {
        self.v2.as_ref().map(|dir| (dir, V2)).or_else(|| self.v1.get("freezer").map(|dir| (dir, V1)))
    }
}
