//! Sends an allocation's state to the manager, which stores it and passes it on to the servers.

use agent_core::node::store::LocalState;
use model::AllocUpdate;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

/// The pause before a report that could not be stored is sent again.
const STORE_RETRY: Duration = Duration::from_secs(1);

/// The new state of an allocation, to be stored and reported.
pub struct Report {
    pub update: Arc<AllocUpdate>,
    pub local_state: LocalState,
    /// The manager sends on this once the report is on disk, and drops it if the report could not be written.
    pub stored: oneshot::Sender<()>,
}

/// Resolves successfully when a report is on disk.
pub type StoreReceipt = oneshot::Receiver<()>;

pub struct Reporter {
    manager: mpsc::Sender<Report>,
    latest: Option<(Arc<AllocUpdate>, LocalState)>,
    /// The receipt for `latest`, until someone has waited for it.
    receipt: Option<StoreReceipt>,
}

impl Reporter {
    pub fn new(manager: mpsc::Sender<Report>) -> Self {
        Self { manager, latest: None, receipt: None }
    }

    /// Sends the state if it differs from the latest report. This does not wait for the disk.
    pub async fn publish(&mut self, update: AllocUpdate, local_state: LocalState) {
        let current = Some((Arc::new(update), local_state));
        if self.latest != current {
            self.latest = current;
            self.receipt = self.send_latest().await;
        }
    }

    /// Sends the latest report, even if it was sent before. Returns `None` if there is none yet, or if the manager is
    /// gone, which happens only when the agent ends.
    pub async fn send_latest(&self) -> Option<StoreReceipt> {
        let (update, local_state) = self.latest.clone()?;
        let (stored, receipt) = oneshot::channel();
        self.manager.send(Report { update, local_state, stored }).await.ok()?;
        Some(receipt)
    }

    /// Waits until the latest report is on disk, and retries for as long as that takes.
    pub async fn wait_until_stored(&mut self) {
        while let Some(receipt) = self.receipt.take() {
            if receipt.await.is_err() {
                // The manager has logged the cause.
                tracing::debug!("the allocation's report was not stored; will retry");
                sleep(STORE_RETRY).await;
                self.receipt = self.send_latest().await;
            }
        }
    }
}
