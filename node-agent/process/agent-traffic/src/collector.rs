//! Reads all sources at a steady interval, and passes what they have counted on.

use super::kernel::{KernelTraffic, Names, Reading};
use super::load::wakes::{self, Waker};
use super::load::{self, LoadMeter};
use super::observation::Observation;
use super::redirected::Redirected;
use super::reporter;
use super::totals::Delivery;
use super::unmatched::{self, Unmatched};
use super::usage::UsageMeter;
use super::workloads::{self, Workloads};
use super::{LiveTotals, TrafficTotals, proxies, refusals};
use agent_allocs::Allocs;
use agent_core::cluster::SessionStatus;
use agent_core::cluster::client::ServerClient;
use agent_core::datapath::{DataPath, NetError};
use agent_core::util::clock::now;
use agent_daemons::ingress::Ingress;
use agent_daemons::service_mesh::ServiceMesh;
use bpf_loader::{KernelError, TrafficTable};
use dataplane::KernelPort;
use futures::future::BoxFuture;
use model::{Node, NodeId, RoutingSnapshot};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tracing::Instrument;
use traffic::unmatched::Hints;
use traffic::{REPORT_INTERVAL, Report, Wake};
use usertext::one_line;

/// How long a daemon or the data path may take to answer.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);
/// A report that covers more time than this would be a spike in the servers' series.
const REPORT_SPAN_MAX: Duration = REPORT_INTERVAL.saturating_mul(3);

/// Failed calls that wait to be turned into wake requests. Callers that go on failing are reported again.
const FAILED_CALLS_MAX: usize = 256;

/// The handles that collecting needs.
pub struct Collector {
    pub data_path: Arc<dyn DataPath>,
    pub ingress: Ingress,
    pub avoidance: agent_avoidance::Avoidance,
    pub service_mesh: ServiceMesh,
    pub allocs: Allocs,
    pub node: watch::Receiver<Arc<Node>>,
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub servers: ServerClient,
    pub session: watch::Receiver<SessionStatus>,
    pub totals: TrafficTotals,
    pub live: LiveTotals,
    pub unmatched: Unmatched,
    pub data_dir: PathBuf,
    pub dns_domain: String,
}

/// What the autoscaler gets of each reading.
struct LoadSinks {
    meter: LoadMeter,
    failed_calls: mpsc::Sender<Wake>,
}

/// The kernel's table, and what has been read of it.
struct Kernel {
    table: TrafficTable,
    traffic: KernelTraffic,
    /// As the data path last listed them.
    kernel_ports: BTreeMap<KernelPort, String>,
    unmatched: Unmatched,
    /// That of the routing whose virtual addresses the table watches.
    watched: Option<model::Generation>,
}

impl Collector {
    /// Runs for as long as the agent does.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tasks = JoinSet::new();
            let (workloads_tx, workloads) = watch::channel(Arc::default());
            tasks.spawn(workloads::follow(self.allocs.clone(), self.node.clone(), workloads_tx).in_current_span());
            let (reports, queue) = mpsc::channel(1);
            let reporter = reporter::run(queue, self.servers.clone(), self.session.clone(), self.totals.clone());
            tasks.spawn(reporter.in_current_span());
            let mut load = self.start_load_reports(&workloads, &mut tasks);

