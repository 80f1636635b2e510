//! How soon expensive templates are refused: `cargo xtask bench limits template`.

#[path = "../src/tests/expensive.rs"]
mod expensive;

use bench_report::{Parts, Report, Row, Series, quantile};
use std::collections::BTreeMap;
use std::time::Instant;
use template::{Data, Delimiters, Dependency, Fetched, Inputs, RenderOutcome, Template};

struct NoData;

impl Data for NoData {
    fn fetch(&self, _: &Dependency) -> Fetched {
        Fetched::Absent
    }
}

fn main() -> Result<(), bench_report::Error> {
    let mut report = Report::new("limits");
    if Parts::from_args(&["filter", "template", "jobspec"])?.has("template") {
        measure_all(&mut report);
    }
    report.finish()
}

fn measure_all(report: &mut Report) {
    for count in [2000, 20_000] {
        let text = format!(r#"{{{{range {count}}}}}server {{{{printf "web-%d" .}}}};{{{{end}}}}"#);
        report.add(measure(&format!("baseline: {count} lines"), &text, "no limit"));
    }
    for (text, limit) in expensive::TEMPLATES {
        report.add(measure(text, text, limit));
    }
}

/// The shortest of three times.
fn measure(name: &str, text: &str, limit: &str) -> Row {
    let inputs = Inputs { env: &BTreeMap::new(), now: model::Timestamp(0), data: &NoData, error_on_missing_key: false };
    let run = |_| {
        let start = Instant::now();
        let outcome = Template::parse(text, Delimiters::default()).map(|template| template.render(&inputs).outcome);
        (start.elapsed().as_secs_f64() * 1e3, matches!(outcome, Ok(RenderOutcome::Text(_))))
    };
    let (times, outcomes): (Vec<f64>, Vec<bool>) = (0..3).map(run).unzip();
    let series = Series::values("meshctl", times.clone()).with_statistic("minimum", quantile(times, 0.0));
    Row::cost(format!("template, {name}"), "ms", series).note(if outcomes[0] { "rendered" } else { limit })
}
