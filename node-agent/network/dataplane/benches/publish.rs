//! Benchmark of compiling a changed snapshot and comparing the images. No maps are written; the kernel
//! needs another 5 us for a ring of 1,021 slots.
//!
//! The baseline of the same run copies the whole image. This is the part `compile` of `cargo xtask bench publish`.

use bench_report::{Parts, Report, Row, Series};
use dataplane::{Changes, Compilation, Indices, Snapshot, Uplink, compile, diff, update};
use model::{AllocId, Generation, Instance, JobId, NodeId, RoutedNode, RoutedService, RoutingSnapshot, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

const NOW: Timestamp = Timestamp(1_000_000_000_000_000);
const NODES: u32 = 100;
const SAMPLES: usize = 9;

fn main() -> Result<(), bench_report::Error> {
    let mut report = Report::new("publish");
    if Parts::from_args(&["compile", "agent", "size"])?.has("compile") {
        for services in [100, 2_000, 10_000] {
            measure(services, 10, &mut report);
        }
    }
    report.finish()
}

fn measure(services: u32, instances: u32, report: &mut Report) {
    let snapshot = snapshot(services, instances);
    let from_nothing = timed("meshctl", || compile(&snapshot, &Indices::default()));
    let held = compile(&snapshot, &Indices::default());
    assert!(held.problems.is_empty(), "{}", held.problems[0]);
    let same = timed("meshctl", || publish(&snapshot, &held));
    let mut changed = snapshot.clone();
    change(&mut changed, services / 2);
    let one = timed("meshctl", || publish(&changed, &held));
    let writes = diff(held.image(), compile(&changed, &held.indices).image()).writes.len();
    let alone = Series::one("meshctl", one_after_another(&mut snapshot.clone(), held.clone()).as_secs_f64() * 1e3);
    let copy = timed("copying the image", || held.image().clone());
    let row = |name: &str, series| Row::cost(format!("{services} services of {instances}: {name}"), "ms", series);
    report.add(row("everything from nothing", from_nothing).baseline(copy));
    report.add(row("nothing has changed", same));
    report.add(row("one instance drains, all compiled", one).note(format!("{writes} writes")));
    report.add(row("one instance drains, its service compiled", alone));
}

/// Average time of a thousand successive changes within a second, each of another service.
fn one_after_another(snapshot: &mut Snapshot, mut held: Compilation) -> Duration {
    const CHANGES: u32 = 1_000;
    let mut took = Duration::ZERO;
    for number in 0..CHANGES {
        snapshot.now = snapshot.now.plus(Duration::from_millis(1));
        let name = change(snapshot, (number * 7) % snapshot.routing.services.len() as u32);
        let changes = Changes { services: [name].into(), ..Changes::default() };
        let started = Instant::now();
        black_box(update(snapshot, &mut held, &changes).expect("one service is enough"));
        took += started.elapsed();
    }
    took / CHANGES
}

/// Starts or ends draining an instance of the service, and returns the service's name.
fn change(snapshot: &mut Snapshot, number: u32) -> String {
    let name = name_of(number);
    let service = snapshot.routing.services.get_mut(&name).expect("the service");
    Arc::make_mut(&mut Arc::make_mut(service).instances[0]).draining ^= true;
    name
}

fn name_of(service: u32) -> String {
    format!("service-{service:05}")
}

fn publish(snapshot: &Snapshot, held: &Compilation) -> (Compilation, usize) {
    let compilation = compile(snapshot, &held.indices);
    let writes = diff(held.image(), compilation.image()).writes.len();
    (compilation, writes)
}

/// Times in milliseconds.
fn timed<T>(name: &str, mut work: impl FnMut() -> T) -> Series {
    let sample = |_| {
        let started = Instant::now();
        black_box(work());
        started.elapsed().as_secs_f64() * 1e3
    };
    Series::values(name, (0..SAMPLES).map(sample))
}

fn snapshot(services: u32, instances: u32) -> Snapshot {
    let service = |number: u32| {
        let name = name_of(number);
        let instances: Vec<Instance> = (0..instances).map(|one| instance(&name, number * instances + one)).collect();
        RoutedService::new(name, ip(0x0a2b_0001 + number), instances)
    };
    let nodes = (0..NODES).map(node).map(Arc::new).collect();
    Snapshot {
        shortcuts: Vec::new(),
        node_id: node_id(0),
        now: NOW,
        routing: RoutingSnapshot {
            generation: Generation(1),
            nodes,
            services: RoutedService::by_name((0..services).map(service)),
            ..RoutingSnapshot::default()
        },
        rules: None,
        uplink: Some(Uplink {
            address_ipv6: None,
            secondary_addresses_ipv6: BTreeSet::new(),
            kernel_port_addresses: [].into(),
            closed_addresses: [].into(),
            seed: 1,
            address: ip(0x0a4d_0001),
            ifindex: 2,
            mac: [2; 6],
            mtu: 1_500,
            secondary_addresses: BTreeSet::new(),
            network_addresses: BTreeSet::new(),
            reserved_ports: BTreeSet::new(),
            withheld_ports: Vec::new(),
            held_ports: BTreeSet::new(),
            held_ipv6: BTreeSet::new(),
            fenced_ports: BTreeSet::new(),
            vip_clients: Vec::new(),
            host_veth: 0,
            host_veth_peer: 0,
            no_direct_replies: false,
            encryption_overhead: 0,
        }),
        overlay_address: None,
        endpoints: BTreeMap::new(),
        neighbours: Default::default(),
        routed: None,
    }
}

fn node(number: u32) -> RoutedNode {
    RoutedNode {
        id: node_id(number),
        name: format!("n{number}"),
        address: ip(0x0a4d_0001 + number),
        blocks: vec![ipnet::IpNet::new_assert(ip(0x0b00_0000 + (number << 6)), 26)],
        ..fixtures::routed_node()
    }
}

fn instance(service: &str, number: u32) -> Instance {
    let on = number % NODES;
    Instance {
        service: service.to_owned(),
        job_id: JobId::in_default(service),
        alloc_id: AllocId::from_random(u128::from(number)),
        node_id: node_id(on),
        node_name: format!("n{on}"),
        address: ip(0x0a40_0000 + number),
        vip_port: Some(80),
        ..fixtures::instance()
    }
}

fn node_id(number: u32) -> NodeId {
    NodeId::from_random(u128::from(number) + 1)
}

fn ip(bits: u32) -> IpAddr {
    IpAddr::V4(Ipv4Addr::from(bits))
}
