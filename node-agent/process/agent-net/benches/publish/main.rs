//! Benchmark of an agent's work after a change of the catalog, from the servers' message to the
//! kernel's maps: 10,000 services with ten instances each, on an uplink in a separate namespace.
//! Requires root.
//!
//! The baseline of the same run parses the messages and does nothing else. This is the part `agent` of
//! `cargo xtask bench publish`.

mod size;

use agent_core::cluster::routing::{LatestRouting, forward};
use agent_core::config::{DataPathConfig, DnsServerConfig};
use agent_core::datapath::{DataPath, NetworkRequest};
use agent_net::{DnsAcl, NetConfig, NetStack, purge};
use anyhow::{Context, Result, anyhow, bail, ensure};
use bench_report::{Parts, Report, Row, Series, quantile};
use model::{
    AllocId, Generation, Instance, JobId, NodeId, RoutedNode, RoutedService, RoutingDelta, RoutingSnapshot,
    ServiceDelta,
};
use nix::sched::{CloneFlags, setns, unshare};
use prost::Message;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use wire::pb;
use wire::session::ServerMessage;

const PINS: &str = "/sys/fs/bpf/bench-publish";
const PEERS: &str = "bench-publish";
const SERVICES: u32 = 10_000;
const INSTANCES: u32 = 10;
const NODES: u32 = 10;
const SINGLE: u32 = 200;
const BURST: u32 = 1_000;

fn main() -> Result<()> {
    let mut report = Report::new("publish");
    let parts = Parts::from_args(&["compile", "agent", "size"])?;
    if parts.has("agent") {
        in_namespace(measure(&mut report))?;
    }
    if parts.has("size") {
        size::compare(&mut report)?;
    }
    Ok(report.finish()?)
}

fn in_namespace<T>(measurement: impl Future<Output = Result<T>>) -> Result<T> {
    // All threads created after this are in the namespace.
    unshare(CloneFlags::CLONE_NEWNET).context("failed to create a network namespace; run as root")?;
    let _peers = Peers::create()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let measured = runtime.block_on(measurement);
    std::thread::sleep(Duration::from_millis(500)); // wait for the stack's thread to end
    runtime.block_on(purge(node_id(0), Path::new(PINS), None))?;
    measured
}

fn cost(name: &str, unit: &str, samples: impl IntoIterator<Item = f64>) -> Row {
    Row::cost(format!("agent: {name}"), unit, Series::values("meshctl", samples))
}

