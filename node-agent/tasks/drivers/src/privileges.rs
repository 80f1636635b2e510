//! What this process may do. Its user id does not tell: root in a container lacks some capabilities, or all.

use caps::{CapSet, Capability};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::unistd::geteuid;

/// Whether this process may call mount(2).
pub fn may_mount() -> bool {
    // The capability does not suffice in a user namespace that does not own the mount namespace. The kernel checks the
    // permission before it rejects these contradictory flags, so the call changes nothing.
    let contradictory = MsFlags::MS_SHARED | MsFlags::MS_PRIVATE;
    has(&[Capability::CAP_SYS_ADMIN])
        && mount(None::<&str>, "/", None::<&str>, contradictory, None::<&str>) != Err(Errno::EPERM)
}

/// Whether this process is root, and may give files to other users.
pub fn may_chown() -> bool {
    geteuid().is_root() && has(&[Capability::CAP_CHOWN])
}

/// Whether this process is root, and may become another user.
pub(crate) fn may_switch_user() -> bool {
    geteuid().is_root() && has(&[Capability::CAP_SETUID, Capability::CAP_SETGID])
}

/// A message about the first of these capabilities that this process lacks.
pub(crate) fn missing_capability(needed: &[Capability]) -> Option<String> {
    let effective = caps::read(None, CapSet::Effective).unwrap_or_default();
    let missing = needed.iter().find(|capability| !effective.contains(capability))?;
    let remedy = if geteuid().is_root() { "give it that capability" } else { "run it as root" };
    Some(format!("the agent lacks {missing}; {remedy}"))
}

fn has(needed: &[Capability]) -> bool {
    missing_capability(needed).is_none()
}
