//! `meshctl route top` and `watch`: rates, again and again. A node's are the differences between two readings of its
//! counters; the cluster's come from the servers.

use super::cluster::{self, instances_of, key_of, routes_by_service};
use super::metrics::{NOTHING, latency, rate};
use super::node::retain_service;
use super::scope::{Node, Scope};
use anyhow::Result;
use clap::Args;
use cli_base::client::Endpoint;
use cli_base::output::{columns, human_bytes, row};
use nomad_api::routes::cluster::{ClusterRoutes, Route, Service};
use nomad_api::routes::{InstanceCalls, RouteBackend, RouteReport};
use ordered::SharedSort;
use serde::Serialize;
use std::collections::{BTreeMap, HashMap};
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use traffic::Stats;
use traffic::api::TrafficMetrics;

/// The number of lines that fit on a screen; the busiest come first.
const LINES_MAX: usize = 20;
const NODE_INTERVAL: Duration = Duration::from_secs(1);
const CLUSTER_WINDOW: &str = "20s";
/// In place of an instance, for the calls that have reached none.
const NO_INSTANCE: &str = "<none>";

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    scope: Scope,
    /// The time between samples [default: 1s for a node, 5s for the cluster]
    #[arg(long, value_parser = usertext::scalar::duration)]
    interval: Option<Duration>,
    /// Exit after this many samples; 0 runs until interrupted
    #[arg(long, default_value_t = 0)]
    count: u32,
    /// Print one line of JSON per sample
    #[arg(long)]
    json: bool,
    /// Only this service: its name, or one of its DNS names
    service: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Rows {
    Services,
    Instances,
}

/// One line: rates per second.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
struct Rate {
    service: String,
    /// Empty for the total of a service.
    backend: String,
    /// Known only on a node.
    packets: Option<f64>,
    bytes: f64,
    new_flows: f64,
    requests: f64,
    errors: f64,
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
}

/// A node's counters for one line.
#[derive(Clone, Default)]
struct Count {
    packets: u64,
    bytes: u64,
    flows: u64,
    calls: Stats,
}

/// By service and instance.
type Counts = BTreeMap<(String, String), Count>;

pub fn run(endpoint: &Endpoint, options: &Options, rows: Rows) -> Result<()> {
    let node = options.scope.resolve(endpoint)?;
    let first = node.as_ref().map(|node| node.report("calls=true")).transpose()?.flatten();
    match node.zip(first) {
        Some((node, first)) => of_node(&node, first, options, rows),
        None => of_cluster(endpoint, options, rows),
    }
}

fn of_node(node: &Node<'_>, first: RouteReport, options: &Options, rows: Rows) -> Result<()> {
    let title = format!("Node {}", first.node);
    let count = |mut report: RouteReport| -> Result<(Instant, Counts)> {
        options.service.as_ref().map_or(Ok(()), |name| retain_service(&mut report, name, node.endpoint))?;
        Ok((Instant::now(), counts(&report)))
    };
    let mut before = count(first)?;
    repeat(options, &title, |_| {
        std::thread::sleep(options.interval.unwrap_or(NODE_INTERVAL));
        let now = count(node.require_report("calls=true")?)?;
        let rates = differences(&before.1, &now.1, now.0 - before.0, rows);
        before = now;
        Ok(rates)
    })
}

fn of_cluster(endpoint: &Endpoint, options: &Options, rows: Rows) -> Result<()> {
    let service = options.service.as_deref();
    let window = Some(CLUSTER_WINDOW);
    let query = cluster::Query { service, window, omits_targets: rows == Rows::Services };
    repeat(options, &format!("Cluster, averages of the last {CLUSTER_WINDOW}"), |number| {
        if number > 1 {
            std::thread::sleep(options.interval.unwrap_or(traffic::REPORT_INTERVAL));
        }
        Ok(cluster_rates(&cluster::fetch(endpoint, &query)?.decode()?, rows))
    })
}

/// Prints samples, which are numbered from 1.
fn repeat(options: &Options, title: &str, mut sample: impl FnMut(u32) -> Result<Vec<Rate>>) -> Result<()> {
    for number in (1..=u32::MAX).take_while(|number| options.count == 0 || *number <= options.count) {
        let mut rates = sample(number)?;
        busiest_first(&mut rates);
        if options.json {
            println!("{}", serde_json::to_string(&rates)?);
        } else if std::io::stdout().is_terminal() {
            // Clears the screen first.
            std::print!("\x1b[H\x1b[J");
            println!("{title}\n{}", render(&rates[..rates.len().min(LINES_MAX)]));
        } else {
            println!("{}\n", render(&rates));
        }
    }
    Ok(())
}

