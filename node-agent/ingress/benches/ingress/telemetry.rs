//! What it costs to count traffic by instance and caller, to tap it, and to trace it, in CPU time of the ingress.
//!
//! The baseline counts only by route and status, for Prometheus. As the agent would, this program takes the counts, and
//! reads the tap four times a second. The origin stands in for the collector.
//!
//! The first row measures the contenders in alternating rounds, like the other parts, and is judged. The second has
//! them all under load at the same time, on the same core, so that changes of the machine's speed affect them alike.

use crate::origin;
use crate::proxy::{INGRESS_PORT, Proxy, web_service};
use crate::settings::Settings;
use crate::testbed::Testbed;
use crate::throughput::{KEEP_ALIVE, SECONDS};
use anyhow::{Context, Result, anyhow, ensure};
use bench_report::{Row, Series, alternate};
use daemon::DaemonConnection;
use ingress::{AllocationRanges, GetReport, Options, ReadTap, TakeTraffic, TapFilter, Tracing, Update};
use parking_lot::Mutex;
use std::thread;
use std::time::Duration;

const TARGET: f64 = 1.03;
const READ_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
enum Case {
    Counting,
    NotCounting,
    Tap,
    Tracing(f64),
}

const CASES: [(&str, Case); 5] = [
    ("counting", Case::Counting),
    ("not counting", Case::NotCounting),
    ("with a tap on all requests", Case::Tap),
    ("with tracing, 1 % sampled", Case::Tracing(0.01)),
    ("with tracing, all sampled", Case::Tracing(1.0)),
];

struct Contender {
    case: Case,
    proxy: Proxy,
    connection: Mutex<DaemonConnection>,
}

pub fn measure(testbed: &Testbed, settings: &Settings) -> Result<[Row; 2]> {
    let start = |((_, case), port)| Contender::start(testbed, settings, case, port);
    let contenders = CASES.into_iter().zip((INGRESS_PORT..).step_by(10)).map(start).collect::<Result<Vec<_>>>()?;
    let alternating =
        alternate(settings.rounds, &contenders, |one| one.sample(testbed, settings.seconds.unwrap_or(1)))?;
    let rounds = (0..settings.rounds).map(|_| sample_all(testbed, &contenders, settings.seconds.unwrap_or(SECONDS)));
    let rounds = rounds.collect::<Result<Vec<_>>>()?;
    Ok([
        row("counting traffic, HTTP/1.1, 1 KB", |index| alternating[index].clone()).target_ratio(TARGET),
        row("the same, all under load at once", |index| rounds.iter().map(|round| round[index]).collect()),
    ])
}

/// `samples` has those of each of the [`CASES`].
fn row(name: &str, samples: impl Fn(usize) -> Vec<f64>) -> Row {
    let series = |index: usize| Series::values(CASES[index].0, samples(index));
    let row = Row::cost(name, "µs of CPU per request", series(0)).baseline(series(1));
    (2..CASES.len()).fold(row, |row, index| row.reference(series(index)))
}

fn sample_all(testbed: &Testbed, contenders: &[Contender], seconds: u32) -> Result<Vec<f64>> {
    thread::scope(|scope| {
        let running: Vec<_> = contenders.iter().map(|one| scope.spawn(move || one.sample(testbed, seconds))).collect();
        running.into_iter().map(|one| one.join().map_err(|_| anyhow!("a contender's thread panicked"))?).collect()
    })
}

impl Contender {
    fn start(testbed: &Testbed, settings: &Settings, case: Case, port: u16) -> Result<Self> {
        let tracing = match case {
            Case::Tracing(sample_ratio) => Some(Tracing { sample_ratio, ..Tracing::default() }),
            _ => None,
        };
        let options = Options { counts_traffic: !matches!(case, Case::NotCounting), tracing, ..Options::default() };
        let update = Update {
            services: vec![web_service()],
            // The load generator counts as an allocation, which is the more expensive kind of caller.
            allocation_ranges: Some(AllocationRanges::new(["10.64.0.0/16".parse()?, "127.0.0.0/24".parse()?])),
            collector: Some(otlp::Collector::new(format!("http://127.0.0.1:{}", origin::HTTP_PORT))),
            ..Update::default()
        };
        let (proxy, connection) = Proxy::ingress_with(testbed, settings, port, options, update)?;
        Ok(Self { case, proxy, connection: connection.into() })
    }

    /// The CPU time of a request in microseconds. Fails if the feature in question has not seen the requests.
    fn sample(&self, testbed: &Testbed, seconds: u32) -> Result<f64> {
        let proxy = &self.proxy;
        let connection = &mut *self.connection.lock();
        let tap = ReadTap { id: 1, filter: TapFilter::default() };
        let mut tapped = 0;
        let sample = thread::scope(|scope| {
            let load = scope.spawn(|| KEEP_ALIVE.sample(testbed, proxy, seconds));
            while !load.is_finished() {
                if let Case::Tap = self.case {
                    tapped += testbed.runtime.block_on(connection.call(&tap))?.map_or(0, |batch| batch.events.len());
                }
                thread::sleep(READ_INTERVAL);
            }
            load.join().map_err(|_| anyhow!("the load's thread panicked"))?
        })?;
        let counted = !testbed.runtime.block_on(connection.call(&TakeTraffic))?.is_empty();
        let spans = testbed.runtime.block_on(connection.call(&GetReport))?.spans.unwrap_or_default();
        let is_in_effect = match self.case {
            Case::Counting => counted,
            Case::NotCounting => !counted,
            Case::Tap => tapped > 0,
            Case::Tracing(ratio) => spans.problem.is_none() && (spans.exported > 0 || ratio < 1.0),
        };
        ensure!(is_in_effect, "invalid sample: counted {counted}, tapped {tapped}, {spans:?}");
        Series::new("", &[sample]).cpu_us().context("the sample has no CPU time")
    }
}
