//! Counters and timings of operations, under the names that Nomad gives them.

use axum::http::Method;
use metrics::Family;
use serde_json::{Value, json};
use server::stats::timings::{INTERVAL, Kind, Reading};

/// The timing of a route, for those whose RPC in Nomad has one that dashboards show.
pub fn timing_of(method: &Method, route: &str) -> Option<&'static str> {
    let is_write = *method == Method::PUT || *method == Method::POST;
    Some(match route.strip_prefix("/v1/")? {
        "jobs" | "job/{id}" if is_write => "nomad.nomad.job.register",
        "job/{id}" if *method == Method::DELETE => "nomad.nomad.job.deregister",
        "jobs" => "nomad.nomad.job.list",
        "job/{id}" => "nomad.nomad.job.get_job",
        "job/{id}/allocations" => "nomad.nomad.job.allocations",
        "job/{id}/dispatch" => "nomad.nomad.job.dispatch",
        "job/{id}/plan" => "nomad.nomad.job.plan",
        "job/{id}/scale" if is_write => "nomad.nomad.job.scale",
        "job/{id}/summary" => "nomad.nomad.job_summary.get_job_summary",
        "allocations" => "nomad.nomad.alloc.list",
        "allocation/{id}" => "nomad.nomad.alloc.get_alloc",
        "evaluations" if *method == Method::GET => "nomad.nomad.eval.list",
        "evaluation/{id}" => "nomad.nomad.eval.get_eval",
        "deployments" => "nomad.nomad.deployment.list",
        "deployment/{id}" => "nomad.nomad.deployment.get_deployment",
        "nodes" => "nomad.nomad.client.list",
        "node/{id}" => "nomad.nomad.client.get_node",
        "services" => "nomad.nomad.service_registration.list",
        "service/{name}" => "nomad.nomad.service_registration.get_service",
        _ => return None,
    })
}

/// The `Counters` or `Samples` of Nomad's JSON format.
pub(super) fn to_json(readings: &[Reading], kind: Kind, host: Option<&str>) -> Value {
    let labels = host.map_or_else(|| json!({}), |host| json!({ "host": host }));
    let entry = |Reading { name, interval, .. }: &Reading| {
        json!({
            "Name": name, "Labels": labels, "Count": interval.count, "Sum": interval.sum,
            "Rate": interval.sum / INTERVAL.as_secs_f64(), "Min": interval.min, "Max": interval.max,
            "Mean": interval.mean(), "Stddev": interval.stddev(),
        })
    };
    readings.iter().filter(|reading| reading.kind == kind).map(entry).collect()
}

/// For Prometheus: a counter, or the series of a summary.
pub(super) fn to_families(reading: &Reading) -> Vec<Family> {
    let Reading { name, total, .. } = reading;
    if reading.kind == Kind::Counter {
        return vec![Family::counter(*name, "Operations since the server started.").value(total.sum)];
    }

    let quantiles = [("0.5", 50), ("0.9", 90), ("0.99", 99)].into_iter();
    let quantiles = quantiles
        .filter_map(|(label, percent)| Some((vec![("quantile", label.to_owned())], reading.percentile(percent)?)));
    vec![
        Family::untyped(*name, "Milliseconds that recent operations took.").series(quantiles),
        Family::untyped(format!("{name}_sum"), "Milliseconds that all operations took.").value(total.sum),
        Family::untyped(format!("{name}_count"), "Operations since the server started.").value(total.count as f64),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use server::stats::timings::Timings;

    #[test]
    fn timings_are_samples_in_json_and_summaries_for_prometheus() {
        let timings = Timings::default();
        timings.count("nomad.raft.apply");
        timings.measure(timing_of(&Method::POST, "/v1/jobs").expect("a name"), std::time::Instant::now());
        let readings = timings.read();
        let counters = to_json(&readings, Kind::Counter, None);
        let samples = to_json(&readings, Kind::Timing, None);
        assert_eq!((&counters[0]["Name"], &counters[0]["Rate"]), (&json!("nomad.raft.apply"), &json!(0.1)));
        assert_eq!((&samples[0]["Name"], &samples[0]["Count"]), (&json!("nomad.nomad.job.register"), &json!(1)));
        let text = metrics::encode(readings.iter().flat_map(to_families).collect());
        for line in
            ["nomad_raft_apply 1", "nomad_nomad_job_register_count 1", "nomad_nomad_job_register{quantile=\"0.99\"}"]
        {
            assert!(text.lines().any(|found| found.starts_with(line)), "{line} is not in\n{text}");
        }
    }
}
