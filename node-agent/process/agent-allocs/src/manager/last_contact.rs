//! Tracks how long the node has been without contact to any server, across restarts of the agent.
//! Groups with `stop_on_client_after` are stopped when that takes too long.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// Grace period after the agent's start: it usually reaches a server within it, and overdue allocations
/// are not stopped before.
const STARTUP_GRACE: Duration = Duration::from_secs(15);

pub struct LastContact {
    /// Its modification time is when a server was last known to be reached.
    file: PathBuf,
    /// When a server was last reached or, if none has been yet, when this run of the agent began.
    lost_at: Instant,
    /// How long contact had already been lost when this agent started.
    lost_before_start: Duration,
}

impl LastContact {
    pub fn load(file: PathBuf) -> Self {
        // Without a file, or with a clock that was set back, the time counts from now.
        let last_reached = file.metadata().and_then(|metadata| metadata.modified()).ok();
        let lost_before_start = last_reached.and_then(|time| time.elapsed().ok()).unwrap_or_default();
        Self { file, lost_at: Instant::now(), lost_before_start }
    }

    /// Records that a server is reachable now.
    pub fn record(&mut self) {
        self.lost_at = Instant::now();
        self.lost_before_start = Duration::ZERO;
    }

    /// Notes on disk that a server is reachable now, for the next run of the agent.
    pub async fn persist(&self) {
        let file = self.file.clone();
        // `touch` logs its own failure.
        let _ = spawn_blocking(move || touch(&file)).await;
    }

    pub fn disconnected_for(&self) -> Duration {
        let in_this_run = self.lost_at.elapsed();
        if in_this_run < STARTUP_GRACE { in_this_run } else { in_this_run + self.lost_before_start }
    }
}

fn touch(path: &Path) {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(path);
    if let Err(error) = file.and_then(|file| file.set_modified(SystemTime::now())) {
        tracing::warn!(
            path = %path.display(),
            %error,
            "failed to record the last server contact; an agent restart would reset stop_on_client_after"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn disconnected_time_survives_a_restart_after_the_grace_period() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        LastContact::load(file.clone()).persist().await;
        let minute_ago = SystemTime::now() - Duration::from_secs(60);
        OpenOptions::new().write(true).open(&file).unwrap().set_modified(minute_ago).unwrap();
        let mut again = LastContact::load(file.clone());
        assert!(again.disconnected_for() < STARTUP_GRACE);
        tokio::time::advance(STARTUP_GRACE).await;
        assert!(again.disconnected_for() >= STARTUP_GRACE + Duration::from_secs(60), "{:?}", again.disconnected_for());
        again.record();
        again.persist().await;
        assert_eq!(again.disconnected_for(), Duration::ZERO);
        assert!(LastContact::load(file).lost_before_start < Duration::from_secs(30));
    }
}
