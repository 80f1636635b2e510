//! Sums this node's observations by service, caller and source, for its metrics. Routes and instances are left out.

use super::observation::{Connections, Observation};
use super::refusals::{RecentRefusal, Refusals};
use metrics::{Family, Labels};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use traffic::{
    Caller, Counters, FlowKey, Histogram, MeshRefusal, OTHER, RefusalEntry, Source, Stats, Transport, Transports,
};

/// Further combinations of service and caller are counted as [`OTHER`].
const SERIES_MAX: usize = 1024;
/// A series without traffic for this long is removed.
const RETENTION: Duration = Duration::from_secs(3600);
/// The upper bounds of the metrics' buckets, as powers of two of microseconds. The shared histogram has them too.
const BOUNDS_LOG2: [u32; 9] = [8, 10, 12, 14, 16, 18, 20, 22, 24];

/// What became of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Delivery {
    Sent,
    NoSession,
    /// The server was too slow, or has refused it.
    Failed,
    /// The agent was held up, so the report would have covered too long a time.
    Late,
}

impl Delivery {
    pub const ALL: [Self; 4] = [Self::Sent, Self::NoSession, Self::Failed, Self::Late];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Sent => "sent",
            Self::NoSession => "no_session",
            Self::Failed => "failed",
            Self::Late => "late",
        }
    }
}

/// A handle; clones share the totals.
#[derive(Clone, Debug, Default)]
pub struct TrafficTotals(Arc<Mutex<Totals>>);

#[derive(Debug, Default)]
struct Totals {
    series: BTreeMap<SeriesKey, Series>,
    reports: BTreeMap<Delivery, u64>,
    refusals: Refusals,
}

type SeriesKey = (Arc<str>, Caller, Source);

#[derive(Debug)]
struct Series {
    stats: Stats,
    connections: Connections,
    by_transport: BTreeMap<Transport, Carried>,
    updated_at: Instant,
}

#[derive(Debug)]
struct Carried {
    calls: u64,
    bytes: u64,
    updated_at: Instant,
}

impl TrafficTotals {
    pub(super) fn add(&self, observations: &[Observation], now: Instant) {
        let all = &mut self.0.lock().series;
        all.retain(|_, series| now - series.updated_at < RETENTION);
        for Observation { key, stats, connections, .. } in observations {
            let transport = key.transport;
            let mut key = (Arc::clone(&key.service), key.caller.clone(), key.source);
            if all.len() >= SERIES_MAX && !all.contains_key(&key) {
                key = (OTHER.into(), Caller::Other, key.2);
            }
            let new = || Series {
                stats: Stats::default(),
                connections: Connections::default(),
                by_transport: BTreeMap::new(),
                updated_at: now,
            };
            let series = all.entry(key).or_insert_with(new);
            series.stats.add(stats);
            series.connections.add(connections);
            series.updated_at = now;
            if transport != Transport::Unknown {
                let carried =
                    series.by_transport.entry(transport).or_insert(Carried { calls: 0, bytes: 0, updated_at: now });
                carried.calls += stats.counters.calls();
                carried.bytes += stats.counters.bytes_in + stats.counters.bytes_out;
                carried.updated_at = now;
            }
        }
    }

    pub(super) fn add_refusals(&self, entries: Vec<RefusalEntry>, now: Instant) {
        self.0.lock().refusals.add(entries, now);
    }

    /// What the mesh proxy has refused within the last hour, the latest first.
    pub fn recent_refusals(&self) -> Vec<RecentRefusal> {
        self.0.lock().refusals.recent(Instant::now())
    }

    /// How many refusals the mesh proxy has reported to this agent.
    pub fn refusal_counts(&self) -> BTreeMap<MeshRefusal, u64> {
        self.0.lock().refusals.counts().clone()
    }

    /// The transports that this node has observed within `window`, by service.
    pub fn transports(&self, window: Duration) -> BTreeMap<Arc<str>, Transports> {
        let mut by_service = BTreeMap::<Arc<str>, Transports>::new();
        for ((service, ..), series) in &self.0.lock().series {
            let recent = series.by_transport.iter().filter(|(_, carried)| carried.updated_at.elapsed() < window);
            by_service.entry(Arc::clone(service)).or_default().add(recent.map(|(transport, _)| *transport).collect());
        }
        by_service
    }

    pub(super) fn count_report(&self, delivery: Delivery) {
        *self.0.lock().reports.entry(delivery).or_default() += 1;
    }

