//! A server's metrics: of itself and the cluster under meshctl's names, and of jobs under Nomad's names, which existing
//! alerts and dashboards use. Nomad's JSON lists all of them as gauges, except those of [`operations`].

pub mod operations;
mod regions;
mod traffic;

use acl::{Capability, Permission};
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use api_core::views::jobs::{job_summary, status};
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use catalog::Catalog;
use cluster_state::{EvalStatus, Evaluation};
use http_util::ConnectionStats;
use metrics::{Family, Labels, Names, Sample};
use model::{ClientStatus, Job, NodeStatus, Timestamp};
use nomad_api::TaskGroupSummary;
use serde_json::{Value, json};
use server::ServerState;
use server::certificates::Source;
use server::clock;
use server::nodes::routing::RoutingStats;
use server::scheduling::QueueLengths;
use server::stats::duties::DutyStats;
use server::stats::timings::Kind;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

const CONTENT_TYPE: &str = "text/plain; version=0.0.4";

pub(crate) async fn read(State(state): State<Arc<ServerState>>, options: QueryOptions) -> ApiResult {
    let catalog = state.snapshot();
    let mut families = [of_server(&ServerStats::collect(&state)), of_cluster(&catalog)].concat();
    families.extend(traffic::families(state.traffic().view().snapshot().stats, state.traffic().report_counts()));
    families.extend(regions::families(&regions::collect(&state, &catalog)));

    // Only the leader runs the duties and autopilot, and has the scheduler's queues.
    if state.is_leader() {
        families.extend(of_duties(state.duty_stats()));
        let voters = state.membership().health_of_servers().await.into_iter().filter(|server| server.is_voter);
        families.extend(of_autopilot(&voters.map(|server| server.is_healthy).collect::<Vec<_>>()));
        families.extend(of_scheduling(&catalog, state.scheduler().queue_lengths().unwrap_or_default()));
    }

    // As in Nomad, only the leader reports jobs, so that sums over all servers count each job once. Clients of a single
    // server ask for them with `?jobs`.
    if state.is_leader() || options.is_true("jobs") {
        families.extend(of_jobs(&catalog, &crate::health::recent_requests(&state.traffic().view(), |_| true)));
    }

    let private = &catalog.restrictions().private_metrics;
    let may_read =
        |namespace: &str| options.caller.may(Permission::Namespace { namespace, capability: Capability::ReadJob });
    for family in &mut families {
        family.hide_namespaces(|namespace| private.contains(namespace) && !may_read(namespace));
    }

    let readings = state.replica().timings().read();
    // Nomad's dashboards select by this label. It would make every series a new one for those made for meshctl.
    let host = options.compatibility_mode.then(|| state.name());

    // The counters and timings of operations are families for Prometheus, but have lists of their own in Nomad's JSON.
    match options.get("format") {
        Some("prometheus") => {
            families.extend(readings.iter().flat_map(operations::to_families));
            let names = Names::from_query(options.get("names"), options.compatibility_mode);
            let names = names.map_err(|error| HttpError::bad_request(error.to_string()))?;
            let text = metrics::encode(names.apply(with_host_label(families, host)));
            Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response())
        }
        Some(other) => {
            Err(HttpError::bad_request(format!("invalid format `{other}`: expected prometheus, or none for JSON")))
        }
        None => {
            let mut body = to_json(with_host_label(families, host), clock::now());
            body["Counters"] = operations::to_json(&readings, Kind::Counter, host);
            body["Samples"] = operations::to_json(&readings, Kind::Timing, host);
            Ok(json_response(&state, &options, catalog.index(), &body))
        }
    }
}

fn with_host_label(mut families: Vec<Family>, host: Option<&str>) -> Vec<Family> {
    if let Some(host) = host {
        for family in &mut families {
            family.add_label("nomad.", "host", host);
        }
    }
    families
}

