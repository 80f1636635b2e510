//! Taking samples: alternating rounds, CPU time and cores.

use crate::Error;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::time::ClockId;
use nix::unistd::Pid;
use std::ffi::OsStr;
use std::process::Command;
use std::time::Duration;

/// The usual number of samples per contender.
pub const ROUNDS: usize = 5;

/// Measures every contender `rounds` times, and returns the samples by contender.
///
/// Contenders alternate, so that a slow phase of the machine affects all of them. The order rotates, so that none
/// always comes first.
pub fn alternate<C, T, E>(
    rounds: usize,
    contenders: &[C],
    mut measure: impl FnMut(&C) -> Result<T, E>,
) -> Result<Vec<Vec<T>>, E> {
    let mut samples: Vec<Vec<T>> = contenders.iter().map(|_| Vec::new()).collect();
    for round in 0..rounds {
        for position in 0..contenders.len() {
            let index = (position + round) % contenders.len();
            samples[index].push(measure(&contenders[index])?);
        }
    }
    Ok(samples)
}

/// The user and system time of all threads of a process, including those that have exited.
///
/// This reads the process's CPU clock, which counts nanoseconds; `/proc/PID/stat` counts ticks of 10 ms.
pub fn cpu_time(pid: u32) -> Result<Duration, Error> {
    let time = ClockId::pid_cpu_clock_id(Pid::from_raw(pid.cast_signed())).and_then(ClockId::now);
    time.map(Duration::from).map_err(|errno| Error::CpuTime { pid, source: errno.into() })
}

/// Pins the calling thread to a core. Threads and processes that it starts afterwards inherit the core.
pub fn pin_thread(core: usize) -> Result<(), Error> {
    let mut cores = CpuSet::new();
    let pinned = cores.set(core).and_then(|()| sched_setaffinity(Pid::from_raw(0), &cores));
    pinned.map_err(|errno| Error::Pin { core, source: errno.into() })
}

/// A command that runs `program` on one core. The child's process id is that of `program`.
pub fn on_core(core: usize, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", &core.to_string()]).arg(program);
    command
}
