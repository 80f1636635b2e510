//! Tests the service mesh's part of the socket hooks with real sockets. The tests play the mesh proxy.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream},
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::PathBuf,
};

use abi::{
    Be16, MeshPort, MeshPortKey, MeshRuleKey, Reason, TrafficCounters, VIP_CLUSTER_IP, VIP_NO_SOCKET_LB,
    mesh::{
        PORT_LOCAL, PORT_NEEDS_PROXY, PORT_PUBLIC, PORT_STRICT, PORT_TUNNEL, PORT_VIRTUAL, RULE_CALLER, RULE_PUBLISHED,
        RULE_RESTRICTED, RULE_SOURCE, VERDICT_ALLOW, VERDICT_AUDIT, VERDICT_DENY,
    },
};
use bpf_loader::{MeshSockets, Redirected, SynFilter};
use dataplane::mesh::MeshWrite;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, socket};

use crate::common::{lab::*, *};

const OTHER_VIP: [u8; 4] = [10, 43, 0, 2];

/// Port 80 of the VIP leads to the second node's allocation, 81 to the first node's, and 82 to the second node's
/// without socket load balancing. The kernel ports 80 and 81 of the second node lead to its allocation.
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
        for (ring, port, backend, flags) in [(1, 80, 2, 0), (2, 81, 1, 0), (3, 82, 2, VIP_NO_SOCKET_LB)] {
            add_service(&mut first, key(VIP, port), ring, &[backend]);
            first.vips.get_mut(&key(VIP, port)).unwrap().flags = VIP_CLUSTER_IP | flags;
        }
        add_service(&mut second, key(PEER, 80), 1, &[1]);
        add_service(&mut second, key(PEER, 81), 2, &[1]);
        let mut n1 = lab.attach("n1", &first);
        let mut n2 = lab.attach("n2", &second);
        for (node, ns, address) in [(0, "n1", NODE), (0, "a1", LOCAL), (1, "n2", PEER), (1, "a2", REMOTE)] {
            let cookie = bpf_loader::netns_cookie(&lab.ns(ns)).unwrap();
            [&mut n1, &mut n2][node].allow_netns(cookie, ip(address).into()).unwrap();
        }
        serve_at(lab.ns("a1"), "[::]:8080");
        serve_at(lab.ns("a2"), "[::]:8080");
        Self { n1, n2, lab }
    }

    fn connect(&self, ns: &str, to: impl Into<SocketAddr>) -> std::io::Result<TcpStream> {
        let to = to.into();
        let stream = within(self.lab.ns(ns), move || TcpStream::connect_timeout(&to, DEADLINE))?;
        stream.set_read_timeout(Some(DEADLINE))?;
        Ok(stream)
    }

    /// The client's address as the instance sees it, if the connection goes straight there.
    fn seen(&self, ns: &str, to: impl Into<SocketAddr>) -> Result<SocketAddr, ErrorKind> {
        self.connect(ns, to).map(|stream| greeting(&stream)).map_err(|error| error.kind())
    }
}

/// A mesh proxy that listens in one namespace.
struct Proxy {
    sockets: MeshSockets,
    listeners: Vec<TcpListener>,
}

impl Proxy {
    fn start(node: &Pooled, netns: PathBuf) -> Self {
        let sockets = sockets_of(node);
        within(netns, move || Self { listeners: sockets.listen().unwrap(), sockets })
    }

    fn accept(&self) -> (TcpStream, Option<Redirected>) {
        let (stream, _) =
            wait_for(|| self.listeners.iter().find_map(|listener| listener.accept().ok()).ok_or("no connection"));
        let redirected = self.sockets.redirected(&stream).unwrap();
        (stream, redirected)
    }
}

fn sockets_of(node: &Pooled) -> MeshSockets {
    MeshSockets::open(&bpf_loader::mesh_pins(&node.rig().config.pin_root, &node.rig().config.node_id)).unwrap()
}

