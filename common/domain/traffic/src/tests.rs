//! Tests of the store as a whole: reports go in, and queries come out.

use crate::*;
use model::{AllocId, JobId, NodeId, Timestamp};
use std::time::Duration;

/// A multiple of every block's length.
const START: u64 = 7200 * 250_000;
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
const CANARY: u128 = 900;

/// Allocations below 1000 exist, in job `web` on node 1. So do all namespaces but `gone`.
struct Catalog;

impl Directory for Catalog {
    fn has_namespace(&self, name: &str) -> bool {
        name != "gone"
    }

    fn placement(&self, id: AllocId) -> Option<Placement> {
        let number = id.0.as_u128() & 0xffff;
        (number < 1000).then(|| Placement { job: JobId::in_default("web"), node: node(1), is_canary: number == CANARY })
    }

    fn has_instance(&self, _service: &str, _id: AllocId) -> bool {
        false
    }
}

/// A store with a clock.
struct Server {
    store: Store,
    /// Seconds since [`START`].
    clock: u64,
}

impl Server {
    fn new(source: u64) -> Self {
        Self::limited(source, Limits::default())
    }

    fn limited(source: u64, limits: Limits) -> Self {
        Self { store: Store::new(limits, source), clock: 0 }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_secs(START + self.clock)
    }

    fn take(&mut self, from: u128, report: &Report) {
        self.store.ingest(node(from), (START + self.clock) / STEP.as_secs(), report, &Catalog);
    }

    /// Does what a server does periodically.
    fn tick(&mut self) {
        self.store.flush(self.now());
        while let Some(compaction) = self.store.next_compaction(self.now()) {
            self.store.install(compaction.run());
        }
    }

    /// Leads for some time, during which node 1 sends this report every five seconds.
    fn lead(&mut self, time: Duration, report: &Report) {
        for _ in 0..time.as_secs() / 5 {
            self.store.mark_collecting(self.now());
            self.take(1, report);
            self.clock += 5;
            self.tick();
        }
    }

    /// Like [`Server::lead`], but only for one step in five minutes, which is quicker to simulate.
    fn lead_at_times(&mut self, time: Duration, report: &Report) {
        for _ in 0..time.as_secs() / 300 {
            self.lead(STEP, report);
            self.clock += 290;
        }
    }

    /// Returns the number of blocks that it got.
    fn copy_from(&mut self, other: &Self, mirror: &mut Mirror) -> usize {
        self.clock = other.clock;
        let mut blocks = 0;
        loop {
            self.tick();
            let transfer = other.store.snapshot().transfer(&mirror.inventory(&self.store.snapshot(), self.now()));
            let has_more = transfer.has_more;
            blocks += transfer.blocks.len();
            mirror.apply(transfer, &mut self.store, other.now());
            if !has_more {
                return blocks;
            }
        }
    }

    fn view(&self) -> View {
        View::new(self.store.snapshot(), self.now())
    }

    /// The view once everything so far is visible.
    fn settled(&mut self) -> View {
        self.clock += 4;
        self.tick();
        self.view()
    }

    fn series(&self, range: Duration) -> api::Series {
        self.view().series(range, is_path, |key| key.family() == Family::Allocs)
    }
}

fn node(number: u128) -> NodeId {
    NodeId::from_random(number)
}

fn alloc(number: u128) -> AllocId {
    AllocId::from_random(number)
}

fn is_path(key: &SeriesKey) -> bool {
    key.family() == Family::Paths
}

fn flow(service: &str, route: &str, instance: Option<u128>) -> FlowKey {
    let route = Some(route.into());
    FlowKey { route, instance: instance.map(alloc), ..FlowKey::new(Source::Ingress, Caller::Ingress, service) }
}

/// Requests that take 20 ms.
fn requests(requests: u64, status_5xx: u64) -> Stats {
    let counters = Counters { requests, status_5xx, bytes_out: 1000 * requests, ..Counters::default() };
    Stats { counters, latency: Histogram::from_iter([(Histogram::bucket_of(20_000), requests)]) }
}

fn report(flows: impl IntoIterator<Item = (FlowKey, Stats)>) -> Report {
    let mut report = Report::default();
    flows.into_iter().for_each(|(key, stats)| report.record(key, &stats));
    report
}

/// 100 requests per second, of which one fails, to an allocation that uses 500 MHz.
fn steady() -> Report {
    let mut report = report([(flow("web", "/", Some(1)), requests(500, 5))]);
    report.alloc_usage.push((alloc(1), Usage { cpu_mhz: 500, memory_bytes: 64 << 20 }));
    report
}

fn many_routes(service: &str, count: usize) -> Report {
    report((0..count).map(|number| (flow(service, &format!("/{number}"), Some(1)), requests(1, 0))))
}

