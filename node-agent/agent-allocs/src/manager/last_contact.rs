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
    lost_at: Instant,
    /// How long contact had already been lost when this agent started.
    lost_before_start: Duration,
}

impl LastContact {
    pub fn load(file: PathBuf) -> Self {
        let last = file.metadata().and_then(|meta| meta.modified()).ok();
        let before = last.and_then(|last| last.elapsed().ok()).unwrap_or_default();
        Self { file, lost_at: Instant::now(), lost_before_start: before }
    }

    /// Records that a server is reachable now. `persist` also writes it to disk, for the next start of the
    /// agent.
    pub async fn record(&mut self, persist: bool) {
        (self.lost_at, self.lost_before_start) = (Instant::now(), Duration::ZERO);
        if persist {
            let file = self.file.clone();
            let _ = spawn_blocking(move || touch(&file)).await;
        }
    }

    pub fn disconnected_for(&self) -> Duration {
        let since_start = self.lost_at.elapsed();
        if since_start < STARTUP_GRACE { since_start } else { since_start + self.lost_before_start }
    }
}

fn touch(path: &Path) {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(path);
    if let Err(error) = file.and_then(|file| file.set_modified(SystemTime::now())) {
        tracing::warn!(path = %path.display(), %error, "failed to record the last server contact; an agent restart would reset stop_on_client_after");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn disconnected_time_survives_a_restart_after_the_grace_period() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        LastContact::load(file.clone()).record(true).await;
        let minute_ago = SystemTime::now() - Duration::from_secs(60);
        OpenOptions::new().write(true).open(&file).unwrap().set_modified(minute_ago).unwrap();
        let mut again = LastContact::load(file.clone());
        assert!(again.disconnected_for() < STARTUP_GRACE);
        tokio::time::advance(STARTUP_GRACE).await;
        assert!(again.disconnected_for() >= STARTUP_GRACE + Duration::from_secs(60), "{:?}", again.disconnected_for());
        again.record(true).await;
        assert_eq!(again.disconnected_for(), Duration::ZERO);
        assert!(LastContact::load(file).lost_before_start < Duration::from_secs(30));
    }
}
