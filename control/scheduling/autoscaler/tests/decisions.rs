//! Decisions from load reports to the catalog. No scheduler runs, so added instances never become ready.

#![expect(clippy::unwrap_used, reason = "a test fails where it unwraps")]

mod world;

use autoscaler::{Autoscaler, Now};
use catalog::Catalog;
use cluster_state::{Command, Envelope, EvalTrigger, Evaluation};
use model::{AllocId, Autoscaling, EvalId, Index, Job, JobId, ScalingMetric, ScalingSchedule, Timestamp};
use std::time::Duration;
use traffic::{AllocLoad, LoadReport, ServiceLoad, Usage};

/// Monday, 5 January 2026, 07:00 UTC.
const START: u64 = 1_767_596_400;

struct Cluster {
    catalog: Catalog,
    autoscaler: Autoscaler,
    seconds: u64,
}

fn target(metric: ScalingMetric, value: u32) -> Autoscaling {
    Autoscaling { targets: [(metric, value)].into(), ..Autoscaling::default() }
}

fn by_rate() -> Autoscaling {
    target(ScalingMetric::RequestsPerSecond, 200)
}

fn calls(calls: u64, busy_seconds: u64) -> LoadReport {
    let load =
        ServiceLoad { service: "web".into(), calls, busy: Duration::from_secs(busy_seconds), ..ServiceLoad::default() };
    LoadReport { services: vec![load], ..idle() }
}

fn idle() -> LoadReport {
    LoadReport { span: Duration::from_secs(1), ..LoadReport::default() }
}

impl Cluster {
    fn new(count: u32, min: u32, auto: Autoscaling) -> Self {
        let catalog = world::catalog(1, [world::job("web", count, min, auto)]);
        Self { catalog, autoscaler: Autoscaler::default(), seconds: 0 }
    }

    fn job(&self) -> &Job {
        self.catalog.jobs().get(&JobId::from_text("web".to_owned())).unwrap()
    }

    fn eval(&self) -> Evaluation {
        let id = EvalId::from_random(self.catalog.index().0.into());
        Evaluation::pending(id, self.job().id.clone(), 50, EvalTrigger::JobRegister, Timestamp(1))
    }

    fn apply(&mut self, command: Command) {
        let envelope = Envelope {
            proposed_at: Timestamp::from_secs(START + self.seconds),
            feature_level: command.feature_level(),
            command,
        };
        self.catalog.apply(Index(self.catalog.index().0 + 1), &envelope).unwrap();
    }

    /// Repeats a report every second, and returns the decisions.
    fn run(&mut self, seconds: u64, report: Option<LoadReport>) -> Vec<String> {
        let mut messages = Vec::new();
        for _ in 0..seconds {
            self.seconds += 1;
            let now =
                Now { monotonic: Duration::from_secs(self.seconds), wall: Timestamp::from_secs(START + self.seconds) };
            if let Some(report) = &report {
                self.autoscaler.on_report(world::node_id(0), report.clone(), now);
            }
            for change in self.autoscaler.step(&self.catalog, now) {
                messages.push(change.message.clone());
                self.apply(change.into_command(self.eval()));
            }
        }
        messages
    }

    fn status(&self) -> String {
        self.autoscaler.status(&self.job().id).remove(0).message
    }
}

const NONE: [&str; 0] = [];

#[test]
fn a_spike_scales_up_at_once_and_only_once_while_instances_start() {
    let mut cluster = Cluster::new(3, 1, by_rate());
    assert_eq!(cluster.run(60, Some(calls(640, 0))), NONE, "within the tolerance");
    assert_eq!(cluster.run(1, Some(calls(1340, 0))), ["3 to 7: 1,340 requests/s, target 200"]);
    assert_eq!(cluster.run(600, Some(calls(1340, 0))), NONE);
    assert_eq!(cluster.job().version, 0, "no version is created");
    assert_eq!(cluster.run(1, Some(calls(9000, 0))), ["7 to 20: 9,000 requests/s, target 200; limited by max"]);
}

#[test]
fn a_short_delay_does_not_undo_a_spike_that_lasts() {
    let mut cluster = Cluster::new(1, 1, Autoscaling { scale_down_delay: Duration::from_secs(2), ..by_rate() });
    assert_eq!(cluster.run(10, Some(calls(200, 0))), NONE);
    assert_eq!(cluster.run(60, Some(calls(4000, 0))), ["1 to 20: 4,000 requests/s, target 200"]);
}

