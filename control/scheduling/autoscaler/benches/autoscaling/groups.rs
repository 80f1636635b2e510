//! The CPU time of the autoscaler with 10,000 groups under steady load: decoding the nodes' reports, and two steps a
//! second. gRPC and TLS for one report from each node in a second are not included.

#[path = "../../tests/world/mod.rs"]
mod world;

use autoscaler::{Autoscaler, Now};
use bench_report::{Error, Report, Row, Series, cpu_time};
use model::{Autoscaling, ScalingMetric, Timestamp};
use std::time::Duration;
use traffic::{LoadReport, ServiceLoad};

const GROUPS: usize = 10_000;
const NODES: usize = 200;
/// How many nodes observe each service's traffic.
const OBSERVERS: usize = 3;
/// Longer than `scale_down_delay`.
const SECONDS: u64 = 360;

pub fn run(report: &mut Report) -> Result<(), Error> {
    let auto = Autoscaling { targets: [(ScalingMetric::RequestsPerSecond, 200)].into(), ..Autoscaling::default() };
    let catalog =
        world::catalog(NODES, (0..GROUPS).map(|number| world::job(&format!("s{number}"), 2, 0, auto.clone())));
    let mut reports = vec![LoadReport { span: Duration::from_secs(1), ..LoadReport::default() }; NODES];
    for number in 0..GROUPS * OBSERVERS {
        let service = format!("s{}", number / OBSERVERS).into();
        reports[number % NODES].services.push(ServiceLoad {
            service,
            calls: 100,
            busy: Duration::from_secs(1),
            ..ServiceLoad::default()
        });
    }
    let messages: Vec<_> = reports.iter().map(wire::traffic::encode_load).collect();

    let mut autoscaler = Autoscaler::default();
    let mut changes = 0;
    let mut decoding = Duration::ZERO;
    let began = cpu_time(std::process::id())?;
    for tick in 0..2 * SECONDS {
        let monotonic = Duration::from_millis(500 * tick);
        let now = Now { monotonic, wall: Timestamp::from_secs(1 << 30).plus(monotonic) };
        for (node, message) in messages.iter().enumerate().filter(|_| tick % 2 == 0) {
            let started = std::time::Instant::now();
            let decoded = wire::traffic::decode_load(message).expect("was just encoded");
            decoding += started.elapsed();
            autoscaler.on_report(world::node_id(node), decoded, now);
        }
        changes += autoscaler.step(&catalog, now).len();
    }
    let percent = |time: Duration| 100.0 * time.as_secs_f64() / SECONDS as f64;
    let used = Series::one("meshctl", percent(cpu_time(std::process::id())? - began));
    let row = Row::cost("10,000 groups, each seen by 3 of 200 nodes: CPU time", "% of a core", used);
    report.add(row.reference(Series::one("decoding the reports alone", percent(decoding))).target(5.0));
    let writes = Series::one("meshctl", changes as f64);
    report.add(Row::cost("the same: Raft writes in 6 minutes of steady load", "writes", writes).target(0.0));
    Ok(())
}
