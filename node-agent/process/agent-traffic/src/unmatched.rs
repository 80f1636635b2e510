//! Names the callers of what the resolver, the kernel and the ingress have found no match for, and logs those calls.

use super::directory::Directory;
use super::workloads::Callers;
use agent_daemons::resolver::FailedLookup;
use bpf_loader::{KernelCaller, KernelError, OriginalDst, TrafficTable};
use model::RoutingSnapshot;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;
use traffic::Caller;
use traffic::unmatched::{Hints, UnmatchedCall, UnmatchedLog, Wanted};

/// Clones share their log.
#[derive(Clone)]
pub struct Unmatched {
    log: Arc<Mutex<UnmatchedLog>>,
    began: Instant,
}

impl Default for Unmatched {
    fn default() -> Self {
        Self { log: Arc::default(), began: Instant::now() }
    }
}

impl Unmatched {
    /// Searches the whole routing for each call, and so blocks.
    pub fn list(&self, owners: Option<&BTreeSet<String>>, hints: &Hints<'_>) -> Vec<UnmatchedCall> {
        let log = self.log.lock().clone();
        log.list(owners, hints, self.began.elapsed())
    }

    pub(crate) fn add_lookups(&self, lookups: Vec<FailedLookup>, hints: &Hints<'_>, local: &Callers) {
        for FailedLookup { client, name, is_unanswered, count } in lookups {
            let caller = local.get(&KernelCaller::Address(client)).cloned();
            let caller = caller.unwrap_or(if client.is_loopback() { Caller::Node } else { Caller::Other });
            if is_unanswered {
                self.record(caller, Wanted::UnansweredName(name), count);
            } else if hints.is_meant_for_service(&name) {
                self.record(caller, Wanted::Name(name), count);
            }
        }
    }

    pub(crate) fn add_requests(&self, entries: &[ingress::TrafficEntry], routing: &RoutingSnapshot, local: &Callers) {
        for entry in entries.iter().filter(|entry| !entry.unrouted.is_empty()) {
            let caller = match entry.caller {
                ingress::Caller::Outside => Some(Caller::Outside),
                ingress::Caller::Allocation(address) => {
                    super::kernel::caller(KernelCaller::Address(address), local, &Directory::new(routing, [address]))
                }
                ingress::Caller::Other => None,
            };
            for (url, requests) in &entry.unrouted.0 {
                self.record(caller.clone().unwrap_or(Caller::Other), Wanted::Route(url.clone()), *requests);
            }
        }
    }

    pub(crate) fn add_connections(&self, table: &mut TrafficTable, local: &Callers) -> Result<(), KernelError> {
        for (ends, calls) in table.take_unmatched()? {
            let OriginalDst::Vip(vip) = ends.original_dst else { continue };
            let unknown = if matches!(ends.caller, KernelCaller::Cgroup(_)) { Caller::Node } else { Caller::Other };
            let caller = local.get(&ends.caller).cloned().unwrap_or(unknown);
            self.record(caller, Wanted::Port(SocketAddr::new(vip, ends.port)), calls.into());
        }
        Ok(())
    }

    fn record(&self, caller: Caller, wanted: Wanted, calls: u64) {
        self.log.lock().record(caller, wanted, calls, self.began.elapsed());
    }
}

/// Nodes do not know the range of the virtual addresses, only those in use.
pub(crate) fn watch_vips(table: &mut TrafficTable, routing: &RoutingSnapshot) -> Result<(), KernelError> {
    let vips: Vec<IpAddr> = routing
        .services
        .values()
        .map(|service| service.vip)
        .filter(|vip| vip.is_ipv4() && !vip.is_unspecified())
        .collect();
    match (vips.iter().min(), vips.iter().max()) {
        (Some(IpAddr::V4(lowest)), Some(IpAddr::V4(highest))) => table.extend_vip_span(*lowest, *highest),
        _ => Ok(()),
    }
}
