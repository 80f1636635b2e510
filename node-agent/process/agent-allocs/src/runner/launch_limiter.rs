//! Limits how many tasks start at the same time, because each start creates processes and waits for the disk.

use std::sync::Arc;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

const LAUNCHES_MAX: usize = 32;

/// Each container engine has its own permits, so that one that hangs does not block the tasks of other drivers.
pub struct LaunchLimiter {
    processes: Arc<Semaphore>,
    docker: Arc<Semaphore>,
    podman: Arc<Semaphore>,
}

impl Default for LaunchLimiter {
    fn default() -> Self {
        Self::with_permits(LAUNCHES_MAX)
    }
}

impl LaunchLimiter {
    pub(crate) fn with_permits(permits: usize) -> Self {
        Self {
            processes: Arc::new(Semaphore::new(permits)),
            docker: Arc::new(Semaphore::new(permits)),
            podman: Arc::new(Semaphore::new(permits)),
        }
    }

    /// Waits until a task of this driver may start.
    pub(crate) async fn acquire(&self, driver: &str) -> Result<OwnedSemaphorePermit, AcquireError> {
        let permits = match driver {
            "docker" => &self.docker,
            "podman" => &self.podman,
            _ => &self.processes,
        };
        Arc::clone(permits).acquire_owned().await
    }
}
