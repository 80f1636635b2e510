//! Finds the callers that wait for a service that is scaled to zero, and asks the leader to start it.
//!
//! The kernel and the proxies are polled, and only while some service is at zero. They therefore need no connection to
//! the agent, and a caller that began to wait while the agent was down is found by the next one.

use super::{SEND_TIMEOUT, ScaledServices};
use crate::kernel::{self, Names};
use crate::observation::Observation;
use crate::workloads::Workloads;
use agent_core::cluster::client::ServerClient;
use agent_core::datapath::DataPath;
use agent_daemons::ingress::Ingress;
use agent_daemons::service_mesh::ServiceMesh;
use bpf_loader::{OriginalDst, TrafficTable};
use model::{NodeId, RoutingSnapshot};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use traffic::{Caller, Source, Wake};
use usertext::one_line;
use wire::pb::traffic_client::TrafficClient;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the leader is told of a caller that still waits.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request is tried again while no leader takes it.
const RETRY_FOR: Duration = Duration::from_secs(30);
/// Polling goes on for this long after the last service has woken. A request left in the kernel would otherwise wake it
/// again as soon as it is back at zero.
const LINGER: Duration = Duration::from_secs(2);
const SOURCE_TIMEOUT: Duration = Duration::from_millis(500);

pub struct Waker {
    pub node: NodeId,
    pub data_path: Arc<dyn DataPath>,
    pub ingress: Ingress,
    pub service_mesh: ServiceMesh,
    pub servers: ServerClient,
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub workloads: watch::Receiver<Arc<Workloads>>,
    pub scaled: watch::Receiver<ScaledServices>,
    /// See [`of_failed_call`].
    pub failed_calls: mpsc::Receiver<Wake>,
}

/// The mesh proxy does not hold every call, such as one that a router sends on to another service, or one from another
/// site. Such a call fails, but still wakes its service.
pub fn of_failed_call(Observation { key, stats, connections, .. }: &Observation) -> Option<Wake> {
    let found_none = key.instance.is_none() && connections.no_instance + stats.counters.unavailable > 0;
    (key.source == Source::Mesh && found_none)
        .then(|| Wake { service: Arc::clone(&key.service), caller: key.caller.clone() })
}

impl Waker {
    pub async fn run(mut self) {
        let mut table = None;
        // When each request was first found, and when each was last delivered.
        let mut pending: BTreeMap<Wake, Instant> = BTreeMap::new();
        let mut delivered: BTreeMap<Wake, Instant> = BTreeMap::new();
        while self.scaled.wait_for(|scaled| scaled.sleeping > 0).await.is_ok() {
            if table.is_none() {
                table = self.data_path.traffic_table().await.ok();
            }
            // These failed while nothing was at zero.
            while self.failed_calls.try_recv().is_ok() {}
            let mut sleeping_at = Instant::now();
            while sleeping_at.elapsed() < LINGER {
                let routing = self.routing.borrow().clone().unwrap_or_default();
                delivered.retain(|_, at| at.elapsed() < REPEAT_INTERVAL);
                for wake in self.find(table.as_mut(), &routing).await {
                    if !delivered.contains_key(&wake) {
                        pending.entry(wake).or_insert_with(Instant::now);
                    }
                }
                let is_sleeping = |name: &str| routing.services.get(name).is_some_and(|one| one.standby().is_some());
                pending.retain(|wake, since| since.elapsed() < RETRY_FOR && is_sleeping(&wake.service));
                if !pending.is_empty() && self.send(pending.keys()).await {
                    delivered.extend(std::mem::take(&mut pending).into_keys().map(|wake| (wake, Instant::now())));
                }
                sleep(POLL_INTERVAL).await;
                if self.scaled.borrow().sleeping > 0 {
                    sleeping_at = Instant::now();
                }
            }
        }
    }

    async fn find(&mut self, table: Option<&mut TrafficTable>, routing: &RoutingSnapshot) -> Vec<Wake> {
        let (of_ingress, of_mesh) = tokio::join!(
            timeout(SOURCE_TIMEOUT, self.ingress.waiting()),
            timeout(SOURCE_TIMEOUT, self.service_mesh.waiting()),
        );
        let mut wakes: Vec<Wake> = std::iter::from_fn(|| self.failed_calls.try_recv().ok()).collect();
        for waiter in of_ingress.unwrap_or_default() {
            wakes.push(Wake { service: waiter.service, caller: Caller::Ingress });
        }
        for waiter in of_mesh.unwrap_or_default() {
            wakes.push(Wake { service: waiter.service, caller: Caller::of_identity(&waiter.caller) });
        }
        if let Some(table) = table {
            wakes.extend(self.find_in_kernel(table, routing).await);
        }
        wakes
    }

    async fn find_in_kernel(&self, table: &mut TrafficTable, routing: &RoutingSnapshot) -> Vec<Wake> {
        let requests = table.take_wake_requests().unwrap_or_else(|error| {
            tracing::debug!(error = one_line(&error), "failed to read the kernel's wake requests");
            Vec::new()
        });
        let mut kernel_ports = BTreeMap::new();
        if requests.iter().any(|ends| matches!(ends.original_dst, OriginalDst::NodePort(_)))
            && let Ok(Ok(listed)) = timeout(SOURCE_TIMEOUT, self.data_path.kernel_ports()).await
        {
            kernel_ports = listed;
        }
        let workloads = Arc::clone(&self.workloads.borrow());
        let names = Names { node: self.node, routing, callers: &workloads.callers, kernel_ports: &kernel_ports };
        kernel::wakes(&requests, &names)
    }

    /// Returns whether the leader has taken the requests. After a failure it pauses, because there may be no leader.
    async fn send(&self, wakes: impl Iterator<Item = &Wake>) -> bool {
        let message = wire::traffic::encode_wakes(wakes);
        let send = self.servers.call_any(|channel| {
            let message = message.clone();
            async move { TrafficClient::new(channel).wake(message).await }
        });
        let error = match timeout(SEND_TIMEOUT, send).await {
            Ok(Ok(_)) => return true,
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "timed out".to_owned(),
        };
        tracing::warn!(error, "failed to ask the servers to start a service that is scaled to zero; will retry");
        sleep(REPEAT_INTERVAL).await;
        false
    }
}
