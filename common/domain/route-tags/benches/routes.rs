//! Time of a lookup in the ingress's routing table, and of one service's update, with 10,000 routes of each kind.
//!
//! The baseline is a table with one route of the same kind. Requests go to 64 of the routes in turn. A reference that is
//! not judged spreads them over all routes, so that most lookups miss the processor's caches.

use anyhow::{Result, ensure};
use bench_report::{Parts, ROUNDS, Report, Row, Series, alternate};
use http_codec::Headers;
use route_tags::{Instance, Matcher, RouteMatch, RouteRequest, ServiceTags, Table};
use std::hint::black_box;
use std::net::SocketAddr;
use std::time::Instant;

const ROUTES: usize = 10_000;
const BUSY_ROUTES: usize = 64;
const LOOKUPS: usize = 200_000;
const UPDATES: usize = 1_000;
const LOOKUP_NANOS_MAX: f64 = 100.0;
/// At 100 changes a second, this is one percent of a core.
const UPDATE_MICROS_MAX: f64 = 100.0;

/// `#` stands for the route's number.
struct Kind {
    name: &'static str,
    matcher: Matcher,
    tag: &'static str,
    host: &'static str,
    path: &'static str,
}

const PATH: &str = "/api/v1/orders/4711";
const KINDS: [Kind; 4] = [
    Kind { name: "hosts", matcher: Matcher::Prefix, tag: "app-#.example.com/", host: "app-#.example.com", path: PATH },
    Kind { name: "paths", matcher: Matcher::Prefix, tag: "/app-#/", host: "example.com", path: "/app-#/orders/4711" },
    Kind {
        name: "host patterns",
        matcher: Matcher::Prefix,
        tag: "*.app-#.example.com/",
        host: "www.app-#.example.com",
        path: PATH,
    },
    Kind {
        name: "path patterns",
        matcher: Matcher::Glob,
        tag: "/app-#/*",
        host: "example.com",
        path: "/app-#/orders/4711",
    },
];

fn main() -> Result<()> {
    let parts = Parts::from_args(&["lookup", "update"])?;
    let mut report = Report::new("routes");
    for kind in &KINDS {
        let large = kind.table(ROUTES);
        let small = kind.table(1);
        if parts.has("lookup") {
            report.add(lookups(kind, &large, &small)?);
        }
        if parts.has("update") {
            report.add(updates(kind, &large, &small)?);
        }
    }
    report.finish()?;
    Ok(())
}

fn lookups(kind: &Kind, large: &Table, small: &Table) -> Result<Row> {
    let cases = [(large, kind.urls(BUSY_ROUTES)), (small, kind.urls(1)), (large, kind.urls(ROUTES))];
    let nanos = alternate(ROUNDS, &cases, |(table, urls)| lookup_nanos(table, urls))?;
    let row = Row::cost(format!("lookup, 10,000 {}", kind.name), "ns", series("10,000 routes", &nanos[0]));
    let row = row.baseline(series("one route", &nanos[1])).reference(series("requests to all routes", &nanos[2]));
    Ok(row.target(LOOKUP_NANOS_MAX))
}

fn updates(kind: &Kind, large: &Table, small: &Table) -> Result<Row> {
    let cases = [(large, ROUTES), (small, 1)];
    let micros = alternate(ROUNDS, &cases, |(table, routes)| anyhow::Ok(kind.update_micros(table, *routes)))?;
    let row = Row::cost(format!("update, 10,000 {}", kind.name), "µs", series("10,000 routes", &micros[0]));
    Ok(row.baseline(series("one route", &micros[1])).target(UPDATE_MICROS_MAX))
}

impl Kind {
    /// A service with three instances, which are others in each generation.
    fn service(&self, number: usize, generation: usize) -> ServiceTags {
        let address = |index| SocketAddr::from(([10, index, (number >> 8) as u8, number as u8], generation as u16));
        let instances = (0..3).map(|index| Instance { address: address(index), weight: 1 }).collect();
        let tags = [(format!("urlprefix-{}", numbered(self.tag, number)), instances)].into();
        ServiceTags { service: format!("app-{number}"), tags, ..ServiceTags::default() }
    }

    fn table(&self, routes: usize) -> Table {
        let mut table = Table::new(self.matcher);
        (0..routes).for_each(|index| table.update(&self.service(scattered(index), 1)));
        table
    }

    fn urls(&self, routes: usize) -> Vec<(String, String)> {
        (0..routes).map(scattered).map(|number| (numbered(self.host, number), numbered(self.path, number))).collect()
    }

    /// Each update is applied to a copy, and the previous table is dropped, as in the ingress.
    fn update_micros(&self, table: &Table, routes: usize) -> f64 {
        let services: Vec<_> = (0..UPDATES).map(|index| self.service(scattered(index % routes), index + 2)).collect();
        let mut table = table.clone();
        let start = Instant::now();
        for service in &services {
            let mut next = table.clone();
            next.update(service);
            table = black_box(next);
        }
        start.elapsed().as_secs_f64() * 1e6 / UPDATES as f64
    }
}

fn lookup_nanos(table: &Table, urls: &[(String, String)]) -> Result<f64> {
    let headers = Headers::default();
    let start = Instant::now();
    for (host, path) in urls.iter().cycle().take(LOOKUPS) {
        let request = RouteRequest { host, path, query: None, is_secure: false, headers: &headers };
        ensure!(matches!(table.lookup(black_box(&request)), RouteMatch::Forward(_)), "no route for {host}{path}");
    }
    Ok(start.elapsed().as_secs_f64() * 1e9 / LOOKUPS as f64)
}

/// Maps the indexes of the routes to their numbers, in no useful order.
fn scattered(index: usize) -> usize {
    (index + 1) * 7919 % ROUTES
}

fn numbered(template: &str, number: usize) -> String {
    template.replace('#', &number.to_string())
}

fn series(name: &str, values: &[f64]) -> Series {
    Series::values(name, values.iter().copied())
}
