//! Metrics: of this server and the cluster under our own names, and of jobs under Nomad's names,
//! which existing alerts and dashboards use.

use super::answer::{Answer, HttpError, json};
use super::jobs::{job_summary, status};
use super::options::Options;
use crate::clock;
use crate::raft::replica::ServerState;
use crate::stats::duties::DutyStats;
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use catalog::Catalog;
use http_util::Page;
use model::{ClientStatus, EvalStatus, Job, NodeStatus, Timestamp};
use nomad_api::TaskGroupSummary;
use serde_json::{Value, json as json_value};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

type Labels = Vec<(&'static str, String)>;

struct Gauge {
    /// The name has dots as in Nomad. They are replaced by underscores for Prometheus.
    name: &'static str,
    labels: Labels,
    value: u64,
}

impl Gauge {
    fn new(name: &'static str, labels: Labels, value: impl TryInto<u64>) -> Self {
        Self { name, labels, value: value.try_into().unwrap_or(u64::MAX) }
    }
}

pub(super) async fn read(State(member): State<Arc<ServerState>>, options: Options) -> Answer {
    let catalog = member.snapshot();
    let mut gauges = of_cluster(&member, &catalog);
    if member.is_leader() {
        gauges.extend(of_duties(&member.duty_stats));
    }
    // As in Nomad, only the leader reports jobs, so that sums over all servers count each job once. Whoever asks a single
    // server, such as the web interface, says so.
    if member.is_leader() || options.is_true("jobs") {
        gauges.extend(of_jobs(&catalog));
    }
    match options.get("format") {
        Some("prometheus") => {
            Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], exposed(&gauges)).into_response())
        }
        Some(other) => {
            Err(HttpError::bad_request(format!("format: `{other}` is not known; leave it out or say prometheus")))
        }
        None => Ok(json(&member, &options, catalog.index(), &shown(&gauges, clock::now()))),
    }
}

fn exposed(gauges: &[Gauge]) -> String {
    let mut page = Page::new("");
    gauges.iter().for_each(|gauge| page.line(&gauge.name.replace('.', "_"), &gauge.labels, gauge.value as f64));
    page.into_text()
}

/// Renders metrics in Nomad's JSON format.
fn shown(gauges: &[Gauge], now: Timestamp) -> Value {
    let gauges = gauges.iter().map(|gauge| {
        let labels: BTreeMap<_, _> = gauge.labels.iter().cloned().collect();
        json_value!({ "Name": gauge.name, "Value": gauge.value, "Labels": labels })
    });
    nomad_api::metrics(now, gauges.collect())
}

fn of_cluster(member: &ServerState, catalog: &Catalog) -> Vec<Gauge> {
    let raft = member.raft.status();
    let mut gauges = vec![
        Gauge::new("meshctl_raft_term", Vec::new(), raft.term),
        Gauge::new("meshctl_raft_commit_index", Vec::new(), raft.commit),
        Gauge::new("meshctl_raft_applied_index", Vec::new(), raft.applied),
        Gauge::new("meshctl_raft_is_leader", Vec::new(), member.is_leader()),
        Gauge::new("meshctl_raft_messages_refused_total", Vec::new(), member.raft.refused_messages()),
        Gauge::new("meshctl_disk_full", Vec::new(), member.raft.is_disk_full()),
        Gauge::new("meshctl_jobs", Vec::new(), catalog.jobs().count()),
    ];
    if let Ok(until) = pki::valid_until(&member.credentials.current().leaf) {
        let seconds = until.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        gauges.push(Gauge::new("meshctl_certificate_valid_until", Vec::new(), seconds));
    }
    for (reason, count) in member.rejections.counts() {
        gauges.push(Gauge::new("meshctl_rpc_refused_total", vec![("reason", reason.to_string())], count));
    }
    for (status, count) in member.rejections.http_counts() {
        gauges.push(Gauge::new("meshctl_http_refused_total", vec![("status", status.to_string())], count));
    }
    let clients = member.clients.stats();
    gauges.push(Gauge::new("meshctl_http_connections", Vec::new(), clients.open));
    let closed = [
        ("idle", clients.evicted),
        ("too_many", clients.refused),
        ("no_tls", clients.without_tls),
        ("unreadable", clients.malformed),
        ("silent", clients.timed_out),
    ];
    for (reason, count) in closed {
        gauges.push(Gauge::new("meshctl_http_connections_closed_total", vec![("reason", reason.to_owned())], count));
    }
    let with = |status: &str| vec![("status", status.to_owned())];
    use NodeStatus::{Disconnected, Down, Initializing, Ready, Suspect};
    for status in [Initializing, Ready, Suspect, Disconnected, Down] {
        let count = catalog.nodes().filter(|node| node.status == status).count();
        gauges.push(Gauge::new("meshctl_nodes", with(status.as_str()), count));
    }
    for status in [EvalStatus::Pending, EvalStatus::Blocked] {
        let count = catalog.evals().filter(|eval| eval.status == status).count();
        gauges.push(Gauge::new("meshctl_evaluations", with(status.as_str()), count));
    }
    use ClientStatus::{Complete, Failed, Lost, Pending, Running};
    for status in [Pending, Running, Complete, Failed, Lost] {
        let count = catalog.allocs().filter(|alloc| alloc.client == status).count();
        gauges.push(Gauge::new("meshctl_allocations", with(status.as_str()), count));
    }
    gauges
}

