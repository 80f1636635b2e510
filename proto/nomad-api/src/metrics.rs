//! Metrics in the form that clients and dashboards made for Nomad expect.

use super::rfc3339;
use model::{Job, Timestamp};
use serde_json::{Value, json};

/// The body of `/v1/metrics`. Servers fill in `Counters` and `Samples`; Nomad has no `Points` either.
pub fn metrics(now: Timestamp, gauges: Vec<Value>) -> Value {
    let whole_second = Timestamp::from_secs(now.0 / 1_000_000_000);
    let time = rfc3339(whole_second).unwrap_or_default().replace('T', " ").replace('Z', " +0000 UTC");
    json!({ "Timestamp": time, "Gauges": gauges, "Points": [], "Counters": [], "Samples": [] })
}

/// Labels of a periodic or dispatched job: the id of its parent, and the suffix that was added to that.
pub fn child_job_labels(job: &Job) -> Vec<(&'static str, String)> {
    let Some(parent) = &job.parent else { return Vec::new() };
    let kinds = [("dispatch_id", "/dispatch-"), ("periodic_id", "/periodic-")];
    let suffix =
        kinds.into_iter().find_map(|(label, mark)| Some((label, job.id.name().rsplit_once(mark)?.1.to_owned())));
    [("parent_id", parent.name().to_owned())].into_iter().chain(suffix).collect()
}