/// The requests by service and route.
fn routes(view: &View) -> std::collections::BTreeMap<String, u64> {
    let label = |key: &SeriesKey| match key {
        SeriesKey::Path(path) => Some(format!("{} {}", path.service, path.route.as_deref()?)),
        _ => None,
    };
    let totals = view.group(Family::Paths, MINUTE, label);
    totals.into_iter().map(|(label, total)| (label, total.stats.counters.requests)).collect()
}

#[track_caller]
fn assert_all(column: &[Option<f64>], expected: f64) {
    let is_near = |value: &Option<f64>| value.is_some_and(|value| (value / expected - 1.0).abs() < 0.07);
    assert!(!column.is_empty() && column.iter().all(is_near), "expected {expected}: {column:?}");
}

#[test]
fn each_family_has_every_call_once() {
    let mut server = Server::new(1);
    server.take(1, &report([(flow("web", "/a", Some(1)), requests(10, 1)), (flow("web", "/b", None), requests(5, 5))]));
    server.take(2, &report([(flow("web", "/a", Some(2)), requests(20, 0))]));
    let view = server.settled();
    for family in [Family::Paths, Family::Instances, Family::Namespaces, Family::Nodes] {
        let metrics = view.total(MINUTE, |key| key.family() == family).metrics();
        assert_eq!((metrics.counters.requests, metrics.errors, metrics.error_ratio), (35, 6, 0.1714), "{family:?}");
    }
    assert_eq!(routes(&view), [("web /a".to_owned(), 30), ("web /b".to_owned(), 5)].into());
}

#[test]
fn the_kernel_does_not_count_what_the_ingress_forwards() {
    let seen_by_kernel = FlowKey { source: Source::Kernel, ..flow("web", "/", None) };
    assert!(!report([(seen_by_kernel, requests(1, 0))]).has_flows());
}

#[test]
fn of_the_ingress_the_mesh_proxy_reports_only_refusals() {
    let key = || FlowKey::new(Source::Mesh, Caller::Ingress, "web");
    assert!(!report([(key(), requests(1, 0))]).has_flows());
    assert!(report([(key(), MeshRefusal::Denied.counters(1).into())]).has_flows());
}

#[test]
fn an_edge_is_mixed_until_its_last_plain_byte_leaves_the_window() {
    let by = |transport| FlowKey { transport, ..flow("web", "/", Some(1)) };
    let open_connection = Stats::from(Counters { bytes_in: 1, ..Counters::default() });
    let mark = |server: &Server| {
        let view = server.view();
        let of_all = |key: &SeriesKey| is_path(key).then_some(());
        let mark = view.total(MINUTE, is_path).metrics().encryption;
        assert_eq!(view.group(Family::Paths, MINUTE, of_all)[&()].metrics().encryption, mark);
        mark
    };
    let mut server = Server::new(1);
    server.lead(MINUTE, &report([(by(Transport::Plain), requests(5, 0))]));
    assert_eq!(mark(&server), Some(Encryption::Plain));
    server.lead(2 * MINUTE, &report([(by(Transport::Mtls), requests(5, 0)), (by(Transport::Plain), open_connection)]));
    assert_eq!(mark(&server), Some(Encryption::Mixed));
    server.lead(MINUTE + 2 * STEP, &report([(by(Transport::Mtls), requests(5, 0))]));
    assert_eq!(mark(&server), Some(Encryption::Mtls));
    assert_eq!(server.view().total(MINUTE, |key| key.family() == Family::Instances).metrics().encryption, None);
}

#[test]
fn paths_are_counted_exactly_for_a_day() {
    let audited = || (FlowKey::new(Source::Mesh, Caller::Node, "db"), MeshRefusal::WouldDeny.counters(37).into());
    let mut server = Server::new(1);
    server.lead(STEP, &report([audited()]));
    server.lead_at_times(3 * HOUR, &steady());
    let view = server.settled();
    let count = |range| view.count_paths(range, |path| Some(path.service.to_string()));
    let (of_day, measured) = count(DAY);
    assert_eq!((of_day["db"].would_deny, of_day["web"].requests, measured), (74, 36 * 1000, 37 * STEP));
    assert!(count(HOUR).0.keys().eq(["web"]));
    assert!(!view.keys().any(|key| matches!(key, SeriesKey::Instance { service, .. } if &**service == "db")));
}

