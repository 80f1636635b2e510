//! Reports the load of autoscaled groups to the leader, every second. A cluster without such groups does none of this.
//!
//! ```text
//! collector's observations ──> LoadMeter ─┬─> leader
//! sockets and cgroups ───────> instances ─┘
//! kernel, ingress, mesh proxy ──> wakes ────> leader
//! ```

mod connections;
mod instances;
pub(crate) mod wakes;

use super::directory::Directory;
use super::observation::Observation;
use super::workloads::Workloads;
use agent_core::cluster::client::ServerClient;
use ingress::open_requests::OpenRequests;
use instances::InstanceMeter;
use model::{Node, RoutedService, RoutingSnapshot, ServiceScaling};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use traffic::{IDLE_LOAD_INTERVAL, LOAD_INTERVAL, LoadReport, ServiceLoad, Source};
use wire::pb::traffic_client::TrafficClient;

const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// How many of the cluster's services are scaled by their traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScaledServices {
    pub all: usize,
    /// Those that are at zero, or starting.
    pub sleeping: usize,
}

/// Keeps the counts up to date. Each change costs only as much as has changed.
pub async fn follow(mut routing: watch::Receiver<Option<RoutingSnapshot>>, published: watch::Sender<ScaledServices>) {
    let mut seen = RoutingSnapshot::default();
    let mut counts = ScaledServices::default();
    let is_scaled = |service: Option<&RoutedService>| service.is_some_and(|one| one.scaling != ServiceScaling::Fixed);
    let is_sleeping = |service: Option<&RoutedService>| service.is_some_and(|one| one.standby().is_some());
    loop {
        let current = routing.borrow_and_update().clone().unwrap_or_default();
        for (old, new) in seen.services_changed(&current) {
            counts.all = counts.all + usize::from(is_scaled(new)) - usize::from(is_scaled(old));
            counts.sleeping = counts.sleeping + usize::from(is_sleeping(new)) - usize::from(is_sleeping(old));
        }
        seen = current;
        published.send_if_modified(|known| std::mem::replace(known, counts) != counts);
        if routing.changed().await.is_err() {
            return;
        }
    }
}

/// Sums the traffic of autoscaled services between two reports.
pub struct LoadMeter {
    scaled: watch::Receiver<ScaledServices>,
    workloads: watch::Receiver<Arc<Workloads>>,
    reports: mpsc::Sender<LoadReport>,
    services: BTreeMap<Arc<str>, ServiceLoad>,
    /// The requests that were open at the proxies at the last report, by service.
    open_before: BTreeMap<Arc<str>, u32>,
    /// Taken while it samples.
    instances: Option<InstanceMeter>,
    /// The beginning of the time that `services` covers.
    since: Instant,
    /// When the last report was sent, if that was empty.
    idle_since: Option<Instant>,
}

impl LoadMeter {
    pub fn new(
        scaled: watch::Receiver<ScaledServices>,
        workloads: watch::Receiver<Arc<Workloads>>,
        reports: mpsc::Sender<LoadReport>,
    ) -> Self {
        let services = BTreeMap::new();
        Self {
            scaled,
            workloads,
            reports,
            services,
            open_before: BTreeMap::new(),
            instances: None,
            since: Instant::now(),
            idle_since: None,
        }
    }

    /// Resolves when the collector should read its sources and call [`Self::report`].
    pub async fn due(&mut self) {
        while !self.is_needed() {
            tokio::select! {
                Ok(()) = self.scaled.changed() => {}
                Ok(()) = self.workloads.changed() => {}
                else => std::future::pending().await,
            }
        }
        sleep_until(self.since + LOAD_INTERVAL).await;
    }

    fn is_needed(&self) -> bool {
        self.scaled.borrow().all > 0 || !self.workloads.borrow().autoscaled.is_empty()
    }

    /// Takes what the sources have counted since they were last read.
    pub fn add(&mut self, observations: &[Observation], routing: &RoutingSnapshot) {
        if !self.is_needed() {
            self.services.clear();
            self.instances = None;
            self.since = Instant::now();
            return;
        }
        for observation in observations {
            let service = &observation.key.service;
            let Some(calls) = admitted_calls(observation).filter(|_| is_scaled(routing, service)) else { continue };
            let load = self.load_of(service);
            load.calls += calls;
            if observation.key.instance.is_some() {
                // What a longer request took before this report has been counted while it was open.
                load.busy += observation.stats.latency.sum_capped(LOAD_INTERVAL);
                load.has_direct_http |=
                    observation.key.source == Source::Kernel && observation.stats.counters.requests > 0;
            }
        }
    }

