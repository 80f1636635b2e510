//! Request counts by route and status. Each thread has its own, so its lock is contended only while
//! metrics are being read.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
}

impl RouteStats {
    fn add(&mut self, other: &RouteStats) {
        for (status, requests) in &other.requests {
            *self.requests.entry(*status).or_default() += requests;
        }
        self.seconds += other.seconds;
        self.buckets.iter_mut().zip(other.buckets).for_each(|(bucket, more)| *bucket += more);
    }
}

/// Counts by the route's name. The empty name stands for requests without a route.
pub type StatsByRoute = BTreeMap<String, RouteStats>;

#[derive(Clone, Debug, Default)]
pub struct Stats {
    routes: Arc<Mutex<HashMap<Arc<str>, RouteStats>>>,
}

impl Stats {
    pub fn record(&self, route: &Arc<str>, status: u16, took: Duration) {
        let mut routes = self.lock();
        let count = match routes.get_mut(route) {
            Some(count) => count,
            None => routes.entry(Arc::clone(route)).or_default(),
        };
        *count.requests.entry(status).or_default() += 1;
        count.seconds += took.as_secs_f64();
        let bucket = BUCKETS.iter().position(|bound| took <= Duration::from_millis(u64::from(*bound)));
        count.buckets[bucket.unwrap_or(BUCKETS.len())] += 1;
    }

    pub fn add_to(&self, counts: &mut StatsByRoute) {
        for (route, count) in &*self.lock() {
            counts.entry(route.to_string()).or_default().add(count);
        }
    }

    /// Removes routes that no longer exist.
    pub fn retain(&self, is_known: impl Fn(&str) -> bool) {
        self.lock().retain(|route, _| route.is_empty() || is_known(route));
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<str>, RouteStats>> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Formats the counts for Prometheus (text exposition format 0.0.4).
pub fn prometheus(counts: &StatsByRoute) -> String {
    let mut page = String::from(
        "# HELP meshctl_ingress_requests_total Requests of HTTP, by route and status.\n\
         # TYPE meshctl_ingress_requests_total counter\n",
    );
    // Writing to a string cannot fail.
    for (route, count) in counts {
        let route = escaped(route);
        for (status, requests) in &count.requests {
            let _ =
                writeln!(page, "meshctl_ingress_requests_total{{route=\"{route}\",status=\"{status}\"}} {requests}");
        }
    }
    page.push_str(
        "# HELP meshctl_ingress_request_seconds How long requests took, to the end of the answer.\n\
         # TYPE meshctl_ingress_request_seconds histogram\n",
    );
    for (route, count) in counts {
        let (route, mut sum) = (escaped(route), 0);
        let ends = BUCKETS.iter().map(|bound| (f64::from(*bound) / 1000.0).to_string()).chain(["+Inf".to_owned()]);
        for (end, requests) in ends.zip(count.buckets) {
            sum += requests;
            let _ = writeln!(page, "meshctl_ingress_request_seconds_bucket{{route=\"{route}\",le=\"{end}\"}} {sum}");
        }
        let _ = writeln!(page, "meshctl_ingress_request_seconds_sum{{route=\"{route}\"}} {}", count.seconds);
        let _ = writeln!(page, "meshctl_ingress_request_seconds_count{{route=\"{route}\"}} {sum}");
    }
    page
}

/// Escapes a label's value.
fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
