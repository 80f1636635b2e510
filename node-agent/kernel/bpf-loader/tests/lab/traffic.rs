//! Tests the traffic counters with real sockets: each call counts once, on one node, for its caller and instance.

use std::{
    io::{Read, Write},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::unix::fs::MetadataExt,
};

use abi::{Latency, TrafficCounters, TrafficKey, VIP_CLUSTER_IP, maps};
use aya::maps::{HashMap, Map, MapData};
use bpf_loader::{Datapath, KernelCaller, OriginalDst};
use dataplane::Proto;

use crate::common::{lab::*, *};

const REQUEST: &str = "GET / HTTP/1.1\r\n\r\n";
const NONE: TrafficCounters = TrafficCounters {
    connections: 0,
    bytes_in: 0,
    bytes_out: 0,
    responses: [0; 5],
    unanswered: 0,
    connect_failures: 0,
    resets: 0,
    no_backend: 0,
    denied: 0,
    dropped: 0,
    would_deny: 0,
    refused_plain: 0,
    forged_source: 0,
    response_time: Latency { buckets: [[0; 8]; 22] },
    connect_us: 0,
    connects_timed: 0,
};

/// Port 80 of the VIP and of the first node lead to the second node's allocation, and port 81 to nothing.
struct Cluster {
    n1: Pooled,
    n2: Pooled,
    lab: DatapathLab,
}

impl Cluster {
    fn new() -> Self {
        let lab = DatapathLab::new();
        let mut first = lab.image("n1", "n2");
        let mut second = lab.image("n2", "n1");
        lab.speak_ipv6([&mut first, &mut second]);
        first.backends.insert(3, abi::Backend { proto: abi::PROTO_UDP, ..first.backends[&2] });
        for (address, ring, flags) in [(VIP, 1, VIP_CLUSTER_IP), (NODE, 5, 0)] {
            let frontends: [(_, &[u32]); 4] =
                [(key(address, 80), &[2]), (key(address, 81), &[]), (udp(address, 80), &[3]), (udp(address, 81), &[])];
            for ((original_dst, backends), ring) in frontends.into_iter().zip(ring..) {
                add_service(&mut first, original_dst, ring, backends);
                first.vips.get_mut(&original_dst).unwrap().flags = flags;
            }
        }
        // No agent resolves next hops here.
        sh(&format!("ip netns exec {}n1 ping -qc 1 -W 5 10.77.0.1", lab.prefix));
        let mut n1 = lab.attach("n1", &first);
        let n2 = lab.attach("n2", &second);
        n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
        Self { n1, n2, lab }
    }

    fn listen(&self) -> TcpListener {
        within(self.lab.ns("a2"), || TcpListener::bind("[::]:8080").unwrap())
    }

    fn try_connect(&self, from: &str, to: SocketAddr) -> std::io::Result<TcpStream> {
        within(self.lab.ns(from), move || TcpStream::connect_timeout(&to, DEADLINE))
    }

    /// The client's end and the instance's.
    fn connect(&self, from: &str, to: SocketAddr, listener: &TcpListener) -> [TcpStream; 2] {
        let ends = [self.try_connect(from, to).unwrap(), listener.accept().unwrap().0];
        ends.iter().for_each(|end| end.set_read_timeout(Some(DEADLINE)).unwrap());
        ends
    }
}

fn send(mut from: &TcpStream, mut to: &TcpStream, text: &str) {
    from.write_all(text.as_bytes()).unwrap();
    to.read_exact(&mut vec![0; text.len()]).unwrap();
}

/// 18 bytes to the instance, and 16 back.
fn request([client, instance]: &[TcpStream; 2], status: u16) {
    send(client, instance, REQUEST);
    send(instance, client, &format!("HTTP/1.1 {status}\r\n\r\n"));
}

fn mapped(address: [u8; 4]) -> IpAddr {
    Ipv6Addr::from(abi::Ip6::from(IPV6_PREFIX).map_ipv4(addr(address))).into()
}

type Edge = (KernelCaller, OriginalDst, Option<SocketAddr>, Proto);

fn to_instance(caller: KernelCaller, original_dst: OriginalDst, proto: Proto) -> Edge {
    (caller, original_dst, Some((REMOTE, 8080).into()), proto)
}

/// Waits until the node has exactly these entries, apart from durations.
#[track_caller]
fn assert_counted(node: &Datapath, expected: &[(Edge, TrafficCounters)]) {
    wait_for(|| {
        let entries = node.traffic_table().unwrap().entries().unwrap().into_iter().map(|entry| {
            let ends = entry.ends;
            let response_time = Latency::default();
            let counters = TrafficCounters { response_time, connect_us: 0, connects_timed: 0, ..entry.counters };
            ((ends.caller, ends.original_dst, ends.instance, ends.proto), counters)
        });
        let found: Vec<_> = entries.collect();
        if found.len() == expected.len() && expected.iter().all(|one| found.contains(one)) {
            return Ok(());
        }
        Err(format!("{found:?}").replace("[0, 0, 0, 0, 0, 0, 0, 0], ", ""))
    });
}

