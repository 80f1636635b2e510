//! Keeps the node's AppArmor profiles from attaching to a container's programs.
//!
//! An unconfined process gets the profile for the path that it executes, whichever root that path is in. In a policy
//! namespace without profiles there is none to get. Both steps fail on a node without AppArmor, where nothing is needed.

use std::fs;

/// Needs the node's file systems. The namespace stays until the machine restarts.
pub(super) fn create_namespace() {
    let _ = fs::create_dir("/sys/kernel/security/apparmor/policy/namespaces/meshctl");
}

/// A profile that the operator has given the agent stays.
pub(super) fn enter_namespace() {
    const CURRENT: &str = "/proc/self/attr/apparmor/current";
    if fs::read_to_string(CURRENT).is_ok_and(|profile| profile.trim() == "unconfined") {
        let _ = fs::write(CURRENT, "changeprofile :meshctl:unconfined");
    }
}
