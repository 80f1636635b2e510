//! What it costs to tap and to trace requests, in CPU time of the ingress. The origin stands in for the collector.

use crate::origin;
use crate::proxy::{ADMIN_PORT, Proxy, get};
use crate::settings::Settings;
use crate::testbed::{Process, Testbed};
use crate::throughput::KEEP_ALIVE;
use anyhow::{Context, Result, ensure};
use bench_report::{Row, Series, alternate};
use std::fs::{self, File};
use std::process::Stdio;

#[derive(Clone, Copy)]
enum Case {
    Plain,
    Tap,
    Tracing(f64),
}

const CASES: [(&str, Case); 4] = [
    ("by default", Case::Plain),
    ("with a tap on all requests", Case::Tap),
    ("with tracing, 1 % sampled", Case::Tracing(0.01)),
    ("with tracing, all sampled", Case::Tracing(1.0)),
];

/// The fields are dropped in this order.
struct Contender {
    case: Case,
    proxy: Proxy,
    _origin: Process,
    testbed: Testbed,
}

pub fn measure(settings: &Settings) -> Result<Row> {
    let contenders = CASES.iter().map(|(_, case)| Contender::start(settings, *case)).collect::<Result<Vec<_>>>()?;
    let samples = alternate(settings.rounds, &contenders, |one| one.sample(settings.seconds.unwrap_or(1)))?;
    let series = |index: usize| Series::values(CASES[index].0, samples[index].clone());
    let row = Row::cost("telemetry, HTTP/1.1, 1 KB", "µs of CPU per request", series(0));
    Ok((1..CASES.len()).fold(row, |row, index| row.reference(series(index))))
}

impl Contender {
    fn start(settings: &Settings, case: Case) -> Result<Self> {
        let options = match case {
            Case::Tracing(ratio) => {
                format!(
                    "tracing {{\n endpoint = \"http://127.0.0.1:{}\"\n sample_ratio = {ratio}\n}}",
                    origin::HTTP_PORT
                )
            }
            Case::Plain | Case::Tap => String::new(),
        };
        let testbed = Testbed::enter()?;
        let origin = origin::start(&testbed)?;
        Ok(Self { case, proxy: Proxy::ingress(&testbed, settings, &options, &[])?, _origin: origin, testbed })
    }

    /// The CPU time of a request in microseconds. Fails if the feature in question has not seen the requests.
    fn sample(&self, seconds: u32) -> Result<f64> {
        self.testbed.switch_to()?;
        let tapped = self.testbed.path("tapped");
        let mut tap = None;
        if let (Case::Tap, Some(node)) = (self.case, &self.proxy.node) {
            let duration = format!("{}s", seconds + 1);
            tap = Some(
                node.command(&["route", "tap", "-duration", &duration])
                    .stdout(File::create(&tapped)?)
                    .stderr(Stdio::null())
                    .spawn()?,
            );
        }
        let sample = KEEP_ALIVE.sample(&self.testbed, &self.proxy, seconds);
        if let Some(mut tap) = tap {
            tap.wait()?;
            ensure!(fs::read_to_string(tapped)?.contains("GET"), "invalid sample: the tap has shown no request");
        }
        if let Case::Tracing(1.0) = self.case {
            let metrics = get(ADMIN_PORT, "/metrics")?;
            let exported = metrics.lines().find_map(|line| line.strip_prefix("meshctl_ingress_spans_exported_total "));
            ensure!(exported.is_some_and(|count| count != "0"), "invalid sample: no span was exported");
        }
        Series::new("", &[sample?]).cpu_us().context("the sample has no CPU time")
    }
}