/// Connects as the mesh proxy does.
fn connect_exempt(node: &Pooled, netns: PathBuf, to: SocketAddr, caller: Option<SocketAddr>) -> TcpStream {
    let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = within(netns, move || socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap());
    sockets_of(node).exempt(&socket, caller).unwrap();
    let stream = TcpStream::from(socket);
    stream.set_write_timeout(Some(DEADLINE)).and_then(|()| stream.set_read_timeout(Some(DEADLINE))).unwrap();
    connect(stream.as_raw_fd(), &SockaddrStorage::from(to)).unwrap();
    stream
}

fn greeting(stream: &TcpStream) -> SocketAddr {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).unwrap();
    let seen: SocketAddr = line.trim().parse().unwrap();
    SocketAddr::new(seen.ip().to_canonical(), seen.port())
}

fn mapped(address: [u8; 4]) -> Ipv6Addr {
    abi::Ip6::from(IPV6_PREFIX).map_ipv4(addr(address)).into()
}

fn at(address: [u8; 4], port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(ip(address), port)
}

/// Port zero stands for all ports.
fn set_port(node: &mut Pooled, (address, port): ([u8; 4], u16), entry: MeshPort) {
    let key = MeshPortKey { addr: addr(address), port: Be16::new(port), pad: 0 };
    node.publish_mesh(&[MeshWrite::SetPort((key, if port == 0 { 32 } else { 48 }), entry)]).unwrap();
}

fn set_flags(node: &mut Pooled, port: ([u8; 4], u16), flags: u16) {
    set_port(node, port, MeshPort { flags, ..MeshPort::default() });
}

fn set_rule(node: &mut Pooled, address: [u8; 4], kind: u16, (subject, len): ([u32; 4], u8), verdict: u32) {
    let key = MeshRuleKey { addr: addr(address), port: Be16::new(8080), kind, subject };
    node.publish_mesh(&[MeshWrite::SetRule((key, 64 + len), verdict)]).unwrap();
}

fn total(node: &Pooled, counter: fn(&TrafficCounters) -> u64) -> u64 {
    node.traffic_table().unwrap().entries().unwrap().iter().map(|entry| counter(&entry.counters)).sum()
}

