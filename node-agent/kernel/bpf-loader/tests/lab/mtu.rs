//! Nodes with different MTUs: `n1` has the largest that ENA allows with native XDP, all others EC2's default. The lab's
//! links drop longer frames silently, as real ones do.

use std::{
    io::{Read, Write},
    net::{Ipv6Addr, TcpStream, UdpSocket},
    time::Duration,
};

use crate::common::{lab::*, *};
use abi::{Backend, Reason};
use dataplane::{MapImage, diff};
use nix::sys::socket::{getsockopt, sockopt};

const SMALL: u16 = 3_498;
const LARGE: u16 = 9_001;
/// The largest packet in the tunnel between both nodes.
const TUNNEL: u16 = SMALL - packet::ENCAP as u16;
/// TCP's header with timestamps.
const TCP_HEADER: u16 = 32;

/// Ports of each node that lead to the other one: its allocation, its own stack, and its allocation with direct
/// replies.
const ALLOC: u16 = 80;
const HOST: u16 = 81;
const DIRECT: u16 = 82;
/// Leads to port 8081 of the other node's allocation.
const FRAGMENTED: u16 = 83;

struct Mixed {
    datapaths: [Pooled; 2],
    images: [MapImage; 2],
    lab: DatapathLab,
}

impl Mixed {
    fn new() -> Self {
        let lab = DatapathLab::new();
        let mut images = [lab.image("n1", "n2"), lab.image("n2", "n1")];
        let [first, second] = &mut images;
        lab.speak_ipv6([first, second]);
        let exits = [lab.host_veth_pair("n1", first), lab.host_veth_pair("n2", second)];
        set_mtus(&lab);
        // As agents leave it. Without, the kernel would complete an offloaded checksum inside the ICMP error that
        // quotes it.
        for node in ["n1", "n2"] {
            bpf_loader::set_tx_checksum_offload(&lab.ns(node), "v0", true).unwrap();
        }
        for (image, own, other, [mtu, theirs]) in
            [(first, NODE, PEER, [SMALL, LARGE]), (second, PEER, NODE, [LARGE, SMALL])]
        {
            image.uplink.mtu = mtu;
            image.nodes.insert(1, image.nodes[&1].with_mtu(theirs, mtu));
            add_services(image, own, other);
        }
        let n1 = lab.attach("n1", &images[0]);
        let n2 = lab.attach("n2", &images[1]);
        let datapaths = [lab.attach_link("n1", n1, exits[0]), lab.attach_link("n2", n2, exits[1])];
        for ns in ["a1", "a2", "n1", "n2"] {
            serve_at(lab.ns(ns), "[::]:8080");
            echo_udp_at(lab.ns(ns), (Ipv6Addr::UNSPECIFIED, 8080).into());
        }
        for node in ["n1", "n2"] {
            sh(&format!("ip netns exec {}{node} ping -qc 1 -W 5 10.77.0.1", lab.prefix));
        }
        Self { datapaths, images, lab }
    }

    /// Changes how a node sees the other one.
    fn change_peer(&mut self, node: usize, change: impl Fn(abi::Node) -> abi::Node) {
        let mut image = self.images[node].clone();
        image.nodes.insert(1, change(image.nodes[&1]));
        self.datapaths[node].publish(&diff(&self.images[node], &image)).unwrap();
        self.images[node] = image;
    }

    fn route_plainly(&mut self) {
        let p = &self.lab.prefix;
        sh(&format!(
            "ip -n {p}n1 route add 10.64.0.64/26 via 10.77.0.12; ip -n {p}n2 route add 10.64.0.0/26 via 10.77.0.11"
        ));
        sh(&format!("ip netns exec {p}n1 ping -qc 1 -W 5 10.77.0.12"));
        for node in 0..2 {
            self.change_peer(node, |peer| abi::Node { flags: peer.flags | abi::NODE_ROUTED, ..peer });
            let mut image = self.images[node].clone();
            image.uplink.flags |= abi::UPLINK_ROUTED;
            self.datapaths[node].publish(&diff(&self.images[node], &image)).unwrap();
            self.images[node] = image;
        }
    }

    fn connect(&self, from: &str, to: &str) -> TcpStream {
        let to = to.parse().unwrap();
        within(self.lab.ns(from), move || TcpStream::connect_timeout(&to, Duration::from_secs(10)).unwrap())
    }