fn of_duties(stats: &DutyStats) -> [Gauge; 3] {
    [
        ("meshctl_snapshot_last_success_timestamp_seconds", &stats.snapshot_saved_at),
        ("meshctl_snapshot_failures_total", &stats.snapshot_failures),
        ("meshctl_aws_secrets_failures_total", &stats.secrets_failures),
    ]
    .map(|(name, value)| Gauge::new(name, Vec::new(), value.load(Ordering::Relaxed)))
}

type OfGroup = (&'static str, fn(&TaskGroupSummary) -> u32);

const OF_GROUPS: [OfGroup; 7] = [
    ("nomad.nomad.job_summary.queued", |group| group.queued),
    ("nomad.nomad.job_summary.complete", |group| group.complete),
    ("nomad.nomad.job_summary.failed", |group| group.failed),
    ("nomad.nomad.job_summary.running", |group| group.running),
    ("nomad.nomad.job_summary.starting", |group| group.starting),
    ("nomad.nomad.job_summary.lost", |group| group.lost),
    ("nomad.nomad.job_summary.unknown", |group| group.unknown),
];

const OF_STATUSES: [(&str, &str); 3] = [
    ("nomad.nomad.job_status.pending", "pending"),
    ("nomad.nomad.job_status.running", "running"),
    ("nomad.nomad.job_status.dead", "dead"),
];

fn of_jobs(catalog: &Catalog) -> Vec<Gauge> {
    let groups: Vec<(Labels, TaskGroupSummary)> = catalog.jobs().flat_map(|job| groups_of(catalog, job)).collect();
    let of_groups = OF_GROUPS
        .iter()
        .flat_map(|(name, count)| groups.iter().map(|(labels, group)| Gauge::new(name, labels.clone(), count(group))));
    let statuses: Vec<&str> = catalog.jobs().map(|job| status(catalog, job)).collect();
    let of_statuses = OF_STATUSES
        .iter()
        .map(|(name, wanted)| Gauge::new(name, Vec::new(), statuses.iter().filter(|status| *status == wanted).count()));
    let blocked = catalog.evals().filter(|eval| eval.status == EvalStatus::Blocked).count();
    let blocked = Gauge::new("nomad.nomad.blocked_evals.total_blocked", Vec::new(), blocked);
    of_groups.chain(of_statuses).chain([blocked]).collect()
}

fn groups_of(catalog: &Catalog, job: &Job) -> Vec<(Labels, TaskGroupSummary)> {
    let labels = |group: String| {
        let own =
            [("job", job.id.name().to_owned()), ("task_group", group), ("namespace", job.id.namespace().to_owned())];
        own.into_iter().chain(nomad_api::child_job_labels(job)).collect()
    };
    job_summary(catalog, job).summary.into_iter().map(|(name, group)| (labels(name), group)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{alloc, job_record, node};
    use model::{Allocation, CatalogImage, TaskGroup};

    fn catalog() -> Catalog {
        let job = Arc::new(Job { groups: vec![TaskGroup::named("g\"1")], ..Job::named("web") });
        let failed = Allocation { client: ClientStatus::Failed, ..alloc(2, &job, &node(1)) };
        Catalog::from_image(CatalogImage {
            jobs: vec![Arc::new(job_record(vec![Arc::clone(&job)]))],
            allocs: vec![Arc::new(alloc(1, &job, &node(1))), Arc::new(failed)],
            ..CatalogImage::default()
        })
    }

    #[test]
    fn what_becomes_of_a_job_is_told_under_nomads_names() {
        let text = exposed(&of_jobs(&catalog()));
        let labels = r#"{job="web",task_group="g\"1",namespace="default"}"#;
        for line in [
            format!("job_summary_running{labels} 1"),
            format!("job_summary_failed{labels} 1"),
            format!("job_summary_lost{labels} 0"),
            "job_status_running 1".to_owned(),
            "blocked_evals_total_blocked 0".to_owned(),
        ] {
            let line = format!("nomad_nomad_{line}");
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn figures_begin_with_the_time_as_go_writes_it() {
        let shown = shown(&of_jobs(&catalog()), Timestamp(1_000_000_000_500_000_000));
        assert_eq!(shown["Timestamp"], "2001-09-09 01:46:40 +0000 UTC");
        assert_eq!(shown["Gauges"][0]["Labels"]["job"], "web");
        assert!(shown["Counters"].is_array() && shown["Samples"].is_array() && shown["Points"].is_array());
    }
}
