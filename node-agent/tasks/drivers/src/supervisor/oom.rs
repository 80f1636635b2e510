//! Detects from the kernel log whether a process was killed for lack of memory. An engine may not know:
//! Podman's monitor writes that to a place where Podman does not look.

use std::fs::OpenOptions;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;

const LOG: &str = "/dev/kmsg";

/// Maximum length of a log record, including prefix and continuation.
const RECORD_BYTES_MAX: usize = 8 << 10;

/// Whether the container's first process, with this id on the node, or another one in its cgroup was
/// killed. The cgroup's name contains the container's id. Records that are no longer in the log are
/// missed.
pub(crate) fn was_oom_killed(pid: i32, container: &str) -> bool {
    let Ok(mut log) = OpenOptions::new().read(true).custom_flags(nix::libc::O_NONBLOCK).open(LOG) else { return false };
    let mut record = vec![0; RECORD_BYTES_MAX];
    loop {
        match log.read(&mut record) {
            Ok(0) => return false,
            Ok(length) if mentions(&String::from_utf8_lossy(&record[..length]), pid, container) => return true,
            // The record was overwritten while being read; the next one is available.
            Err(error) if error.raw_os_error() == Some(nix::libc::EPIPE) => {}
            Ok(_) => {}
            Err(_) => return false,
        }
    }
}

fn mentions(record: &str, pid: i32, container: &str) -> bool {
    let first = record.contains("emory cgroup out of memory") && record.contains(&format!("Killed process {pid} ("));
    first || (record.contains("oom-kill:") && !container.is_empty() && record.contains(container))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_is_known_by_process_or_container() {
        let record = "3,1200,1346457955,-;Memory cgroup out of memory: Killed process 31915 (tail) total-vm:18176kB";
        assert!(mentions(record, 31_915, ""));
        assert!(!mentions(record, 3_191, "") && !mentions("6,1,2,-;Killed process 31915 (tail)", 31_915, ""));
        let other =
            "6,1201,1346457929,-;oom-kill:constraint=CONSTRAINT_MEMCG,task_memcg=/libpod_parent/libpod-7b84,pid=9";
        assert!(mentions(other, 1, "7b84") && !mentions(other, 1, "7b85"));
    }
}