/// Nomad's JSON format. All values are counts, indices or timestamps, and so are written as integers.
fn to_json(families: Vec<Family>, now: Timestamp) -> Value {
    let gauge = |Sample { name, labels, value }| {
        let labels = BTreeMap::from_iter(labels);
        json!({ "Name": name, "Value": value as u64, "Labels": labels })
    };
    nomad_api::metrics(now, families.into_iter().flat_map(Family::samples).map(gauge).collect())
}

/// The state of this server at one moment.
#[derive(Default)]
struct ServerStats {
    term: u64,
    commit_index: u64,
    applied_index: u64,
    is_leader: bool,
    raft_messages_rejected: u64,
    is_disk_full: bool,
    /// In seconds since the epoch.
    certificate_expiry: Option<u64>,
    rpc_rejections: Vec<(&'static str, u64)>,
    routing: RoutingStats,
    http_rejections: Vec<(u16, u64)>,
    connections: ConnectionStats,
}

impl ServerStats {
    fn collect(state: &ServerState) -> Self {
        let raft = state.raft().status();
        let expiry = pki::valid_until(&state.credentials().current().leaf).ok();
        Self {
            term: raft.term,
            commit_index: raft.commit,
            applied_index: raft.applied,
            is_leader: state.is_leader(),
            raft_messages_rejected: state.raft().refused_messages(),
            is_disk_full: state.raft().is_disk_full(),
            certificate_expiry: expiry.map(|expiry| expiry.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()),
            rpc_rejections: state.rejections().counts(),
            routing: state.routing_stats(),
            http_rejections: state.rejections().http_counts(),
            connections: state.clients().stats(),
        }
    }
}

fn single(name: &str, help: &'static str, value: u64) -> Family {
    Family::untyped(name, help).value(value as f64)
}

/// Series with one label.
fn by<T: ToString>(
    label: &'static str,
    counts: impl IntoIterator<Item = (T, u64)>,
) -> impl Iterator<Item = (Labels, f64)> {
    counts.into_iter().map(move |(value, count)| (vec![(label, value.to_string())], count as f64))
}

fn of_server(stats: &ServerStats) -> Vec<Family> {
    let connections = stats.connections;
    let routing = &stats.routing;
    let closed = [
        ("idle", connections.evicted),
        ("too_many", connections.refused),
        ("no_tls", connections.without_tls),
        ("unreadable", connections.malformed),
        ("silent", connections.timed_out),
    ];
    vec![
        single("meshctl_raft_term", "The current Raft term.", stats.term),
        single("meshctl_raft_commit_index", "The highest committed Raft index.", stats.commit_index),
        single("meshctl_raft_applied_index", "The highest Raft index that is applied.", stats.applied_index),
        single("nomad.raft.appliedIndex", "The same.", stats.applied_index),
        single("meshctl_raft_is_leader", "1 on the leader, else 0.", stats.is_leader.into()),
        single("meshctl_raft_messages_refused_total", "Rejected Raft messages.", stats.raft_messages_rejected),
        single("meshctl_disk_full", "1 while the disk of the Raft log is full, else 0.", stats.is_disk_full.into()),
        Family::untyped("meshctl_certificate_valid_until", "When the server's certificate expires, in Unix time.")
            .series(stats.certificate_expiry.map(|seconds| (Labels::new(), seconds as f64))),
        Family::untyped("meshctl_rpc_refused_total", "Rejected connections, calls and messages at the RPC port.")
            .series(by("reason", stats.rpc_rejections.iter().copied())),
        Family::untyped("meshctl_http_refused_total", "HTTP responses with status 400 or higher.")
            .series(by("status", stats.http_rejections.iter().copied())),
        single("meshctl_http_connections", "Open HTTP connections.", connections.open as u64),
        Family::untyped("meshctl_http_connections_closed_total", "HTTP connections that the server closed.")
            .series(by("reason", closed)),
        Family::counter("meshctl_routing_transfers_total", "Sessions that resumed their routing, and full transfers.")
            .series(by("kind", [("resumed", routing.resumed), ("full", routing.full_transfers)])),
        Family::counter(
            "meshctl_routing_repairs_total",
            "How often a check has found a wrong routing, and replaced it.",
        )
        .series(by("place", [("node", routing.node_repairs), ("server", routing.server_repairs)])),
        Family::gauge("meshctl_cluster_limit_used", "The nodes, instances and services that count towards a limit.")
            .series(by("limit", routing.limits.iter().map(|limit| (limit.name, limit.used as u64)))),
        Family::gauge("meshctl_cluster_limit", "How many of them the nodes' kernel tables hold at most.")
            .series(by("limit", routing.limits.iter().map(|limit| (limit.name, limit.max as u64)))),
    ]
}

fn of_cluster(catalog: &Catalog) -> Vec<Family> {
    use ClientStatus::{Complete, Failed, Lost, Pending, Running};
    use NodeStatus::{Disconnected, Down, Initializing, Ready, Suspect};
    let nodes = [Initializing, Ready, Suspect, Disconnected, Down]
        .map(|status| (status.as_str(), catalog.nodes().iter().filter(|node| node.status == status).count() as u64));
    let evals =
        [EvalStatus::Pending, EvalStatus::Blocked].map(|status| (status.as_str(), count_evals(catalog, status)));
    let allocs = [Pending, Running, Complete, Failed, Lost]
        .map(|status| (status.as_str(), catalog.allocs().iter().filter(|alloc| alloc.client == status).count() as u64));
    let pressure = model::PressureKind::ALL.map(|kind| {
        let nodes = catalog.nodes().iter().filter(|node| node.status.is_reachable() && node.pressure.has(kind));
        (kind.as_str(), nodes.count() as u64)
    });
    vec![
        single("meshctl_jobs", "Jobs.", catalog.jobs().iter().count() as u64),
        Family::untyped("meshctl_nodes", "Nodes by status.").series(by("status", nodes)),
        Family::untyped("meshctl_nodes_under_pressure", "Reachable nodes that are short of a resource.")
            .series(by("resource", pressure)),
        Family::untyped("meshctl_evaluations", "Pending and blocked evaluations.").series(by("status", evals)),
        Family::untyped("meshctl_allocations", "Allocations by client status.").series(by("status", allocs)),
    ]
}

fn count_evals(catalog: &Catalog, status: EvalStatus) -> u64 {
    catalog.evals().iter().filter(|eval| eval.status == status).count() as u64
}

/// `voters` tells which of them are healthy.
fn of_autopilot(voters: &[bool]) -> Vec<Family> {
    let healthy = voters.iter().filter(|is_healthy| **is_healthy).count();
    let tolerance = healthy.saturating_sub(voters.len() / 2 + 1) as u64;
    vec![
        single(
            "nomad.nomad.autopilot.healthy",
            "1 if every voter is healthy, else 0.",
            (healthy == voters.len()).into(),
        ),
        single("nomad.nomad.autopilot.failure_tolerance", "Voters that may fail without losing the quorum.", tolerance),
    ]
}

fn of_scheduling(catalog: &Catalog, queue: QueueLengths) -> Vec<Family> {
    let is_over_quota = |eval: &&Arc<Evaluation>| {
        eval.status == EvalStatus::Blocked && eval.failures.values().any(|failure| failure.over_quota.is_some())
    };
    let ready_nodes = catalog.nodes().iter().filter(|node| node.runs_tasks() && node.status == NodeStatus::Ready);
    let all = [
        ("broker.total_ready", "Evaluations that wait for a scheduler.", queue.ready),
        ("broker.total_pending", "Evaluations that wait for another one of their job.", queue.pending),
        ("broker.total_waiting", "Evaluations that are delayed.", queue.delayed),
        ("broker.total_unacked", "Evaluations that are being planned.", queue.outstanding),
        (
            "blocked_evals.total_quota_limit",
            "Evaluations that a quota blocks.",
            catalog.evals().iter().filter(is_over_quota).count(),
        ),
        ("heartbeat.active", "Ready nodes that run tasks.", ready_nodes.count()),
    ];
    all.map(|(name, help, count)| single(&format!("nomad.nomad.{name}"), help, count as u64)).into()
}

fn of_duties(stats: &DutyStats) -> Vec<Family> {
    let all = [
        (
            "meshctl_snapshot_last_success_timestamp_seconds",
            "When the last scheduled snapshot was saved, in Unix time.",
            &stats.snapshot_saved_at,
        ),
        ("meshctl_snapshot_failures_total", "Scheduled snapshots that failed.", &stats.snapshot_failures),
        ("meshctl_aws_secrets_failures_total", "Failed updates of AWS Secrets Manager.", &stats.secrets_failures),
        ("meshctl_aws_jwks_failures_total", "Failed uploads of the public keys to S3.", &stats.jwks_failures),
    ];
    let singles = all.map(|(name, help, value)| single(name, help, value.load(Ordering::Relaxed)));
    singles.into_iter().chain(of_certificates(stats)).collect()
}

fn of_certificates(stats: &DutyStats) -> [Family; 2] {
    let sources =
        [(Source::Acme, &stats.acme), (Source::VaultKv, &stats.vault_kv), (Source::VaultPki, &stats.vault_pki)];
    let updates = sources.map(|(source, stats)| (source.as_str(), stats.updates.load(Ordering::Relaxed)));
    let failures = sources.map(|(source, stats)| (source.as_str(), stats.failures.load(Ordering::Relaxed)));
    [
        Family::counter("meshctl_certificate_updates_total", "New and renewed certificates for the ingress.")
            .series(by("source", updates)),
        Family::counter("meshctl_certificate_failures_total", "Failed attempts to get certificates for the ingress.")
            .series(by("source", failures)),
    ]
}

/// The end of a metric's name, its help text, and its value.
type GroupMetric = (&'static str, &'static str, fn(&TaskGroupSummary) -> u32);

const GROUP_METRICS: [GroupMetric; 7] = [
    ("queued", "Allocations of a group that wait for placement.", |group| group.queued),
    ("complete", "Complete allocations of a group.", |group| group.complete),
    ("failed", "Failed allocations of a group.", |group| group.failed),
    ("running", "Running allocations of a group.", |group| group.running),
    ("starting", "Starting allocations of a group.", |group| group.starting),
    ("lost", "Lost allocations of a group.", |group| group.lost),
    ("unknown", "Allocations of a group on disconnected nodes.", |group| group.unknown),
];

const JOB_STATUSES: [(&str, &str); 3] =
    [("pending", "Pending jobs."), ("running", "Running jobs."), ("dead", "Dead jobs.")];

fn of_jobs(catalog: &Catalog, recent: &job_health::RecentRequests) -> Vec<Family> {
    let groups: Vec<(Labels, TaskGroupSummary)> =
        catalog.jobs().iter().flat_map(|job| groups_of(catalog, job)).collect();
    let of_groups = GROUP_METRICS.map(|(name, help, count)| {
        let series = groups.iter().map(|(labels, group)| (labels.clone(), f64::from(count(group))));
        Family::untyped(format!("nomad.nomad.job_summary.{name}"), help).series(series)
    });
    let statuses: Vec<&str> = catalog.jobs().iter().map(|job| status(catalog, job)).collect();
    let of_statuses = JOB_STATUSES.map(|(name, help)| {
        let count = statuses.iter().filter(|status| **status == name).count();
        single(&format!("nomad.nomad.job_status.{name}"), help, count as u64)
    });
    let blocked = count_evals(catalog, EvalStatus::Blocked);
    let blocked = single("nomad.nomad.blocked_evals.total_blocked", "Blocked evaluations.", blocked);
    of_groups
        .into_iter()
        .chain(of_statuses)
        .chain([blocked, allocations_by_status(&groups), job_states(catalog, recent)])
        .chain(of_periodic_jobs(catalog))
        .collect()
}

/// The values of `nomad.nomad.job_summary.…` under a name that `promtool` accepts. Most are zero, and are left out.
fn allocations_by_status(groups: &[(Labels, TaskGroupSummary)]) -> Family {
    let series = groups.iter().flat_map(|(labels, group)| {
        let counts = GROUP_METRICS.into_iter().map(|(status, _, count)| (status, count(group)));
        let counts = counts.filter(|(status, count)| *count > 0 || *status == "running");
        counts.map(|(status, count)| ([labels.clone(), vec![("status", status.to_owned())]].concat(), f64::from(count)))
    });
    Family::gauge(
        "meshctl_job_allocations",
        "Allocations of a group by status. Only `running` is reported when it is 0.",
    )
    .series(series)
}

/// Dispatched and periodic jobs come and go, so they have no series.
fn job_states(catalog: &Catalog, recent: &job_health::RecentRequests) -> Family {
    let now = clock::now();
    let series = catalog.jobs().iter().filter(|job| job.parent.is_none()).map(|job| {
        let state = job_health::job_health(catalog, job, recent, now).state;
        let state = state.as_str().to_ascii_lowercase().replace(' ', "_");
        (vec![("job", job.id.name().to_owned()), ("namespace", job.id.namespace().to_owned()), ("state", state)], 1.0)
    });
    Family::gauge("meshctl_job_state", "1 for the state that a job is in, such as `healthy` or `awaiting_promotion`.")
        .series(series)
}

fn of_periodic_jobs(catalog: &Catalog) -> [Family; 2] {
    let sample = |job: &Job, at: Timestamp| {
        let labels = vec![("job", job.id.name().to_owned()), ("namespace", job.id.namespace().to_owned())];
        (labels, Duration::from_nanos(at.0).as_secs() as f64)
    };
    let last_success = |job: &Job| catalog.last_success(&job.id).map(|(_, at)| at).unwrap_or_default();
    let jobs = || catalog.jobs().periodic();
    [
        Family::gauge(
            "meshctl_periodic_job_last_due_timestamp_seconds",
            "When a run was last due; 0 before the first.",
        )
        .series(jobs().map(|(job, due)| sample(job, due))),
        Family::gauge(
            "meshctl_periodic_job_last_success_timestamp_seconds",
            "When a run last succeeded; 0 if none has.",
        )
        .series(jobs().map(|(job, _)| sample(job, last_success(job)))),
    ]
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
    use cluster_state::CatalogImage;
    use metrics::reference::{inventory, markdown_table};
    use model::{Allocation, TaskGroup};
    use server::state::fixtures::{alloc, job_record, node};
    use std::collections::BTreeSet;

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
    fn job_metrics_have_nomads_names() {
        let text = metrics::encode(of_jobs(&catalog(), &Default::default()));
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
        let by_status = text.lines().filter(|line| line.starts_with("meshctl_job_allocations"));
        let by_status: Vec<_> = by_status.filter_map(|line| line.split("status=").nth(1)).collect();
        assert_eq!(by_status, ["\"failed\"} 1", "\"running\"} 1"]);
    }

    #[test]
    fn failure_tolerance_counts_healthy_voters_beyond_the_quorum() {
        let values = |voters: &[bool]| -> Vec<f64> {
            of_autopilot(voters).into_iter().flat_map(Family::samples).map(|sample| sample.value).collect()
        };
        assert_eq!([values(&[true; 3]), values(&[true, true, false])], [[1.0, 1.0], [0.0, 0.0]]);
    }

    #[test]
    fn json_has_a_timestamp_in_gos_format() {
        let body = to_json(of_jobs(&catalog(), &Default::default()), Timestamp(1_000_000_000_500_000_000));
        assert_eq!(body["Timestamp"], "2001-09-09 01:46:40 +0000 UTC");
        assert_eq!(body["Gauges"][0]["Labels"]["job"], "web");
        assert!(body["Counters"].is_array() && body["Samples"].is_array() && body["Points"].is_array());
    }

    /// The families of every server and those of the leader, with every label that they can have.
    fn all_families() -> (Vec<Family>, Vec<Family>) {
        let stats = ServerStats {
            rpc_rejections: vec![("overloaded", 1)],
            routing: RoutingStats {
                limits: model::RoutingSnapshot::default().limit_use().into(),
                ..Default::default()
            },
            http_rejections: vec![(404, 1)],
            ..ServerStats::default()
        };
        let jobs = ["report/dispatch-1-a", "report/periodic-1"].map(|id| {
            let parent = Some(model::JobId::in_default("report"));
            let job = Job { groups: vec![TaskGroup::named("g")], parent, ..Job::named(id) };
            Arc::new(job_record(vec![Arc::new(job)]))
        });
        let crons = vec!["@daily".to_owned()];
        let periodic = model::Periodic { enabled: true, crons, prohibit_overlap: false, time_zone: "UTC".to_owned() };
        let parent = Job { periodic: Some(periodic), ..Job::named("report") };
        let jobs = jobs.into_iter().chain([Arc::new(job_record(vec![Arc::new(parent)]))]);
        let catalog = Catalog::from_image(CatalogImage { jobs: jobs.collect(), ..CatalogImage::default() });
        (
            [
                of_server(&stats),
                of_cluster(&catalog),
                traffic::families(Default::default(), Default::default()),
                regions::families(&[Default::default()]),
            ]
            .concat(),
            [
                of_duties(&DutyStats::default()),
                of_autopilot(&[]),
                of_scheduling(&catalog, QueueLengths::default()),
                of_jobs(&catalog, &Default::default()),
            ]
            .concat(),
        )
    }

    /// Dashboards and alerts depend on every line of the list. Add lines for new metrics, but change none.
    #[test]
    fn names_types_and_labels_are_stable() {
        let (of_every_server, of_leader) = all_families();
        let expected: BTreeSet<String> = include_str!("stable_names.txt").lines().map(str::to_owned).collect();
        assert_eq!(inventory(&[of_every_server, of_leader].concat()), expected);
    }

    #[test]
    fn the_reference_is_up_to_date() {
        let (of_every_server, of_leader) = all_families();
        let page = format!(
            "<!-- Generated by `cargo xtask docs`. -->\n\n\
             # Metrics of a server\n\n\
             `/v1/metrics?format=prometheus` serves these in Prometheus's text format, and `/v1/metrics` in Nomad's JSON\n\
             format, in which names that begin with `nomad` have dots. Those that end with `_total` are counters. Agents\n\
             have [other metrics](metrics-agent.md). Outside compatibility mode, the text format has all names\n\
             [in snake case](traffic.md#names-and-promtool).\n\n\
             ## Every server\n\n{}\n\
             ## The leader\n\n\
             With `?jobs=true`, every server reports the metrics of jobs. Only dispatched and periodic jobs have\n\
             `parent_id`, and `dispatch_id` or `periodic_id`.\n\n{}\n\
             ## Operations\n\n\
             Each appears after its first operation. In JSON they are `Counters` and `Samples` of the last ten seconds.\n\
             For Prometheus, a timing has `quantile` labels, `_sum` and `_count`. Timings are in milliseconds.\n\n\
             - `nomad.nomad.rpc.request` counts requests to Nomad's API, and `nomad.raft.apply` proposed commands.\n\
             - `nomad.raft.commitTime` is the time to commit a command, and `nomad.nomad.plan.submit` a plan.\n\
             - `nomad.nomad.worker.invoke_scheduler.TYPE` is the time to make a plan.\n\
             - `nomad.nomad.job.register`, `nomad.nomad.alloc.list` and the like are the times of requests.\n",
            markdown_table(&of_every_server),
            markdown_table(&of_leader),
        );
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/metrics-server.md");
        if std::env::var("MESHCTL_WRITE_DOCS").is_ok_and(|value| value == "1") {
            std::fs::write(path, &page).expect("the page is writable");
        }
        let is_current = std::fs::read_to_string(path).is_ok_and(|existing| existing == page);
        assert!(is_current, "docs/reference/metrics-server.md is out of date; run `cargo xtask docs`");
    }
}
