//! The cost of a large routing table that keeps changing, compared with an ingress that has one route.
//!
//! Both get the same requests. A third series, which is not judged, spreads the requests over all routes; its script
//! slows the load generator down, so only its CPU time is comparable.

use crate::load::Load;
use crate::origin;
use crate::proxy::{INGRESS_PORT, Proxy, service, web_service};
use crate::settings::Settings;
use crate::testbed::Testbed;
use crate::throughput::{KEEP_ALIVE, SECONDS};
use anyhow::{Result, anyhow, ensure};
use bench_report::{Row, Sample, Series, alternate};
use daemon::DaemonConnection;
use ingress::Update;
use route_tags::ServiceTags;
use std::thread;
use std::time::{Duration, Instant};

const ROUTES: u64 = 10_000;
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
    let services = (1..ROUTES).map(|number| app(number, 1)).chain([web_service()]).collect();
    let (large, connection) = Proxy::ingress(testbed, settings, INGRESS_PORT, services)?;
    let (small, _) = Proxy::ingress(testbed, settings, INGRESS_PORT + 10, vec![web_service()])?;
    let mut churn = Churn { connection, changes: 0 };
    let seconds = settings.seconds.unwrap_or(SECONDS);
    let cases = [(&large, KEEP_ALIVE), (&small, KEEP_ALIVE), (&large, Load { script: SPREAD_SCRIPT, ..KEEP_ALIVE })];
    let samples = alternate(settings.rounds, &cases, |(proxy, load)| {
        let sample = || load.sample(testbed, proxy, seconds);
        if proxy.pid() == large.pid() { churn.during(testbed, sample) } else { sample() }
    })?;
    let row = Row::rate("10,000 routes, 100 changes a second", "requests/s", Series::new("10,000 routes", &samples[0]));
    let row = row.baseline(Series::new("one route", &samples[1]));
    Ok(row.reference(Series::new("10,000 routes, requests to all of them", &samples[2])).target_ratio(TARGET))
}

struct Churn {
    connection: DaemonConnection,
    changes: u64,
}

impl Churn {
    /// Changes routes at a fixed rate while the sample is taken. Each call returns once the change is in effect.
    fn during(&mut self, testbed: &Testbed, sample: impl FnOnce() -> Result<Sample> + Send) -> Result<Sample> {
        thread::scope(|scope| {
            let load = scope.spawn(sample);
            let start = Instant::now();
            let mut due = start;
            while !load.is_finished() {
                let update = self.next_update();
                testbed.runtime.block_on(self.connection.call(&update))?;
                due += Duration::from_secs(1) / CHANGES_PER_SECOND;
                thread::sleep(due.saturating_duration_since(Instant::now()));
            }
            let backlog = due.elapsed();
            ensure!(backlog < start.elapsed() / 20, "the ingress fell {backlog:?} behind the changes of its routes");
            load.join().map_err(|_| anyhow!("the load's thread panicked"))?
        })
    }

    /// Gives one service after the other a new weight, which rebuilds its route as a new instance would.
    fn next_update(&mut self) -> Update {
        let round = self.changes / (ROUTES - 1);
        let number = self.changes % (ROUTES - 1) + 1;
        self.changes += 1;
        Update { generation: self.changes + 1, services: vec![app(number, 2 + round as u16)], ..Update::default() }
    }
}

fn app(number: u64, weight: u16) -> ServiceTags {
    let mut app = service(&format!("app-{number}"), &format!("app-{number}.example.test/"), origin::HTTP_PORT);
    for instance in app.tags.values_mut().flatten() {
        instance.weight = weight;
    }
    app
}