#[test]
#[ignore = "needs ebpf, ip"]
fn calls_of_an_allocation_are_counted_at_its_node_while_they_are_open() {
    let cluster = Cluster::new();
    let caller = KernelCaller::Address(LOCAL.into());
    let vip = OriginalDst::Vip(VIP.into());
    cluster.try_connect("a1", (VIP, 80).into()).unwrap_err();
    cluster.try_connect("a1", (VIP, 81).into()).unwrap_err();
    let listener = cluster.listen();
    let ipv4 = cluster.connect("a1", (VIP, 80).into(), &listener);
    let ipv6 = cluster.connect("a1", (mapped(VIP), 80).into(), &listener);
    let direct = cluster.connect("a1", (REMOTE, 8080).into(), &listener);
    [200, 404, 503].into_iter().for_each(|status| request(&ipv4, status));
    request(&ipv6, 200);
    send(&direct[0], &direct[1], "not HTTP");
    request(&direct, 200);
    let mut expected = [
        (
            to_instance(caller, vip, Proto::Tcp),
            TrafficCounters {
                connections: 2,
                connect_failures: 1,
                bytes_in: 4 * 18,
                bytes_out: 4 * 16,
                responses: [0, 2, 0, 1, 1],
                ..NONE
            },
        ),
        (
            to_instance(caller, OriginalDst::Instance, Proto::Tcp),
            TrafficCounters { connections: 1, bytes_in: 8 + 18, bytes_out: 16, ..NONE },
        ),
        ((caller, vip, None, Proto::Tcp), TrafficCounters { no_backend: 1, ..NONE }),
    ];
    assert_counted(&cluster.n1, &expected);
    assert_counted(&cluster.n2, &[]);
    let timed = cluster.n1.traffic_table().unwrap().entries().unwrap().into_iter().map(|entry| entry.counters);
    let timed = timed.map(|all| (all.response_time.counts().map(|(_, count)| count).sum(), all.connects_timed));
    assert_eq!(timed.max(), Some((4_u32, 2)));

    // The instance ends without having read, which resets its connections.
    for [mut client, instance] in [ipv4, direct] {
        client.write_all(REQUEST.as_bytes()).unwrap();
        instance.peek(&mut [0]).unwrap();
        drop(instance);
        client.read(&mut [0]).unwrap_err();
    }
    // A client's own reset is no failure of the instance.
    let [client, mut instance] = ipv6;
    instance.write_all(b"unread").unwrap();
    client.peek(&mut [0]).unwrap();
    drop(client);
    let [(_, balanced), (_, direct), _] = &mut expected;
    (balanced.unanswered, balanced.bytes_in, balanced.bytes_out) = (1, 5 * 18, 4 * 16 + 6);
    (direct.resets, direct.bytes_in) = (1, 8 + 2 * 18);
    assert_counted(&cluster.n1, &expected);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn outside_clients_are_counted_at_the_instance_and_refusals_at_the_entry_node() {
    let cluster = Cluster::new();
    cluster.try_connect("c", (NODE, 80).into()).unwrap_err();
    cluster.try_connect("c", (NODE, 81).into()).unwrap_err();
    let listener = cluster.listen();
    let connections = [(NODE, 80).into(), (external_ipv6(11), 80).into()].map(|to| cluster.connect("c", to, &listener));
    connections.iter().zip([200, 500]).for_each(|(ends, status)| request(ends, status));
    // As a health check does.
    request(&cluster.connect("n2", (REMOTE, 8080).into(), &listener), 200);
    echo_udp_at(cluster.lab.ns("a2"), "[::]:8080".parse().unwrap());
    let socket = udp_socket(cluster.lab.ns("c"));
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.send_to(b"lost", (ip(NODE), 81)).unwrap();
    assert!((0..2).all(|_| comes_back_whole(&socket, "10.77.0.11:80", 100)));

    let edge = |proto| to_instance(KernelCaller::Outside, OriginalDst::NodePort(80), proto);
    let responses = [0, 1, 0, 0, 1];
    let tcp = TrafficCounters { connections: 2, connect_failures: 1, bytes_in: 36, bytes_out: 32, responses, ..NONE };
    let udp = TrafficCounters { connections: 1, bytes_in: 200, bytes_out: 200, ..NONE };
    assert_counted(&cluster.n2, &[(edge(Proto::Tcp), tcp), (edge(Proto::Udp), udp)]);
    let empty = |proto| (KernelCaller::Outside, OriginalDst::NodePort(81), None, proto);
    let refused = TrafficCounters { no_backend: 1, ..NONE };
    let dropped = TrafficCounters { dropped: 1, ..NONE };
    assert_counted(&cluster.n1, &[(empty(Proto::Tcp), refused), (empty(Proto::Udp), dropped)]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn datagrams_count_for_their_service_and_an_unused_socket_is_no_flow() {
    let cluster = Cluster::new();
    echo_udp_at(cluster.lab.ns("a2"), "[::]:8080".parse().unwrap());
    let [unconnected, connected, unused] = [(); 3].map(|()| udp_socket_at(cluster.lab.ns("a1"), "[::]:0"));
    for socket in [&connected, &unused] {
        socket.connect((mapped(VIP), 80)).unwrap();
    }
    let echo = |socket: &UdpSocket, sent: std::io::Result<usize>| {
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        assert_eq!(socket.recv(&mut [0; 64]).unwrap(), sent.unwrap());
    };
    for _ in 0..2 {
        echo(&unconnected, unconnected.send_to(&[7; 10], (ip(VIP).to_ipv6_mapped(), 80)));
        echo(&connected, connected.send(&[7; 30]));
    }
    let edge = to_instance(KernelCaller::Address(LOCAL.into()), OriginalDst::Vip(VIP.into()), Proto::Udp);
    assert_counted(&cluster.n1, &[(edge, TrafficCounters { connections: 2, bytes_in: 80, bytes_out: 80, ..NONE })]);
    assert_counted(&cluster.n2, &[]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn processes_and_containers_are_told_apart_and_a_full_table_counts_into_other() {
    let mut cluster = Cluster::new();
    let [node, container] = ["n1", "c"].map(|ns| bpf_loader::netns_cookie(&cluster.lab.ns(ns)).unwrap());
    cluster.n1.allow_netns(node, ip(NODE).into()).unwrap();
    cluster.n1.allow_netns(container, [10, 64, 0, 1].into()).unwrap();
    let membership = std::fs::read_to_string("/proc/self/cgroup").unwrap();
    let own = membership.lines().find_map(|line| line.strip_prefix("0::/")).unwrap();
    let config = &cluster.n1.rig().config;
    let cgroup = config.cgroup_root.join(own).metadata().unwrap().ino();
    for from in ["n1", "c"] {
        cluster.try_connect(from, (VIP, 81).into()).unwrap_err();
    }
    let refused = TrafficCounters { no_backend: 1, ..NONE };
    let callers = [KernelCaller::Cgroup(cgroup), KernelCaller::Netns(container)];
    assert_counted(
        &cluster.n1,
        &callers.map(|caller| ((caller, OriginalDst::Vip(VIP.into()), None, Proto::Tcp), refused)),
    );

    let name = format!("{}-{:016x}", maps::TRAFFIC, abi::layout_hash(maps::TRAFFIC).unwrap());
    let pinned = MapData::from_pin(config.pin_root.join(&config.node_id).join("maps").join(name)).unwrap();
    let mut map: HashMap<_, TrafficKey, TrafficCounters> = Map::HashMap(pinned).try_into().unwrap();
    for caller in 2..u64::from(maps::TRAFFIC_MAX) {
        map.insert(&TrafficKey { caller, ..TrafficKey::default() }, &NONE, 0).unwrap();
    }
    let mut table = cluster.n1.traffic_table().unwrap();
    cluster.try_connect("a1", (VIP, 81).into()).unwrap_err();
    assert_eq!(table.other().unwrap(), refused);
    table.remove(&TrafficKey { caller: 2, ..TrafficKey::default() }).unwrap();
    cluster.try_connect("a1", (VIP, 81).into()).unwrap_err();
    assert_eq!((table.other().unwrap(), table.entries().unwrap().len()), (refused, maps::TRAFFIC_MAX as usize));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn an_agent_that_does_not_inspect_packets_adopts_the_table_and_counts_bytes_at_the_end() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    add_service(&mut first, key(VIP, 80), 1, &[2]);
    let (mut rig, mut n1) = lab.attach_over(Rig::new(Some("eth0")), "n1", &first);
    let _n2 = lab.attach("n2", &second);
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    let listener = within(lab.ns("a2"), || TcpListener::bind("0.0.0.0:8080").unwrap());
    let call = || {
        let client = within(lab.ns("a1"), || TcpStream::connect((ip(VIP), 80)).unwrap());
        let ends = [client, listener.accept().unwrap().0];
        request(&ends, 200);
        ends
    };
    let inspected = call();
    drop(n1);
    rig.config.counting = bpf_loader::Counting::Connections;
    let config = rig.config.clone();
    let n1 = within(lab.ns("n1"), move || Datapath::attach(&config).unwrap());
    for [mut client, instance] in [inspected, call()] {
        drop(instance);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
    }
    // The kernel's statistics include the SYN and both FINs.
    let bytes_in = 2 * 18 + 2;
    let bytes_out = 2 * 16 + 1;
    let responses = [0, 1, 0, 0, 0];
    let edge = to_instance(KernelCaller::Address(LOCAL.into()), OriginalDst::NodePort(80), Proto::Tcp);
    assert_counted(&n1, &[(edge, TrafficCounters { connections: 2, bytes_in, bytes_out, responses, ..NONE })]);
}
