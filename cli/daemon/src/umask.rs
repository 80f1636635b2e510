//! The umask of agents.

use nix::sys::stat::{Mode, umask};

/// Sets the umask to 022, whatever the process was started with. Tasks run as other users, and must be able to read the
/// directories and files that the agent and its supervisors create for them. Private files get an explicit mode.
pub fn reset() {
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sched::{CloneFlags, unshare};
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn other_users_can_read_new_directories_whatever_the_umask_was() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("local");
        let mode = std::thread::spawn(move || {
            // The thread gets its own umask, so that other tests are not affected.
            unshare(CloneFlags::CLONE_FS).unwrap();
            umask(Mode::S_IRWXG | Mode::S_IRWXO);
            reset();
            std::fs::create_dir(&path).unwrap();
            path.metadata().unwrap().mode() & 0o777
        });
        assert_eq!(mode.join().unwrap(), 0o755);
    }
}
