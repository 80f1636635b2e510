//! Detaches a process from the agent that started it, so that it can outlive the agent. Closes
//! inherited files and leaves the agent's cgroups, which end with its systemd unit.

use nix::unistd::setsid;
use std::fs;
use std::io;
use usertext::one_line;

/// Call this before opening any files.
pub fn detach() -> io::Result<()> {
    close_inherited();
    syscalls::reset_signal_handlers();
    std::env::set_current_dir("/")?;
    // Fails for a process group leader, which means that the process was started manually.
    let _ = setsid();
    Ok(())
}

/// Closes files that the agent itself inherited without close-on-exec; they would be passed on to every
/// task.
fn close_inherited() {
    let open: Vec<i32> = fs::read_dir("/proc/self/fd")
        .map(|dir| dir.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
        .unwrap_or_default();
    for fd in open.into_iter().filter(|fd| *fd > 2) {
        // The descriptor of the directory listing itself is already closed.
        let _ = nix::unistd::close(fd);
    }
}

/// Moves a daemon from the agent's cgroups to its own, and protects it from tasks. On failure it logs that and stays.
pub(crate) fn leave_agent_cgroups(node: &str, command: &str) {
    match cgroups::join_daemon(node, command) {
        Ok(()) => {}
        // This is expected of an agent without privileges, and its user can do nothing about it.
        Err(error) if cgroups::is_read_only() => tracing::debug!("staying in the agent's cgroup: {}", one_line(&error)),
        Err(error) => log_warning!("failed to leave the agent's cgroup: {}", one_line(&error)),
    }
}