async fn measure(report: &mut Report) -> Result<()> {
    let mut snapshot = routing();
    let full = encode(ServerMessage::Routing(snapshot.clone()));
    let single: Vec<Vec<u8>> = (0..SINGLE).map(|number| change(&mut snapshot, number)).collect();
    let additions: Vec<Vec<u8>> = (0..SINGLE).map(|number| add_or_remove(&mut snapshot, number / 2)).collect();
    let burst: Vec<Vec<u8>> = (0..BURST).map(|number| change(&mut snapshot, number * 7)).collect();

    let (to, routes) = watch::channel(None);
    let mut latest = LatestRouting::new(to, model::NodeId::from_random(1), Arc::new(|| None));
    let started = Instant::now();
    let stack = start().await?;
    report.add(cost("attached", "ms", [millis(started.elapsed())]));
    let started = Instant::now();
    receive(&mut latest, &full)?;
    publish(&stack, &routes).await?;
    report.add(cost("everything, into empty maps", "ms", [millis(started.elapsed())]).target(3000.0));
    drop(stack);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let stack = start().await?;
    let started = Instant::now();
    publish(&stack, &routes).await?;
    report.add(cost("everything, after a restart", "ms", [millis(started.elapsed())]).target(3000.0));
    drop(stack);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let traffic = Traffic::start()?;
    mark_tables_outdated()?;
    let started = Instant::now();
    let stack = start().await?;
    publish(&stack, &routes).await?;
    report.add(cost("everything, into tables of another layout", "ms", [millis(started.elapsed())]).target(3000.0));
    let (sent, arrived) = traffic.stop()?;
    let lost = cost("datagrams lost meanwhile", "datagrams", [sent as f64 - arrived as f64]);
    report.add(lost.target(0.0).note(format!("of {sent}")));

    for (name, messages) in [("one change", &single), ("a service comes or goes", &additions)] {
        let mut durations = Vec::new();
        for message in messages {
            let started = Instant::now();
            receive(&mut latest, message)?;
            publish(&stack, &routes).await?;
            durations.push(millis(started.elapsed()));
        }
        report.add(cost(name, "ms", durations.iter().copied()).target(2.0));
        report.add(cost(&format!("{name}, p99"), "ms", [quantile(durations, 0.99)]));
    }
    let mut durations = Vec::new();
    for number in 0..20 {
        let started = Instant::now();
        let created =
            stack.create_network(AllocId::from_random((1 << 100) + (number << 96)), NetworkRequest::default()).await;
        created?;
        durations.push(millis(started.elapsed()));
    }
    report.add(cost("creating an allocation's network", "ms", durations));

    // The services removed above have left sockets to close, for which the stack scans every namespace.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let stack: Arc<dyn DataPath> = Arc::new(stack);
    forward(Arc::clone(&stack), routes.clone());
    let started = Instant::now();
    let used = cpu()?;
    let mut pace = tokio::time::interval(Duration::from_secs(1) / BURST);
    for message in &burst {
        pace.tick().await;
        receive(&mut latest, message)?;
    }
    let latest = routes.borrow().clone().context("no routing was received")?;
    stack.set_routing(latest).await?;
    let share = |used: Duration| 100.0 * used.as_secs_f64() / started.elapsed().as_secs_f64();
    let row = cost("1,000 changes in a second", "% of a core", [share(cpu()? - used)]).target(30.0);
    let used = cpu()?;
    burst.iter().try_for_each(|message| read(message).map(drop))?;
    report.add(row.baseline(Series::one("parsing the messages", share(cpu()? - used))));
    Ok(())
}

async fn start() -> Result<NetStack> {
    let config = NetConfig {
        repairs: Default::default(),
        saved_settings: None,
        saved_dns_acl: None,
        saved_ports: None,
        closed_ports: Default::default(),
        upgraded_dir: None,
        link_gaps: None,
        node_id: node_id(0),
        node_name: "n0".to_owned(),
        datacenter: "dc1".to_owned(),
        address: node_address(0),
        follows_uplink: false,
        uplink: Some("up0".to_owned()),
        data_path: DataPathConfig { pin_root: PINS.into(), ..DataPathConfig::default() },
        dns: DnsServerConfig::default(),
        slots: agent_net::SlotSettings::default(),
        has_ingress: true,
        resolver: daemon::DaemonDir {
            directory: std::env::temp_dir().join(format!("meshctl-bench-{}", std::process::id())),
            node: node_id(0).short(),
            program: None,
            crashes: Default::default(),
        },
        binds: Vec::new(),
        withheld_ports: Vec::new(),
        dns_acl: watch::channel(Some(DnsAcl::AllowAll)).1,
        intentions: watch::channel(None).1,
    };
    let stack = NetStack::start(config, ()).await?;
    stack.attached().await?;
    Ok(stack)
}

async fn publish(stack: &NetStack, routes: &watch::Receiver<Option<RoutingSnapshot>>) -> Result<()> {
    let latest = routes.borrow().clone().context("no routing was received")?;
    Ok(stack.set_routing(latest).await?)
}

/// Processes a message like the session does.
fn receive(latest: &mut LatestRouting, message: &[u8]) -> Result<()> {
    match read(message)? {
        ServerMessage::Routing(routing) => latest.apply_snapshot(routing),
        ServerMessage::RoutingDelta(delta) => latest.apply_delta(delta)?,
        other => bail!("expected a routing message, got {other:?}"),
    }
    Ok(())
}

fn read(message: &[u8]) -> Result<ServerMessage> {
    Ok(ServerMessage::try_from(pb::ServerMessage::decode(message)?)?)
}

fn encode(message: ServerMessage) -> Vec<u8> {
    pb::ServerMessage::from(message).encode_to_vec()
}