#[test]
fn a_report_folds_flows_past_its_limit_and_overlong_names() {
    let full = many_routes("web", FLOWS_MAX + 10);
    let (folded, stats) = full.flows().find(|(key, _)| key.route.as_deref() == Some(OTHER)).unwrap();
    assert_eq!((full.flows().len(), &*folded.service, stats.counters.requests), (FLOWS_MAX + 1, "web", 10));
    let long = report([(flow(&"x".repeat(NAME_BYTES_MAX + 1), "/", None), requests(1, 0))]);
    assert_eq!(long.flows().map(|(key, _)| key).collect::<Vec<_>>(), [&flow(OTHER, OTHER, None)]);
}

#[test]
fn a_steady_rate_is_the_same_whenever_it_is_asked_for() {
    let mut server = Server::new(1);
    server.lead(2 * MINUTE, &steady());
    for _ in 0..20 {
        if server.clock.is_multiple_of(5) {
            server.take(1, &steady());
        }
        server.clock += 1;
        server.tick();
        let metrics = server.view().total(MINUTE, is_path).metrics();
        assert_eq!((metrics.rate, metrics.error_ratio), (100.0, 0.01), "at {}", server.clock);
        assert_all(&server.series(MINUTE).rate, 100.0);
    }
}

#[test]
fn errors_are_visible_before_their_step_ends() {
    let mut server = Server::new(1);
    server.lead(2 * MINUTE, &steady());
    server.take(1, &report([(flow("web", "/", Some(1)), requests(500, 500))]));
    assert_eq!(server.settled().total(MINUTE, is_path).metrics().errors, 60 + 500);
    assert_eq!(server.series(MINUTE).error_rate.last(), Some(&Some(100.0)));
}

#[test]
fn idle_steps_are_zero_and_steps_without_a_leader_are_gaps() {
    let mut server = Server::new(1);
    server.lead(STEP, &steady());
    server.lead(STEP, &Report::default());
    server.clock += 20;
    server.lead(2 * STEP, &steady());
    let series = server.series(Duration::from_secs(50));
    assert_eq!(series.rate, [Some(100.0), Some(0.0), None, None, Some(100.0), Some(100.0)]);
    assert_eq!(series.times[0], START);
    assert_eq!(server.view().total(MINUTE, is_path).metrics().rate, 75.0, "gaps do not lower a rate");
    assert_eq!(server.view().measured_since(Timestamp::from_secs(START)), 4 * STEP);
}

#[test]
fn an_hour_is_kept_at_ten_seconds_and_a_day_at_ten_minutes() {
    let mut server = Server::new(1);
    server.lead_at_times(DAY + HOUR, &steady());
    server.lead(HOUR + 7 * MINUTE, &steady());
    for (range, step_seconds, points) in [(HOUR, 10, 361), (DAY, 600, 145)] {
        let series = server.series(range);
        assert_eq!((series.step_seconds, series.times.len()), (step_seconds, points));
        assert!(series.rate.iter().all(|rate| *rate == Some(100.0)), "{:?}", series.rate);
        assert_all(&series.error_rate, 1.0);
        assert_all(&series.bytes_out_rate, 100_000.0);
        assert_all(&series.p99_ms, 20.0);
        assert_all(&series.cpu_mhz, 500.0);
        assert_all(&series.memory_bytes, f64::from(64 << 20));
    }
    assert_eq!(server.view().oldest(), Some(Timestamp::from_secs(START + 7200)));

    server.clock += 2 * DAY.as_secs();
    server.tick();
    assert_eq!(server.store.snapshot().stats, StoreStats::default());
}

#[test]
fn allocations_are_compared_from_a_given_time() {
    let mut server = Server::new(1);
    server.lead(MINUTE, &steady());
    let since = server.now();
    let flows = [(flow("web", "/", Some(1)), requests(10, 0)), (flow("web", "/", Some(CANARY)), requests(4, 3))];
    server.lead(10 * MINUTE, &report(flows));
    let served = |number| server.view().of_allocations(&[alloc(number)].into(), since).counters;
    assert_eq!([served(1).requests, served(1).errors(), served(CANARY).errors()], [1200, 0, 360]);
}

#[test]
fn what_a_node_cannot_know_is_not_believed() {
    let mut server = Server::new(1);
    let mut claims =
        report([(flow("web@gone", "/", None), requests(1, 0)), (flow("db@a", "/", Some(1)), requests(2, 0))]);
    claims.alloc_usage = steady().alloc_usage;
    server.take(2, &claims);
    let view = server.settled();
    assert_eq!(routes(&view), [("(other) (other)".to_owned(), 1), ("db@a /".to_owned(), 2)].into());
    assert!(view.by_instance(MINUTE).is_empty(), "the allocation is in another namespace");
    assert_eq!(view.usage(|_| true), None, "the allocation is on another node");
}