    fn socket(&self, from: &str, to: &str) -> UdpSocket {
        udp_socket_at(self.lab.ns(from), if to.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" })
    }

    /// Flushes the path MTUs that all kernels have cached.
    fn forget_path_mtus(&self) {
        for ns in ["c", "a1", "a2", "n1", "n2"] {
            sh(&format!("ip -n {0}{ns} route flush cache; ip -6 -n {0}{ns} route flush cache", self.lab.prefix));
        }
    }

    fn count(&self, reason: Reason) -> u64 {
        self.datapaths.iter().map(|datapath| count(datapath, reason)).sum()
    }

    fn dropped(&self) -> Vec<(&'static str, u64)> {
        self.datapaths.iter().flat_map(|datapath| dropped(datapath)).collect()
    }
}

/// As an agent has it: an allocation's interface has the uplink's MTU, and its routes leave room for the tunnel.
fn set_mtus(lab: &DatapathLab) {
    let p = &lab.prefix;
    for (node, alloc, mesh, mtu) in [("n1", "a1", 1, SMALL), ("n2", "a2", 65, LARGE)] {
        for (ns, link) in [("r", node), (node, "eth0"), (node, "v0"), (node, "m0"), (node, "m1"), (alloc, "eth0")] {
            sh(&format!("ip -n {p}{ns} link set {link} mtu {mtu}"));
        }
        let inside = mtu - packet::ENCAP as u16;
        sh(&format!(
            "ip -n {p}{alloc} route replace default via 10.64.0.{mesh} dev eth0 onlink mtu {inside}
             ip -6 -n {p}{alloc} route replace default via fe80::1 dev eth0 mtu {inside}"
        ));
    }
    for (ns, link) in [("c", "eth0"), ("r", "client"), ("r", "br0")] {
        sh(&format!("ip -n {p}{ns} link set {link} mtu {LARGE}"));
    }
}

fn add_services(image: &mut MapImage, own: [u8; 4], other: [u8; 4]) {
    let alloc = image.backends[&2];
    let host = Backend { flags: abi::BACKEND_HOST, ..backend(other, 8080, 1) };
    let second = Backend { port: abi::Be16::new(8081), ..alloc };
    let mut ring = 10;
    for (port, to) in [(ALLOC, alloc), (HOST, host), (DIRECT, alloc), (FRAGMENTED, second)] {
        for (address, proto) in [own, VIP].into_iter().flat_map(|at| [(at, abi::PROTO_TCP), (at, abi::PROTO_UDP)]) {
            let original_dst = abi::VipKey { proto, ..key(address, port) };
            ring += 1;
            image.backends.insert(ring, Backend { proto, ..to });
            add_service(image, original_dst, ring, &[ring]);
            if port == DIRECT {
                image.vips.get_mut(&original_dst).unwrap().flags = abi::VIP_POLICY;
                image.policies.insert(ring, abi::Policy { flags: abi::POLICY_DSR, ..abi::Policy::default() });
            }
        }
    }
}

fn mapped(address: [u8; 4], port: u16) -> String {
    format!("[{}]:{port}", Ipv6Addr::from(abi::Ip6::from(IPV6_PREFIX).map_ipv4(addr(address))))
}

fn v4(address: [u8; 4], port: u16) -> String {
    format!("{}:{port}", ip(address))
}

fn v6(host: u8, port: u16) -> String {
    format!("[{}]:{port}", external_ipv6(host))
}

/// Ways through the tunnel from the allocations: to the other one, and to a service without the socket hooks.
fn from_allocations() -> Vec<(&'static str, String)> {
    let ways = [("a1", REMOTE, 8080), ("a2", LOCAL, 8080), ("a1", VIP, ALLOC), ("a2", VIP, ALLOC)];
    ways.into_iter().flat_map(|(from, to, port)| [(from, v4(to, port)), (from, mapped(to, port))]).collect()
}

#[test]
#[ignore = "needs ebpf, ip"]
fn connections_use_segments_that_fit_both_nodes() {
    let mixed = Mixed::new();
    let ipv4 = [NODE, PEER].into_iter().flat_map(|node| [ALLOC, HOST, DIRECT].map(|port| v4(node, port)));
    let ipv6 = [11, 12].into_iter().flat_map(|node| [ALLOC, DIRECT].map(|port| v6(node, port)));
    for (from, to) in ipv4.chain(ipv6).map(|to| ("c", to)).chain(from_allocations()) {
        let stream = mixed.connect(from, &to);
        let ip_header = if to.starts_with('[') { 40 } else { 20 };
        let mss = getsockopt(&stream, sockopt::TcpMaxSeg).unwrap();
        assert_eq!(mss, u32::from(TUNNEL - ip_header - TCP_HEADER), "{from} to {to}");
        exchange(stream, 1).unwrap_or_else(|error| panic!("{from} to {to}: {error}; {:?}", mixed.dropped()));
    }
    assert_eq!((mixed.count(Reason::IcmpTooBigSent), mixed.dropped()), (0, vec![]), "no segment was too big");
}

#[test]
#[ignore = "needs ebpf, ip, ping"]
fn open_connections_and_datagrams_adapt_to_the_smaller_node() {
    let mut mixed = Mixed::new();
    open_connections_get_icmp_errors(&mut mixed);
    datagram_senders_get_icmp_errors(&mixed);
    datagrams_are_fragmented(&mixed);

    mixed.route_plainly();
    mixed.forget_path_mtus();
    let cuts = mixed.count(Reason::FragmentedForTunnel);
    assert!(is_echoed_at_once(&mixed, "a2", &v4(LOCAL, 8080), 3_470), "{:?}", mixed.dropped());
    assert_eq!(mixed.count(Reason::FragmentedForTunnel), cuts, "without a tunnel, the whole MTU is usable");
    assert!(is_echoed_at_once(&mixed, "a2", &v4(LOCAL, 8080), 8_000), "{:?}", mixed.dropped());
    assert_eq!(mixed.count(Reason::FragmentedForTunnel), cuts + 2);
    exchange(mixed.connect("a2", &v4(LOCAL, 8080)), 1).unwrap();
    // ICMP from a node's own address takes the plain route, too.
    sh(&format!("ip netns exec {}n1 ping -qc 1 -W 10 -I 10.77.0.11 10.64.0.65", mixed.lab.prefix));
}

/// The backend has agreed on large segments before its node learns of the entry node's MTU.
fn open_connections_get_icmp_errors(mixed: &mut Mixed) {
    const BYTES: usize = 60_000;
    for to in [v4(NODE, ALLOC), v4(NODE, HOST), v6(11, ALLOC)] {
        mixed.forget_path_mtus();
        mixed.change_peer(1, |peer| peer.with_mtu(LARGE, LARGE));
        let mut stream = mixed.connect("c", &to);
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream.set_nodelay(true).unwrap();
        // The server's greeting ends with a line break.
        let mut byte = [0];
        while byte != *b"\n" {
            stream.read_exact(&mut byte).unwrap();
        }
        mixed.change_peer(1, |peer| peer.with_mtu(SMALL, LARGE));
        let reported = mixed.count(Reason::IcmpTooBigSent);
        // No node can limit the client's segments any more, so a route does.
        let route = |what: &str| {
            let gateway = if to.starts_with('[') { "2001:db8:78::1" } else { "10.78.0.1" };
            let p = &mixed.lab.prefix;
            sh(&format!("ip -n {p}c route replace default via {gateway} {what}"));
        };
        route(&format!("mtu {TUNNEL}"));
        stream.write_all(&[7; BYTES]).unwrap();
        let mut echoed = vec![0; BYTES];
        stream.read_exact(&mut echoed).unwrap_or_else(|error| panic!("{to}: {error}; {:?}", mixed.dropped()));
        route("");
        assert!(echoed == [7; BYTES] && mixed.count(Reason::IcmpTooBigSent) > reported, "{to}");
    }
}

/// Linux forbids routers to fragment, and does it itself once it knows the path's MTU.
fn datagram_senders_get_icmp_errors(mixed: &Mixed) {
    let external = [v4(PEER, ALLOC), v4(PEER, HOST), v6(12, ALLOC)].map(|to| ("c", to));
    for (from, to) in external.into_iter().chain(from_allocations()) {
        mixed.forget_path_mtus();
        let reported = mixed.count(Reason::IcmpTooBigSent);
        // The first datagram of each direction is lost.
        let socket = mixed.socket(from, &to);
        socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        assert!((0..50).any(|_| comes_back_whole(&socket, &to, 8_000)), "{from} to {to}: {:?}", mixed.dropped());
        assert!(mixed.count(Reason::IcmpTooBigSent) > reported, "{from} to {to}");
    }
}

fn datagrams_are_fragmented(mixed: &Mixed) {
    mixed.forget_path_mtus();
    // These senders allow fragmentation on the way, like name servers.
    for ns in ["c", "a2"] {
        within(mixed.lab.ns(ns), || std::fs::write("/proc/sys/net/ipv4/ip_no_pmtu_disc", "1").unwrap());
    }
    // The replies of this server are fragmented, too.
    echo_udp(mixed.lab.ns("a2"), 8081);
    let ways = [("c", v4(PEER, ALLOC)), ("a2", v4(VIP, ALLOC)), ("a2", v4(LOCAL, 8080)), ("a1", v4(VIP, FRAGMENTED))];
    for (from, to) in ways {
        for size in [3_420, 8_000, 12_345] {
            let cuts = mixed.count(Reason::FragmentedForTunnel);
            assert!(is_echoed_at_once(mixed, from, &to, size), "{from} to {to}: {size} bytes; {:?}", mixed.dropped());
            assert!(mixed.count(Reason::FragmentedForTunnel) > cuts, "{from} to {to}: {size} bytes");
        }
    }
}

fn is_echoed_at_once(mixed: &Mixed, from: &str, to: &str, size: u32) -> bool {
    let socket = mixed.socket(from, to);
    let mut back = vec![0; 16_384];
    let sent: Vec<u8> = (0..size).map(|i| ((i * 7) >> 2) as u8).collect();
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket.send_to(&sent, to).unwrap();
    socket.recv(&mut back).is_ok_and(|length| back[..length] == sent)
}