/// Starts or ends draining an instance of the service.
fn change(snapshot: &mut RoutingSnapshot, service: u32) -> Vec<u8> {
    let service = &snapshot.services[&name_of(service)];
    let mut first = Arc::clone(&service.instances[0]);
    Arc::make_mut(&mut first).draining ^= true;
    let changed = ServiceDelta {
        name: service.name.clone(),
        vip: service.vip,
        instances: vec![first],
        removed: vec![],
        is_full: false,
        ports: service.ports.clone(),
        scaling: model::ServiceScaling::Fixed,
        held: model::HeldRoutes::default(),
    };
    let delta = RoutingDelta {
        base: snapshot.generation,
        generation: Generation(snapshot.generation.0 + 1),
        services: vec![changed],
        ..RoutingDelta::default()
    };
    snapshot.apply(delta.clone());
    encode(ServerMessage::RoutingDelta(delta))
}

/// Adds a new service with an instance on this node, or removes it again.
fn add_or_remove(snapshot: &mut RoutingSnapshot, visitor: u32) -> Vec<u8> {
    let name = format!("visitor-{visitor:05}");
    let mut delta = RoutingDelta {
        base: snapshot.generation,
        generation: Generation(snapshot.generation.0 + 1),
        ..RoutingDelta::default()
    };
    if snapshot.services.contains_key(&name) {
        delta.removed_services.push(name)
    } else {
        let instances = vec![Arc::new(instance(SERVICES + visitor, (SERVICES + visitor) * NODES))];
        delta.services.push(ServiceDelta {
            name,
            vip: ip(0x0a2c_0001 + visitor),
            instances,
            removed: vec![],
            is_full: false,
            ports: Vec::new(),
            scaling: model::ServiceScaling::Fixed,
            held: model::HeldRoutes::default(),
        });
    }
    snapshot.apply(delta.clone());
    encode(ServerMessage::RoutingDelta(delta))
}

