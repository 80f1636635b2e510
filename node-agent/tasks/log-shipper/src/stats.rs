//! What each sink has shipped and lost.

use metrics::Family;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SinkStats {
    pub shipped: u64,
    pub rejected: u64,
    pub lost_bytes: u64,
    pub errors: u64,
    pub backlog_bytes: u64,
}

/// The metrics of sinks, given by name; none without sinks.
pub fn metric_families(sinks: &BTreeMap<String, SinkStats>) -> Vec<Family> {
    if sinks.is_empty() {
        return Vec::new();
    }
    let by_sink = |value: fn(&SinkStats) -> u64| {
        sinks.iter().map(move |(name, stats)| (vec![("sink", name.clone())], value(stats) as f64))
    };
    vec![
        Family::counter("meshctl_log_sink_records_total", "Records of task output that were sent to a sink.")
            .series(by_sink(|stats| stats.shipped)),
        Family::counter("meshctl_log_sink_rejected_records_total", "Records that a collector refused for good.")
            .series(by_sink(|stats| stats.rejected)),
        Family::counter("meshctl_log_sink_lost_bytes_total", "Task output that was deleted before it could be sent.")
            .series(by_sink(|stats| stats.lost_bytes)),
        Family::counter("meshctl_log_sink_errors_total", "Failed attempts to send to a sink.")
            .series(by_sink(|stats| stats.errors)),
        Family::gauge("meshctl_log_sink_backlog_bytes", "Task output in log files that waits for a sink.")
            .series(by_sink(|stats| stats.backlog_bytes)),
    ]
}
