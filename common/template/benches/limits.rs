//! How soon expensive templates are refused: `cargo bench -p template --bench limits`.

#[path = "../src/tests/expensive.rs"]
mod expensive;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use template::{Data, Delimiters, Dependency, Fetched, Inputs, Outcome, Template};

struct NoData;

impl Data for NoData {
    fn fetch(&self, _: &Dependency) -> Fetched {
        Fetched::Absent
    }
}

fn main() {
    println!("baseline: ordinary templates");
    for count in [2000, 20_000] {
        measure(&format!(r#"{{{{range {count}}}}}server {{{{printf "web-%d" .}}}};{{{{end}}}}"#), "no limit");
    }
    println!("expensive templates");
    expensive::TEMPLATES.iter().for_each(|(text, limit)| measure(text, limit));
}

/// Prints the shortest of three times.
fn measure(text: &str, limit: &str) {
    let inputs = Inputs { env: &BTreeMap::new(), now: model::Timestamp(0), data: &NoData, error_on_missing_key: false };
    let run = |_| {
        let start = Instant::now();
        let outcome = Template::parse(text, Delimiters::default()).map(|template| template.render(&inputs).outcome);
        (start.elapsed(), matches!(outcome, Ok(Outcome::Text(_))))
    };
    let (time, is_rendered): (Duration, bool) = (0..3).map(run).min().unwrap_or_default();
    println!("{:>8.1} ms  {:<30.30}{text}", time.as_secs_f64() * 1e3, if is_rendered { "rendered" } else { limit });
}