fn busiest_first(rates: &mut [Rate]) {
    let load = |rate: &Rate| rate.requests + rate.errors + rate.packets.unwrap_or(rate.new_flows);
    rates.shared_sort_by(|a, b| {
        load(b).total_cmp(&load(a)).then_with(|| (&a.service, &a.backend).cmp(&(&b.service, &b.backend)))
    });
}

fn instance_name(address: SocketAddr, proto: &str, node: &str) -> String {
    if node.is_empty() { format!("{address}{proto}") } else { format!("{address}{proto} on {node}") }
}

fn counts(report: &RouteReport) -> Counts {
    let mut counts = Counts::new();
    let mut names = HashMap::new();
    for service in &report.services {
        for RouteBackend { address, port, proto, node, packets, bytes, flows, .. } in &service.backends {
            let address = SocketAddr::new(*address, *port);
            let name = instance_name(address, &format!("/{proto}"), node);
            names.entry((&service.name, address)).or_insert_with(|| name.clone());
            let count = Count { packets: *packets, bytes: *bytes, flows: *flows, calls: Stats::default() };
            counts.insert((service.name.clone(), name), count);
        }
    }
    for InstanceCalls { service, instance, is_proxied, stats } in report.calls.iter().flatten() {
        let name = |address| names.get(&(service, address)).cloned().unwrap_or_else(|| address.to_string());
        let count = counts.entry((service.clone(), instance.map_or(NO_INSTANCE.to_owned(), name))).or_default();
        count.calls.add(stats);
        if *is_proxied {
            count.bytes += stats.counters.bytes_in;
            count.flows += stats.counters.connections;
        }
    }
    counts
}

/// The rates between two readings. Counters that are new count from zero, and those that were reset count nothing.
fn differences(before: &Counts, now: &Counts, elapsed: Duration, rows: Rows) -> Vec<Rate> {
    let mut sums = Counts::new();
    for (key, count) in now {
        let previous = before.get(key).cloned().unwrap_or_default();
        let backend = if rows == Rows::Instances { key.1.clone() } else { String::new() };
        let sum = sums.entry((key.0.clone(), backend)).or_default();
        sum.packets += count.packets.saturating_sub(previous.packets);
        sum.bytes += count.bytes.saturating_sub(previous.bytes);
        sum.flows += count.flows.saturating_sub(previous.flows);
        sum.calls.add(&count.calls.since(&previous.calls));
    }
    let per_second = |count: u64| count as f64 / elapsed.as_secs_f64().max(0.001);
    let millis = |sum: &Count, quantile| sum.calls.latency.quantile(quantile).map(|time| time.as_secs_f64() * 1000.0);
    let to_rate = |((service, backend), sum): ((String, String), Count)| Rate {
        service,
        backend,
        packets: Some(per_second(sum.packets)),
        bytes: per_second(sum.bytes),
        new_flows: per_second(sum.flows),
        requests: per_second(sum.calls.counters.requests),
        errors: per_second(sum.calls.counters.errors()),
        p50_ms: millis(&sum, 0.5),
        p99_ms: millis(&sum, 0.99),
    };
    let is_shown = |((_, backend), sum): &((String, String), Count)| backend != NO_INSTANCE || !sum.calls.is_empty();
    sums.into_iter().filter(is_shown).map(to_rate).collect()
}

fn cluster_rates(report: &ClusterRoutes, rows: Rows) -> Vec<Rate> {
    let routes = routes_by_service(report);
    let of_service = |service: &Service| match rows {
        Rows::Services => vec![Rate::of(service, String::new(), service.traffic.as_ref())],
        Rows::Instances => {
            instance_rates(service, routes.get(&(&*service.namespace, &*service.name)).map_or(&[], Vec::as_slice))
        }
    };
    report.services.iter().flat_map(of_service).collect()
}

/// The rates of a service's instances, and the rest: its calls that have reached none of those that it has now.
fn instance_rates(service: &Service, routes: &[&Route]) -> Vec<Rate> {
    let instances = instances_of(service, routes).into_iter();
    let mut rates: Vec<Rate> = instances
        .map(|target| Rate::of(service, instance_name(target.address, "", &target.node), target.traffic.as_ref()))
        .collect();
    let total = Rate::of(service, NO_INSTANCE.to_owned(), service.traffic.as_ref());
    let rest = |value: fn(&Rate) -> f64| (value(&total) - rates.iter().map(value).sum::<f64>()).max(0.0);
    let requests = rest(|rate| rate.requests);
    let new_flows = rest(|rate| rate.new_flows);
    let errors = rest(|rate| rate.errors);
    let bytes = rest(|rate| rate.bytes);
    // Less is an error of rounding.
    if requests + new_flows >= 0.02 {
        rates.push(Rate { requests, new_flows, errors, bytes, p50_ms: None, p99_ms: None, ..total });
    }
    rates
}