    /// Takes the requests that are open at the ingress and at the mesh proxy now. Call it once before each report.
    pub fn add_open_requests(&mut self, of_proxies: [OpenRequests; 2], routing: &RoutingSnapshot) {
        // A request of the ingress may pass the mesh proxy, too.
        let mut by_instance: BTreeMap<SocketAddr, u32> = BTreeMap::new();
        for (address, open) in of_proxies.into_iter().flatten() {
            by_instance.entry(address).and_modify(|known| *known = open.max(*known)).or_insert(open);
        }
        let directory = Directory::new(routing, by_instance.keys().map(SocketAddr::ip));
        let mut open_now: BTreeMap<Arc<str>, u32> = BTreeMap::new();
        for (address, open) in by_instance {
            if let Some(instance) = directory.instances_at(address).find(|one| is_scaled(routing, &one.service)) {
                *open_now.entry(instance.service.as_str().into()).or_default() += open;
            }
        }
        // One reading of short requests varies by chance. Those are known exactly from their latencies.
        for (service, open) in &open_now {
            self.load_of(service).open = self.open_before.get(service).copied().unwrap_or(0).min(*open);
        }
        self.open_before = open_now;
    }

    fn load_of(&mut self, service: &Arc<str>) -> &mut ServiceLoad {
        let empty = || ServiceLoad { service: Arc::clone(service), ..ServiceLoad::default() };
        self.services.entry(Arc::clone(service)).or_insert_with(empty)
    }

    /// `read_at` is when the sources were read.
    pub async fn report(&mut self, node: Arc<Node>, routing: RoutingSnapshot, read_at: Instant) {
        let span = read_at - std::mem::replace(&mut self.since, read_at);
        let services = std::mem::take(&mut self.services).into_values().collect();
        let mut report = LoadReport { span, services, allocs: Vec::new() };

        let workloads = Arc::clone(&self.workloads.borrow());
        let mut meter = self.instances.take().unwrap_or_default();
        if !workloads.autoscaled.is_empty() {
            let sampled = spawn_blocking(move || (meter.sample(&node, &workloads, &routing), meter));
            if let Ok((allocs, meter)) = sampled.await {
                report.allocs = allocs;
                self.instances = Some(meter);
            }
        }

        if report.is_empty() && self.idle_since.is_some_and(|at| at.elapsed() < IDLE_LOAD_INTERVAL) {
            return;
        }
        self.idle_since = report.is_empty().then(Instant::now);
        if self.reports.try_send(report).is_err() {
            self.idle_since = None;
            tracing::debug!("dropped a load report: the previous one is still being sent");
        }
    }
}

fn is_scaled(routing: &RoutingSnapshot, service: &str) -> bool {
    routing.services.get(service).is_some_and(|one| one.scaling != ServiceScaling::Fixed)
}

/// The calls that were meant for an instance. `None` if there was no such traffic, not even bytes. Requests that a proxy
/// has refused or answered itself, and connections that have failed, are no load and do not keep a service awake.
fn admitted_calls(Observation { key, stats, .. }: &Observation) -> Option<u64> {
    let counters = &stats.counters;
    let requests = match (key.instance, key.source) {
        (Some(_), _) => counters.requests,
        (None, Source::Ingress) => counters.unavailable + counters.timeouts,
        (None, _) => counters.requests.saturating_sub(counters.status_4xx),
    };
    let connections = counters.connections.saturating_sub(counters.connections_failed);
    let calls = requests + connections;
    let has_bytes = key.instance.is_some() && counters.bytes_in + counters.bytes_out > 0;
    (key.region.is_none() && (calls > 0 || has_bytes)).then_some(calls)
}

/// Sends each report once. A lost one is soon followed by the next.
pub async fn send_reports(mut reports: mpsc::Receiver<LoadReport>, servers: ServerClient) {
    // Keeps the connection open between reports.
    let mut _connection = None;
    while let Some(report) = reports.recv().await {
        let message = wire::traffic::encode_load(&report);
        let send = servers.call_any(|channel| {
            let message = message.clone();
            async move { TrafficClient::new(channel).report_load(message).await }
        });
        match timeout(SEND_TIMEOUT, send).await {
            Ok(Ok((_, connection))) => _connection = Some(connection),
            Ok(Err(status)) => tracing::debug!(error = status.message(), "failed to send a load report"),
            Err(_) => tracing::debug!("timed out sending a load report"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::AllocId;
    use traffic::{Caller, Counters, FlowKey};

    #[test]
    fn refused_calls_are_no_traffic_but_bytes_on_an_open_connection_are() {
        let calls = |instance: Option<AllocId>, counters: Counters| {
            let key = FlowKey { instance, ..FlowKey::new(Source::Ingress, Caller::Ingress, "web") };
            admitted_calls(&Observation::new(key, counters))
        };
        let instance = Some(AllocId::from_random(1));
        let refused = Counters { requests: 3, status_4xx: 3, bytes_out: 90, ..Counters::default() };
        assert_eq!(calls(None, refused), None);
        assert_eq!(calls(None, Counters { requests: 3, ..Counters::default() }), None, "redirects");
        assert_eq!(calls(None, Counters { requests: 3, unavailable: 2, ..Counters::default() }), Some(2));
        assert_eq!(calls(instance, refused), Some(3), "the instance has answered these");
        assert_eq!(calls(instance, Counters { connections: 2, connections_failed: 2, ..Counters::default() }), None);
        assert_eq!(calls(instance, Counters { bytes_in: 1, ..Counters::default() }), Some(0));
    }
}
