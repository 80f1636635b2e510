//! Keeps Auto Scaling from removing a machine that has the only copy of a volume.

use super::self_drain::SelfDrain;
use agent_core::node::data_dir::write_private;
use cloud::Instance;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Protection {
    /// Exists while the agent has set the instance's scale-in protection. One that an operator has set is left alone.
    file: PathBuf,
}

impl Protection {
    pub fn new(data_dir: &Path) -> Self {
        Self { file: data_dir.join("scale-in-protection") }
    }

    /// Protects the instance from scale-in and instance refresh for as long as it has such volumes.
    pub async fn follow(&self, instance: &Instance, servers: &SelfDrain) -> Infallible {
        loop {
            sleep(POLL_INTERVAL).await;
            // The session reports servers that are away. The protection stays as it is meanwhile.
            let Ok(volumes) = servers.only_copies().await else { continue };
            let is_wanted = !volumes.is_empty();
            if is_wanted == self.file.exists() {
                continue;
            }
            if let Err(error) = instance.set_protection(is_wanted).await {
                tracing::error!(%error, "failed to change the instance's scale-in protection; will retry");
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            tracing::info!(is_protected = is_wanted, ?volumes, "changed the instance's scale-in protection");
            let recorded = if is_wanted { write_private(&self.file, b"") } else { std::fs::remove_file(&self.file) };
            if let Err(error) = recorded {
                tracing::warn!(%error, "failed to record the instance's scale-in protection");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns when the machine may go. Without an answer from the servers, that is if it was not protected.
    pub async fn until_data_has_left(&self, servers: &SelfDrain) {
        let mut logged = Vec::new();
        loop {
            match servers.only_copies().await {
                Ok(volumes) if volumes.is_empty() => return,
                Ok(volumes) if volumes != logged => {
                    tracing::warn!(
                        ?volumes,
                        "delaying the termination, because only this node has these volumes; move them, or give them up with \
                         `meshctl volume delete` or `meshctl volume claim delete`"
                    );
                    logged = volumes;
                }
                Err(_) if !self.file.exists() => return,
                Ok(_) | Err(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