impl Rate {
    fn of(service: &Service, backend: String, metrics: Option<&TrafficMetrics>) -> Self {
        let rate = Self { service: key_of(service), backend, ..Self::default() };
        let Some(metrics) = metrics else { return rate };
        Self {
            bytes: metrics.bytes_in_rate + metrics.bytes_out_rate,
            new_flows: metrics.connection_rate,
            requests: metrics.request_rate,
            errors: metrics.error_rate,
            p50_ms: metrics.p50_ms,
            p99_ms: metrics.p99_ms,
            ..rate
        }
    }
}

fn render(rates: &[Rate]) -> String {
    let heading =
        ["Service", "Instance", "Requests/s", "Errors/s", "p50", "p99", "New Flows/s", "Traffic/s", "Packets/s"];
    let mut rows = vec![row(heading)];
    rows.extend(rates.iter().map(|line| {
        let backend = if line.backend.is_empty() { "<all>" } else { &line.backend };
        let [requests, errors, flows] = [line.requests, line.errors, line.new_flows].map(rate);
        let bytes = line.bytes;
        let packets = line.packets.map_or(NOTHING.to_owned(), |packets| format!("{packets:.0}"));
        let [p50, p99] = [line.p50_ms, line.p99_ms].map(latency);
        cells![line.service, backend, requests, errors, p50, p99, flows, human_bytes(bytes as u64), packets].into()
    }));
    if rates.iter().all(|rate| rate.packets.is_none()) {
        rows.iter_mut().for_each(|row| drop(row.pop()));
    }
    columns(&rows)
}

#[cfg(test)]
mod tests {
    use super::super::cluster::tests::shop;
    use super::super::node::tests::report;
    use super::*;

    fn between(before: &RouteReport, now: &RouteReport, rows: Rows) -> Vec<Rate> {
        let mut rates = differences(&counts(before), &counts(now), Duration::from_secs(2), rows);
        busiest_first(&mut rates);
        rates
    }

    #[test]
    fn rates_cover_the_interval_and_are_sorted_by_packets() {
        let before = report(&[("a", 1, 100), ("b", 2, 100), ("b", 3, 900)]);
        let now = report(&[("a", 1, 120), ("b", 2, 300), ("b", 3, 10)]);
        let instances = between(&before, &now, Rows::Instances);
        let instances: Vec<_> = instances.iter().map(|rate| (rate.backend.as_str(), rate.packets)).collect();
        assert_eq!(instances[..2], [("10.64.0.2:80/tcp on n1", Some(100.0)), ("10.64.0.1:80/tcp on n1", Some(10.0))]);
        assert_eq!(instances[2].1, Some(0.0), "a counter that was reset has no negative rate");
        let services = between(&before, &now, Rows::Services);
        assert_eq!(
            services.iter().map(|rate| (&*rate.service, &*rate.backend)).collect::<Vec<_>>(),
            [("b", ""), ("a", "")]
        );
    }

    #[test]
    fn requests_of_the_ingress_count_although_the_kernel_sees_no_packet() {
        let calls = |instance: Option<&str>, requests, unavailable| {
            let mut stats = Stats::default();
            (stats.counters.requests, stats.counters.unavailable) = (requests, unavailable);
            stats.latency.record(Duration::from_millis(4));
            let instance = instance.map(|address| address.parse().unwrap());
            InstanceCalls { service: "b".to_owned(), instance, is_proxied: true, stats }
        };
        let before = report(&[("a", 1, 0), ("b", 2, 0)]);
        let now =
            RouteReport { calls: Some(vec![calls(Some("10.64.0.2:80"), 40, 0), calls(None, 6, 6)]), ..before.clone() };
        let rates = between(&before, &now, Rows::Instances);
        let lines: Vec<_> = rates.iter().map(|rate| (&*rate.backend, rate.requests, rate.errors)).collect();
        assert_eq!(lines[..2], [("10.64.0.2:80/tcp on n1", 20.0, 0.0), (NO_INSTANCE, 3.0, 3.0)]);
        assert!(rates[0].p99_ms.is_some_and(|millis| (3.5..4.5).contains(&millis)), "{rates:?}");
        assert_eq!(between(&now, &now, Rows::Instances).len(), 2, "no line for old failures");
    }

    #[test]
    fn the_cluster_has_a_line_for_calls_that_reach_no_instance() {
        let rates = cluster_rates(&shop(), Rows::Instances);
        let lines: Vec<_> = rates.iter().map(|rate| (&*rate.service, &*rate.backend, rate.errors)).collect();
        assert_eq!(lines.len(), 4, "{lines:?}");
        assert_eq!(lines[2..], [("payments@bank", "10.64.1.3:8080 on n2", 0.0), ("payments@bank", NO_INSTANCE, 20.0)]);
        assert!(!render(&rates).contains("Packets"));
    }
}
