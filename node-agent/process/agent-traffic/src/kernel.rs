//! Turns readings of the kernel's traffic table into observations. Pure: the collector reads the table and removes
//! entries from it.
//!
//! The table's keys are addresses, so no id can be reused under them, and its entries only grow until they are removed
//! here. The first reading is the baseline, because the table may have been filled while no agent ran.

use super::directory::Directory;
use super::observation::{Connections, Observation};
use super::workloads::Callers;
use avoidance::{FailedConnections, InstanceKey};
use bpf_loader::{KernelCaller, OriginalDst, TrafficCounters, TrafficEnds, TrafficEntry, TrafficKey};
use dataplane::{KernelPort, Proto};
use model::{AllocId, NodeId, RoutingSnapshot};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use traffic::{Caller, Counters, FlowKey, OTHER, Source, Stats, Transport, Wake};

/// An entry is removed after this many readings without a change. What is counted between that reading and the removal
/// is lost.
const IDLE_READINGS_MAX: u32 = 12;
/// The same for entries of no service, such as those of a port scan, which must not crowd out the others.
const IDLE_READINGS_UNNAMED: u32 = 1;

/// The table at one moment.
#[derive(Debug, Default)]
pub struct Reading {
    pub entries: Vec<TrafficEntry>,
    /// The traffic that has found no room.
    pub other: TrafficCounters,
}

/// What gives callers, services and instances their names.
pub struct Names<'a> {
    pub node: NodeId,
    pub routing: &'a RoutingSnapshot,
    pub callers: &'a Callers,
    pub kernel_ports: &'a BTreeMap<KernelPort, String>,
}

#[derive(Debug)]
pub struct KernelTraffic {
    entries: BTreeMap<TrafficKey, Tracked>,
    other: TrafficCounters,
}

#[derive(Debug, Default)]
struct Tracked {
    counters: Box<TrafficCounters>,
    idle_readings: u32,
    /// Connections that the last reading has found without a reply, and has not counted as calls.
    undecided: u64,
    /// The last known names, for connections that outlive their caller's task or their instance's registration.
    caller: Option<Caller>,
    target: Option<Target>,
    /// It follows from the addresses, and so never changes.
    transport: Transport,
}

#[derive(Clone, Debug)]
struct Target {
    service: Arc<str>,
    route: Option<Arc<str>>,
    instance: Option<AllocId>,
}

impl Reading {
    pub fn has_node_ports(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry.ends.original_dst, OriginalDst::NodePort(_)))
    }
}

impl KernelTraffic {
    pub fn new(baseline: Reading) -> Self {
        let tracked =
            |entry: TrafficEntry| (entry.key, Tracked { counters: entry.counters.into(), ..Tracked::default() });
        Self { entries: baseline.entries.into_iter().map(tracked).collect_map(), other: baseline.other }
    }

    /// The traffic since the last reading.
    pub fn observe(&mut self, reading: Reading, names: &Names<'_>) -> Vec<Observation> {
        let mut before = std::mem::take(&mut self.entries);
        let mut changed = Vec::new();
        for entry in &reading.entries {
            let mut tracked = before.remove(&entry.key).unwrap_or_default();
            if *tracked.counters == entry.counters && tracked.undecided == 0 {
                tracked.idle_readings += 1;
                self.entries.insert(entry.key, tracked);
            } else {
                changed.push((entry, tracked));
            }
        }
        let directory = Directory::new(names.routing, changed.iter().flat_map(|(entry, _)| addresses(&entry.ends)));
        let mut observations = Vec::new();
        for (entry, mut tracked) in changed {
            tracked.caller = caller(entry.ends.caller, names.callers, &directory).or(tracked.caller);
            tracked.set_target(target(&entry.ends, names.kernel_ports, &directory));
            if tracked.transport == Transport::Unknown {
                tracked.transport = transport(&entry.ends, names, &directory);
            }
            if let Some(key) = tracked.key(&entry.ends) {
                let mut observed = observation(key, &entry.counters, &tracked.counters);
                tracked.defer_undecided(&entry.counters, &mut observed);
                observations.push(Observation { is_redirected: entry.ends.is_redirected, ..observed });
            }
            (*tracked.counters, tracked.idle_readings) = (entry.counters, 0);
            self.entries.insert(entry.key, tracked);
        }
        if reading.other != self.other {
            let key = FlowKey::new(Source::Kernel, Caller::Other, OTHER);
            observations.push(observation(key, &reading.other, &std::mem::replace(&mut self.other, reading.other)));
        }
        observations
    }

