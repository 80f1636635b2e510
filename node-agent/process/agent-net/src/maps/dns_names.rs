//! Keeps the map from which the kernel answers DNS queries in sync with the resolver's zone, and says where the
//! kernel answers clients outside the node.

use bpf_loader::{DnsListener, DnsTable, KernelError};
use dns::Zone;
use hickory_proto::rr::Name;
use model::RoutingSnapshot;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;
use tokio::time::Instant;
use usertext::one_line;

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

/// Where the uplink's program may answer for a resolver that is bound to `bind`. `None` if no IPv4 client outside the
/// node reaches it there.
pub fn xdp_listener(bind: SocketAddr, rate_limit: u32) -> Option<DnsListener> {
    let address = match bind.ip().to_canonical() {
        IpAddr::V4(address) if !address.is_loopback() => address,
        IpAddr::V6(address) if address.is_unspecified() && is_dual_stack() => Ipv4Addr::UNSPECIFIED,
        _ => return None,
    };
    Some(DnsListener { address: SocketAddrV4::new(address, bind.port()), rate_limit })
}

/// Whether a socket at `[::]` receives IPv4, too. If not, another program may have the same port for that.
fn is_dual_stack() -> bool {
    std::fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|value| value.trim() == "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_answers_only_where_other_machines_reach_the_resolver_by_ipv4() {
        let address = |bind: &str| xdp_listener(bind.parse().unwrap(), 5).map(|found| found.address.to_string());
        for bind in ["10.77.0.11:8600", "0.0.0.0:53"] {
            assert_eq!(address(bind).as_deref(), Some(bind));
        }
        assert_eq!(address("[::ffff:10.77.0.11]:53").as_deref(), Some("10.77.0.11:53"));
        assert_eq!(address("[::]:53").as_deref(), is_dual_stack().then_some("0.0.0.0:53"));
        for bind in ["127.0.0.1:8600", "127.0.0.53:53", "[::1]:53", "[2001:db8::1]:53"] {
            assert_eq!(address(bind), None, "{bind}");
        }
    }
}
