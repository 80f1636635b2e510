//! The scheduling policy of a thread.

use nix::errno::Errno;
use nix::libc;
use std::io;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    Normal,
    /// The same share of the CPU, but the thread does not preempt another when it is woken.
    Batch,
}

/// Applies to the calling thread, and keeps its nice value.
pub fn set_policy(policy: Policy) -> io::Result<()> {
    let policy = match policy {
        Policy::Normal => libc::SCHED_OTHER,
        Policy::Batch => libc::SCHED_BATCH,
    };
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the kernel only reads `parameters`, which outlives the call.
    Errno::result(unsafe { libc::sched_setscheduler(0, policy, &raw const parameters) })?;
    Ok(())
}