#[test]
fn past_the_limit_series_fold_and_nothing_is_lost() {
    let mut server = Server::limited(1, Limits { series_max: 300, ..Limits::default() });
    (1..=20).for_each(|from| server.take(from, &many_routes("web", 1000)));
    server.take(1, &report([(flow("web", "/0", Some(CANARY)), requests(1, 0))]));
    let view = server.settled();
    let routes = routes(&view);
    let stats = view.snapshot().stats;
    assert_eq!(routes.values().sum::<u64>(), 20_001);
    assert_eq!(routes["web (other)"], stats.folded);
    assert!(stats.series <= 300 && routes.len() > 100, "{stats:?}");
    assert_eq!(view.of_allocations(&[alloc(CANARY)].into(), Timestamp::NEVER).counters.requests, 1);
}

#[test]
fn no_node_or_namespace_crowds_out_the_others() {
    let limits = Limits { series_max: 3000, ..Limits::default() };
    let mut by_node = Server::limited(1, limits);
    let mut by_namespace = Server::limited(1, limits);
    by_node.take(1, &many_routes("noisy", 5000));
    (1..=10).for_each(|from| by_namespace.take(from, &many_routes("noisy@a", 5000)));
    for mut server in [by_node, by_namespace] {
        server.take(99, &many_routes("quiet", 200));
        let routes = routes(&server.settled());
        assert_eq!(routes.keys().filter(|label| label.starts_with("quiet /")).count(), 200);
    }
}

#[test]
fn idle_series_make_room() {
    let mut server = Server::limited(1, Limits { series_max: 300, ..Limits::default() });
    server.take(1, &many_routes("old", 1000));
    server.lead(12 * MINUTE, &Report::default());
    server.take(1, &many_routes("new", 50));
    assert_eq!(routes(&server.settled()).len(), 50);
}

#[test]
fn over_its_memory_limit_the_store_shortens_the_history() {
    let mut server = Server::limited(1, Limits { bytes_max: 12_000, ..Limits::default() });
    server.lead(HOUR, &many_routes("web", 25));
    let view = server.view();
    let series = server.series(HOUR);
    assert!(view.snapshot().stats.bytes <= 12_000);
    assert_eq!((series.rate[1], series.rate[360]), (None, Some(5.0)));
}

#[test]
fn metrics_resume_after_the_clock_is_set_back() {
    let mut server = Server::new(1);
    server.lead(HOUR, &steady());
    server.clock -= 32 * 60;
    server.lead(2 * MINUTE, &report([(flow("web", "/", Some(1)), requests(50, 0))]));
    assert_all(&server.series(MINUTE).rate, 10.0);
}

#[test]
fn a_follower_gets_each_block_once_and_takes_over_without_a_gap() {
    let mut leader = Server::new(1);
    let mut follower = Server::new(2);
    let mut mirror = Mirror::default();
    // The two number their series differently.
    follower.lead(STEP, &many_routes("db", 3));
    leader.clock = 2 * DAY.as_secs();
    for _ in 0..150 {
        leader.lead(REPORT_INTERVAL, &steady());
        assert_eq!(follower.copy_from(&leader, &mut mirror), 1, "at {}", leader.clock);
    }
    assert_eq!(follower.series(HOUR), leader.series(HOUR));
    follower.lead(MINUTE, &steady());
    assert_all(&follower.series(12 * MINUTE).rate, 100.0);
}

#[test]
fn a_restarted_server_fills_its_history_and_keeps_what_it_has_collected() {
    let mut peer = Server::new(1);
    let mut restarted = Server::new(2);
    peer.lead_at_times(2 * HOUR, &steady());
    peer.lead(HOUR + 2 * MINUTE, &steady());
    restarted.clock = peer.clock;
    restarted.lead(MINUTE, &report([(flow("db", "/", None), requests(1, 0))]));
    peer.clock = restarted.clock;
    let mut mirror = Mirror::default();
    restarted.copy_from(&peer, &mut mirror);
    assert_all(&restarted.series(HOUR).rate[..355], 100.0);
    assert_all(&restarted.series(HOUR).rate[355..], 0.2);
    assert_all(&restarted.series(3 * HOUR).rate[..18], 100.0);
    assert_eq!(restarted.copy_from(&peer, &mut mirror), 0);
}

#[test]
fn a_follower_that_has_less_room_does_not_fetch_in_a_loop() {
    let mut leader = Server::new(1);
    let mut mirror = Mirror::default();
    let mut follower = Server::limited(2, Limits { bytes_max: 12_000, ..Limits::default() });
    leader.lead(HOUR, &many_routes("web", 25));
    follower.copy_from(&leader, &mut mirror);
    assert_eq!(follower.copy_from(&leader, &mut mirror), 0);
    assert_all(&follower.series(STEP).rate, 5.0);
}