    pub fn metric_families(&self) -> Vec<Family> {
        let totals = self.0.lock();
        let count = |delivery: Delivery| {
            (vec![("result", delivery.as_str().to_owned())], totals.reports.get(&delivery).copied().unwrap_or(0) as f64)
        };
        let help = "Reports of traffic and resource usage for the servers. All but those that were `sent` are lost.";
        let reports = Family::counter("meshctl_node_traffic_reports_total", help).series(Delivery::ALL.map(count));
        let series: Vec<_> = totals.series.iter().map(|(key, series)| (labels(key), series)).collect();
        let of_series = (!series.is_empty()).then(|| {
            request_families(&series).into_iter().chain(flow_families(&series)).chain(security_families(&series))
        });
        of_series.into_iter().flatten().chain([reports]).collect()
    }

    /// Totals that have every metric, from which the reference of metrics is generated.
    pub fn example() -> Self {
        let totals = Self::default();
        totals.add(&[example_observation("web")], Instant::now());
        totals
    }
}

fn example_observation(service: &str) -> Observation {
    let key = FlowKey::new(Source::Kernel, Caller::Service("shop@team".into()), service);
    let mut stats = Stats::from(Counters { requests: 3, status_5xx: 1, denied: 1, ..Counters::default() });
    for millis in [2, 3, 700] {
        stats.latency.record(Duration::from_millis(millis));
    }
    let connections = Connections { established: 1, timed: 1, connect_us: 250, ..Connections::default() };
    Observation { connections, ..Observation::new(FlowKey { transport: Transport::Plain, ..key }, stats) }
}

type Labelled<'a> = [(Labels, &'a Series)];

fn request_families(all: &Labelled<'_>) -> [Family; 2] {
    let http = || all.iter().filter(|(_, series)| series.stats.counters.requests != 0);
    let requests = http().flat_map(|(labels, series)| {
        let Counters { requests, status_4xx, status_5xx, unavailable, timeouts, .. } = series.stats.counters;
        let ok = requests.saturating_sub(status_4xx + status_5xx + unavailable + timeouts);
        split(
            labels,
            "result",
            [("ok", ok), ("4xx", status_4xx), ("5xx", status_5xx), ("failed", unavailable + timeouts)],
        )
    });
    [
        Family::counter(
            "meshctl_service_requests_total",
            "HTTP requests that this node observed. `ok` is a status below 400; `failed` means that no instance answered.",
        )
        .series(requests),
        Family::histogram("meshctl_service_request_duration_seconds", "Latency of HTTP requests. The sum is an estimate.")
            .distributions(http().map(|(labels, series)| (labels.clone(), coarse(&series.stats.latency)))),
    ]
}

fn flow_families(all: &Labelled<'_>) -> [Family; 5] {
    let counter = |name: &str, help, value: fn(&Counters) -> u64| {
        let series = all.iter().map(|(labels, series)| (labels.clone(), value(&series.stats.counters) as f64));
        Family::counter(name, help).series(series)
    };
    let connections = all.iter().flat_map(|(labels, series)| {
        let Connections { established, failed, no_instance, denied, .. } = series.connections;
        let results =
            [("established", established), ("failed", failed), ("no_instance", no_instance), ("denied", denied)];
        split(labels, "result", results)
    });
    let connect_times = all.iter().filter(|(_, series)| series.connections.timed != 0).map(|(labels, series)| {
        let Connections { timed, connect_us, .. } = series.connections;
        (labels.clone(), metrics::Histogram { sum: connect_us as f64 / 1e6, buckets: vec![(f64::INFINITY, timed)] })
    });
    let bytes = all.iter().flat_map(|(labels, series)| {
        split(labels, "direction", [("in", series.stats.counters.bytes_in), ("out", series.stats.counters.bytes_out)])
    });
    [
        Family::counter("meshctl_service_connections_total", "Attempted TCP connections, and UDP flows.")
            .series(connections),
        Family::histogram(
            "meshctl_service_connect_duration_seconds",
            "Time to connect to an instance. It has only a sum and a count.",
        )
        .distributions(connect_times),
        Family::counter("meshctl_service_bytes_total", "Payload to the service (`in`) and from it (`out`).")
            .series(bytes),
        counter("meshctl_service_resets_total", "Established connections that the instance's end reset.", |all| {
            all.resets
        }),
        counter("meshctl_service_dropped_packets_total", "Packets dropped for lack of an instance.", |all| all.drops),
    ]
}