    /// Passes each idle entry to `remove`, and forgets it if that says that it is gone from the table.
    pub fn remove_idle(&mut self, mut remove: impl FnMut(&TrafficKey) -> bool) {
        self.entries.retain(|key, tracked| {
            let limit = if tracked.target.is_some() { IDLE_READINGS_MAX } else { IDLE_READINGS_UNNAMED };
            tracked.idle_readings < limit || !remove(key)
        });
    }
}

impl Tracked {
    fn set_target(&mut self, found: Option<Target>) {
        let Some(found) = found else { return };
        let known = self.target.take().filter(|known| known.service == found.service);
        self.target = Some(Target { instance: found.instance.or(known.and_then(|known| known.instance)), ..found });
    }

    /// Until an instance has replied, its connections may turn out to carry requests, which count in their place. So they
    /// wait for one reading.
    fn defer_undecided(&mut self, total: &TrafficCounters, observed: &mut Observation) {
        let earlier = std::mem::take(&mut self.undecided);
        if is_http(total) {
            return;
        }
        if total.bytes_out == 0 {
            self.undecided = observed.connections.established;
        }
        if earlier > 0 {
            observed.key.transport = self.transport;
        }
        let connections = &mut observed.stats.counters.connections;
        *connections = *connections + earlier - self.undecided;
    }

    /// `None` for traffic to an address that is no service's.
    fn key(&self, ends: &TrafficEnds) -> Option<FlowKey> {
        let Target { service, route, instance } = self.target.clone()?;
        let unknown = if matches!(ends.caller, KernelCaller::Cgroup(_)) { Caller::Node } else { Caller::Other };
        Some(FlowKey {
            source: Source::Kernel,
            caller: self.caller.clone().unwrap_or(unknown),
            service,
            route,
            instance,
            transport: self.transport,
            region: None,
        })
    }
}

/// The connections that have failed at the caller's node, unseen by the instance's. The kernel does not record their
/// frontend, so those of clients count for the service's first kernel port.
pub fn unanswered(
    failed: BTreeMap<InstanceKey, FailedConnections>,
    kernel_ports: &BTreeMap<KernelPort, String>,
) -> Vec<Observation> {
    let mut observations = Vec::new();
    for (InstanceKey { service, alloc, .. }, FailedConnections { of_clients, of_probes }) in failed {
        let port = kernel_ports.iter().find(|(port, owner)| port.proto == Proto::Tcp && **owner == service);
        let clients = match port {
            Some((port, _)) => (Caller::Outside, Some(route_name(port.port, port.proto)), of_clients),
            None => (Caller::Other, None, of_clients),
        };
        for (caller, route, failed) in [clients, (Caller::Node, None, of_probes)] {
            if failed > 0 {
                let key =
                    FlowKey { route, instance: Some(alloc), ..FlowKey::new(Source::Kernel, caller, service.as_str()) };
                let connections = Connections { failed, ..Connections::default() };
                observations.push(Observation { connections, ..Observation::new(key, connections.counters()) });
            }
        }
    }
    observations
}

/// Gives names to the kernel's wake requests.
pub fn wakes(requests: &[TrafficEnds], names: &Names<'_>) -> Vec<Wake> {
    let directory = Directory::new(names.routing, requests.iter().flat_map(addresses));
    let named = requests.iter().filter_map(|ends| {
        let service = target(ends, names.kernel_ports, &directory)?.service;
        Some(Wake { service, caller: caller(ends.caller, names.callers, &directory).unwrap_or(Caller::Other) })
    });
    named.collect()
}

fn addresses(ends: &TrafficEnds) -> impl Iterator<Item = IpAddr> + use<> {
    let caller = if let KernelCaller::Address(address) = ends.caller { Some(address) } else { None };
    let vip = if let OriginalDst::Vip(address) = ends.original_dst { Some(address) } else { None };
    [caller, vip, ends.instance.map(|instance| instance.ip())].into_iter().flatten()
}

pub fn caller(seen: KernelCaller, local: &Callers, directory: &Directory<'_>) -> Option<Caller> {
    local.get(&seen).cloned().or_else(|| match seen {
        KernelCaller::Outside => Some(Caller::Outside),
        KernelCaller::Address(address) if directory.is_node(address) => Some(Caller::Node),
        KernelCaller::Address(address) => directory.caller_at(address),
        KernelCaller::Cgroup(_) | KernelCaller::Netns(_) => None,
    })
}

