//! Keeps the map from which the kernel answers DNS queries in sync with the resolver's zone.

use bpf_loader::{DnsTable, KernelError, one_line};
use dns::Zone;
use hickory_proto::rr::Name;
use model::RoutingSnapshot;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Names that are written in one turn. It takes a few milliseconds, in which the stack does nothing else.
const BATCH: usize = 500;
/// Minimum time between two diffs of the zone, so that a burst of changes is processed once.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct DnsNameWriter {
    /// What the resolver answers from, and its address. `zone` may be behind.
    latest: Option<(RoutingSnapshot, IpAddr)>,
    is_dirty: bool,
    /// The earliest time for the next diff.
    next_diff_at: Instant,
    zone: Zone,
    /// The zone whose changes are in the table or in `pending`. `None`: the table has to be rebuilt.
    diffed: Option<Zone>,
    /// Names that are still to be written, the most urgent last: old answers to them may be in the table.
    pending: Vec<Name>,
    skipped: usize,
}

impl DnsNameWriter {
    /// `zone` has no names yet. Until it has, the table stays empty.
    pub fn new(zone: Zone) -> Self {
        Self {
            latest: None,
            is_dirty: false,
            next_diff_at: Instant::now(),
            zone,
            diffed: None,
            pending: Vec::new(),
            skipped: 0,
        }
    }

    pub fn set_names(&mut self, names: RoutingSnapshot, server: IpAddr) {
        (self.latest, self.is_dirty) = (Some((names, server)), true);
    }

    /// Returns when [`Self::write`] has something to do.
    pub async fn wait(&self) {
        match (self.pending.is_empty(), self.is_dirty) {
            (false, _) => tokio::task::yield_now().await,
            (true, true) => tokio::time::sleep_until(self.next_diff_at).await,
            (true, false) => std::future::pending().await,
        }
    }

    /// Writes some of what has changed. After an error, everything is rewritten.
    pub fn write(&mut self, names: &mut DnsTable) {
        if let Err(error) = self.try_write(names) {
            tracing::error!(error = one_line(&error), "failed to write the kernel's DNS name map; will retry");
            (self.diffed, self.is_dirty, self.next_diff_at) = (None, true, Instant::now() + RETRY_DELAY);
            self.pending.clear();
        }
    }

    fn try_write(&mut self, names: &mut DnsTable) -> Result<(), KernelError> {
        if self.is_dirty && Instant::now() >= self.next_diff_at {
            (self.is_dirty, self.next_diff_at) = (false, Instant::now() + MIN_INTERVAL);
            self.queue_changes(names)?;
        }
        let batch = self.pending.split_off(self.pending.len().saturating_sub(BATCH));
        self.skipped += names.set(&self.zone.addresses(batch))?;
        Ok(())
    }

    fn queue_changes(&mut self, names: &mut DnsTable) -> Result<(), KernelError> {
        if let Some((routing, server)) = &self.latest {
            self.zone.update(routing);
            self.zone = self.zone.clone().with_server(*server);
        }
        names.set_zone(self.zone.ipv6_prefix().map(|prefix| prefix.bytes()), &self.zone.soa())?;
        match self.diffed.as_ref().and_then(|diffed| self.zone.names_since(diffed)) {
            Some(changed) => self.pending.extend(changed),
            None => {
                names.clear()?;
                (self.pending, self.skipped) = (self.zone.names(), 0);
            }
        }
        self.diffed = Some(self.zone.clone());
        Ok(())
    }

    /// Retries names that did not fit into the map.
    pub fn retry_skipped(&mut self) {
        if self.skipped > 0 {
            (self.pending, self.skipped) = (self.zone.names(), 0);
        }
    }
}
