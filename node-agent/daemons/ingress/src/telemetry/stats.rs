//! Request counts by route and status, and the lock that also guards the worker's traffic and taps. Each thread has its
//! own, so it is contended only while the main thread reads.

use crate::telemetry::record::Edge;
use crate::telemetry::tap::Taps;
use crate::telemetry::traffic::{Slot, Traffic, TrafficEntry};
use foldhash::HashMap;
use metrics::{Family, Histogram};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Upper bounds of the latency buckets in milliseconds. There is an additional bucket for longer times.
const BUCKETS: [u32; 11] = [1, 2, 5, 10, 25, 50, 100, 250, 500, 1000, 5000];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RouteStats {
    /// Requests by status.
    pub requests: BTreeMap<u16, u64>,
    /// Total duration of all requests in seconds.
    pub seconds: f64,
    /// Requests by duration, with the bounds in `BUCKETS` and one more for longer ones.
    pub buckets: [u64; BUCKETS.len() + 1],
    /// Occurrences by the name of an [`Event`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub events: BTreeMap<String, u64>,
}

/// What a status alone does not tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    MalformedRequest,
    RequestTooLarge,
    /// A client has exceeded a time limit for sending a request or reading a response.
    SlowClient,
    /// A client has broken the rules of HTTP/2 or sent a flood of frames, and its connection was closed.
    Http2Error,
    TlsHandshakeFailed,
    ConnectFailed,
    /// An instance has closed the connection, or exceeded the time limit, without a response.
    NoResponse,
    MalformedResponse,
    TruncatedResponse,
    Retried,
    RetryBudgetExhausted,
    InstanceEjected,
    RateLimited,
    CorsDenied,
    AuthDenied,
    /// The authentication service has not answered.
    AuthFailed,
}

impl Event {
    pub fn name(self) -> &'static str {
        match self {
            Self::MalformedRequest => "malformed_request",
            Self::RequestTooLarge => "request_too_large",
            Self::SlowClient => "slow_client",
            Self::Http2Error => "http2_error",
            Self::TlsHandshakeFailed => "tls_handshake_failed",
            Self::ConnectFailed => "connect_failed",
            Self::NoResponse => "no_response",
            Self::MalformedResponse => "malformed_response",
            Self::TruncatedResponse => "truncated_response",
            Self::Retried => "retried",
            Self::RetryBudgetExhausted => "retry_budget_exhausted",
            Self::InstanceEjected => "instance_ejected",
            Self::RateLimited => "rate_limited",
            Self::CorsDenied => "cors_denied",
            Self::AuthDenied => "auth_denied",
            Self::AuthFailed => "auth_failed",
        }
    }
}

impl RouteStats {
    fn histogram(&self) -> Histogram {
        let bounds = BUCKETS.iter().map(|ms| f64::from(*ms) / 1000.0).chain([f64::INFINITY]);
        Histogram { sum: self.seconds, buckets: bounds.zip(self.buckets).collect() }
    }

    fn add(&mut self, other: &RouteStats) {
        for (status, requests) in &other.requests {
            *self.requests.entry(*status).or_default() += requests;
        }
        for (event, count) in &other.events {
            *self.events.entry(event.clone()).or_default() += count;
        }
        self.seconds += other.seconds;
        for (bucket, more) in self.buckets.iter_mut().zip(other.buckets) {
            *bucket += more;
        }
    }
}

/// Counts by the route's name. The empty name stands for requests without a route.
pub type StatsByRoute = BTreeMap<String, RouteStats>;

#[derive(Clone, Debug, Default)]
pub struct Stats(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
pub struct Counts {
    routes: HashMap<Arc<str>, RouteStats>,
    pub traffic: Traffic,
    pub taps: Taps,
}

impl Stats {
    pub fn update_edge(&self, edge: Edge<'_>, update: impl FnOnce(&mut Slot)) {
        update(self.lock().traffic.slot(edge));
    }

    /// The worker waits only while the counts are copied, not while they are converted.
    pub fn take_traffic(&self) -> Vec<TrafficEntry> {
        let slots = self.lock().traffic.take();
        slots.into_iter().map(Slot::into_entry).collect()
    }

    pub fn count(&self, route: &Arc<str>, event: Event) {
        let routes = &mut self.lock().routes;
        *routes.entry(Arc::clone(route)).or_default().events.entry(event.name().to_owned()).or_default() += 1;
    }

    pub fn add_to(&self, counts: &mut StatsByRoute) {
        for (route, count) in &self.lock().routes {
            counts.entry(route.to_string()).or_default().add(count);
        }
    }

    /// Removes routes that no longer exist.
    pub fn retain(&self, is_known: impl Fn(&str) -> bool) {
        self.lock().routes.retain(|route, _| route.is_empty() || is_known(route));
    }

    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock()
    }
}

impl Counts {
    pub fn record_status(&mut self, route: &Arc<str>, status: u16, took: Duration) {
        let count = match self.routes.get_mut(route) {
            Some(count) => count,
            None => self.routes.entry(Arc::clone(route)).or_default(),
        };
        *count.requests.entry(status).or_default() += 1;
        count.seconds += took.as_secs_f64();
        let bucket = BUCKETS.iter().position(|bound| took <= Duration::from_millis(u64::from(*bound)));
        count.buckets[bucket.unwrap_or(BUCKETS.len())] += 1;
    }
}

/// The counters as metrics.
pub fn metric_families(stats: &StatsByRoute) -> Vec<Family> {
    let requests = stats.iter().flat_map(|(route, stats)| {
        let labels = move |status: &u16| vec![("route", route.clone()), ("status", status.to_string())];
        stats.requests.iter().map(move |(status, requests)| (labels(status), *requests as f64))
    });
    let durations = stats.iter().map(|(route, stats)| (vec![("route", route.clone())], stats.histogram()));
    let events = stats.iter().flat_map(|(route, stats)| {
        let labels = move |event: &String| vec![("route", route.clone()), ("event", event.clone())];
        stats.events.iter().map(move |(event, count)| (labels(event), *count as f64))
    });
    vec![
        Family::counter("meshctl_ingress_requests_total", "HTTP requests by route and status.").series(requests),
        Family::histogram("meshctl_ingress_request_seconds", "Duration of requests until the end of the response.")
            .distributions(durations),
        Family::counter(
            "meshctl_ingress_events_total",
            "Faults of clients and instances, retries and refusals, by route.",
        )
        .series(events),
    ]
}