fn target(
    ends: &TrafficEnds,
    kernel_ports: &BTreeMap<KernelPort, String>,
    directory: &Directory<'_>,
) -> Option<Target> {
    let first_instance = || directory.instances_at(ends.instance?).next();
    let (service, route) = match ends.original_dst {
        OriginalDst::Vip(vip) => match directory.service_at(vip) {
            Some(service) => (&service.name, None),
            // A guarded host port of another node.
            None if directory.is_node(vip) => (&first_instance()?.service, None),
            None => {
                let (address, service) =
                    directory.pool_service(vip, KernelPort { port: ends.port, proto: ends.proto })?;
                let route = format!("{}://{}", ends.proto.as_str(), std::net::SocketAddr::new(address, ends.port));
                (service, Some(route.into()))
            }
        },
        OriginalDst::NodePort(port) => match kernel_ports.get(&KernelPort { port, proto: ends.proto }) {
            Some(service) => (service, Some(route_name(port, ends.proto))),
            // The ingress counts what it serves at a slot's port itself, and is no instance.
            None => (&first_instance()?.service, directory.is_slot(port).then(|| route_name(port, ends.proto))),
        },
        OriginalDst::Instance => {
            // The mesh proxy counts its own connections.
            let port = ends.instance?.port();
            (&first_instance().filter(|instance| instance.connect_port != Some(port))?.service, None)
        }
    };
    let instance = ends.instance.and_then(|address| directory.instance_of(service, address));
    Some(Target { service: service.as_str().into(), route, instance: instance.map(|instance| instance.alloc_id) })
}

/// The kernel encrypts nothing, so what it did not redirect is plain unless both ends are on this node.
fn transport(ends: &TrafficEnds, names: &Names<'_>, directory: &Directory<'_>) -> Transport {
    let instance = ends.instance.and_then(|address| directory.instances_at(address).next());
    let Some(instance) = instance.filter(|_| !ends.is_redirected) else { return Transport::Unknown };
    let is_caller_here = || match ends.caller {
        KernelCaller::Outside => false,
        KernelCaller::Cgroup(_) | KernelCaller::Netns(_) => true,
        KernelCaller::Address(address) => {
            names.callers.contains_key(&ends.caller) || directory.node_at(address) == Some(names.node)
        }
    };
    match ends.proto {
        _ if Directory::node_of(instance) == Some(names.node) && is_caller_here() => Transport::SameNode,
        Proto::Tcp => Transport::Plain,
        Proto::Udp => Transport::PlainUdp,
    }
}

fn route_name(port: u16, proto: Proto) -> Arc<str> {
    format!("{}://:{port}", proto.as_str()).into()
}

fn observation(mut key: FlowKey, total: &TrafficCounters, before: &TrafficCounters) -> Observation {
    let delta = total.since(before);
    let connections = Connections {
        established: delta.connections,
        failed: delta.connect_failures,
        no_instance: delta.no_backend,
        denied: delta.denied,
        timed: delta.connects_timed,
        connect_us: delta.connect_us,
    };
    let [.., status_4xx, status_5xx] = delta.responses;
    let mut counters = Counters {
        requests: delta.responses.iter().sum::<u64>() + delta.unanswered,
        status_4xx,
        status_5xx,
        unavailable: delta.unanswered,
        resets: delta.resets,
        drops: delta.dropped,
        bytes_in: delta.bytes_in,
        bytes_out: delta.bytes_out,
        denied: delta.denied,
        would_deny: delta.would_deny,
        refused_plain: delta.refused_plain,
        forged_source: delta.forged_source,
        ..connections.counters()
    };
    // An attempt that was refused has put nothing on the network.
    if [delta.connections, counters.requests, delta.bytes_in, delta.bytes_out] == [0; 4] {
        key.transport = Transport::Unknown;
    }
    // Requests and connections are added up as calls, and one call must count once.
    if is_http(total) {
        counters.connections = counters.connections_failed;
    }
    let latency = delta.response_time.counts().map(|(bucket, count)| (bucket, u64::from(count))).collect();
    Observation { connections, ..Observation::new(key, Stats { counters, latency }) }
}

