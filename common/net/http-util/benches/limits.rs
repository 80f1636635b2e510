//! How soon costly filters are refused, and what ordinary ones cost on long lists: `cargo xtask bench limits filter`.

use bench_report::{Parts, Report, Row, Series, quantile};
use http_util::Filter;
use serde_json::{Value, json};
use std::time::Instant;

fn main() -> Result<(), bench_report::Error> {
    let mut report = Report::new("limits");
    if Parts::from_args(&["filter", "template", "jobspec"])?.has("filter") {
        measure_all(&mut report);
    }
    report.finish()
}

fn measure_all(report: &mut Report) {
    let text = |bytes: usize| json!({ "A": noise(bytes) });
    let all = |test: &str, count| vec![test; count].join(" or ");
    for (name, filter, row) in [
        ("comparisons with long lists", all("x in A", 400), json!({ "A": vec!["y"; 1000] })),
        ("fields of long lists", all("A.b==x", 400), json!({ "A": vec![json!({ "a": 1, "b": "y", "c": 2 }); 1000] })),
        ("long numbers", format!("{} in A", "1".repeat(4000)), json!({ "A": vec![1; 1000] })),
        ("substrings", all("abababababababababababababababababc in A", 90), text(100_000)),
        ("64 searches", all("A matches `[bc]c`", 64), text(100_000)),
        ("a small pattern with many DFA states", all("A matches `a[ab]{24}c`", 1), text(100_000)),
        ("a wide pattern", all("A matches `([ab]?){1000}{9}a[ab]{900}c`", 1), text(100_000)),
        ("large patterns", all(r"A matches `\pL{20}c`", 64), text(10)),
        ("case folding", all(r"A matches `(?i)\p{Any}c`", 64), text(10)),
    ] {
        report.add(measure(name, &filter, &vec![row; 100]));
    }
    let ids: Vec<String> = (0..80).map(|number| format!("ID == {number:036}")).collect();
    for count in [10_000, 100_000] {
        let row = |number| json!({ "ID": format!("{number:036}"), "Name": format!("web.g[{number}]"), "Tags": ["v1", "blue"] });
        let rows: Vec<Value> = (0..count).map(row).collect();
        report.add(measure("baseline: one comparison", "Name == web", &rows));
        report.add(measure("a tag and a pattern", r"v1 in Tags and Name matches `^\pL+\.\w+\[\d*7\]$`", &rows));
        report.add(measure("80 ids", &ids.join(" or "), &rows));
    }
}

/// The shortest of three times.
fn measure(name: &str, filter: &str, rows: &[Value]) -> Row {
    let run = |_| {
        let copy = rows.to_vec();
        let start = Instant::now();
        let mut rows = copy.into_iter();
        let kept = Filter::parse(filter)
            .and_then(|filter| rows.try_fold(0, |kept, row| filter.keep(vec![row]).map(|rows| kept + rows.len())));
        (
            start.elapsed().as_secs_f64() * 1e3,
            kept.map_or_else(|error| error.to_string(), |kept| format!("{kept} rows")),
        )
    };
    let (times, outcomes): (Vec<f64>, Vec<String>) = (0..3).map(run).unzip();
    let series = Series::values("meshctl", times.clone()).with_statistic("minimum", quantile(times, 0.0));
    Row::cost(format!("filter on {} rows, {name}", rows.len()), "ms", series).note(format!("{:.70}", outcomes[0]))
}

/// Random letters `a` and `b`.
fn noise(bytes: usize) -> String {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(Some(1), next).take(bytes).map(|state| if state >> 63 == 0 { 'a' } else { 'b' }).collect()
}
