//! Detects whether the agent is being stopped because the machine is shutting down.

use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(5);
const TARGET: &str = "shutdown.target";

/// Asks systemd for its job to reach `shutdown.target`, which waits there until all services have stopped. Its overall
/// state would not do: that is `starting` until the boot has finished, even if a shutdown was ordered meanwhile.
/// Without systemd, a shutdown cannot be distinguished from stopping the agent.
pub async fn is_host_shutting_down(systemctl: &str) -> bool {
    let command = Command::new(systemctl).args(["list-jobs", "--no-legend", TARGET]).kill_on_drop(true).output();
    let output = timeout(SYSTEMCTL_TIMEOUT, command).await;
    output.is_ok_and(|output| output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains(TARGET)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    #[tokio::test]
    async fn shutdown_is_detected_by_its_systemd_job() {
        let dir = tempfile::tempdir().unwrap();
        let systemctl = |name: &str, jobs: &str| {
            let path = dir.path().join(name);
            fs::write(&path, format!("#!/bin/sh\n[ \"$1\" = list-jobs ] && echo '{jobs}'\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            path.display().to_string()
        };
        assert!(is_host_shutting_down(&systemctl("a", "1532 shutdown.target start waiting")).await);
        assert!(!is_host_shutting_down(&systemctl("b", "No jobs listed.")).await);
        assert!(!is_host_shutting_down("/no/such/systemctl").await);
    }
}