fn is_http(total: &TrafficCounters) -> bool {
    total.responses != [0; 5] || total.unanswered != 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{API, API_VIP, DB, WEB, alloc_id, here, routing};
    use bpf_loader::Latency;
    use model::JobId;
    use std::net::SocketAddr;
    use traffic::Histogram;

    const TASK: KernelCaller = KernelCaller::Cgroup(7);

    fn ends(caller: KernelCaller, original_dst: OriginalDst, instance: Option<SocketAddr>) -> TrafficEnds {
        TrafficEnds { caller, original_dst, port: 0, instance, proto: Proto::Tcp, is_redirected: false }
    }

    fn connections(connections: u64) -> TrafficCounters {
        TrafficCounters { connections, bytes_out: connections, ..TrafficCounters::default() }
    }

    fn reading(ends: TrafficEnds, counters: TrafficCounters) -> Reading {
        Reading { entries: vec![TrafficEntry { key: TrafficKey::default(), ends, counters }], ..Reading::default() }
    }

    fn to_api(counters: TrafficCounters) -> Reading {
        reading(ends(TASK, OriginalDst::Vip(API_VIP), Some(API)), counters)
    }

    fn observe(kernel: &mut KernelTraffic, reading: Reading) -> Vec<Observation> {
        let callers = [(TASK, Caller::Job(JobId::new("", "batch")))].into();
        let kernel_ports = [(KernelPort { port: 81, proto: Proto::Tcp }, "api".to_owned())].into();
        kernel.observe(
            reading,
            &Names { node: here(), routing: &routing(), callers: &callers, kernel_ports: &kernel_ports },
        )
    }

    fn counters(kernel: &mut KernelTraffic, reading: Reading) -> Vec<Counters> {
        observe(kernel, reading).into_iter().map(|observed| observed.stats.counters).collect()
    }

    fn calls(kernel: &mut KernelTraffic, total: u64) -> u64 {
        counters(kernel, to_api(connections(total))).iter().map(Counters::calls).sum()
    }

    #[test]
    fn an_adopted_table_and_a_recreated_entry_make_no_spike() {
        let mut kernel = KernelTraffic::new(to_api(connections(1_000_000)));
        assert_eq!(calls(&mut kernel, 1_000_003), 3);
        for _ in 0..IDLE_READINGS_MAX {
            kernel.remove_idle(|_| panic!("not idle for long enough"));
            assert_eq!(calls(&mut kernel, 1_000_003), 0);
        }
        kernel.remove_idle(|_| false);
        assert_eq!(calls(&mut kernel, 1_000_003), 0, "the removal has failed");
        kernel.remove_idle(|_| true);
        assert_eq!(calls(&mut kernel, 2), 2);
    }

    #[test]
    fn callers_services_and_instances_get_their_names() {
        let named = |ends| {
            let observed = observe(&mut KernelTraffic::new(Reading::default()), reading(ends, connections(1)));
            let FlowKey { caller, service, route, instance, .. } = observed.into_iter().next()?.key;
            Some((caller, format!("{service} {}", route.as_deref().unwrap_or("-")), instance))
        };
        let api = |caller, route: &str| Some((caller, format!("api {route}"), Some(alloc_id(API))));
        let vip = OriginalDst::Vip(API_VIP);
        let web = KernelCaller::Address(WEB.ip());
        assert_eq!(named(ends(TASK, vip, Some(API))), api(Caller::Job(JobId::new("", "batch")), "-"));
        assert_eq!(named(ends(KernelCaller::Cgroup(8), vip, Some(API))), api(Caller::Node, "-"));
        assert_eq!(named(ends(web, OriginalDst::Instance, Some(API))), api(Caller::Service("web".into()), "-"));
        let outside = |port| named(ends(KernelCaller::Outside, OriginalDst::NodePort(port), Some(API)));
        assert_eq!((outside(81), outside(25_000)), (api(Caller::Outside, "tcp://:81"), api(Caller::Outside, "-")));
        let refused = named(ends(KernelCaller::Netns(9), vip, None));
        assert_eq!(refused, Some((Caller::Other, "api -".to_owned(), None)));
        assert_eq!(named(ends(web, OriginalDst::Instance, Some((API.ip(), 22).into()))), None, "no service's port");
        assert_eq!(named(ends(web, OriginalDst::Instance, Some(DB))), None, "the mesh proxy counts it");
    }

    #[test]
    fn what_is_not_redirected_is_plain_unless_both_ends_are_on_this_node() {
        let transport = |ends, counters| {
            observe(&mut KernelTraffic::new(Reading::default()), reading(ends, counters))[0].key.transport
        };
        let local = ends(TASK, OriginalDst::Instance, Some(API));
        let remote = ends(TASK, OriginalDst::Instance, Some(WEB));
        let cases = [
            (local, Transport::SameNode),
            (remote, Transport::Plain),
            (TrafficEnds { proto: Proto::Udp, ..remote }, Transport::PlainUdp),
            (
                TrafficEnds { caller: KernelCaller::Outside, original_dst: OriginalDst::NodePort(81), ..local },
                Transport::Plain,
            ),
            (TrafficEnds { caller: KernelCaller::Address(WEB.ip()), ..local }, Transport::Plain),
            (TrafficEnds { is_redirected: true, ..remote }, Transport::Unknown),
        ];
        for (ends, expected) in cases {
            assert_eq!(transport(ends, connections(1)), expected, "{ends:?}");
        }
        let none = TrafficCounters::default();
        assert_eq!(transport(remote, TrafficCounters { bytes_out: 1, ..none }), Transport::Plain);
        assert_eq!(transport(remote, TrafficCounters { connect_failures: 1, ..none }), Transport::Unknown);
    }

    #[test]
    fn refusals_that_the_callers_node_counts_as_calls_are_none_here() {
        let refused = TrafficCounters { would_deny: 1, refused_plain: 2, forged_source: 3, ..Default::default() };
        let [seen] = counters(&mut KernelTraffic::new(Reading::default()), to_api(refused))[..] else { panic!() };
        assert_eq!((seen.calls(), seen.would_deny, seen.refused_plain, seen.forged_source), (0, 1, 2, 3));
    }

    #[test]
    fn names_outlive_the_task_and_the_instance() {
        let mut kernel = KernelTraffic::new(Reading::default());
        let first = observe(&mut kernel, to_api(connections(1)));
        let mut routing = routing();
        Arc::make_mut(routing.services.get_mut("api").unwrap()).instances.clear();
        let names = Names { node: here(), routing: &routing, callers: &Callers::new(), kernel_ports: &BTreeMap::new() };
        assert_eq!(kernel.observe(to_api(connections(2)), &names), first);
    }

    #[test]
    fn a_call_counts_once_as_a_request_or_as_a_connection() {
        let http = TrafficCounters { responses: [0, 5, 0, 1, 2], unanswered: 1, connect_failures: 1, ..connections(9) };
        let [http] = counters(&mut KernelTraffic::new(Reading::default()), to_api(http))[..] else { panic!() };
        assert_eq!((http.calls(), http.errors(), http.status_4xx), (10, 4, 1));
        let tcp = TrafficCounters { no_backend: 2, denied: 1, resets: 1, ..connections(4) };
        let [tcp] = counters(&mut KernelTraffic::new(Reading::default()), to_api(tcp))[..] else { panic!() };
        assert_eq!((tcp.calls(), tcp.errors(), tcp.resets), (7, 3, 1));
    }

    #[test]
    fn a_reading_between_a_connection_and_its_first_reply_counts_no_second_call() {
        let silent = || TrafficCounters { bytes_out: 0, ..connections(1) };
        let calls_after = |later: TrafficCounters| {
            let mut kernel = KernelTraffic::new(Reading::default());
            [silent(), later, later]
                .map(|total| counters(&mut kernel, to_api(total)).iter().map(Counters::calls).sum::<u64>())
        };
        assert_eq!(calls_after(TrafficCounters { responses: [0, 3, 0, 0, 0], ..connections(1) }), [0, 3u64, 0]);
        assert_eq!(calls_after(connections(1)), [0, 1, 0], "another protocol");
        assert_eq!(calls_after(silent()), [0, 1, 0], "an instance that never replies");
    }

    #[test]
    fn what_overflows_the_table_is_reported_as_other() {
        let other = |total| Reading { other: connections(total), ..Reading::default() };
        let [observed] = &observe(&mut KernelTraffic::new(other(10)), other(14))[..] else { panic!() };
        assert_eq!((&*observed.key.service, observed.stats.counters.connections), (OTHER, 4));
    }

    #[test]
    fn the_kernel_has_the_buckets_of_the_shared_histogram() {
        for micros in (0..40).flat_map(|bits| (8..16).map(move |step| (step << bits) / 8)) {
            let mut latency = Latency::default();
            let (octave, step) = Latency::position(micros);
            latency.buckets[octave][step] = 1;
            assert!(latency.counts().eq([(Histogram::bucket_of(micros), 1)]), "{micros}");
        }
    }
}
