//! Tests the network stack with the real kernel: two nodes and a client on one segment, each in a
//! network namespace. Requires root.
//!
//! ```text
//! client .50 ─┐
//! n1 .11 ─────┼─ bridge 10.77.0.0/24
//! n2 .12 ─────┘
//! ```

mod connections;
mod egress;
mod firewall_rules;
mod nics;

use super::*;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use model::{
    AllocatedPort, ConnectRules, Generation, GuardedPort, Health, Instance, InstanceNetwork, MappedIpv6Prefix,
    PortGuard, RoutedAlloc, RoutedNode, RoutedService,
};
use nix::sched::{CloneFlags, setns};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::{Command as Process, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use wait::{Limit, try_wait_for, wait_for, wait_for_async};

const TAG: &str = "urlprefix-:80 proto=tcp";

fn sh(line: &str) {
    let output = Process::new("sh").arg("-ec").arg(line).output().expect("sh");
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

/// The namespaces in which this process runs two network stacks. Removed when dropped, even after a panic.
struct NetStackLab {
    lab: netns::Lab,
    prefix: String,
    nodes: [NodeId; 2],
    rules: watch::Sender<Option<Arc<ConnectRules>>>,
    /// The thread of each stack holds a receiver until it ends.
    threads: watch::Sender<()>,
}

impl NetStackLab {
    fn new() -> Self {
        static LABS: AtomicU8 = AtomicU8::new(0);
        let serial = LABS.fetch_add(1, Ordering::Relaxed);
        let lab = netns::Lab::in_process("stack", &["r", "c", "n1", "n2"]).expect("a lab");
        // The ids must differ in the first byte, which is part of the names.
        let random = |number: u8| {
            let salt = u128::from(2 * serial + number);
            NodeId::from_random((u128::from(std::process::id()) << 96) | (salt << 120))
        };
        let lab = Self {
            nodes: [random(1), random(2)],
            rules: watch::Sender::new(None),
            threads: watch::Sender::new(()),
            prefix: lab.namespace_prefix(),
            lab,
        };
        let p = &lab.prefix;
        sh(&format!("ip -n {p}r link add br0 type bridge; ip -n {p}r link set br0 up"));
        for (machine, address) in [("c", "10.77.0.50"), ("n1", "10.77.0.11"), ("n2", "10.77.0.12")] {
            sh(&format!(
                "ip -n {p}r link add p{machine} type veth peer name u0 netns {p}{machine}
                 ip -n {p}r link set p{machine} master br0 up
                 ip -n {p}{machine} link set u0 up
                 ip -n {p}{machine} addr add {address}/24 dev u0"
            ));
            bpf_loader::set_gro(&lab.netns("r"), &format!("p{machine}"), true).expect("a wire");
            bpf_loader::set_tx_checksum_offload(&lab.netns("r"), &format!("p{machine}"), false).expect("a wire");
            bpf_loader::set_tx_checksum_offload(&lab.netns(machine), "u0", false).expect("a wire");
        }
        lab
    }

    fn netns(&self, machine: &str) -> PathBuf {
        format!("/run/netns/{}{machine}", self.prefix).into()
    }

    fn pins(&self) -> PathBuf {
        self.lab.pin_root()
    }

    fn resolver(&self, number: u8) -> DaemonDir {
        let directory = std::env::temp_dir().join(format!("{}{number}", self.prefix));
        DaemonDir {
            directory,
            node: self.nodes[usize::from(number) - 1].short(),
            program: None,
            crashes: Default::default(),
        }
    }

    /// Starts the stack of node 1 or 2.
    fn start(&self, number: u8) -> NetStack {
        self.start_as(number, NetConfig { uplink: Some("u0".to_owned()), ..self.config(number) })
    }

    /// Starts the stack with direct routes instead of tunnels.
    fn start_plain(&self, number: u8) -> NetStack {
        let mut config = NetConfig { uplink: Some("u0".to_owned()), ..self.config(number) };
        config.data_path.plain_routes = true;
        self.start_as(number, config)
    }

    /// Whether packets between allocations are sent without a tunnel during `work`.
    fn uses_plain_route(&self, work: impl FnOnce()) -> bool {
        let allocations = "tcp and src net 10.64.0.0/16 and dst net 10.64.0.0/16";
        let capture =
            format!("exec ip netns exec {}r timeout 3 tcpdump -lnc 1 -i br0 '{allocations}' 2>&1", self.prefix);
        let mut capture = Process::new("sh").args(["-c", &capture]).stdout(Stdio::piped()).spawn().expect("sh");
        let mut reported = BufReader::new(capture.stdout.take().expect("is piped")).lines().map_while(Result::ok);
        assert!(reported.any(|line| line.contains("listening on")), "tcpdump is not installed");
        work();
        capture.wait().expect("waits").success()
    }

    fn start_as(&self, number: u8, config: NetConfig) -> NetStack {
        let start = NetStack::start(config, self.threads.subscribe());
        within(&self.netns(&format!("n{number}")), move || block_on(start).expect("starts"))
    }

    fn config(&self, number: u8) -> NetConfig {
        NetConfig {
            repairs: Default::default(),
            saved_settings: None,
            saved_dns_acl: None,
            saved_ports: None,
            closed_ports: Default::default(),
            upgraded_dir: None,
            link_gaps: None,
            node_id: self.nodes[usize::from(number) - 1],
            node_name: format!("n{number}"),
            datacenter: "dc1".to_owned(),
            address: IpAddr::from([10, 77, 0, 10 + number]),
            uplink: None,
            follows_uplink: false,
            data_path: DataPathConfig { pin_root: self.pins(), ..DataPathConfig::default() },
            dns: DnsServerConfig::default(),
            slots: crate::SlotSettings::default(),
            has_ingress: true,
            resolver: self.resolver(number),
            binds: Vec::new(),
            withheld_ports: Vec::new(),
            dns_acl: tokio::sync::watch::channel(Some(DnsAcl::AllowAll)).1,
            intentions: self.rules.subscribe(),
        }
    }

    fn routing(&self, generation: u64, instances: Vec<Instance>) -> RoutingSnapshot {
        let node = |number: u8| RoutedNode {
            id: self.nodes[usize::from(number) - 1],
            name: format!("n{number}"),
            address: IpAddr::from([10, 77, 0, 10 + number]),
            blocks: vec![format!("10.64.{number}.0/26").parse().expect("a block")],
            ..fixtures::routed_node()
        };
        let web = RoutedService::new("web", [10, 43, 0, 1], instances);
        RoutingSnapshot {
            generation: Generation(generation),
            nodes: [node(1), node(2)].map(Arc::new).into(),
            services: RoutedService::by_name([web]),
            ..RoutingSnapshot::default()
        }
    }

    fn instance(&self, number: u8, alloc_id: AllocId, address: IpAddr) -> Instance {
        Instance {
            alloc_id,
            node_id: self.nodes[usize::from(number) - 1],
            node_name: format!("n{number}"),
            address,
            vip_port: Some(80),
            tags: vec![TAG.to_owned()],
            ..fixtures::instance()
        }
    }
}

impl Drop for NetStackLab {
    fn drop(&mut self) {
        // A stack that is still attaching would create its pins again after the purge.
        if let Err(error) = try_wait_for("the end of the stacks", Limit::secs(60), || self.threads.is_closed()) {
            eprintln!("{error}");
        }
        for (number, node) in (1..).zip(self.nodes) {
            let netns = self.netns(&format!("n{number}"));
            let pins = self.pins();
            let purged = std::thread::spawn(move || within(&netns, move || block_on(purge(node, &pins, None)))).join();
            if !matches!(purged, Ok(Ok(()))) {
                eprintln!("n{number} left something: {purged:?}");
            }
            let resolver = self.resolver(number as u8).directory;
            let _ =
                agent_daemons::resolver::DAEMON.stop(&resolver, None).and_then(|()| std::fs::remove_dir_all(resolver));
        }
    }
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(work)
}

/// Runs `work` on a separate thread in the namespace.
fn within<T: Send>(netns: &Path, work: impl FnOnce() -> T + Send) -> T {
    let file = File::open(netns).expect("the namespace");
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setns(file, CloneFlags::CLONE_NEWNET).expect("enters");
            work()
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Sends every client the server's name and the client's address.
fn serve(netns: &Path, name: &'static str) {
    let bind = || TcpListener::bind("[::]:8080").or_else(|_| TcpListener::bind("0.0.0.0:8080"));
    greet(within(netns, || bind().expect("listens")), name);
}

fn greet(listener: TcpListener, name: &'static str) {
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let peer = stream.peer_addr().map(|peer| peer.ip().to_canonical().to_string()).unwrap_or_default();
            drop(stream.write_all(format!("{name} {peer}").as_bytes()));
        }
    });
}

