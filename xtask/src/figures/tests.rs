use super::*;
use serde_json::json;

fn run(benchmark: &str, change: impl FnOnce(&mut Run)) -> Measured {
    let row = json!({
        "name": "small requests", "unit": "requests/s", "better": "higher", "note": null,
        "subject": { "name": "meshctl", "value": 41_234.5 },
        "baselines": [{ "name": "nginx", "value": 45_000.5, "peer": "nginx 1.22.1" }],
        "references": [{ "name": "no proxy", "value": null }],
        "ratio": 0.916, "cpu_ratio": null, "tie": false, "verdict": "missed",
        "target": { "of": "ratio", "bound": 1.0, "less_cpu": false },
    });
    let origin = json!({
        "version": "0.3.0", "commit": "0123abcd", "is_modified": false,
        "processor": "CPU", "cores": 2, "memory_gb": 8, "kernel": "6.12.0",
    });
    let file = json!({ "benchmark": benchmark, "rows": [row], "run": { "origin": origin, "arguments": [] } });
    let mut measured: Measured = serde_json::from_value(file).unwrap();
    change(&mut measured.run);
    measured
}

fn refusal(change: impl FnOnce(&mut Run)) -> String {
    Results::of(vec![run("dns", |_| ()), run("mesh", change)]).err().unwrap().to_string()
}

#[test]
fn runs_that_cannot_be_compared_are_refused() {
    assert!(refusal(|run| run.origin.commit = "4567abcd".into()).contains("differ in commit or machine"));
    assert!(refusal(|run| run.origin.kernel = "6.1.0".into()).contains("differ in commit or machine"));
    assert!(refusal(|run| run.origin.is_modified = true).contains("mesh measured uncommitted changes"));
    assert!(refusal(|run| run.arguments.push("large".into())).contains("mesh ran only with `large`"));
}

#[test]
fn a_block_is_replaced_and_shows_that_a_peer_is_ahead() {
    let stored = Results::of(vec![run("ingress", |_| ())]).unwrap().to_json().unwrap();
    let results: Results = serde_json::from_str(&stored).unwrap();
    let filled = fill("before\n<!-- figures: ingress -->\nstale\n<!-- end of figures -->\nafter\n", &results).unwrap();
    let expected = "before
<!-- figures: ingress -->

Command: `cargo xtask bench ingress`

| what | meshctl | in the same run | ratio | target |
|---|---|---|---|---|
| small requests | 41,200 requests/s | nginx: 45,000; (no proxy: no result) | 0.92 **behind** | ratio ≥ 1.00: **missed** |

Versions: nginx 1.22.1.

<!-- end of figures -->
after
";
    assert_eq!(filled, expected);
    assert_eq!(fill(&filled, &results).unwrap(), filled);
    assert!(fill("<!-- figures: dns --><!-- end of figures -->", &results).is_err());
    assert!(fill("<!-- figures: ingress -->", &results).is_err());
}

#[test]
fn only_a_peer_that_is_ahead_puts_a_row_behind() {
    let is_behind = |baseline: &str| {
        let mut row = run("lab", |_| ()).rows.remove(0);
        row.baselines[0].name = baseline.into();
        row.is_behind()
    };
    assert_eq!(["HAProxy pair", "bare docker run", "0.4.0"].map(is_behind), [true; 3]);
    assert_eq!(["round trip", "routing, equal path", "500 nodes"].map(is_behind), [false; 3]);
}

#[test]
fn a_run_records_the_versions_of_its_peers() {
    let mut series = json!([{ "name": "Consul" }, { "name": "round trip" }]);
    record_peers(&mut series).unwrap();
    assert_eq!(series, json!([{ "name": "Consul", "peer": "Consul 1.7.3" }, { "name": "round trip" }]));
}

#[test]
fn numbers_have_three_significant_digits() {
    let numbers = [0.0, 0.004_567, 0.4, 12.34, 99.96, 999.7, 1_234_567.8, 9_731.0, -1_250.4].map(tables::number);
    assert_eq!(numbers, ["0", "0.00457", "0.4", "12.3", "100", "1,000", "1,230,000", "9,730", "-1,250"]);
}

#[test]
fn a_part_has_a_block_of_its_own_for_as_long_as_it_is_shown() {
    let mut earlier = Results::of(vec![run("lab", |_| ())]).unwrap();
    for part in ["local", "large"] {
        earlier.add(run("lab", |run| run.arguments.push(part.into()))).unwrap();
    }
    let mut results = Results::of(vec![run("lab", |_| ())]).unwrap();
    results.keep_parts(earlier, |name| name != "lab large");
    assert_eq!(results.benchmarks.keys().collect::<Vec<_>>(), ["lab", "lab local"]);
    let filled = fill("<!-- figures: lab local --><!-- end of figures -->", &results).unwrap();
    assert!(filled.contains("`cargo xtask bench lab local`\n"), "{filled}");
}

#[test]
fn only_another_origin_is_named_beside_a_table() {
    let page = "<!-- figures: origin --><!-- end of figures --><!-- figures: lab local --><!-- end of figures -->";
    let mut results = Results::of(vec![run("lab", |_| ())]).unwrap();
    results.add(run("lab", |run| run.arguments.push("local".into()))).unwrap();
    assert!(fill(page, &results).unwrap().contains("All figures are of"));

    let mut part = run("lab", |run| run.arguments.push("local".into()));
    part.run.origin.commit = "second".into();
    results.add(part).unwrap();
    let filled = fill(page, &results).unwrap();
    assert!(filled.contains("Figures that name no other commit are of"), "{filled}");
    assert!(filled.contains("`cargo xtask bench lab local`, at commit `second`"), "{filled}");
}

#[test]
fn an_origin_is_forgotten_with_its_last_result() {
    let mut results = Results::of(vec![run("dns", |_| ()), run("mesh", |_| ())]).unwrap();
    results.add(run("dns", |run| run.origin.commit = "second".into())).unwrap();
    assert_eq!(results.origin.commit, "0123abcd");
    results.add(run("mesh", |run| run.origin.commit = "third".into())).unwrap();
    assert_eq!(results.origin.commit, "third");
    assert_eq!(results.later_origins.keys().collect::<Vec<_>>(), ["dns"]);
}
