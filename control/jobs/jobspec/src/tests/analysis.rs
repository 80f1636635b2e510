//! The `analysis` block of `update`.

use super::{around, check, problems, valid_job};
use model::{AnalysisPolicy, Percent};
use std::time::Duration;

/// A job with these settings in `analysis`, from line 6 on, and these in its service.
fn job(analysis: &str, service: &str) -> String {
    let service = format!("network {{\nport \"p\" {{}}\n}}\nservice {{\nname = \"web\"\nport = \"p\"\n{service}\n}}");
    around(&format!("update {{\ncanary = 1\nanalysis {{\n{analysis}\n}}\n}}\n{service}"), "")
}

#[test]
fn settings_are_read_and_default() {
    assert_eq!(valid_job(&job("", "")).groups[0].analysis(), Some(AnalysisPolicy::default()));
    let settings = "window = \"5m\"\nmin_requests = 50\nmax_error_rate_increase = \"0.25%\"\n\
                    max_latency_increase = \"200%\"\nlatency_percentile = 99\nlatency_margin = \"0s\"";
    let expected = AnalysisPolicy {
        window: Duration::from_secs(300),
        min_requests: 50,
        max_error_rate_increase: Percent { hundredths: 25 },
        max_latency_increase: Percent::whole(200),
        latency_percentile: 99,
        latency_margin: Duration::ZERO,
    };
    assert_eq!(valid_job(&job(settings, "")).groups[0].analysis(), Some(expected));
}

#[test]
fn a_group_inherits_the_block_of_its_job() {
    let text = job("", "").replace("analysis {\n\n}", "");
    let text = text.replace("group \"g\" {", "update {\nanalysis {\nmin_requests = 20\n}\n}\ngroup \"g\" {");
    assert_eq!(valid_job(&text).groups[0].analysis().map(|analysis| analysis.min_requests), Some(20));
}

#[test]
fn wrong_settings_are_reported_with_their_position() {
    for (setting, expected) in [
        ("window = \"5s\"", "5:1: analysis: window must be between 20s and 30m, not 5s"),
        ("max_error_rate_increase = \"101%\"", "5:1: analysis: max_error_rate_increase must be at most 100%, not 101%"),
        ("max_latency_increase = 0.5", "6:24: invalid percentage `0.5`: expected one such as \"5%\" or \"0.25%\""),
        ("latency_percentile = 100", "6:22: 100 is out of range: expected 50 to 99"),
    ] {
        check(&job(setting, ""), &[expected]);
    }
}

#[test]
fn an_analysis_is_refused_if_canaries_cannot_get_traffic() {
    let routed = |canary: &str| format!("tags = [\"urlprefix-/\"]\ncanary_tags = [\"{canary}\"]");
    for (text, expected) in [
        (job("", "").replace("canary = 1", ""), "requires canary and max_parallel to be greater than 0"),
        (around("update {\ncanary = 1\nanalysis {}\n}", ""), "requires a `service` with a `port`"),
        (job("", &routed("canary")), "the canary_tags of service `web` have no `urlprefix-` tag"),
    ] {
        let problems = problems(&text);
        assert!(problems.len() == 1 && problems[0].contains(expected), "{problems:?}");
    }
    valid_job(&job("", &routed("urlprefix-/ weight=0.1")));
}