            let mut kernel = self.open_kernel().await;
            let mut redirected = Redirected::default();
            // What the daemons have counted while no agent ran.
            self.observe_proxies(&Workloads::default()).await;
            let meter = Arc::new(Mutex::new(UsageMeter::default()));
            let mut ticks = interval(REPORT_INTERVAL);
            let mut last_tick = Instant::now();
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            ticks.reset();
            // A step of the servers' series has two reports, and needs one sample.
            for has_usage in [true, false].into_iter().cycle() {
                let mut observations = Vec::new();
                loop {
                    let is_load_due = tokio::select! {
                        biased;
                        _ = ticks.tick() => break,
                        () = load.meter.due() => true,
                        () = self.live.wanted() => false,
                    };
                    let workloads = Arc::clone(&workloads.borrow());
                    let read_at = Instant::now();
                    observations.extend(self.observe(&mut kernel, &mut redirected, &workloads, &mut load).await);
                    if is_load_due {
                        let node = Arc::clone(&self.node.borrow());
                        load.meter.add_open_requests(self.open_requests().await, &self.routing());
                        load.meter.report(node, self.routing(), read_at).await;
                    }
                }
                let is_late = std::mem::replace(&mut last_tick, Instant::now()).elapsed() > REPORT_SPAN_MAX;
                let workloads = Arc::clone(&workloads.borrow());
                observations.extend(self.observe(&mut kernel, &mut redirected, &workloads, &mut load).await);
                self.totals.add(&observations, last_tick.into_std());
                let mut report = if has_usage { self.sample_usage(&meter, workloads).await } else { Report::default() };
                observations.into_iter().for_each(|observed| report.record(observed.key, &observed.stats));
                if (has_usage || report.has_flows()) && (is_late || reports.try_send(report).is_err()) {
                    self.totals.count_report(Delivery::Late);
                }
            }
        })
    }

    fn start_load_reports(&self, workloads: &watch::Receiver<Arc<Workloads>>, tasks: &mut JoinSet<()>) -> LoadSinks {
        let (scaled_tx, scaled) = watch::channel(Default::default());
        tasks.spawn(load::follow(self.routing.clone(), scaled_tx).in_current_span());
        let (reports, queue) = mpsc::channel(1);
        tasks.spawn(load::send_reports(queue, self.servers.clone()).in_current_span());
        let (failed_calls_tx, failed_calls) = mpsc::channel(FAILED_CALLS_MAX);
        let waker = Waker {
            node: self.node.borrow().id,
            data_path: Arc::clone(&self.data_path),
            ingress: self.ingress.clone(),
            service_mesh: self.service_mesh.clone(),
            servers: self.servers.clone(),
            routing: self.routing.clone(),
            workloads: workloads.clone(),
            scaled: scaled.clone(),
            failed_calls,
        };
        tasks.spawn(waker.run().in_current_span());
        LoadSinks { meter: LoadMeter::new(scaled, workloads.clone(), reports), failed_calls: failed_calls_tx }
    }

    /// `None` on a node without a data path.
    async fn open_kernel(&self) -> Option<Kernel> {
        let opened = self.data_path.traffic_table().await.and_then(|table| {
            let traffic = KernelTraffic::new(read(&table)?);
            Ok(Kernel {
                table,
                traffic,
                kernel_ports: BTreeMap::new(),
                unmatched: self.unmatched.clone(),
                watched: None,
            })
        });
        if let Err(error) = &opened
            && !matches!(error, NetError::Unsupported | NetError::Stopped)
        {
            let error = one_line(error);
            tracing::error!(error, "failed to open the kernel's traffic counters; restart the agent to report them");
        }
        opened.ok()
    }

    /// What all sources have counted since the last call.
    async fn observe(
        &self,
        kernel: &mut Option<Kernel>,
        redirected: &mut Redirected,
        workloads: &Arc<Workloads>,
        load: &mut LoadSinks,
    ) -> Vec<Observation> {
        let (mut observations, of_proxies) =
            tokio::join!(self.observe_kernel(kernel, workloads), self.observe_proxies(workloads));
        observations.extend(of_proxies);
        redirected.reconcile(&mut observations, Instant::now().into_std());
        load.meter.add(&observations, &self.routing());
        for wake in observations.iter().filter_map(wakes::of_failed_call) {
            let _ = load.failed_calls.try_send(wake);
        }
        // Only now, because a denied call must not look like one that has found no instance.
        crate::observation::detach_denials(&mut observations);
        // Likewise, because these are no load.
        observations.extend(self.observe_unanswered().await);
        self.live.add(&observations);
        observations
    }

    async fn observe_kernel(&self, slot: &mut Option<Kernel>, workloads: &Arc<Workloads>) -> Vec<Observation> {
        let Some(mut kernel) = slot.take() else { return Vec::new() };
        let data_path = Arc::clone(&self.data_path);
        let runtime = tokio::runtime::Handle::current();
        let node = self.node.borrow().id;
        let routing = self.routing();
        let workloads = Arc::clone(workloads);
        let observe = move || {
            let kernel_ports =
                || runtime.block_on(async { timeout(SOURCE_TIMEOUT, data_path.kernel_ports()).await.ok()?.ok() });
            let observed = kernel.observe(node, &routing, &workloads, kernel_ports);
            (kernel, observed)
        };
        let Ok((kernel, observed)) = spawn_blocking(observe).await else { return Vec::new() };
        *slot = Some(kernel);
        let log = |error: &KernelError| tracing::warn!(error = one_line(error), "failed to read the traffic counters");
        observed.inspect_err(log).unwrap_or_default()
    }

    async fn observe_unanswered(&self) -> Vec<Observation> {
        let failed = self.avoidance.take_failed_connections();
        if failed.is_empty() {
            return Vec::new();
        }
        // Without the ports, the connections count for the service, and for none of its routes.
        let kernel_ports = timeout(SOURCE_TIMEOUT, self.data_path.kernel_ports()).await.ok().and_then(Result::ok);
        crate::kernel::unanswered(failed, &kernel_ports.unwrap_or_default())
    }

    async fn observe_proxies(&self, workloads: &Workloads) -> Vec<Observation> {
        let (of_ingress, of_mesh, refused, lookups) = tokio::join!(
            timeout(SOURCE_TIMEOUT, self.ingress.take_traffic()),
            timeout(SOURCE_TIMEOUT, self.service_mesh.take_traffic()),
            timeout(SOURCE_TIMEOUT, self.service_mesh.take_refusals()),
            timeout(SOURCE_TIMEOUT, agent_daemons::resolver::take_failures(&self.data_dir)),
        );
        let of_ingress = of_ingress.unwrap_or_default();
        let of_mesh = of_mesh.unwrap_or_default();
        let node = self.node.borrow().id;
        let routing = self.routing();
        let refused = refused.unwrap_or_default();
        let hints = Hints { routing: &routing, domain: &self.dns_domain, namespaces: None };
        self.unmatched.add_lookups(lookups.unwrap_or_default(), &hints, &workloads.callers);
        self.unmatched.add_requests(&of_ingress, &routing, &workloads.callers);
        let mut observations = proxies::observe(of_ingress, of_mesh, &routing, &workloads.callers, node);
        observations.extend(refused.iter().map(|entry| refusals::observation(entry, &routing)));
        self.totals.add_refusals(refused, Instant::now().into_std());
        observations
    }

    async fn open_requests(&self) -> [ingress::open_requests::OpenRequests; 2] {
        let (of_ingress, of_mesh) = tokio::join!(
            timeout(SOURCE_TIMEOUT, self.ingress.open_requests()),
            timeout(SOURCE_TIMEOUT, self.service_mesh.open_requests()),
        );
        [of_ingress.unwrap_or_default(), of_mesh.unwrap_or_default()]
    }

    async fn sample_usage(&self, meter: &Arc<Mutex<UsageMeter>>, workloads: Arc<Workloads>) -> Report {
        let meter = Arc::clone(meter);
        let node = Arc::clone(&self.node.borrow());
        spawn_blocking(move || meter.lock().sample(&node, &workloads.tasks, now())).await.unwrap_or_default()
    }

    fn routing(&self) -> RoutingSnapshot {
        self.routing.borrow().clone().unwrap_or_default()
    }
}

impl Kernel {
    /// Makes two system calls for each entry, and so blocks. `kernel_ports` is called only if an entry needs them.
    fn observe(
        &mut self,
        node: NodeId,
        routing: &RoutingSnapshot,
        workloads: &Workloads,
        kernel_ports: impl FnOnce() -> Option<BTreeMap<KernelPort, String>>,
    ) -> Result<Vec<Observation>, KernelError> {
        if self.watched != Some(routing.generation) {
            unmatched::watch_vips(&mut self.table, routing)?;
            self.watched = Some(routing.generation);
        }
        self.unmatched.add_connections(&mut self.table, &workloads.callers)?;

        let reading = read(&self.table)?;
        if let Some(listed) = reading.has_node_ports().then(kernel_ports).flatten() {
            self.kernel_ports = listed;
        }
        let names = Names { node, routing, callers: &workloads.callers, kernel_ports: &self.kernel_ports };
        let observations = self.traffic.observe(reading, &names);
        self.traffic.remove_idle(|key| self.table.remove(key).is_ok());
        Ok(observations)
    }
}

fn read(table: &TrafficTable) -> Result<Reading, KernelError> {
    Ok(Reading { entries: table.entries()?, other: table.other()? })
}
