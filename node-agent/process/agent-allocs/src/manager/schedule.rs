//! Decides when each job of the manager's housekeeping is due.

use crate::AllocContext;
use agent_core::node::disk_usage::DiskScan;
use agent_core::util::clock::every;
use futures::future::{BoxFuture, OptionFuture};
use model::AllocId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, sleep_until};
use usertext::one_line;

/// How often resources that no allocation owns are removed.
const LEAK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub enum HousekeepingJob {
    RemoveLeaks,
    CollectGarbage,
    /// Measure the allocations' disk usage, and send the result to this channel.
    ScanDisks(mpsc::Sender<DiskScan>),
    /// These allocations use more than their limit. The values are bytes.
    EnforceDiskLimits(BTreeMap<AllocId, u64>),
}

pub struct Schedule {
    /// Resolves when the data path is ready, which the search for leaks needs. It is `None` from then on.
    data_path_attached: Option<BoxFuture<'static, ()>>,
    leak_checks: Interval,
    gc_runs: Interval,
    /// `None` while the disks are being scanned, or if they have no limits.
    next_disk_scan: Option<Instant>,
    scans_tx: mpsc::Sender<DiskScan>,
    scans_rx: mpsc::Receiver<DiskScan>,
}

impl Schedule {
    pub fn new(context: &AllocContext) -> Self {
        let data_path = Arc::clone(&context.data_path);
        let data_path_attached = async move {
            // Leaks other than networks can be removed without a data path.
            if let Err(error) = data_path.attached().await {
                tracing::debug!(error = one_line(&*error), "searching for leaks without a data path");
            }
        };
        let has_disk_limits = context.disk_limits != config::DiskLimits::Off;
        let (scans_tx, scans_rx) = mpsc::channel(1);
        Self {
            data_path_attached: Some(Box::pin(data_path_attached)),
            leak_checks: every(LEAK_CHECK_INTERVAL),
            gc_runs: every(context.gc.interval),
            next_disk_scan: has_disk_limits.then(Instant::now),
            scans_tx,
            scans_rx,
        }
    }

    /// Waits until a job is due. This is cancel safe.
    pub async fn next(&mut self) -> HousekeepingJob {
        let is_attached = self.data_path_attached.is_none();
        // `select!` evaluates the future of a disabled branch, too, so that needs some deadline.
        let scan_at = self.next_disk_scan.unwrap_or_else(Instant::now);
        tokio::select! {
            _ = OptionFuture::from(self.data_path_attached.as_mut()), if !is_attached => {
                self.data_path_attached = None;
                HousekeepingJob::RemoveLeaks
            }
            _ = self.leak_checks.tick(), if is_attached => HousekeepingJob::RemoveLeaks,
            _ = self.gc_runs.tick() => HousekeepingJob::CollectGarbage,
            () = sleep_until(scan_at), if self.next_disk_scan.is_some() => {
                self.next_disk_scan = None;
                HousekeepingJob::ScanDisks(self.scans_tx.clone())
            }
            // Each scan sets the pause before the next one, so that expensive scans are rare.
            Some(DiskScan { over_limit, pause }) = self.scans_rx.recv() => {
                self.next_disk_scan = Some(Instant::now() + pause);
                HousekeepingJob::EnforceDiskLimits(over_limit)
            }
        }
    }
}
