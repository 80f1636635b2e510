//! What the node avoids, why and since when: for the log, `meshctl route` and metrics.

use crate::saved::Unsaved;
use agent_core::util::clock::{now, since};
use avoidance::{Cause, FailedConnections, InstanceKey, Verdicts};
use model::{RoutingSnapshot, Timestamp};
use nomad_api::routes::RouteReport;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Further instances have their reason only in their service's table.
const NOTICES_MAX: usize = 10;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Clones share their state.
#[derive(Clone, Default)]
pub struct Avoidance {
    state: Arc<Mutex<State>>,
    pub(crate) unsaved: Unsaved,
}

#[derive(Default)]
struct State {
    failing: BTreeMap<InstanceKey, Failing>,
    failed_connections: BTreeMap<InstanceKey, FailedConnections>,
}

struct Failing {
    cause: Cause,
    since: Timestamp,
    address: SocketAddr,
    node: String,
    /// False if no other instance could take its connections.
    is_avoided: bool,
}

impl Avoidance {
    /// Waits until the next agent's files are written. On a busy disk they are seconds behind.
    pub async fn flush(&self) {
        let mut unsaved = self.unsaved.subscribe();
        if tokio::time::timeout(FLUSH_TIMEOUT, unsaved.wait_for(|files| files.is_empty())).await.is_err() {
            tracing::warn!("failed to save the history of this node's addresses: the disk does not answer");
        }
    }

    pub(crate) fn update(&self, verdicts: &Verdicts, routing: &RoutingSnapshot, effective: &RoutingSnapshot) {
        let failing = &mut self.state.lock().failing;
        let mut before = std::mem::take(failing);
        for (key, cause) in verdicts {
            let Some(instance) = key.find_active(routing) else { continue };
            let known = before.remove(key);
            let entry = Failing {
                cause: *cause,
                since: known.as_ref().map_or_else(now, |known| known.since),
                address: SocketAddr::new(instance.address, instance.port),
                node: instance.node_name.clone(),
                is_avoided: key.find_active(effective).is_none(),
            };
            if entry.is_avoided && known.is_none_or(|known| !known.is_avoided) {
                let Failing { address, node, .. } = &entry;
                tracing::info!(service = key.service, %address, on = node, "avoiding an instance: {cause}");
            }
            failing.insert(key.clone(), entry);
        }
        for (key, entry) in before.iter().filter(|(key, entry)| entry.is_avoided && key.find_active(routing).is_some())
        {
            tracing::info!(service = key.service, address = %entry.address, "an avoided instance is back");
        }
    }

    pub(crate) fn add_failed(&self, failed: BTreeMap<InstanceKey, FailedConnections>) {
        for (key, FailedConnections { of_clients, of_probes }) in failed {
            let mut state = self.state.lock();
            let total = state.failed_connections.entry(key).or_default();
            total.of_clients += of_clients;
            total.of_probes += of_probes;
        }
    }

    /// What has failed since the last call.
    pub fn take_failed_connections(&self) -> BTreeMap<InstanceKey, FailedConnections> {
        std::mem::take(&mut self.state.lock().failed_connections)
    }

    pub fn add_to_report(&self, report: &mut RouteReport) {
        let failing = &self.state.lock().failing;
        for (key, entry) in failing {
            let service = report.services.iter_mut().find(|service| service.name == key.service);
            let backends = service.into_iter().flat_map(|service| &mut service.backends);
            for backend in backends.filter(|backend| SocketAddr::new(backend.address, backend.port) == entry.address) {
                backend.reason = format!("{}, {}", entry.cause, since(entry.since));
                if entry.is_avoided {
                    "avoided".clone_into(&mut backend.state);
                }
            }
        }
        report.notices.extend(failing.iter().take(NOTICES_MAX).map(|(key, entry)| entry.notice(&key.service)));
        if failing.len() > NOTICES_MAX {
            let more = failing.len() - NOTICES_MAX;
            report.notices.push(format!("{more} more instances are failing; see `meshctl route SERVICE`"));
        }
    }

    pub fn count(&self) -> usize {
        self.state.lock().failing.values().filter(|entry| entry.is_avoided).count()
    }
}

impl Failing {
    fn notice(&self, service: &str) -> String {
        let Self { cause, address, node, .. } = self;
        let place = if node.is_empty() { address.to_string() } else { format!("{address} on {node}") };
        let since = since(self.since);
        if self.is_avoided {
            format!("this node avoids `{service}` at {place} {since}: {cause}")
        } else {
            format!(
                "`{service}` at {place} is failing {since}, but no other instance can take its connections: {cause}"
            )
        }
    }
}