fn cpu() -> Result<Duration> {
    Ok(bench_report::cpu_time(std::process::id())?)
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn routing() -> RoutingSnapshot {
    let service = |number: u32| {
        let instances = (0..INSTANCES).map(|one| instance(number, number * INSTANCES + one));
        RoutedService::new(name_of(number), ip(0x0a2b_0001 + number), instances)
    };
    RoutingSnapshot {
        generation: Generation(1),
        nodes: (0..NODES).map(node).map(Arc::new).collect(),
        services: RoutedService::by_name((0..SERVICES).map(service)),
        ..RoutingSnapshot::default()
    }
}

fn name_of(service: u32) -> String {
    format!("service-{service:05}")
}

fn node(number: u32) -> RoutedNode {
    RoutedNode {
        id: node_id(number),
        name: format!("n{number}"),
        address: node_address(number),
        blocks: [format!("10.64.{number}.0/26")].iter().filter_map(|block| block.parse().ok()).collect(),
        ..fixtures::routed_node()
    }
}

fn instance(service: u32, number: u32) -> Instance {
    let on = number % NODES;
    Instance {
        service: name_of(service),
        job_id: JobId::in_default(name_of(service)),
        alloc_id: AllocId::from_random(u128::from(number)),
        node_id: node_id(on),
        node_name: format!("n{on}"),
        address: ip(0x0a50_0000 + number),
        vip_port: Some(80),
        tags: if service < Traffic::FLOWS { vec!["proto=udp".into()] } else { Vec::new() },
        ..fixtures::instance()
    }
}

/// Ids that sort like their numbers.
fn node_id(number: u32) -> NodeId {
    NodeId::from_random(u128::from(number + 1) << 96)
}

fn node_address(number: u32) -> IpAddr {
    ip(0x0a4d_0001 + number)
}

fn ip(bits: u32) -> IpAddr {
    IpAddr::V4(Ipv4Addr::from(bits))
}

/// The other nodes, which only need addresses on the uplink. Removed when dropped.
struct Peers;

impl Peers {
    fn create() -> Result<Self> {
        sh(&format!("ip netns add {PEERS}; mkdir -p {PINS}; ip link set lo up"))?;
        let peers = Self;
        sh(&format!("ip link add up0 type veth peer name up0 netns {PEERS}"))?;
        sh(&format!("ip addr add {}/24 dev up0; ip link set up0 up; ip -n {PEERS} link set up0 up", node_address(0)))?;
        for number in 1..NODES {
            sh(&format!("ip -n {PEERS} addr add {}/24 dev up0", node_address(number)))?;
        }
        sh(&format!("ip -n {PEERS} route add 10.43.0.0/16 via {}", node_address(0)))?;
        // A veth receives frames sent by XDP only if its peer polls.
        bpf_loader::set_gro(Path::new(&format!("/run/netns/{PEERS}")), "up0", true)?;
        Ok(peers)
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        if let Err(error) = sh(&format!("ip netns del {PEERS}; rm -rf {PINS}")) {
            eprintln!("{error}");
        }
    }
}

/// Renames the tables as if an older version with another layout had created them. Everything then has
/// to be written again, while the old programs continue with the old tables.
fn mark_tables_outdated() -> Result<()> {
    const TABLES: [&str; 8] =
        ["vips", "policies", "ring_heads", "ring_slots", "backends", "nodes", "blocks", "entry_flows"];
    for node in std::fs::read_dir(PINS)? {
        for map in std::fs::read_dir(node?.path().join("maps"))? {
            let path = map?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if let Some((table, _)) = name.rsplit_once('-').filter(|(table, _)| TABLES.contains(table)) {
                std::fs::rename(&path, path.with_file_name(format!("{table}-0000000000000000")))?;
            }
        }
    }
    Ok(())
}

/// Sends datagrams from another node to services, whose instances are on further nodes and reached by
/// tunnels.
struct Traffic {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<(u64, u64)>>,
}

impl Traffic {
    const FLOWS: u32 = 64;
    const PACE: Duration = Duration::from_micros(100);

    /// Returns when all flows are established.
    fn start() -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let (ready, is_ready) = mpsc::channel();
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            setns(File::open(format!("/run/netns/{PEERS}"))?, CloneFlags::CLONE_NEWNET)?;
            let arrivals = UdpSocket::bind("0.0.0.0:6081")?;
            arrivals.set_nonblocking(true)?;
            let arrived = || {
                let mut frame = [0; 256];
                std::iter::from_fn(|| arrivals.recv(&mut frame).ok()).count() as u64
            };
            let flows = flows(&arrived)?;
            ready.send(())?;
            let mut sent = 0;
            let mut counted = 0;
            while !stopped.load(Ordering::Relaxed) {
                flows[sent as usize % flows.len()].send(b"?")?;
                sent += 1;
                counted += arrived();
                std::thread::sleep(Self::PACE);
            }
            std::thread::sleep(Duration::from_millis(200));
            Ok((sent, counted + arrived()))
        });
        match is_ready.recv() {
            Ok(()) => Ok(Self { stop, thread }),
            Err(_) => Err(thread
                .join()
                .map_or_else(|_| anyhow!("panicked"), |ended| ended.err().unwrap_or_else(|| anyhow!("ended")))),
        }
    }

    /// Returns the number of sent and received datagrams.
    fn stop(self) -> Result<(u64, u64)> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the traffic's thread panicked"))?
    }
}

/// Opens sockets whose datagrams reach an instance. Those that select an instance on this node are
/// skipped, because it has no allocations here.
fn flows(arrived: &dyn Fn() -> u64) -> Result<Vec<UdpSocket>> {
    let mut found = Vec::new();
    for service in (0..Traffic::FLOWS).cycle().take(100 * Traffic::FLOWS as usize) {
        let socket = UdpSocket::bind((node_address(1), 0))?;
        socket.connect((ip(0x0a2b_0001 + service), 80))?;
        socket.send(b"?")?;
        std::thread::sleep(Duration::from_millis(2));
        if arrived() > 0 {
            found.push(socket);
        }
        if found.len() == Traffic::FLOWS as usize {
            return Ok(found);
        }
    }
    bail!("only {} flows reach an instance", found.len())
}

fn sh(line: &str) -> Result<()> {
    let output = Command::new("sh").args(["-ec", line]).output()?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
