//! Adds connections that were load-balanced at their socket to the node's reports. The kernel counts their traffic only
//! when they close, so reports add the traffic of those that are still open.

use super::flows::{Surrogates, matches_query, original};
use bpf_loader::{BackendCounters, SocketLbConnection, SocketLbConnections};
use nomad_api::routes::{FlowQuery, FlowReport, RouteFlow, RouteReport};
use ordered::SharedSort;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;
use usertext::one_line;

/// After listing the sockets, reports wait this many times the duration of the listing before they list them again. On
/// a node with very many sockets, a listing takes a large fraction of a second.
const COOLDOWN_FACTOR: u32 = 20;

/// Lists the load-balanced connections of some network namespaces.
#[derive(Debug)]
pub struct SocketLister {
    pub sockets: SocketLbConnections,
    pub namespaces: Vec<PathBuf>,
}

impl SocketLister {
    /// Blocks for up to some milliseconds per namespace.
    fn list(&self) -> impl Iterator<Item = SocketLbConnection> + '_ {
        self.namespaces.iter().flat_map(|netns| {
            let listed = self.sockets.list(netns);
            let listed = listed.inspect_err(|error| {
                tracing::debug!(
                    error = one_line(error),
                    netns = %netns.display(),
                    "failed to list the sockets of a network namespace"
                );
            });
            listed.unwrap_or_default()
        })
    }
}

/// The traffic that was last reported for each instance. It keeps the counters monotonic: a connection that closes
/// between the reading of the counters and of the sockets is in neither.
#[derive(Debug, Default)]
pub struct TrafficTotals {
    /// Packets and bytes, by the backend's ids and its allocation.
    traffic: BTreeMap<(Vec<u32>, String), [u64; 2]>,
    cooldown_until: Option<Instant>,
}

impl TrafficTotals {
    /// Adds what open connections have sent to a report whose counters were read before. `ids` are those of its
    /// backends, in order.
    pub fn add_open_sockets(&mut self, report: &mut RouteReport, ids: &[Vec<u32>], lister: &SocketLister) {
        let started = Instant::now();
        let is_due = self.cooldown_until.is_none_or(|until| until <= started);
        let open = if is_due { sum(lister.list()) } else { BTreeMap::new() };
        if is_due {
            self.cooldown_until = Some(started + started.elapsed() * (COOLDOWN_FACTOR + 1));
        }
        self.add(report, ids, &open);
    }

    fn add(&mut self, report: &mut RouteReport, ids: &[Vec<u32>], open: &BTreeMap<u32, BackendCounters>) {
        let mut traffic = BTreeMap::new();
        let backends = report.services.iter_mut().flat_map(|service| &mut service.backends);
        for (backend, ids) in backends.zip(ids) {
            for open in ids.iter().filter_map(|id| open.get(id)) {
                backend.packets += open.packets;
                backend.bytes += open.bytes;
            }
            let key = (ids.clone(), backend.alloc_id.clone());
            let [packets, bytes] = self.traffic.get(&key).copied().unwrap_or_default();
            backend.packets = packets.max(backend.packets);
            backend.bytes = bytes.max(backend.bytes);
            traffic.insert(key, [backend.packets, backend.bytes]);
        }
        self.traffic = traffic;
    }
}

/// What will be added to the counters of each backend.
fn sum(sockets: impl Iterator<Item = SocketLbConnection>) -> BTreeMap<u32, BackendCounters> {
    let mut sums = BTreeMap::<u32, BackendCounters>::new();
    for (id, counted) in sockets.filter_map(|socket| socket.uncounted) {
        let sum = sums.entry(id).or_default();
        sum.packets += counted.packets;
        sum.bytes += counted.bytes;
    }
    sums
}

/// Adds the connections to the matching flows, most recent first.
pub fn add_flows(report: &mut FlowReport, query: &FlowQuery, surrogates: &Surrogates, lister: &SocketLister) {
    merge(report, query, surrogates, lister.list());
}

fn merge(
    report: &mut FlowReport,
    query: &FlowQuery,
    surrogates: &Surrogates,
    sockets: impl Iterator<Item = SocketLbConnection>,
) {
    let of = |socket: SocketLbConnection| (socket.idle_ms, to_route_flow(&socket, surrogates));
    let mut found: Vec<(u32, RouteFlow)> = sockets.map(of).filter(|(_, flow)| matches_query(query, flow)).collect();
    found.shared_sort_by_key(|(idle, _)| *idle);
    report.matching += found.len();
    // The two lists have timestamps of different clocks, so they are interleaved by rank.
    let found = found.into_iter().map(|(_, flow)| flow).enumerate();
    let mut all: Vec<_> = std::mem::take(&mut report.flows).into_iter().enumerate().chain(found).collect();
    all.shared_sort_by_key(|(rank, _)| *rank);
    report.flows = all.into_iter().take(query.limit).map(|(_, flow)| flow).collect();
}