#[test]
fn requests_count_while_they_are_open() {
    let open = ServiceLoad { service: "web".into(), open: 8, ..ServiceLoad::default() };
    let mut cluster = Cluster::new(1, 0, target(ScalingMetric::RequestsInFlight, 2));
    assert_eq!(
        cluster.run(600, Some(LoadReport { services: vec![open], ..idle() })),
        ["1 to 4: 8 requests in flight, target 2"]
    );
}

#[test]
fn unanswered_connections_are_requests_only_where_clients_speak_http() {
    let load =
        AllocLoad { id: AllocId::from_random(1), usage: None, connections: None, unanswered: 8, is_active: true };
    let waiting = LoadReport { allocs: vec![load], ..idle() };
    let mut cluster = Cluster::new(1, 0, target(ScalingMetric::RequestsInFlight, 2));
    assert_eq!(cluster.run(600, Some(waiting.clone())), NONE);
    let http = ServiceLoad { service: "web".into(), calls: 1, has_direct_http: true, ..ServiceLoad::default() };
    cluster.run(1, Some(LoadReport { services: vec![http], ..idle() }));
    cluster.run(10, Some(waiting));
    assert!(cluster.job().groups[0].count > 1);
}

#[test]
fn a_dry_run_stores_its_count_as_earlier_releases_did() {
    let mut cluster = Cluster::new(1, 1, Autoscaling { dry_run: true, ..by_rate() });
    cluster.run(1, Some(calls(1340, 0)));
    assert_eq!(cluster.catalog.jobs().scaling_events(&cluster.job().id)[0].meta, r#"{"DryRunCount":7}"#);
}

#[test]
fn a_backlog_during_a_start_causes_no_overshoot() {
    let mut cluster = Cluster::new(2, 1, target(ScalingMetric::RequestsInFlight, 10));
    assert_eq!(cluster.run(1, Some(calls(100, 40))), ["2 to 4: 40 requests in flight, target 10"]);
    assert_eq!(cluster.run(60, Some(calls(100, 400))), NONE);
}

#[test]
fn the_count_falls_after_the_delay_and_a_new_leader_waits_again() {
    let mut cluster = Cluster::new(7, 1, by_rate());
    assert_eq!(cluster.run(290, Some(calls(500, 0))), NONE);
    assert_eq!(cluster.status(), "500 requests/s, target 200; waiting for scale_down_delay");
    cluster.autoscaler = Autoscaler::default();
    assert_eq!(cluster.run(290, Some(calls(500, 0))), NONE);
    assert_eq!(cluster.run(20, Some(calls(500, 0))), ["7 to 3: 500 requests/s, target 200"]);
}

#[test]
fn missing_reports_never_scale_down() {
    let mut cluster = Cluster::new(4, 0, by_rate());
    assert_eq!(cluster.run(10, Some(idle())), NONE);
    assert_eq!(cluster.run(3600, None), NONE);
    assert!(cluster.status().contains("until node n0 reports"), "{}", cluster.status());
    assert_eq!(cluster.run(290, Some(idle())), NONE);
    assert_eq!(cluster.run(20, Some(idle())), ["4 to 0: no traffic for 5m"]);

    let mut by_cpu = Cluster::new(4, 1, target(ScalingMetric::Cpu, 50));
    assert_eq!(by_cpu.run(3600, Some(idle())), NONE, "the node reports, but not about the allocations");
}

#[test]
fn the_highest_count_of_several_targets_wins() {
    let mut auto = by_rate();
    auto.targets.insert(ScalingMetric::Cpu, 50);
    let mut cluster = Cluster::new(1, 1, auto);
    let usage = Some(Usage { cpu_mhz: 2 * cluster.job().groups[0].resources().cpu_mhz, memory_bytes: 0 });
    let allocs =
        vec![AllocLoad { id: AllocId::from_random(1), usage, connections: None, unanswered: 0, is_active: false }];
    assert_eq!(cluster.run(5, Some(LoadReport { allocs, ..calls(500, 0) })), ["1 to 4: 200% CPU in total, target 50%"]);
}

#[test]
fn bytes_keep_a_service_awake_and_only_a_waiting_client_wakes_it() {
    let mut cluster = Cluster::new(1, 0, by_rate());
    assert_eq!(cluster.run(900, Some(calls(0, 0))), NONE);
    assert_eq!(cluster.run(900, Some(idle())), ["1 to 0: no traffic for 5m"]);
    assert_eq!(cluster.run(5, Some(calls(0, 0))), NONE);
    assert!(cluster.autoscaler.on_wake("web"));
    assert_eq!(cluster.run(200, Some(idle())), ["0 to 1: a client waits for the service"]);
}

#[test]
fn a_drain_wakes_a_group_whose_disk_has_to_migrate() {
    for (disk_migrate, expected) in [(true, &["0 to 1: a drain moves the group's disk"][..]), (false, &[])] {
        let mut job = world::job("web", 1, 0, by_rate());
        job.groups[0].disk_sticky = true;
        job.groups[0].disk_migrate = disk_migrate;
        let mut cluster = Cluster { catalog: world::catalog(1, [job]), ..Cluster::new(1, 0, by_rate()) };
        assert_eq!(cluster.run(900, Some(idle())), ["1 to 0: no traffic for 5m"]);

        let mut image = cluster.catalog.image();
        let stopped = std::sync::Arc::make_mut(&mut image.allocs[0]);
        stopped.desired = model::DesiredStatus::Stop;
        stopped.desired_description = model::SCALED_DOWN.to_owned();
        stopped.client = model::ClientStatus::Complete;
        cluster.catalog = Catalog::from_image(image);
        cluster.autoscaler = Autoscaler::default();
        assert_eq!(cluster.run(5, Some(idle())), NONE);

        cluster.apply(Command::SetNodeDrain {
            node_id: world::node_id(0),
            drain: Some(model::Drain { started_at: Timestamp(1), deadline: Timestamp::NEVER, ignore_system: false }),
            eligibility: model::Eligibility::Ineligible,
            meta: Default::default(),
            evals: Vec::new(),
        });
        assert_eq!(cluster.run(900, Some(idle())), expected);
    }
}

#[test]
fn a_schedule_sets_a_minimum_in_its_time_zone() {
    let monday = 1;
    let schedule =
        ScalingSchedule { start: 8 * 60 + 10, end: 9 * 60, days: monday, time_zone: "Europe/Paris".into(), min: 5 };
    let mut cluster = Cluster::new(1, 1, Autoscaling { schedules: vec![schedule], ..by_rate() });
    assert_eq!(cluster.run(599, Some(calls(10, 0))), NONE);
    assert_eq!(cluster.run(3200, Some(calls(10, 0))), ["1 to 5: the minimum of a schedule"]);
    assert_eq!(cluster.run(200, Some(calls(10, 0))), ["5 to 1: 10 requests/s, target 200"]);
}

#[test]
fn a_dry_run_records_each_decision_once_and_changes_nothing() {
    let mut cluster = Cluster::new(1, 1, Autoscaling { dry_run: true, ..by_rate() });
    assert_eq!(cluster.run(60, Some(calls(1000, 0))), ["dry run: 1 to 5: 1,000 requests/s, target 200"]);
    cluster.autoscaler = Autoscaler::default();
    assert_eq!(cluster.run(60, Some(calls(1000, 0))), NONE);
    assert_eq!(cluster.job().groups[0].count, 1);
}

#[test]
fn submitting_the_job_again_keeps_the_count_even_if_the_file_has_one() {
    let mut cluster = Cluster::new(1, 1, by_rate());
    cluster.run(1, Some(calls(1000, 0)));
    let mut job = world::job("web", 2, 1, by_rate());
    job.groups[0].scaling.as_mut().unwrap().keeps_count = false;
    cluster.apply(Command::RegisterJob { job: job.into(), eval: cluster.eval(), enforce_index: None });
    assert_eq!(cluster.job().groups[0].count, 5);
}

#[test]
fn a_quota_limits_the_count() {
    let mut cluster = Cluster::new(1, 1, by_rate());
    let limits = cluster_state::Limits { allocs: Some(3), ..Default::default() };
    let quota = cluster_state::Quota { name: "small".into(), limits, ..Default::default() };
    cluster.apply(Command::ChangeQuota(cluster_state::QuotaChange::Set(quota)));
    let namespace = cluster_state::Namespace {
        quota: Some("small".into()),
        ..(*cluster.catalog.namespaces().get("default").unwrap()).clone()
    };
    cluster.apply(Command::ChangeNamespace(cluster_state::NamespaceChange::Set(namespace.into())));
    assert_eq!(
        cluster.run(60, Some(calls(1000, 0))),
        ["1 to 3: 1,000 requests/s, target 200; limited by the namespace's quota"]
    );
}