#[test]
#[ignore = "needs ebpf, ip"]
fn every_way_to_a_remote_instance_is_redirected_with_its_target() {
    let mut cluster = Cluster::new();
    set_flags(&mut cluster.n1, (REMOTE, 8080), PORT_TUNNEL);
    set_port(
        &mut cluster.n1,
        (PEER, 20_000),
        MeshPort { target: addr(REMOTE), target_port: Be16::new(8080), flags: 0 },
    );
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap();
    let own = cgroups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap();
    let cgroup = cluster.n1.rig().config.cgroup_root.join(own).metadata().unwrap().ino();

    for (ns, source) in [("a1", LOCAL), ("n1", NODE)] {
        let proxy = Proxy::start(&cluster.n1, cluster.lab.ns(ns));
        for (address, port) in [(VIP, 80), (VIP, 82), (REMOTE, 8080), (PEER, 20_000)] {
            for form in [ip(address).into(), ip(address).to_ipv6_mapped().into(), mapped(address).into()] {
                let to = SocketAddr::new(form, port);
                let client = cluster.connect(ns, to).unwrap();
                let is_ipv6 = form.to_canonical().is_ipv6();
                let original_dst = at(address, port);
                let backend = Some(at(REMOTE, 8080));
                let expected =
                    Redirected { original_dst, backend, is_ipv6, source: ip(source), cgroup, needs_proxy: false };
                assert_eq!(proxy.accept().1, Some(expected), "{ns} to {to}");
                assert_eq!(client.peer_addr().unwrap(), to);
                assert!(!client.local_addr().unwrap().ip().to_canonical().is_loopback(), "{ns} to {to}");
            }
        }
        let _intruder = cluster.connect(ns, proxy.listeners[0].local_addr().unwrap()).unwrap();
        assert_eq!(proxy.accept().1, None, "connecting to the listener names no target");
    }

    // An allocation without socket load balancing is redirected too, and keeps its packet path for other services.
    let proxy = Proxy::start(&cluster.n1, cluster.lab.ns("a1"));
    let cookie = bpf_loader::netns_cookie(&cluster.lab.ns("a1")).unwrap();
    cluster.n1.allow_netns_in_mesh(cookie, ip(LOCAL).into()).unwrap();
    let mut client = cluster.connect("a1", (VIP, 80)).unwrap();
    let (mut accepted, redirected) = proxy.accept();
    assert_eq!(redirected.and_then(|redirected| redirected.backend), Some(at(REMOTE, 8080)));
    assert_eq!(cluster.seen("a1", (VIP, 81)).unwrap().ip(), ip(VIP), "its own packets come back from the VIP");

    // The kernel counts only the requests.
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    accepted.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
    client.read_exact(&mut [0; 19]).unwrap();
    let entries = cluster.n1.traffic_table().unwrap().entries().unwrap();
    let remote = entries.iter().filter(|entry| entry.ends.instance == Some(at(REMOTE, 8080).into()));
    let counted =
        remote.fold((0, 0), |sum, entry| (sum.0 + entry.counters.responses[1], sum.1 + entry.counters.connections));
    assert_eq!(counted, (1, 0));

    // The mesh proxy's own sockets keep their destination.
    let plain = connect_exempt(&cluster.n1, cluster.lab.ns("a1"), at(REMOTE, 8080).into(), None);
    assert_eq!(greeting(&plain).ip(), ip(LOCAL));

    // A service that needs the proxy is redirected even without a backend or a frontend.
    set_flags(&mut cluster.n1, (OTHER_VIP, 0), PORT_VIRTUAL | PORT_NEEDS_PROXY);
    let _client = cluster.connect("a1", (OTHER_VIP, 443)).unwrap();
    assert_eq!(proxy.accept().1.map(|redirected| (redirected.backend, redirected.needs_proxy)), Some((None, true)));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn without_the_mesh_process_permissive_is_plain_and_strict_is_refused() {
    let mut cluster = Cluster::new();
    set_flags(&mut cluster.n1, (REMOTE, 8080), PORT_TUNNEL);
    let old = Proxy::start(&cluster.n1, cluster.lab.ns("a1"));
    let new = Proxy::start(&cluster.n1, cluster.lab.ns("a1"));
    drop(old);
    let _client = cluster.connect("a1", (VIP, 80)).unwrap();
    assert!(new.accept().1.is_some(), "a successor takes over");

    let port = new.listeners[0].local_addr().unwrap();
    drop(new);
    // A child that another test has forked keeps the listener open until it executes its program.
    let squatter = within(cluster.lab.ns("a1"), move || wait_for(|| TcpListener::bind(port)));
    assert_eq!(cluster.seen("a1", (VIP, 80)).unwrap().ip(), ip(LOCAL));
    set_flags(&mut cluster.n1, (REMOTE, 8080), PORT_TUNNEL | PORT_STRICT);
    for to in [(VIP, 80), (VIP, 82), (REMOTE, 8080)] {
        let refused = cluster.seen("a1", to).unwrap_err();
        assert!([ErrorKind::ConnectionRefused, ErrorKind::PermissionDenied].contains(&refused), "{refused}");
    }
    assert_eq!(count(&cluster.n1, Reason::MeshUnavailable), 3);
    squatter.set_nonblocking(true).unwrap();
    assert_eq!(squatter.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    // Without entries the mesh is off.
    let ports = cluster.n1.load_mesh_image().unwrap().ports;
    cluster.n1.publish_mesh(&Vec::from_iter(ports.into_keys().map(MeshWrite::RemovePort))).unwrap();
    assert_eq!(cluster.seen("a1", (VIP, 80)).unwrap().ip(), ip(LOCAL));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_held_connection_keeps_its_destination_when_the_last_port_leaves_the_mesh() {
    let mut cluster = Cluster::new();
    set_flags(&mut cluster.n1, (REMOTE, 8080), PORT_TUNNEL);
    let proxy = Proxy::start(&cluster.n1, cluster.lab.ns("a1"));
    let (filter, _queue) = SynFilter::load().unwrap();
    for listener in &proxy.listeners {
        filter.attach(listener).unwrap();
    }
    let _client = within(cluster.lab.ns("a1"), || {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let client = socket(AddressFamily::Inet, SockType::Stream, flags, None).unwrap();
        let connected = connect(client.as_raw_fd(), &SockaddrStorage::from(at(VIP, 80)));
        assert_eq!(connected, Err(nix::errno::Errno::EINPROGRESS));
        client
    });

    let ports = cluster.n1.load_mesh_image().unwrap().ports;
    cluster.n1.publish_mesh(&Vec::from_iter(ports.into_keys().map(MeshWrite::RemovePort))).unwrap();
    // Without the filter, the retransmitted SYN gets through.
    for listener in &proxy.listeners {
        SynFilter::detach(listener).unwrap();
    }
    assert_eq!(proxy.accept().1.map(|redirected| redirected.original_dst), Some(at(VIP, 80)));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_strict_port_accepts_only_what_this_node_has_opened_or_published() {
    let mut cluster = Cluster::new();
    let mut established = cluster.connect("a1", (REMOTE, 8080)).unwrap();
    greeting(&established);
    serve_at(cluster.lab.ns("n2"), "[::]:8080");
    set_flags(&mut cluster.n2, (REMOTE, 8080), PORT_LOCAL | PORT_STRICT);
    set_flags(&mut cluster.n2, (PEER, 8080), PORT_LOCAL | PORT_STRICT);
    set_rule(&mut cluster.n2, REMOTE, RULE_PUBLISHED, ([80, 0, 0, 0], 32), VERDICT_ALLOW);
    let alloc = cluster.lab.ns("a2");
    let host = cluster.lab.ns("n2");
    let guarded = BTreeMap::from([(bpf_loader::HOST_NETNS, host.as_path()), (1, alloc.as_path())]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            setns(File::open(&host).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
            cluster.n2.enforce_intentions(&guarded).unwrap();
        });
    });

    let refused: [(&str, SocketAddr); 7] = [
        ("a1", (REMOTE, 8080).into()),
        ("a1", (mapped(REMOTE), 8080).into()),
        ("a1", (VIP, 82).into()),
        ("n1", (PEER, 8080).into()),
        ("c", (PEER, 8080).into()),
        ("c", (external_ipv6(12), 8080).into()),
        ("c", (PEER, 81).into()),
    ];
    for (ns, to) in refused {
        assert_eq!(cluster.seen(ns, to), Err(ErrorKind::ConnectionRefused), "{ns} to {to}");
    }
    assert_eq!((count(&cluster.n2, Reason::PlainRefused), total(&cluster.n2, |edge| edge.refused_plain)), (7, 7));
    established.write_all(b"!").and_then(|()| established.read_exact(&mut [0])).expect("it survives the switch");

    assert_eq!(cluster.seen("c", (PEER, 80)).unwrap().ip(), ip(CLIENT), "the published port");
    assert!(cluster.seen("c", (external_ipv6(12), 80)).is_ok(), "the published port by IPv6");
    for (ns, to) in [("n2", REMOTE), ("a2", REMOTE), ("n2", PEER), ("n2", [127, 0, 0, 1])] {
        cluster.seen(ns, (to, 8080)).expect("a socket of the same node");
    }
    let caller = SocketAddr::from((LOCAL, 40_000));
    for (netns, to) in [(&alloc, REMOTE), (&alloc, [127, 0, 0, 1]), (&host, REMOTE), (&host, PEER)] {
        assert_eq!(greeting(&connect_exempt(&cluster.n2, netns.clone(), (to, 8080).into(), Some(caller))), caller);
    }
    let by_ipv6 = connect_exempt(&cluster.n2, alloc, (mapped(REMOTE), 8080).into(), Some(caller));
    assert_eq!(greeting(&by_ipv6), (mapped(LOCAL), 40_000).into());

    // Listed clients outside the cluster, but no node.
    set_rule(&mut cluster.n2, PEER, RULE_SOURCE, ([0, 0, 0xffff_u32.to_be(), addr([10, 0, 0, 0]).raw()], 104), 0);
    set_flags(&mut cluster.n2, (REMOTE, 8080), PORT_LOCAL | PORT_STRICT | PORT_PUBLIC);
    assert!(cluster.seen("c", (PEER, 8080)).is_ok() && cluster.seen("c", (PEER, 81)).is_ok());
    assert!(cluster.seen("n1", (PEER, 8080)).is_err() && cluster.seen("a1", (REMOTE, 8080)).is_err());

    // A port that the node forwards by NAT, as Docker does.
    let rules = "add table ip engine; add chain ip engine ports { type nat hook prerouting priority -100; }; \
                 add rule ip engine ports tcp dport 8081 dnat to 10.64.0.66:9090";
    sh(&format!("ip netns exec {}n2 nft '{rules}'", cluster.lab.prefix));
    serve_at(cluster.lab.ns("a2"), "0.0.0.0:9090");
    assert!(cluster.seen("c", (PEER, 8081)).is_ok());
    set_flags(&mut cluster.n2, (PEER, 8081), PORT_LOCAL | PORT_STRICT);
    assert_eq!(cluster.seen("c", (PEER, 8081)), Err(ErrorKind::ConnectionRefused));

    // A client on another node that claims the address of this node. The reset goes to that address.
    sh(&format!("ip -n {}a1 addr add 10.64.0.65/32 dev lo", cluster.lab.prefix));
    let forged = within(cluster.lab.ns("a1"), || {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Inet, SockType::Stream, flags, None).unwrap();
        bind(socket.as_raw_fd(), &SockaddrStorage::from(at([10, 64, 0, 65], 0))).unwrap();
        connect(socket.as_raw_fd(), &SockaddrStorage::from(at(REMOTE, 8080))).unwrap_err();
        socket
    });
    wait_for(|| (total(&cluster.n2, |edge| edge.forged_source) > 0).then_some(()).ok_or("no forged source"));
    drop(forged);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn intentions_apply_on_one_node_without_the_mesh_process() {
    let mut cluster = Cluster::new();
    serve(cluster.lab.ns("n1"));
    set_flags(&mut cluster.n1, (NODE, 8080), PORT_LOCAL);
    let from_alloc = ([addr(LOCAL).raw(), 0, 0, 0], 32);
    assert!(cluster.seen("a1", (NODE, 8080)).is_ok());
    set_rule(&mut cluster.n1, NODE, RULE_CALLER, ([0; 4], 0), VERDICT_DENY);
    assert_eq!(cluster.seen("a1", (NODE, 8080)), Err(ErrorKind::PermissionDenied));
    set_rule(&mut cluster.n1, NODE, RULE_CALLER, from_alloc, VERDICT_AUDIT);
    assert!(cluster.seen("a1", (NODE, 8080)).is_ok());
    set_rule(&mut cluster.n1, NODE, RULE_CALLER, from_alloc, VERDICT_ALLOW);
    assert!(cluster.seen("a1", (NODE, 8080)).is_ok());
    assert_eq!([Reason::IntentionDenied, Reason::IntentionAudited].map(|reason| count(&cluster.n1, reason)), [1, 1]);
    assert_eq!((total(&cluster.n1, |edge| edge.denied), total(&cluster.n1, |edge| edge.would_deny)), (1, 1));

    // Only the mesh proxy can identify a caller in the node's network. Health checks bypass it.
    let proxy = Proxy::start(&cluster.n1, cluster.lab.ns("n1"));
    set_flags(&mut cluster.n1, (LOCAL, 8080), PORT_LOCAL);
    assert!(cluster.seen("n1", (VIP, 81)).is_ok());
    set_rule(&mut cluster.n1, LOCAL, RULE_RESTRICTED, ([0; 4], 0), VERDICT_ALLOW);
    set_rule(&mut cluster.n1, LOCAL, RULE_CALLER, ([0; 4], 0), VERDICT_DENY);
    let _client = cluster.connect("n1", (VIP, 81)).unwrap();
    assert_eq!(proxy.accept().1.and_then(|redirected| redirected.backend), Some(at(LOCAL, 8080)));
    assert!(cluster.seen("n1", (LOCAL, 8080)).is_ok() && cluster.seen("a1", (LOCAL, 8080)).is_ok());
}