fn security_families(all: &Labelled<'_>) -> [Family; 3] {
    let by_transport = |value: fn(&Carried) -> u64| {
        all.iter().flat_map(move |(labels, series)| {
            let transports = series.by_transport.iter();
            transports.flat_map(move |(transport, sum)| split(labels, "transport", [(transport.as_str(), value(sum))]))
        })
    };
    let refusals = all.iter().flat_map(|(labels, series)| {
        let counts = MeshRefusal::ALL.map(|reason| (reason.as_str(), reason.count_in(&series.stats.counters)));
        split(labels, "reason", counts).into_iter().filter(|(_, count)| *count > 0.0)
    });
    [
        Family::counter(
            "meshctl_service_transport_calls_total",
            "Requests and connections by `transport`: `mtls`, `same_node`, `plain` or `plain_udp`.",
        )
        .series(by_transport(|carried| carried.calls)),
        Family::counter("meshctl_service_transport_bytes_total", "Payload in both directions, by `transport`.")
            .series(by_transport(|carried| carried.bytes)),
        Family::counter(
            "meshctl_service_refusals_total",
            "Connections and requests that this node refused, by `reason`. `would_deny` was let through by audit mode.",
        )
        .series(refusals),
    ]
}

/// One series for each value of a further label.
fn split<const N: usize>(labels: &Labels, name: &'static str, values: [(&str, u64); N]) -> [(Labels, f64); N] {
    values.map(|(value, count)| (labels.iter().cloned().chain([(name, value.to_owned())]).collect(), count as f64))
}

fn labels((service, caller, source): &SeriesKey) -> Labels {
    let caller = match caller {
        Caller::Service(key) => format!("service:{key}"),
        Caller::Job(id) => format!("job:{}", model::namespace::key(id.namespace(), id.name())),
        Caller::Ingress => "ingress".to_owned(),
        Caller::Node => "node".to_owned(),
        Caller::Outside => "outside".to_owned(),
        Caller::Region(name) => format!("region:{name}"),
        Caller::Other => "other".to_owned(),
    };
    let source = match source {
        Source::Kernel => "kernel",
        Source::Ingress => "ingress",
        Source::Mesh => "mesh",
    };
    vec![("service", service.to_string()), ("caller", caller), ("source", source.to_owned())]
}

/// The histogram with few buckets, for Prometheus.
fn coarse(latency: &Histogram) -> metrics::Histogram {
    let bounds = BOUNDS_LOG2.map(|bits| (1_u64 << bits) as f64 / 1e6).into_iter().chain([f64::INFINITY]);
    let mut coarse = metrics::Histogram { sum: 0.0, buckets: bounds.map(|bound| (bound, 0)).collect() };
    for (bucket, count) in latency.buckets() {
        let middle = Histogram::from_iter([(bucket, 1)]).quantile(0.5).unwrap_or_default().as_secs_f64();
        coarse.sum += middle * count as f64;
        let at = coarse.buckets.partition_point(|(bound, _)| *bound < middle);
        coarse.buckets[at].1 += count;
    }
    coarse
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(totals: &TrafficTotals, name: &str, (label, value): (&str, &str)) -> Vec<f64> {
        let samples = totals.metric_families().into_iter().flat_map(Family::samples);
        let has_label = |labels: &Labels| labels.iter().any(|(name, found)| *name == label && found == value);
        samples.filter(|sample| sample.name == name && has_label(&sample.labels)).map(|sample| sample.value).collect()
    }

    #[test]
    fn observations_add_up() {
        let totals = TrafficTotals::example();
        totals.add(&[example_observation("web")], Instant::now());
        let requests = values(&totals, "meshctl_service_requests_total", ("caller", "service:shop@team"));
        assert_eq!(requests, [4.0, 0.0, 2.0, 0.0]);
        assert_eq!(values(&totals, "meshctl_service_transport_calls_total", ("transport", "plain")), [6.0]);
        assert_eq!(values(&totals, "meshctl_service_refusals_total", ("service", "web")), [2.0]);
        let latency = coarse(&example_observation("web").stats.latency);
        let occupied: Vec<_> = latency.buckets.into_iter().filter(|(_, count)| *count != 0).collect();
        assert_eq!(occupied, [(0.004096, 2), (1.048576, 1)]);
        assert!((latency.sum / 0.705 - 1.0).abs() < 0.07, "{}", latency.sum);
    }

    #[test]
    fn series_past_the_limit_are_folded_and_idle_ones_expire() {
        let totals = TrafficTotals::default();
        let now = Instant::now();
        totals
            .add(&(0..SERIES_MAX + 5).map(|number| example_observation(&number.to_string())).collect::<Vec<_>>(), now);
        assert_eq!(values(&totals, "meshctl_service_connections_total", ("service", OTHER))[0], 5.0);
        totals.add(&[example_observation("web")], now + RETENTION);
        assert_eq!(totals.0.lock().series.len(), 1);
    }
}
