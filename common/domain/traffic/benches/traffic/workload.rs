//! The reports of a large cluster in which every service is busy all the time.
//!
//! Each service has two instances, and gets HTTP requests by a route of the ingress and from two other services. Rates
//! range from 0.5 to 200 requests per second and edge, with Poisson noise. Latencies are log-normal, with medians from
//! 1 to 100 ms. One service in ten has errors.

use model::{AllocId, NodeId};
use std::sync::Arc;
use traffic::{Caller, Counters, FlowKey, Histogram, Report, Source, Stats, Transport, Usage};

pub const NODES: usize = 5_000;
pub const SERVICES: usize = 10_000;
pub const INSTANCES: usize = 2;

pub struct Workload {
    services: Vec<Service>,
    random: Random,
}

struct Service {
    name: Arc<str>,
    route: Arc<str>,
    allocs: [AllocId; INSTANCES],
    /// Requests per second from the ingress and from each caller.
    rates: [f64; 3],
    /// The share of the requests in each latency bucket.
    latency: Vec<(u8, f32)>,
    error_ratio: f64,
}

struct Random(u64);

pub fn node_id(number: usize) -> NodeId {
    NodeId::from_random(number as u128 + 1_000_000)
}

impl Workload {
    /// Service `n` is named `service-n`, and has these allocations.
    pub fn new(allocs: impl Iterator<Item = [AllocId; INSTANCES]>) -> Self {
        let mut random = Random(1);
        let service = |(number, allocs)| Service {
            name: format!("service-{number}").into(),
            route: format!("service-{number}.example.com/").into(),
            allocs,
            rates: [(); 3].map(|()| random.log_uniform(0.5, 200.0)),
            latency: log_normal(random.log_uniform(1e3, 1e5), 0.4 + 0.5 * random.uniform()),
            error_ratio: if number % 10 == 0 { 0.01 } else { 0.0 },
        };
        Self { services: allocs.enumerate().map(service).collect(), random }
    }

    /// What a node reports after so many seconds. It runs, and counts the requests to, every [`NODES`]th service.
    pub fn report(&mut self, node: usize, seconds: f64) -> Report {
        let random = &mut self.random;
        let mut report = Report::default();
        for (number, service) in self.services.iter().enumerate().skip(node).step_by(NODES) {
            let caller = |offset: usize| Caller::Service(self.services[(number + offset) % SERVICES].name.clone());
            let paths = [
                (Source::Ingress, Caller::Ingress, Some(service.route.clone())),
                (Source::Kernel, caller(1), None),
                (Source::Kernel, caller(77), None),
            ];
            for ((source, caller, route), rate) in paths.into_iter().zip(service.rates) {
                let path =
                    FlowKey { route, transport: Transport::Mtls, ..FlowKey::new(source, caller, service.name.clone()) };
                for alloc in service.allocs {
                    let stats = service.stats(rate * seconds / INSTANCES as f64, random);
                    report.record(FlowKey { instance: Some(alloc), ..path.clone() }, &stats);
                }
            }
            report.alloc_usage.extend(service.allocs.map(|alloc| (alloc, random.usage(service.rates[0]))));
        }
        report.node_usage = Some(random.usage(1000.0));
        report
    }
}

impl Service {
    fn stats(&self, expected: f64, random: &mut Random) -> Stats {
        let count = |(bucket, share): &(u8, f32)| (usize::from(*bucket), random.poisson(expected * f64::from(*share)));
        let latency: Histogram = self.latency.iter().map(count).collect();
        let requests = latency.count();
        let mut bytes = |each: f64| (requests as f64 * each * (0.8 + 0.4 * random.uniform())) as u64;
        let bytes_in = bytes(500.0);
        let bytes_out = bytes(8000.0);
        let [status_4xx, status_5xx] = [(); 2].map(|()| random.poisson(requests as f64 * self.error_ratio));
        let counters = Counters { requests, status_4xx, status_5xx, bytes_in, bytes_out, ..Counters::default() };
        Stats { counters, latency }
    }
}

fn log_normal(median_micros: f64, sigma: f64) -> Vec<(u8, f32)> {
    const POINTS: i32 = 400;
    let mut shares = std::collections::BTreeMap::<u8, f32>::new();
    for point in -POINTS..=POINTS {
        let z = 4.0 * f64::from(point) / f64::from(POINTS);
        let width = 4.0 / f64::from(POINTS);
        let bucket = Histogram::bucket_of((median_micros * (sigma * z).exp()) as u64);
        *shares.entry(bucket as u8).or_default() +=
            ((-z * z / 2.0).exp() * width / std::f64::consts::TAU.sqrt()) as f32;
    }
    shares.into_iter().collect()
}

impl Random {
    fn uniform(&mut self) -> f64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 11) as f64 / (1u64 << 53) as f64
    }

    fn log_uniform(&mut self, low: f64, high: f64) -> f64 {
        low * (high / low).powf(self.uniform())
    }

    fn poisson(&mut self, mean: f64) -> u64 {
        if mean > 8.0 {
            let normal = 2.0 * (self.uniform() + self.uniform() + self.uniform() - 1.5);
            return (mean + normal * mean.sqrt()).round() as u64;
        }
        let mut count = 0;
        let mut product = self.uniform();
        // The first test is only a shortcut.
        while product > 1.0 - mean && product > (-mean).exp() {
            (count, product) = (count + 1, product * self.uniform());
        }
        count
    }

    fn usage(&mut self, load: f64) -> Usage {
        let cpu_mhz = ((20.0 + 5.0 * load) * (0.8 + 0.4 * self.uniform())) as u64;
        Usage { cpu_mhz, memory_bytes: ((1e8 + 1e6 * load) * (0.99 + 0.02 * self.uniform())) as u64 }
    }
}