fn fetch(from: &Path, address: &str) -> std::io::Result<String> {
    within(from, || {
        let mut text = String::new();
        let mut stream = TcpStream::connect_timeout(&address.parse().expect("an address"), Duration::from_secs(2))?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        stream.read_to_string(&mut text)?;
        Ok(text)
    })
}

/// The answers to forty connections. The first attempt may fail until a neighbour is resolved.
fn answers(from: &Path, address: &str) -> BTreeSet<String> {
    wait_for(&format!("an answer from {address}"), Limit::secs(15).without_pause(), || fetch(from, address));
    (0..40).map(|_| fetch(from, address).expect("is served")).collect()
}

fn set<const N: usize>(texts: [&str; N]) -> BTreeSet<String> {
    texts.map(str::to_owned).into()
}

fn port(host_port: u16) -> NetworkRequest {
    let ports = vec![AllocatedPort { label: "http".to_owned(), host_port, to: 8080, address: None }];
    NetworkRequest { ports, ..NetworkRequest::default() }
}

/// As [`port`], where the service behind it restricts its clients.
fn guarded(host_port: u16, service: &str, is_enforced: bool, allow: &[&str]) -> NetworkRequest {
    let at = GuardedPort { port: 8080, service: service.to_owned(), only_protocol: None };
    let allow = allow.iter().map(|range| range.parse().expect("a range")).collect();
    NetworkRequest { guards: vec![PortGuard { at, is_enforced, allow }], ..port(host_port) }
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn a_change_of_the_routing_overtakes_other_commands_but_the_first_routing_does_not() {
    let lab = NetStackLab::new();
    let stack = lab.start(1);
    // All four wait while the programs are verified.
    let routed = |generation| stack.set_routing(lab.routing(generation, Vec::new()));
    let (before, first, between, second) = tokio::join!(stack.report(), routed(1), stack.report(), routed(2));
    first.and(second).expect("routed");
    assert_eq!([before, between].map(|report| report.expect("a report").generation), [0, 2]);
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip, tcpdump"]
async fn two_nodes_serve_one_service_through_restarts_and_leave_nothing() {
    let lab = NetStackLab::new();
    let one = lab.start(1);
    let two = lab.start(2);
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    two.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    let ids = [AllocId::from_random(0xa1 << 120 | 1), AllocId::from_random(0xa2 << 120 | 2)];
    let first = one.create_network(ids[0], port(23_001)).await.expect("a network");
    let second = two
        .create_network(ids[1], NetworkRequest { disable_socket_lb: true, ..port(23_002) })
        .await
        .expect("a network");
    assert_eq!(
        (first.address, first.resolver),
        (Some(IpAddr::from([10, 64, 1, 2])), Some(IpAddr::from([10, 64, 1, 1])))
    );
    assert_eq!(one.create_network(ids[0], port(23_001)).await.expect("the same network"), first);
    let inside = |alloc_net: &AllocNetwork| alloc_net.netns.clone().expect("a namespace");
    let address = |alloc_net: &AllocNetwork| alloc_net.address.expect("an address");
    serve(&inside(&first), "a1");
    serve(&inside(&second), "a2");
    let instances = vec![lab.instance(1, ids[0], address(&first)), lab.instance(2, ids[1], address(&second))];
    one.set_routing(lab.routing(2, instances.clone())).await.expect("routed");
    two.set_routing(lab.routing(2, instances.clone())).await.expect("routed");

    let client = lab.netns("c");
    let both = set(["a1 10.77.0.50", "a2 10.77.0.50"]);
    assert_eq!(answers(&client, "10.77.0.11:80"), both, "the edge of n1");
    assert_eq!(answers(&client, "10.77.0.12:80"), both, "the edge of n2");
    let web = EventQuery { service: Some("web".to_owned()), ..EventQuery::default() };
    let mut received = one.subscribe(web).await.expect("new programs replace the attached ones");
    assert_eq!(answers(&client, "10.77.0.11:80"), both, "while somebody listens");
    let event =
        tokio::time::timeout(Duration::from_secs(2), received.recv()).await.expect("in time").expect("an event");
    assert_eq!(
        (event.client.ip(), event.original_dst.to_string()),
        (IpAddr::from([10, 77, 0, 50]), "10.77.0.11:80".to_owned())
    );
    assert!(event.opens && event.backend.is_some_and(|backend| backend.port() == 8080), "{event:?}");
    drop(received);
    assert_eq!(answers(&client, "10.77.0.11:23001"), set(["a1 10.77.0.50"]), "a host port");
    assert_eq!(answers(&inside(&first), "10.43.0.1:80").len(), 2, "the VIP, from an allocation");
    assert_eq!(answers(&lab.netns("n1"), "10.43.0.1:80").len(), 2, "the VIP, from the node itself");
    let from_second = [format!("a1 {}", address(&second)), "a2 10.43.0.1".to_owned()].into();
    assert_eq!(answers(&inside(&second), "10.43.0.1:80"), from_second, "packet by packet, itself included");
    assert_eq!(answers(&inside(&second), "10.77.0.12:80").len(), 2, "its node's edge");
    assert_eq!(
        resolve(&inside(&first), "10.64.1.1:53", "web.service.cluster."),
        [address(&first), address(&second)].into()
    );

    let balancing = model::Balancing { per_packet: true, ..model::Balancing::default() };
    let by_packet = instances.iter().map(|instance| Instance { balancing: balancing.clone(), ..instance.clone() });
    one.set_routing(lab.routing(3, by_packet.collect())).await.expect("routed");
    let from_first = ["a1 10.43.0.1".to_owned(), format!("a2 {}", address(&first))].into();
    assert_eq!(answers(&inside(&first), "10.43.0.1:80"), from_first, "a service that leaves sockets alone");
    one.set_routing(lab.routing(4, instances.clone())).await.expect("routed");

    let report = one.report().await.expect("a report");
    assert_eq!((report.node.as_str(), report.generation, report.services.len()), ("n1", 4, 1));
    assert!(report.services[0].backends.iter().all(|backend| backend.flows > 0), "{report:?}");
    let mut open = within(&inside(&first), || TcpStream::connect("10.43.0.1:80").expect("connects"));
    open.read_to_string(&mut String::new()).expect("an answer");
    let query =
        FlowQuery { client: first.address, original_dst: "10.43.0.1".parse().ok(), limit: 99, ..Default::default() };
    let mut listed = one.flows(query).await.expect("a report").flows.into_iter();
    let own = open.local_addr().expect("an address").port();
    assert!(listed.any(|flow| flow.client_port == own && flow.received > Some(0)), "connections from inside");

    drop(one);
    assert_eq!(answers(&client, "10.77.0.11:80"), both, "while the agent of n1 is down");
    tokio::time::sleep(Duration::from_millis(300)).await;
    let direct = format!("{}:8080", address(&second));
    let dial = || assert_eq!(answers(&inside(&first), &direct), [format!("a2 {}", address(&first))].into());
    assert!(!lab.uses_plain_route(dial), "allocations communicate through a tunnel");
    let one = lab.start_plain(1);
    let named = resolve(&inside(&first), "10.64.1.1:53", "web.service.cluster.");
    assert_eq!(named.len(), 2, "names resolve while the data path is being attached");
    let adopted = one.create_network(ids[0], port(23_001)).await.expect("is adopted before any routing arrives");
    assert_eq!(adopted, first);
    assert_eq!(answers(&client, "10.77.0.11:80"), both, "after the restart");

    drop(two);
    let two = lab.start_plain(2);
    one.set_routing(lab.routing(4, instances.clone())).await.expect("routed");
    two.set_routing(lab.routing(4, instances.clone())).await.expect("routed");
    assert!((0..10).any(|_| lab.uses_plain_route(dial)), "both nodes want plain routes, once their probes have passed");
    assert_eq!(answers(&client, "10.77.0.12:80"), both, "services as before");
    sh(&format!("ip -n {}c route add 10.64.2.0/26 via 10.77.0.12", lab.prefix));
    assert!(fetch(&client, &direct).is_err(), "a sender that is not an allocation is refused");

    let draining = Instance { draining: true, ..instances[1].clone() };
    one.set_routing(lab.routing(5, vec![instances[0].clone(), draining])).await.expect("routed");
    one.set_routing(lab.routing(1, Vec::new())).await.expect("an older routing changes nothing");
    assert_eq!(answers(&client, "10.77.0.11:80"), set(["a1 10.77.0.50"]), "the draining one gets no new flows");

    two.remove_network(ids[1]).await.expect("removed");
    assert!(!inside(&second).exists());
    one.retain_networks(Vec::new()).await.expect("nothing is retained");
    assert!(!inside(&first).exists());
    assert!(fetch(&client, "10.77.0.11:23001").is_err(), "its host port went with it");
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn host_ports_spare_the_nodes_ports_and_vips_refuse_external_clients() {
    let lab = NetStackLab::new();
    let node = lab.netns("n1");
    let client = lab.netns("c");
    sh(&format!(
        "ip -n {0}n1 addr add 10.77.0.99/24 dev u0; ip -n {0}c route add 10.43.0.0/16 via 10.77.0.11",
        lab.prefix
    ));
    let one = lab.start(1);
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    let _held = within(&node, || TcpListener::bind("0.0.0.0:8022")).expect("listens");
    let id = AllocId::from_random(0xa1 << 120 | 1);
    for taken in [22, 8022] {
        let created = one.create_network(id, port(taken)).await;
        assert!(matches!(created, Err(NetError::PortInUse(refused)) if refused == taken));
    }
    let of_job = |name: &str| NetworkRequest { job: Some(model::JobId::in_default(name)), ..port(7210) };
    let [first, successor] = [2, 3].map(|number| AllocId::from_random(number << 120));
    one.create_network(first, of_job("web")).await.expect("a free port");
    let latecomer = within(&node, || std::net::TcpListener::bind("0.0.0.0:7210").expect("no socket holds the port"));
    one.remove_network(first).await.expect("removed");
    assert!(matches!(one.create_network(successor, of_job("other")).await, Err(NetError::PortInUse(7210))));
    one.create_network(successor, of_job("web")).await.expect("its job had the port before the program");
    one.remove_network(successor).await.expect("removed");
    drop(latecomer);
    let alloc_net =
        one.create_network(id, port(50_051)).await.expect("a port that the kernel gives to connections is one, too");
    let reserved = || std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_reserved_ports").expect("a parameter");
    assert_eq!(within(&node, reserved).trim(), "50051");
    serve(&alloc_net.netns.expect("a namespace"), "a1");
    assert_eq!(answers(&client, "10.77.0.99:50051"), set(["a1 10.77.0.50"]), "at another address of the node");
    one.create_network(id, guarded(50_051, "web", false, &["192.0.2.0/24"])).await.expect("the same network");
    assert!(fetch(&client, "10.77.0.99:50051").is_err(), "also before its instance is listed");

    let instances = vec![lab.instance(1, id, alloc_net.address.expect("an address"))];
    one.set_routing(lab.routing(2, instances.clone())).await.expect("routed");
    assert_eq!(answers(&client, "10.77.0.99:50051"), set(["a1 10.77.0.50"]), "the routing takes precedence");
    assert_eq!(answers(&client, "10.77.0.11:80"), set(["a1 10.77.0.50"]));
    assert!(fetch(&client, "10.43.0.1:80").is_err(), "a client that routes the range to a node");
    drop(one);
    let mut instances = instances;
    instances[0].tags.push("urlprefix-:8022 proto=tcp".to_owned());
    let mut config = NetConfig { uplink: Some("u0".to_owned()), ..lab.config(1) };
    config.data_path.vip_clients = vec!["10.77.0.0/24".parse().expect("a range")];
    let one = lab.start_as(1, config);
    one.set_routing(lab.routing(2, instances)).await.expect("routed");
    assert_eq!(answers(&client, "10.43.0.1:80"), set(["a1 10.77.0.50"]), "a client in vip_clients");
    let problems = one.report().await.expect("a report").services.remove(0).problems;
    assert!(problems.iter().any(|problem| problem.contains("port 8022 is in use")), "{problems:?}");
}

/// Tasks without a network of their own are in Docker's.
#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip, sysctl"]
async fn containers_in_an_engines_own_network_reach_services() {
    let lab = NetStackLab::new();
    let one = lab.start(1);
    let two = lab.start(2);
    sh(&format!(
        "ip -n {0}n1 link add docker0 type veth peer name e0 netns {0}c
         ip -n {0}n1 addr add 172.17.0.1/16 dev docker0; ip -n {0}n1 link set docker0 up
         ip -n {0}c addr add 172.17.0.2/16 dev e0; ip -n {0}c link set e0 up
         ip -n {0}c route add default via 172.17.0.1
         ip -n {0}c route add 10.77.0.11 via 172.17.0.1
         ip netns exec {0}n1 sysctl -qw net.ipv4.ip_forward=1",
        lab.prefix
    ));
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    two.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    let ids = [AllocId::from_random(0xe1 << 120 | 1), AllocId::from_random(0xe2 << 120 | 2)];
    let alloc_nets = [one.create_network(ids[0], port(23_001)).await, two.create_network(ids[1], port(23_002)).await];
    let alloc_nets = alloc_nets.map(|alloc_net| alloc_net.expect("a network"));
    let address = |alloc_net: &AllocNetwork| alloc_net.address.expect("an address");
    let mut instances = Vec::new();
    for ((number, name), (id, alloc_net)) in [(1, "a1"), (2, "a2")].into_iter().zip(ids.into_iter().zip(&alloc_nets)) {
        serve(alloc_net.netns.as_ref().expect("a namespace"), name);
        instances.push(lab.instance(number, id, address(alloc_net)));
    }
    one.set_routing(lab.routing(2, instances.clone())).await.expect("routed");
    two.set_routing(lab.routing(2, instances)).await.expect("routed");

    let container = lab.netns("c");
    for (alloc_net, name) in alloc_nets.iter().zip(["a1", "a2"]) {
        let reported = set([&format!("{name} 10.64.1.1")]);
        assert_eq!(answers(&container, &format!("{}:8080", address(alloc_net))), reported, "by its own address");
    }
    assert!(fetch(&container, "10.43.0.1:80").is_err(), "the container is not registered yet");
    assert_eq!(answers(&container, "10.77.0.11:23001"), set(["a1 10.64.1.1"]), "a host port of its node all the same");
    one.add_container_netns(container.clone()).await.expect("admits");
    let both = set(["a1 10.64.1.1", "a2 10.64.1.1"]);
    assert_eq!(answers(&container, "10.43.0.1:80"), both, "the virtual address");
    assert_eq!(answers(&container, "10.77.0.11:80"), both, "its node's edge");
    assert_eq!(answers(&container, "10.77.0.11:23001"), set(["a1 10.64.1.1"]), "a host port");
}

/// Simulates a standby taking over a floating address: clients stay connected.
#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn an_address_that_comes_to_a_node_is_served_at_once() {
    let lab = NetStackLab::new();
    let node = lab.netns("n1");
    let client = lab.netns("c");
    let one = lab.start(1);
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    let id = AllocId::from_random(0xf1 << 120 | 1);
    let alloc_net = one.create_network(id, port(23_001)).await.expect("a network");
    serve(&alloc_net.netns.expect("a namespace"), "a1");
    let instances = vec![lab.instance(1, id, alloc_net.address.expect("an address"))];
    one.set_routing(lab.routing(2, instances)).await.expect("routed");
    assert_eq!(answers(&client, "10.77.0.11:80"), set(["a1 10.77.0.50"]));

    // The regular check would find the address too. It also loosens rp_filter, which tells whether it has run.
    let filter = "/proc/sys/net/ipv4/conf/u0/rp_filter";
    let mut last_byte = 90;
    wait_for_async("an address to be served before the next regular check", Limit::secs(60), async || {
        last_byte += 1;
        within(&node, || std::fs::write(filter, "1")).expect("is set");
        // The stack reports only between its checks, so none is half done after a report.
        one.report().await.expect("a report");
        within(&node, || sh(&format!("ip addr add 10.77.0.{last_byte}/24 dev u0")));
        let address = format!("10.77.0.{last_byte}:80");
        wait_for("an answer at the new address", Limit::secs(15).without_pause(), || fetch(&client, &address));
        one.report().await.expect("a report");
        within(&node, || std::fs::read_to_string(filter)).expect("is read").trim() == "1"
    })
    .await;
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn a_program_at_one_ipv6_address_keeps_its_port_there_from_a_later_service() {
    let lab = NetStackLab::new();
    sh(&format!(
        "ip -n {0}c addr add 2001:db8::50/64 dev u0 nodad
         for last in 11 12; do ip -n {0}n1 addr add 2001:db8::$last/64 dev u0 nodad; done",
        lab.prefix
    ));
    let ipv6_prefix = Some(MappedIpv6Prefix::of_cluster(b"one address"));
    let routing = |generation, instances| RoutingSnapshot { ipv6_prefix, ..lab.routing(generation, instances) };
    let listener = within(&lab.netns("n1"), || TcpListener::bind("[2001:db8::12]:80")).expect("listens");
    greet(listener, "own");
    let one = lab.start(1);
    let client = lab.netns("c");
    one.set_routing(routing(1, Vec::new())).await.expect("routed");
    let id = AllocId::from_random(0xf2 << 120 | 1);
    let alloc_net = one.create_network(id, port(23_001)).await.expect("a network");
    serve(&alloc_net.netns.expect("a namespace"), "a1");
    let instances = vec![lab.instance(1, id, alloc_net.address.expect("an address"))];
    one.set_routing(routing(2, instances)).await.expect("routed");
    assert_eq!(answers(&client, "[2001:db8::12]:80"), set(["own 2001:db8::50"]));
    assert_eq!(answers(&client, "[2001:db8::11]:80"), set(["a1 2001:db8::50"]));
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip, sysctl"]
async fn rp_filter_stays_loose_after_a_sysctl_change_or_a_new_uplink() {
    let lab = NetStackLab::new();
    let node = lab.netns("n1");
    let strictly = "/proc/sys/net/ipv4/conf/u0/rp_filter";
    let filter = || within(&node, || std::fs::read_to_string(strictly).unwrap_or_default()).trim().to_owned();
    let harden = || within(&node, || sh("sysctl -qw net.ipv4.conf.default.rp_filter=1 net.ipv4.conf.u0.rp_filter=1"));
    let is_let_in = async || {
        wait_for_async("answers to the node's own processes to be let in", Limit::secs(10).every_ms(100), async || {
            filter() == "2"
        })
        .await;
    };
    harden();
    let one = lab.start(1);
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    assert_eq!(filter(), "2");
    harden();
    is_let_in().await;
    sh(&format!(
        "ip -n {0}r link del pn1; ip -n {0}r link add pn1 type veth peer name u0 netns {0}n1
         ip -n {0}n1 link set u0 up; ip -n {0}n1 addr add 10.77.0.11/24 dev u0",
        lab.prefix
    ));
    is_let_in().await;
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn a_removed_overlay_address_is_restored() {
    let lab = NetStackLab::new();
    let one = lab.start(1);
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    let reach = || within(&lab.netns("n1"), || UdpSocket::bind("10.64.1.1:0")?.connect("10.64.2.9:1"));
    reach().expect("a route to other nodes' allocations");
    sh(&format!("ip -n {}n1 addr del 10.64.1.1/32 dev lo", lab.prefix));
    wait_for("the address or the route to be restored", Limit::secs(10).without_pause(), || reach().is_ok());
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn routes_follow_nodes_that_join_and_leave_and_stay_for_a_replacement() {
    let lab = NetStackLab::new();
    let one = lab.start(1);
    let all = lab.routing(1, Vec::new());
    let peer = all.nodes.get(lab.nodes[1]).unwrap().clone();
    let lost = RoutedNode { status: model::NodeStatus::Down, ..peer.clone() };
    let replacement = RoutedNode { id: NodeId::from_random(u128::MAX), name: "n3".into(), ..peer.clone() };
    let steps: [(&[&RoutedNode], bool); 7] = [
        (&[], false),
        (&[&peer], true),
        (&[&peer, &replacement], true),
        (&[&lost, &replacement], true),
        (&[&replacement], true),
        (&[], false),
        (&[&lost], false),
    ];
    for (generation, (peers, is_routed)) in (1..).zip(steps) {
        let nodes = [all.nodes.get(lab.nodes[0]).unwrap()]
            .iter()
            .chain(peers)
            .map(|node| Arc::new(RoutedNode::clone(node)))
            .collect();
        let routing = RoutingSnapshot { generation: Generation(generation), nodes, ..all.clone() };
        one.set_routing(routing).await.expect("routed");
        let route = within(&lab.netns("n1"), || UdpSocket::bind("10.64.1.1:0")?.connect("10.64.2.9:1"));
        assert_eq!(route.is_ok(), is_routed, "step {generation}");
        let test = if peers.is_empty() { "-z" } else { "-n" };
        sh(&format!("test {test} \"$(ip -n {}n1 neighbour show 10.77.0.12 nud all | grep managed)\"", lab.prefix));
    }
}

/// Network cards beneath a bridge merge segments before the program there sees them.
#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn uploads_work_over_a_bridge_with_gro_left_on() {
    let lab = NetStackLab::new();
    sh(&format!(
        "ip -n {0}n1 addr flush dev u0; ip -n {0}n1 link add b0 type bridge; ip -n {0}n1 link set u0 master b0
         ip -n {0}n1 link set b0 up; ip -n {0}n1 addr add 10.77.0.11/24 dev b0",
        lab.prefix
    ));
    let node = lab.netns("n1");
    bpf_loader::set_gro(&node, "u0", true).expect("a card that does so");
    let one = lab.start_as(1, NetConfig { uplink: Some("b0".to_owned()), ..lab.config(1) });
    let two = lab.start(2);
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    two.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    let id = AllocId::from_random(0xb2 << 120 | 2);
    let alloc_net = two.create_network(id, port(23_002)).await.expect("a network");
    count_received(alloc_net.netns.as_ref().expect("a namespace"));
    let instances = vec![lab.instance(2, id, alloc_net.address.expect("an address"))];
    one.set_routing(lab.routing(2, instances.clone())).await.expect("routed");
    two.set_routing(lab.routing(2, instances)).await.expect("routed");

    assert_eq!(upload(&lab.netns("c"), 0), "0", "the next hop is resolved");
    assert_eq!(upload(&lab.netns("c"), 1 << 20), (1 << 20).to_string());
    let features = within(&node, || bpf_loader::enabled_features("u0").expect("its features"));
    assert!(features.contains(&"rx-gro".to_owned()));
}

/// Otherwise the uplink's program would answer clients in VLANs without their tag.
#[test]
#[ignore = "needs root, ebpf, ip"]
fn vlan_stripping_is_off_while_the_uplink_has_vlans() {
    let lab = NetStackLab::new();
    let removes = || bpf_loader::enabled_features("u0").expect("its features").contains(&"rx-vlan-hw-parse".to_owned());
    let served = |has_vlans| Some(crate::uplink::offloads::AttachedUplink { name: "u0", needs_tags: has_vlans });
    let node = lab.nodes[0];
    within(&lab.netns("n1"), || {
        block_on(async {
            let network = netlink::Network::open(node).expect("opens");
            let mut offloads = crate::uplink::offloads::Offloads::adopt(&network);
            assert!(removes());
            assert!(offloads.sync(&network, served(true)).await && !removes());
            assert_eq!(offloads.notice(), None);
            assert!(offloads.sync(&network, served(false)).await && removes());
        });
    });
}

/// Replies to every client with how many bytes it has sent.
fn count_received(netns: &Path) {
    let listener = within(netns, || TcpListener::bind("0.0.0.0:8080").expect("listens"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let count = std::io::copy(&mut stream, &mut std::io::sink()).unwrap_or_default();
            drop(stream.write_all(count.to_string().as_bytes()));
        }
    });
}

fn upload(from: &Path, bytes: usize) -> String {
    within(from, || {
        let address = "10.77.0.11:80".parse().expect("an address");
        let mut stream = (0..15)
            .find_map(|_| TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok())
            .expect("is served, once the neighbours are known");
        for side in [TcpStream::set_read_timeout, TcpStream::set_write_timeout] {
            side(&stream, Some(Duration::from_secs(10))).expect("a limit");
        }
        let mut reported = String::new();
        stream.write_all(&vec![7; bytes]).expect("is taken");
        stream.shutdown(std::net::Shutdown::Write).expect("has said all");
        stream.read_to_string(&mut reported).expect("is answered");
        reported
    })
}

fn resolve(from: &Path, server: &str, name: &str) -> BTreeSet<IpAddr> {
    let mut request = Message::query();
    request.add_query(Query::query(Name::from_ascii(name).expect("a name"), RecordType::A));
    let mut buffer = [0; 512];
    let length = within(from, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        socket.send_to(&request.to_vec().expect("encodes"), server)?;
        socket.recv(&mut buffer)
    });
    let response = Message::from_vec(&buffer[..length.expect("an answer")]).expect("decodes");
    response.answers.iter().filter_map(|record| record.data.ip_addr()).collect()
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn without_an_uplink_the_socket_hook_dns_and_veths_work() {
    let lab = NetStackLab::new();
    let mut config = lab.config(1);
    config.dns.options.xdp_rate_limit = None;
    config.dns.bind = Some("127.0.0.1:8600".parse().expect("an address"));
    let one = lab.start_as(1, config);
    let ids = [1, 2].map(|salt| AllocId::from_random(0xd0 << 120 | salt << 100));
    let (early, routed) = tokio::join!(one.create_network(ids[0], port(23_001)), async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        one.set_routing(lab.routing(1, Vec::new())).await
    });
    routed.expect("routed");
    let first = early.expect("a create that came before the address block waits for it");
    let second = one.create_network(ids[1], port(23_002)).await.expect("a network");
    let alloc_nets = [&first, &second]
        .map(|alloc_net| (alloc_net.netns.clone().expect("bridge"), alloc_net.address.expect("bridge")));
    serve(&alloc_nets[0].0, "a1");
    serve(&alloc_nets[1].0, "a2");
    let instances = (0..2).map(|i| lab.instance(1, ids[i], alloc_nets[i].1)).collect();
    one.set_routing(lab.routing(2, instances)).await.expect("routed");
    let node = lab.netns("n1");
    assert_eq!(answers(&node, "10.43.0.1:80").len(), 2, "the VIP, from the node");
    assert_eq!(answers(&alloc_nets[0].0, "10.43.0.1:80").len(), 2, "the VIP, from an allocation");
    wait_for("the name to resolve", Limit::secs(5).without_pause(), || {
        resolve(&node, "127.0.0.1:8600", "web.cluster.") == [IpAddr::from([10, 43, 0, 1])].into()
    });
    assert!(fetch(&node, "10.77.0.11:23001").is_err(), "no host ports without an uplink");
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn a_socket_is_closed_only_with_the_last_service_of_its_backend() {
    let lab = NetStackLab::new();
    let one = lab.start_as(1, lab.config(1));
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    let id = AllocId::from_random(0xd5 << 120);
    let alloc_net = one.create_network(id, NetworkRequest::default()).await.expect("a network");
    let netns = alloc_net.netns.expect("bridge");
    let address = alloc_net.address.expect("bridge");
    let instance = lab.instance(1, id, address);
    let stats = |instances: Vec<Instance>| {
        let instances = instances.into_iter().map(|one| Instance { service: "stats".to_owned(), ..one });
        RoutedService::new("stats", [10, 43, 0, 2], instances)
    };
    let routing = |generation, web: Vec<Instance>, other: Vec<Instance>| {
        let mut routing = lab.routing(generation, web);
        routing.services.insert("stats".to_owned(), Arc::new(stats(other)));
        routing
    };
    one.set_routing(routing(2, vec![instance.clone()], vec![instance.clone()])).await.expect("routed");
    let listener = within(&netns, || TcpListener::bind("0.0.0.0:8080").expect("listens"));
    let mut client = within(&lab.netns("n1"), || TcpStream::connect("10.43.0.1:80").expect("connects"));
    let (mut server, _) = listener.accept().expect("accepts");

    one.set_routing(routing(3, Vec::new(), vec![instance])).await.expect("routed");
    wait_for_async("packets to be counted for the socket's backend", Limit::secs(30).every_ms(50), async || {
        let services = one.report().await.expect("a report").services;
        services.iter().flat_map(|service| &service.backends).any(|backend| backend.packets != 0)
    })
    .await;
    server.write_all(b"!").expect("writes");
    client.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
    assert_eq!(client.read(&mut [0; 9]).expect("goes on"), 1);

    drop(one);
    let one = lab.start_as(1, lab.config(1));
    one.set_routing(routing(4, Vec::new(), Vec::new())).await.expect("routed");
    let ended = client.read(&mut [0; 9]).expect_err("no data was sent");
    assert_eq!(ended.kind(), std::io::ErrorKind::ConnectionAborted);
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn a_lost_address_is_reported_and_a_new_one_stops_the_stack_unless_configured() {
    let lab = NetStackLab::new();
    let own = |number| NetConfig { uplink: Some("u0".to_owned()), ..lab.config(number) };
    let one = lab.start_as(1, NetConfig { follows_uplink: true, ..own(1) });
    let two = lab.start_as(2, own(2));
    one.attached().await.expect("attached");
    two.attached().await.expect("attached");
    let address = |node: u8, change: &str| sh(&format!("ip -n {}n{node} addr {change}/24 dev u0", lab.prefix));
    (1..=2).for_each(|node| address(node, &format!("del 10.77.0.{}", 10 + node)));
    for node in [&one, &two] {
        wait_for_async("a notice about the missing address", Limit::secs(10).without_pause(), async || {
            let notices = node.report().await.expect("a report").notices;
            notices.iter().any(|notice| notice.contains("u0 does not carry"))
        })
        .await;
    }
    (1..=2).for_each(|node| address(node, &format!("add 10.77.0.{}", 20 + node)));
    let reason = tokio::time::timeout(Duration::from_secs(30), one.failed()).await.expect("ends").to_string();
    assert!(reason.contains("from 10.77.0.11 to 10.77.0.21"), "{reason}");
    address(2, "add 10.77.0.12");
    wait_for_async("the notice to be withdrawn", Limit::secs(10).without_pause(), async || {
        let notices = two.report().await.expect("goes on").notices;
        !notices.iter().any(|notice| notice.contains("u0 does not carry"))
    })
    .await;
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn a_listener_shadowed_by_a_host_port_is_reported() {
    let lab = NetStackLab::new();
    let one = lab.start(1);
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    one.create_network(AllocId::from_random(0xc0 << 120 | 1), port(23_031)).await.expect("a network");
    let _other = within(&lab.netns("n1"), || TcpListener::bind("0.0.0.0:23031").expect("listens"));
    wait_for_async("a notice about the occupied port", Limit::secs(10).without_pause(), async || {
        let notices = one.report().await.expect("a report").notices;
        notices.iter().any(|notice| notice.contains("to port 23031"))
    })
    .await;
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn an_uplink_without_the_nodes_address_is_refused() {
    let config = NetConfig {
        slots: crate::SlotSettings::default(),
        repairs: Default::default(),
        saved_settings: None,
        saved_dns_acl: None,
        saved_ports: None,
        closed_ports: Default::default(),
        upgraded_dir: None,
        link_gaps: None,
        node_id: NodeId::from_random(9),
        node_name: "n9".to_owned(),
        datacenter: "dc1".to_owned(),
        address: IpAddr::from([192, 0, 2, 1]),
        uplink: Some("nothing0".to_owned()),
        follows_uplink: false,
        data_path: DataPathConfig { pin_root: "/sys/fs/bpf/none".into(), ..DataPathConfig::default() },
        dns: DnsServerConfig::default(),
        has_ingress: true,
        resolver: DaemonDir {
            directory: "/nowhere".into(),
            node: "9".to_owned(),
            program: None,
            crashes: Default::default(),
        },
        binds: Vec::new(),
        withheld_ports: Vec::new(),
        dns_acl: tokio::sync::watch::channel(None).1,
        intentions: tokio::sync::watch::channel(None).1,
    };
    assert!(matches!(NetStack::start(config, ()).await, Err(NetError::Network(netlink::Error::NoInterface(_)))));
}

/// Sends a datagram and returns the answer.
fn exchange(from: &Path, address: &str) -> std::io::Result<String> {
    within(from, || {
        let socket = UdpSocket::bind(if address.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" })?;
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        socket.connect(address)?;
        socket.send(b"?")?;
        let mut answer = [0; 16];
        let length = socket.recv(&mut answer)?;
        Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
    })
}

fn echo(netns: &Path) {
    let bind = || UdpSocket::bind("[::]:8080").or_else(|_| UdpSocket::bind("0.0.0.0:8080"));
    let socket = within(netns, || bind().expect("listens"));
    std::thread::spawn(move || {
        let mut received = [0; 16];
        while let Ok((length, from)) = socket.recv_from(&mut received) {
            drop(socket.send_to(&received[..length], from));
        }
    });
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs root, ebpf, ip"]
async fn intentions_decide_who_connects_from_wherever_the_client_is() {
    let lab = NetStackLab::new();
    let one = lab.start(1);
    let two = lab.start(2);
    one.attached().await.expect("attached");
    let ipv6_prefix = netlink::has_ipv6().then(|| MappedIpv6Prefix::of_cluster(b"intentions"));
    let empty = RoutingSnapshot { ipv6_prefix, ..lab.routing(1, Vec::new()) };
    one.set_routing(empty.clone()).await.expect("routed");
    two.set_routing(empty.clone()).await.expect("routed");
    let id = |number: u128| AllocId::from_random((0xb0 + number) << 120 | number);
    // On n1 the database and one client of each kind, on n2 others.
    let mut alloc_nets = Vec::new();
    for (number, node) in (0..).zip([&one, &one, &one, &two, &two, &two]) {
        alloc_nets.push(node.create_network(id(number), port(23_010 + number as u16)).await.expect("a network"));
    }
    let inside = |number: usize| alloc_nets[number].netns.clone().expect("a namespace");
    let address = |number: usize| alloc_nets[number].address.expect("an address");
    serve(&inside(0), "db");
    echo(&inside(0));
    let services = ["db", "web", "", "web", "api", ""];
    let alloc = |number: usize| {
        let guarded = [8080, 8082].map(|port| GuardedPort { port, service: "db".to_owned(), only_protocol: None });
        let alloc = RoutedAlloc {
            id: id(number as u128),
            address: address(number),
            services: vec![services[number].to_owned()],
            guarded: if number == 0 { guarded.into() } else { Vec::new() },
            namespace: "default".to_owned(),
            open_ports: Vec::new(),
            is_lost: false,
            announced_ports: Vec::new(),
        };
        (!services[number].is_empty()).then(|| (alloc.id, Arc::new(alloc)))
    };
    let instance = Instance { tags: Vec::new(), ..lab.instance(1, id(0), address(0)) };
    let allocs = (0..6).filter_map(alloc).collect();
    let routing = RoutingSnapshot { ipv6_prefix, allocs, ..lab.routing(2, vec![instance]) };
    let mut waits = one.wait_for_intentions(id(0), agent_core::datapath::OwnServices::Guarded);
    one.set_routing(routing.clone()).await.expect("routed");
    two.set_routing(routing.clone()).await.expect("routed");
    assert!(
        tokio::time::timeout(Duration::from_millis(600), &mut waits).await.is_err(),
        "no intentions have arrived yet"
    );
    let rule = |source: &str, allow| ((source.to_owned(), "db".to_owned()), allow);
    lab.rules.send_replace(Some(Arc::new(ConnectRules::of([rule("web", true)]))));
    waits.await.expect("is told");
    two.wait_for_intentions(id(3), agent_core::datapath::OwnServices::Unguarded).await.expect("is told");

    let direct = format!("{}:8080", address(0));
    let mapped =
        ipv6_prefix.and_then(|ipv6_prefix| ipv6_prefix.map_ip(address(0))).map(|mapped| format!("[{mapped}]:8080"));
    let refused = |from: &Path, to: &str| fetch(from, to).expect_err(to).kind();
    for to in [Some(direct.clone()), Some("10.43.0.1:80".to_owned()), mapped.clone()].into_iter().flatten() {
        for friend in [1, 3] {
            assert!(answers(&inside(friend), &to).iter().all(|answer| answer.starts_with("db")), "{friend} to {to}");
        }
        for external in [2, 4, 5] {
            assert_eq!(refused(&inside(external), &to), std::io::ErrorKind::PermissionDenied, "{external} to {to}");
        }
        for node in ["n1", "n2"] {
            assert!(!answers(&lab.netns(node), &to).is_empty(), "{node} to {to}");
        }
    }
    for to in [Some(direct.clone()), mapped].into_iter().flatten() {
        assert_eq!(exchange(&inside(3), &to).expect("an answer"), "?", "{to}");
        assert!(exchange(&inside(4), &to).is_err(), "{to}");
    }
    assert!(fetch(&inside(1), "10.77.0.11:23010").is_ok(), "a host port, from an allocation of its node");
    assert_eq!(refused(&inside(2), "10.77.0.11:23010"), std::io::ErrorKind::PermissionDenied);
    assert!(fetch(&inside(4), "10.77.0.11:23010").is_err(), "a client with its node's address cannot be identified");
    assert!(fetch(&lab.netns("c"), "10.77.0.11:23010").is_err());
    assert!(
        fetch(&inside(4), &format!("{}:8080", address(3)))
            .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused),
        "an unprotected port"
    );

    // Without the hooks of its sockets, the destination answers.
    let cookieless = NetworkRequest { disable_socket_lb: true, ..port(23_014) };
    two.create_network(id(4), cookieless).await.expect("the same network");
    assert_eq!(refused(&inside(4), &direct), std::io::ErrorKind::ConnectionRefused);
    let count = async |of: &NetStack| {
        of.report().await.expect("a report").drops.get("intention_refused").copied().unwrap_or_default()
    };
    assert!(count(&one).await > 0 && count(&two).await > 0);
    let query = TraceQuery {
        src: format!("{}:40000", address(4)).parse().expect("an address"),
        dst: direct.parse().expect("an address"),
        proto: "tcp".to_owned(),
        established: false,
        path: None,
        method: None,
        headers: String::new(),
    };
    let traced = two.trace(query).await.expect("a trace");
    assert!(
        traced.steps.iter().any(|step| step.what == "intentions" && step.found.starts_with("api may not")),
        "{traced:?}"
    );

    let listener = within(&inside(0), || TcpListener::bind("0.0.0.0:8082").expect("listens"));
    let mut open = within(&inside(3), || TcpStream::connect((address(0), 8082)).expect("is allowed"));
    let (mut accepted, _) = listener.accept().expect("the connection");
    lab.rules.send_replace(Some(Arc::new(ConnectRules::of([rule("api", true)]))));
    wait_for("the new rules to apply", Limit::secs(10).without_pause(), || {
        fetch(&inside(4), &direct).is_ok() && fetch(&inside(3), &direct).is_err()
    });
    open.write_all(b"?").expect("the open connection goes on");
    accepted.read_exact(&mut [0]).expect("and what it sends arrives");

    // An agent that is restarted knows no rules at first; the previous ones stay in effect.
    drop(one);
    let known = lab.rules.send_replace(None);
    let one = lab.start(1);
    one.create_network(id(0), port(23_010)).await.expect("is adopted");
    one.set_routing(RoutingSnapshot { generation: Generation(3), ..routing }).await.expect("routed");
    assert!(fetch(&inside(4), &direct).is_ok());
    assert_eq!(refused(&inside(2), &direct), std::io::ErrorKind::PermissionDenied);
    // The servers declare it lost, while it still stops here.
    lab.rules.send_replace(known);
    one.create_network(id(0), guarded(23_010, "db", true, &[])).await.expect("the same network");
    let lost = || RoutingSnapshot { ipv6_prefix, ..lab.routing(4, Vec::new()) };
    one.set_routing(RoutingSnapshot { allocs: (1..6).filter_map(alloc).collect(), ..lost() }).await.expect("routed");
    assert_eq!(refused(&inside(2), &direct), std::io::ErrorKind::PermissionDenied);
    one.set_routing(lost()).await.expect("routed");
    assert!(fetch(&inside(2), &direct).is_err() && fetch(&lab.netns("c"), "10.77.0.11:23010").is_err());
    one.create_network(id(0), port(23_010)).await.expect("the same network");
    wait_for("intentions to be no longer enforced", Limit::secs(10).without_pause(), || fetch(&inside(2), &direct));
}
