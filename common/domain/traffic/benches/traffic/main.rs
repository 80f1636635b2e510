//! The memory and the processor time of a server's traffic store, with 5,000 nodes and 10,000 busy services.
//!
//! Simulating a day step by step would take an hour. So ten minutes are simulated at full resolution, and four hours
//! with one report for each coarse point. The rest of the hour and the day are copies of the blocks that this makes.
//! `cargo xtask bench control traffic` measures what reports cost Raft.

#![expect(clippy::unwrap_used, reason = "a benchmark that cannot go on has nothing to report")]

mod workload;

use bench_report::{Report, Row, Series};
use model::{AllocId, JobId, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use traffic::{
    Block, BlockSummary, Counters, Directory, Family, Histogram, Inventory, Limits, Placement, STEP, SeriesKey, Span,
    Step, Store, Tier, View,
};
use workload::{INSTANCES, NODES, SERVICES, Workload, node_id};

const START: Step = Tier::Coarse.block_steps() * 250_000;
/// The nodes whose reports are compared with what the store makes of them.
const SAMPLED_NODES: usize = 100;
const HOUR: Duration = Tier::Fine.retention();
const DAY: Duration = Tier::Coarse.retention();

/// The job of each service.
struct Jobs(Vec<JobId>);

impl Directory for Jobs {
    fn has_namespace(&self, _name: &str) -> bool {
        true
    }

    fn placement(&self, alloc: AllocId) -> Option<Placement> {
        let service = alloc.0.as_u128() as u32 as usize / INSTANCES;
        Some(Placement { job: self.0[service].clone(), node: node_id(service % NODES), is_canary: false })
    }

    fn has_instance(&self, _service: &str, _id: AllocId) -> bool {
        false
    }
}

struct Simulation {
    store: Store,
    workload: Workload,
    jobs: Jobs,
    step: Step,
    /// The time spent in the store.
    busy: Duration,
    /// The latency of some instances as it was reported.
    reported: BTreeMap<AllocId, Histogram>,
}

impl Simulation {
    /// One step, in which each node reports as often as given, each time for so many seconds.
    fn run_step(&mut self, reports: usize, seconds: f64) {
        for node in (0..NODES).cycle().take(reports * NODES) {
            let report = self.workload.report(node, seconds);
            for (flow, stats) in report.flows().filter(|_| node < SAMPLED_NODES) {
                self.reported.entry(flow.instance.unwrap()).or_default().add(&stats.latency);
            }
            let began = Instant::now();
            self.store.ingest(node_id(node), self.step, &report, &self.jobs);
            self.busy += began.elapsed();
        }
        self.advance(1);
    }

    fn advance(&mut self, steps: Step) {
        let began = Instant::now();
        self.step += steps;
        self.store.flush(self.now());
        while let Some(compaction) = self.store.next_compaction(self.now()) {
            self.store.install(compaction.run());
        }
        self.busy += began.elapsed();
    }

    fn run_coarse_points(&mut self, count: u64) {
        for _ in 0..count {
            self.run_step(1, (Tier::Coarse.point_steps() * STEP.as_secs()) as f64);
            // Without a flush, at which all series would count as idle.
            self.step += Tier::Coarse.point_steps() - 1;
        }
    }

    /// Fills the tier's past with copies of its newest compacted block.
    fn repeat_newest_block(&mut self, tier: Tier) {
        let block = self.newest_compacted(tier);
        let BlockSummary { span, weight } = block.summary();
        for back in 1..=tier.retention().as_secs() / STEP.as_secs() / tier.block_steps() {
            let summary = BlockSummary { span: Span { start: span.start - back * tier.block_steps(), ..span }, weight };
            self.store.install(Block::from_parts(summary, block.coverage().to_vec(), block.data().to_vec()).unwrap());
        }
    }

    fn newest_compacted(&self, tier: Tier) -> Arc<Block> {
        let mut inventory = Inventory { ceiling: Step::MAX, ..Inventory::default() };
        loop {
            let transfer = self.store.snapshot().transfer(&inventory);
            let is_wanted =
                |block: &&Arc<Block>| block.span().tier == tier && block.span().points == tier.block_points();
            if let Some(block) = transfer.blocks.iter().find(is_wanted) {
                return Arc::clone(block);
            }
            assert!(transfer.has_more, "no block was compacted");
            inventory.source = transfer.source;
            inventory.last_key = transfer.keys.last().map_or(inventory.last_key, |(id, _)| *id);
            inventory.blocks.extend(transfer.blocks.iter().map(|block| block.summary()));
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_secs(self.step * STEP.as_secs())
    }
}

fn main() -> Result<(), bench_report::Error> {
    let allocs = |service| std::array::from_fn(|at| AllocId::from_random((service * INSTANCES + at) as u128));
    let workload = Workload::new((0..SERVICES).map(allocs));
    let jobs = Jobs((0..SERVICES).map(|number| JobId::in_default(format!("job-{number}"))).collect());
    let before = megabytes("VmRSS:");
    let store = Store::new(Limits::default(), 1);
    let mut simulation =
        Simulation { store, workload, jobs, step: START, busy: Duration::ZERO, reported: BTreeMap::new() };

    // The store is largest just before both tiers are compacted, which is where this ends.
    simulation.run_coarse_points(2 * Tier::Coarse.block_points() - 1);
    simulation.repeat_newest_block(Tier::Coarse);
    let block_steps = Tier::Fine.block_steps();
    (0..=block_steps).for_each(|_| simulation.run_step(2, 5.0));
    simulation.repeat_newest_block(Tier::Fine);
    simulation.advance(0);
    (simulation.busy, simulation.reported) = (Duration::ZERO, BTreeMap::new());
    let since = simulation.now();
    (1..block_steps).for_each(|_| simulation.run_step(2, 5.0));
    let fullest = simulation.store.snapshot().stats;
    simulation.run_step(2, 5.0);

    let view = View::new(simulation.store.snapshot(), simulation.now());
    assert_eq!(fullest.folded, 0, "series were folded");
    assert!(view.oldest().is_some_and(|oldest| simulation.now().since(oldest) >= DAY), "the history was shortened");

    let mut report = Report::new("traffic");
    let points = (HOUR.as_secs() + DAY.as_secs() / Tier::Coarse.point_steps()) / STEP.as_secs();
    let with_traffic = view.keys().filter(|key| key.family() != Family::Allocs).count();
    let plain = with_traffic * points as usize * (size_of::<Counters>() + Histogram::BUCKETS * size_of::<u32>());
    let name = format!("{} series, a day: growth of peak resident memory", fullest.series);
    report.add(
        Row::cost(name, "MB", Series::one("meshctl", megabytes("VmHWM:") - before))
            .baseline(Series::one("plain arrays, computed", plain as f64 / 1e6))
            .reference(Series::one("by the store's own count", fullest.bytes as f64 / 1e6))
            .target(300.0),
    );
    let share = simulation.busy.div_duration_f64(STEP * block_steps as u32);
    report.add(Row::cost(
        "1,000 reports a second, with compaction",
        "% of a core",
        Series::one("meshctl", 100.0 * share),
    ));
    for (name, quantile) in [("p50", 0.5), ("p99", 0.99)] {
        let error = |(alloc, reported): (&AllocId, &Histogram)| {
            let stored = view.of_allocations(&[*alloc].into(), since).latency.quantile(quantile).unwrap();
            100.0 * (stored.div_duration_f64(reported.quantile(quantile).unwrap()) - 1.0).abs()
        };
        let errors: Vec<f64> = simulation.reported.iter().map(error).collect();
        let worst = Series::one("worst", errors.iter().copied().fold(0.0, f64::max));
        let median = Series::one("median", bench_report::median(errors));
        report.add(Row::cost(format!("error of an instance's stored {name}"), "%", median).reference(worst));
    }
    measure_queries(&mut report, &view);
    report.finish()
}

fn measure_queries(report: &mut Report, view: &View) {
    let mut measure = |name: &str, query: &dyn Fn() -> usize| {
        let time = |_| {
            let began = Instant::now();
            assert!(query() > 0, "{name}: no result");
            began.elapsed().as_secs_f64() * 1e3
        };
        report.add(Row::cost(name, "ms", Series::values("meshctl", (0..5).map(time))));
    };
    let values = |series: traffic::api::Series| series.p99_ms.iter().flatten().count();
    let is_one = |key: &SeriesKey| matches!(key, SeriesKey::Path(path) if &*path.service == "service-7");
    let is_sum = |key: &SeriesKey| key.family() == Family::Namespaces;
    measure("chart of a service, an hour", &|| values(view.series(HOUR, is_one, |_| false)));
    measure("chart of the cluster, an hour", &|| {
        values(view.series(HOUR, is_sum, |key| key.family() == Family::Nodes))
    });
    measure("all 30,000 edges, a minute", &|| {
        let edge = |key: &SeriesKey| match key {
            SeriesKey::Path(path) => Some((path.caller.clone(), path.service.clone())),
            _ => None,
        };
        view.group(Family::Paths, Duration::from_secs(60), edge).len()
    });
}

fn megabytes(field: &str) -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<f64>().unwrap() * 1024.0 / 1e6
}
