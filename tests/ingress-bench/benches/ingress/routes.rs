//! The cost of a large routing table that keeps changing, compared with an ingress that has one route.
//!
//! Both get the same requests. A third series, which is not judged, spreads the requests over all routes; its script
//! slows the load generator down, so only its CPU time is comparable.

use crate::load::Load;
use crate::origin;
use crate::proxy::{Proxy, service};
use crate::settings::Settings;
use crate::testbed::Testbed;
use crate::throughput::{KEEP_ALIVE, SECONDS};
use anyhow::{Context, Result, anyhow};
use bench_report::node::Node;
use bench_report::{Row, Sample, Series, alternate};
use serde_json::{Value, json};
use std::thread;
use std::time::{Duration, Instant};

/// A node can register 1,000 services, so each has several routes.
const SERVICES: u64 = 500;
const ROUTES_EACH: u64 = 20;
/// Each change waits for the last one, so an agent that shares its core with the load may get fewer.
const CHANGES_PER_SECOND: u32 = 100;
const TARGET: f64 = 0.95;

const SPREAD_SCRIPT: &str = r#"
local requests, last = {}, 0
function init()
  for number = 1, 9999 do
    requests[number] = wrk.format(nil, nil, { Host = "app-" .. number .. ".example.test" })
  end
end
function request()
  last = (last + 7919) % #requests
  return requests[last + 1]
end
"#;

pub fn measure(testbed: &Testbed, settings: &Settings) -> Result<Row> {
    let services: Vec<Value> = (0..SERVICES).map(|number| app(number, 1)).collect();
    let mut large = Proxy::ingress(testbed, settings, "", &services)?;
    let mut churn =
        Churn { node: large.node.take().context("the ingress has no node")?, changes: 0, lasted: Duration::ZERO };
    let other = Testbed::enter()?;
    let _origin = origin::start(&other)?;
    let small = Proxy::ingress(&other, settings, "", &[])?;

    let seconds = settings.seconds.unwrap_or(SECONDS);
    let spread = Load { script: SPREAD_SCRIPT, ..KEEP_ALIVE };
    let cases = [(testbed, &large, KEEP_ALIVE), (&other, &small, KEEP_ALIVE), (testbed, &large, spread)];
    let samples = alternate(settings.rounds, &cases, |(testbed, proxy, load)| {
        let sample = || load.sample(testbed, proxy, seconds);
        if proxy.pid == large.pid { churn.during(sample) } else { sample() }
    })?;
    let name = format!("10,000 routes, {:.0} changes a second", churn.changes as f64 / churn.lasted.as_secs_f64());
    let row = Row::rate(&name, "requests/s", Series::new("10,000 routes", &samples[0]));
    let row = row.baseline(Series::new("one route", &samples[1]));
    Ok(row.reference(Series::new("10,000 routes, requests to all of them", &samples[2])).target_ratio(TARGET))
}

struct Churn {
    node: Node,
    changes: u64,
    lasted: Duration,
}

impl Churn {
    /// Gives one service after the other a new weight while the sample is taken. That rebuilds its routes, as a new
    /// instance would.
    fn during(&mut self, sample: impl FnOnce() -> Result<Sample> + Send) -> Result<Sample> {
        thread::scope(|scope| {
            let load = scope.spawn(sample);
            let start = Instant::now();
            let mut due = start;
            while !load.is_finished() {
                self.node.register(&app(self.changes % SERVICES, 2 + self.changes / SERVICES))?;
                self.changes += 1;
                due += Duration::from_secs(1) / CHANGES_PER_SECOND;
                thread::sleep(due.saturating_duration_since(Instant::now()));
            }
            self.lasted += start.elapsed();
            load.join().map_err(|_| anyhow!("the load's thread panicked"))?
        })
    }
}

fn app(number: u64, weight: u64) -> Value {
    let hosts = number * ROUTES_EACH..(number + 1) * ROUTES_EACH;
    let routes: Vec<String> = hosts.map(|host| format!("app-{host}.example.test/")).collect();
    let mut app = service(&format!("app-{number}"), &routes, origin::HTTP_PORT);
    app["Weights"] = json!({ "Passing": weight, "Warning": 1 });
    app
}