fn to_route_flow(socket: &SocketLbConnection, surrogates: &Surrogates) -> RouteFlow {
    RouteFlow {
        proto: "tcp".to_owned(),
        service: String::new(),
        client: Some(socket.client.ip()),
        client_port: socket.client.port(),
        seen_port: socket.client.port(),
        original_dst: original(surrogates, socket.original_dst),
        original_dst_port: socket.original_dst_port,
        backend: socket.backend.ip(),
        backend_port: socket.backend.port(),
        entry: None,
        state: socket.phase.as_str().to_owned(),
        sent: Some(socket.sent),
        received: Some(socket.received),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bpf_loader::FlowPhase;
    use nomad_api::routes::{RouteBackend, RouteService};

    fn report(counted: &[(&str, u64)]) -> RouteReport {
        let backend = |(alloc, packets): &(&str, u64)| RouteBackend {
            alloc_id: (*alloc).to_owned(),
            node: "n1".to_owned(),
            address: [10, 64, 0, 2].into(),
            port: 8080,
            proto: "tcp".to_owned(),
            weight: 1,
            state: "active".to_owned(),
            reason: String::new(),
            ring_share: 0.5,
            packets: *packets,
            bytes: packets * 100,
            flows: 1,
            resets: 0,
            connections: None,
            moved: None,
        };
        let service = RouteService { backends: counted.iter().map(backend).collect(), ..RouteService::default() };
        RouteReport { services: vec![service], ..RouteReport::default() }
    }

    fn socket(client_port: u16, idle_ms: u32, uncounted: Option<(u32, u64)>) -> SocketLbConnection {
        let counted = |(id, packets)| (id, BackendCounters { packets, bytes: packets * 100, flows: 0 });
        SocketLbConnection {
            client: ([10, 64, 0, 3], client_port).into(),
            original_dst: [10, 43, 0, 1].into(),
            original_dst_port: 80,
            backend: ([10, 64, 0, 2], 8080).into(),
            phase: FlowPhase::Open,
            sent: 7,
            received: 9,
            idle_ms,
            uncounted: uncounted.map(counted),
        }
    }

    #[test]
    fn open_connections_count_once_and_counters_are_monotonic() {
        let mut reported = TrafficTotals::default();
        let mut add = |counted: &[(&str, u64)], open: &[SocketLbConnection]| {
            let mut report = report(counted);
            reported.add(&mut report, &[vec![1], vec![2]], &sum(open.iter().cloned()));
            report.services[0].backends.iter().map(|backend| (backend.packets, backend.bytes)).collect::<Vec<_>>()
        };
        let open = [socket(1, 0, Some((1, 40))), socket(2, 0, Some((1, 2))), socket(3, 0, None)];
        assert_eq!(add(&[("a", 3), ("b", 5)], &open), [(45, 4_500), (5, 500)]);
        assert_eq!(add(&[("a", 3), ("b", 5)], &[]), [(45, 4_500), (5, 500)], "ended while the sockets were read");
        assert_eq!(add(&[("a", 45), ("b", 6)], &[]), [(45, 4_500), (6, 600)], "the kernel has counted them");
        assert_eq!(add(&[("c", 1), ("b", 6)], &[])[0], (1, 100), "the id is another backend's");
    }

    #[test]
    fn connections_are_merged_into_matching_flows() {
        let surrogates = Surrogates::new();
        let flow = |port| to_route_flow(&socket(port, 0, None), &surrogates);
        assert_eq!(
            (flow(1).original_dst, flow(1).sent, flow(1).received),
            ("10.43.0.1".parse().ok(), Some(7), Some(9))
        );
        let mut reported = FlowReport::default();
        let query = FlowQuery { limit: 3, ..FlowQuery::default() };
        reported.flows = vec![flow(1), flow(2)];
        reported.matching = 2;
        merge(&mut reported, &query, &surrogates, [socket(3, 50, None), socket(4, 10, None)].into_iter());
        let ports: Vec<u16> = reported.flows.iter().map(|flow| flow.client_port).collect();
        assert_eq!((reported.matching, ports), (4, vec![1, 4, 2]));
        let elsewhere = FlowQuery { port: Some(81), limit: 9, ..FlowQuery::default() };
        let mut none = FlowReport::default();
        merge(&mut none, &elsewhere, &surrogates, [socket(3, 50, None)].into_iter());
        assert_eq!((none.matching, none.flows.len()), (0, 0));
    }
}
