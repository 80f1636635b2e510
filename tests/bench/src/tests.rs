//! Verdicts, statistics and the shape of the results.

use crate::report::row_text;
use crate::row::TargetVerdict;
use crate::*;
use serde_json::json;
use std::time::Duration;

fn series(name: &str, value: f64, cpu_us: f64) -> Series {
    Series::new(name, &[Sample { value, cpu_us: Some(cpu_us) }])
}

/// Against a fast peer (100/s, 12 µs) and a frugal one (80/s, 10 µs).
fn race(rate: f64, cpu_us: f64) -> Row {
    let row = Row::rate("requests", "1/s", series("ours", rate, cpu_us));
    row.baseline(series("frugal", 80.0, 10.0)).baseline(series("fast", 100.0, 12.0))
}

fn is_met(row: Row) -> bool {
    row.verdict().unwrap().is_met
}

#[test]
fn cpu_time_decides_only_where_rates_tie() {
    for (rate, cpu_us, target, is_met, is_tie) in [
        (94.0, 1.0, 1.0, false, false),
        (96.0, 9.0, 1.0, true, true),
        (104.0, 11.0, 1.0, false, true),
        (106.0, 11.0, 1.0, true, false),
        (100.0, 9.5, 1.1, false, true),
        (108.0, 9.0, 1.1, true, true),
        (111.0, 20.0, 1.1, true, false),
    ] {
        let verdict = race(rate, cpu_us).target_ratio(target).verdict();
        assert_eq!(verdict, Some(TargetVerdict { is_met, is_tie }), "{rate}/s, {cpu_us} µs, target {target}");
    }
}

#[test]
fn less_cpu_is_required_even_of_a_higher_rate() {
    assert!(!is_met(race(150.0, 10.0).target_ratio(1.0).less_cpu()));
    assert!(is_met(race(150.0, 9.9).target_ratio(1.0).less_cpu()));
}

#[test]
fn costs_are_compared_with_the_lowest_baseline_and_never_with_references() {
    let row = Row::cost("time", "ms", Series::one("ours", 6.0)).reference(Series::one("floor", 1.0));
    let row = row.baseline(Series::one("slow", 12.0)).baseline(Series::one("quick", 4.0));
    assert!(is_met(row.clone().target_ratio(1.5)) && is_met(row.clone().target(6.0)));
    assert!(!is_met(row.clone().target_ratio(1.4)) && !is_met(row.target(5.9)));
}

#[test]
fn a_target_without_samples_or_baseline_is_missed() {
    assert!(!is_met(Row::cost("time", "ms", Series::new("ours", &[])).target(1.0)));
    assert!(!is_met(Row::rate("requests", "1/s", Series::one("ours", 1.0)).target_ratio(0.1)));
}

#[test]
fn report_has_one_shape_and_counts_missed_targets() {
    let mut report = Report::new("example");
    report.add(Row::cost("time", "ms", Series::values("ours", [3.0, 1.0, 2.0])).target(1.0));
    report.add(race(100.0, 5.0).target_ratio(1.0));
    report.add(race(1.0, 5.0));
    assert_eq!(report.summary(), "example: 1 of 2 targets missed");
    let expected = json!({
        "name": "time", "unit": "ms", "better": "lower",
        "subject": {
            "name": "ours", "statistic": "median", "value": 2.0, "samples": [3.0, 1.0, 2.0],
            "cpu_us": null, "cpu_us_samples": [],
        },
        "baselines": [], "references": [], "ratio": null, "ratio_range": null, "cpu_ratio": null,
        "target": { "of": "value", "bound": 1.0, "less_cpu": false }, "tie": false, "verdict": "missed", "note": null,
    });
    assert_eq!(report.json()["rows"][0], expected);
}

#[test]
fn both_ratios_are_printed() {
    let text = row_text(&race(98.0, 5.0).target_ratio(1.1));
    let remarks = "0.98 of fast; by CPU time 2.00; target ratio >= 1.10: met (rates tie, CPU time decides)";
    assert!(text.lines().next().unwrap().ends_with(remarks), "{text}");
}

#[test]
fn turns_rotate_and_samples_stay_with_their_contender() {
    let mut clock = 0;
    let samples = alternate(3, &["a", "b", "c"], |_| {
        clock += 1;
        Ok::<_, ()>(clock)
    });
    assert_eq!(samples.unwrap(), [[1, 6, 8], [2, 4, 9], [3, 5, 7]]);
}

#[test]
fn quantiles_interpolate() {
    assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
    assert_eq!(quantile([1.0, 2.0, 3.0, 4.0, 5.0], 0.75), 4.0);
}

#[test]
fn cpu_time_includes_threads_that_have_exited() {
    let own_time = || Duration::from(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap());
    let before = cpu_time(std::process::id()).unwrap();
    let work = Duration::from_millis(5);
    std::thread::spawn(move || while own_time() < work {}).join().unwrap();
    assert!(cpu_time(std::process::id()).unwrap() - before >= work);
}

#[test]
fn parts_default_to_all_and_must_be_known() {
    let parts = |words: &[&str]| Parts::new(&words.iter().map(|&word| word.into()).collect::<Vec<_>>(), &["a", "b"]);
    assert!(parts(&[]).unwrap().has("a") && !parts(&[]).unwrap().names("a"));
    assert!(parts(&["b"]).unwrap().has("b") && !parts(&["b"]).unwrap().has("a"));
    assert_eq!(parts(&["c"]).unwrap_err().to_string(), "unknown part `c`: expected one of a, b");
}

#[test]
fn the_spread_of_a_ratio_compares_the_samples_of_one_round() {
    let row = |theirs: &[f64]| {
        Row::rate("rate", "1/s", Series::values("ours", [10.0, 40.0, 30.0]))
            .baseline(Series::values("theirs", theirs.iter().copied()))
    };
    assert_eq!(row(&[20.0, 20.0, 30.0]).ratio_range(), Some([0.5, 2.0]));
    assert_eq!(row(&[20.0]).ratio_range(), None);
}
