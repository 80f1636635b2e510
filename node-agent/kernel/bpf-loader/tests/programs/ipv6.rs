//! Tests the loaded programs with IPv6 packets: the input, the verdict and the output.

use crate::common::{
    self, ACK, LOCAL, NODE, PEER, REMOTE, RST, SYN, TCP, VIP, add_service, addr, backend, count, image, key,
    netns::Netns, published, ring_of,
};
use abi::{BACKEND_DOWN, Be16, Endpoint, Ip6, Policy, Reason, VIP_ONLY_IPV4, VIP_POLICY};
use bpf_loader::{Datapath, TraceAction, TraceQuery};
use dataplane::{MapImage, diff};
use packet::{Inner, Kind, Target};
use std::net::{Ipv6Addr, TcpListener, TcpStream};

const UDP: u8 = 17;
const TC_NEXT: u32 = u32::MAX;
const TC_REDIRECT: u32 = 7;
const CLIENT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 78, 0, 0, 0, 0, 2);
const NODE_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 77, 0, 0, 0, 0, 11);
/// Another address of the node's uplink.
const NODE_V6_SECOND: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 77, 0, 0, 0, 0, 99);

fn overlay_prefix() -> Ip6 {
    Ip6::from(Ipv6Addr::new(0xfd12, 0x3456, 0x789a, 0, 0, 0, 0, 0))
}

/// The IPv6 counterpart of an IPv4 address.
fn mapped(address: [u8; 4]) -> Ipv6Addr {
    overlay_prefix().map_ipv4(addr(address)).into()
}

/// An original destination in its mapped form: other nodes do not know a node's external addresses.
fn inside(original_dst: Ipv6Addr) -> Ipv6Addr {
    match original_dst {
        NODE_V6 => mapped(NODE),
        NODE_V6_SECOND => mapped(Ip6::from(NODE_V6_SECOND).surrogate().to_bytes()),
        _ => original_dst,
    }
}

type End = (Ipv6Addr, u16);

/// A TCP segment or UDP datagram, optionally with extension headers as (type, content).
#[derive(Clone, Debug, PartialEq, Eq)]
struct Packet {
    src: End,
    dst: End,
    proto: u8,
    flags: u8,
    hops: u8,
    payload: usize,
    extensions: Vec<(u8, Vec<u8>)>,
}

fn tcp(src: End, dst: End, flags: u8) -> Packet {
    Packet { src, dst, proto: TCP, flags, hops: 64, payload: 0, extensions: Vec::new() }
}

/// A segment from the client to a port of the service's virtual address.
fn to_vip(port: u16, flags: u8) -> Packet {
    tcp((CLIENT, 40_000), (mapped(VIP), port), flags)
}

impl Packet {
    fn frame(&self) -> Vec<u8> {
        let kinds: Vec<u8> = self.extensions.iter().map(|(kind, _)| *kind).chain([self.proto]).collect();
        let mut behind: Vec<u8> = Vec::new();
        for ((_, bytes), next) in self.extensions.iter().zip(&kinds[1..]) {
            behind.push(*next);
            behind.extend(&bytes[1..]);
        }
        let at = behind.len();
        let mut l4 = vec![0_u8; if self.proto == TCP { 20 } else { 8 } + self.payload];
        l4[0..2].copy_from_slice(&self.src.1.to_be_bytes());
        l4[2..4].copy_from_slice(&self.dst.1.to_be_bytes());
        if self.proto == TCP {
            (l4[12], l4[13]) = (0x50, self.flags);
        } else {
            let len = l4.len() as u16;
            l4[4..6].copy_from_slice(&len.to_be_bytes());
        }
        behind.extend(l4);
        let mut f = vec![2, 0, 0, 0, 0, 11, 2, 0, 0, 0, 0, 1, 0x86, 0xdd, 0x60, 0, 0, 0];
        f.extend((behind.len() as u16).to_be_bytes());
        f.extend([kinds[0], self.hops]);
        f.extend(self.src.0.octets());
        f.extend(self.dst.0.octets());
        f.extend(behind);
        let l4 = 54 + at;
        let sum_at = 54 + at + if self.proto == TCP { 16 } else { 6 };
        let sum = !transport_sum(&f, l4, self.proto);
        f[sum_at..sum_at + 2].copy_from_slice(&sum.to_be_bytes());
        f
    }

    /// Parses a frame; fails if the checksum is wrong.
    fn read(f: &[u8]) -> Self {
        assert_eq!((&f[12..14], f[14] >> 4), (&[0x86, 0xdd][..], 6), "{f:?}");
        let mut kind = f[20];
        let mut at = 54;
        let mut extensions = Vec::new();
        while [0, 43, 44, 60].contains(&kind) {
            let len = if kind == 44 { 8 } else { (f[at + 1] as usize + 1) * 8 };
            let mut bytes = f[at..at + len].to_vec();
            bytes[0] = 0;
            extensions.push((kind, bytes));
            (kind, at) = (f[at], at + len);
        }
        assert_eq!(transport_sum(f, at, kind), 0xffff, "transport checksum");
        let end = |address: usize, port: usize| {
            let octets: [u8; 16] = f[address..address + 16].try_into().unwrap();
            (Ipv6Addr::from(octets), u16::from_be_bytes([f[port], f[port + 1]]))
        };
        let len = 54 + usize::from(u16::from_be_bytes([f[18], f[19]]));
        let (header, flags) = if kind == TCP { (20, f[at + 13]) } else { (8, 0) };
        let src = end(22, at);
        let dst = end(38, at + 2);
        Self { src, dst, proto: kind, flags, hops: f[21], payload: len - at - header, extensions }
    }
}

/// Checksum over the header at `at` and everything after it, with the pseudo header of RFC 8200,
/// section 8.1.
fn transport_sum(f: &[u8], at: usize, proto: u8) -> u16 {
    let end = 54 + usize::from(u16::from_be_bytes([f[18], f[19]]));
    let mut bytes = f[22..54].to_vec();
    bytes.extend([0, proto]);
    bytes.extend(((end - at) as u16).to_be_bytes());
    bytes.extend(&f[at..end]);
    let word = |pair: &[u8]| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0));
    let mut sum: u32 = bytes.chunks(2).map(word).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// Port 80 and 81 of the virtual address lead to the local allocation, 82 to one of the peer, 83 to no
/// backend. The same ports of the node's own addresses do, too.
fn services() -> MapImage {
    let mut image = image();
    (image.uplink.ipv6_prefix, image.uplink.external_ipv6, image.uplink.seed) =
        (overlay_prefix(), NODE_V6.into(), 0x5eed);
    let surrogate = Ip6::from(NODE_V6_SECOND).surrogate();
    image.external_addrs.insert(surrogate, NODE_V6_SECOND.into());
    image.uplink.flags |= abi::UPLINK_EXTERNAL_ADDRS;
    image.endpoints.insert(addr(LOCAL), Endpoint { ifindex: 1, mac: [6; 6], host_mac: [8; 6] });
    image.backends.insert(1, backend(LOCAL, 8080, 0));
    image.backends.insert(2, backend(REMOTE, 8080, 1));
    let of_vip = [(VIP, 80, &[1][..]), (VIP, 81, &[1]), (VIP, 82, &[2]), (VIP, 83, &[])];
    let of_node = [NODE, surrogate.to_bytes()].map(|own| [(own, 80, &[1][..]), (own, 82, &[2])]);
    for (ring, (address, port, ids)) in of_vip.into_iter().chain(of_node.into_iter().flatten()).enumerate() {
        add_service(&mut image, key(address, port), ring as u32 + 1, ids);
    }
    let datagrams = image.vips.iter().map(|(key, value)| (abi::VipKey { proto: UDP, ..*key }, *value));
    let datagrams: Vec<_> = datagrams.collect();
    image.vips.extend(datagrams);
    image
}

/// A frame in a tunnel from another node.
fn tunnelled(kind: Kind, target: ([u8; 4], u16), packet: &Packet) -> Vec<u8> {
    let mut frame = wrapped(kind, target, &packet.frame());
    frame[60] = packet.proto;
    frame
}

/// Any frame in a tunnel, for a TCP backend.
fn wrapped(kind: Kind, target: ([u8; 4], u16), inner: &[u8]) -> Vec<u8> {
    let outer = packet::Outer {
        src_mac: [2, 0, 0, 0, 0, 12],
        dst_mac: [2, 0, 0, 0, 0, 11],
        src: addr(PEER),
        dst: addr(NODE),
        src_port: Be16::new(50_000),
        inner_len: (inner.len() - 14) as u16,
        kind,
        target: Target { addr: addr(target.0), port: Be16::new(target.1), proto: TCP },
    };
    [&outer.bytes()[..], inner].concat()
}

#[test]
#[ignore = "needs ebpf, ip"]
fn connections_of_the_nodes_own_stack_stay_where_they_are() {
    let listener = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let client = TcpStream::connect((Ipv6Addr::LOCALHOST, port)).unwrap();
    let mut image = services();
    image.uplink.external_ipv6 = Ipv6Addr::LOCALHOST.into();
    add_service(&mut image, key(NODE, port), 50, &[2]);
    image.vips.get_mut(&key(NODE, port)).unwrap().flags = abi::VIP_NODE_ADDR | abi::VIP_HOST_LISTENER;
    let mut datapath = published(&image);
    let own = client.local_addr().unwrap().port();
    for (from, action) in [(own, TraceAction::ToStack), (own ^ 1, TraceAction::Transmitted)] {
        let sent = tcp((Ipv6Addr::LOCALHOST, from), (Ipv6Addr::LOCALHOST, port), ACK);
        assert_eq!(datapath.trace(&sent.frame()).unwrap().action, action);
    }
}

/// This happens when an external instance is registered for the service.
#[test]
#[ignore = "needs ebpf, ip"]
fn connections_survive_their_service_becoming_ipv4_only() {
    let before = services();
    let mut datapath = published(&before);
    let mut after = before.clone();
    for (port, action) in [(80, TraceAction::Redirected), (82, TraceAction::Transmitted)] {
        assert_eq!(datapath.trace(&to_vip(port, SYN).frame()).unwrap().action, action);
        after.vips.get_mut(&key(VIP, port)).unwrap().flags |= VIP_ONLY_IPV4;
    }
    datapath.publish(&diff(&before, &after)).unwrap();
    for (port, action) in [(80, TraceAction::Redirected), (82, TraceAction::Transmitted)] {
        for _ in 0..3 {
            let went = datapath.trace(&to_vip(port, ACK).frame()).unwrap();
            let inner = if port == 80 { &went.frame[..] } else { &went.frame[packet::OUTER..] };
            assert_eq!((went.action, Packet::read(inner).flags), (action, ACK), "{port}");
        }
        datapath.trace(&to_vip(port, SYN).frame()).unwrap();
    }
    assert_eq!(count(&datapath, Reason::ResetNoBackend), 2, "new ones are refused");
}

/// A program that listens at the node's first IPv6 address alone keeps its port there.
#[test]
#[ignore = "needs ebpf, ip"]
fn node_port_without_ipv6_backends_is_left_to_the_stack() {
    let mut image = services();
    let port = key(NODE, 8443);
    add_service(&mut image, port, 60, &[1]);
    image.vips.get_mut(&port).unwrap().flags = abi::VIP_NODE_ADDR;
    let mut datapath = published(&image);
    let sent = |from, flags| tcp((CLIENT, from), (NODE_V6, 8443), flags).frame();
    assert_eq!(datapath.trace(&sent(40_000, SYN)).unwrap().action, TraceAction::Redirected);
    let mut held = image.clone();
    held.vips.get_mut(&port).unwrap().flags |= VIP_ONLY_IPV4;
    datapath.publish(&diff(&image, &held)).unwrap();
    for (from, action) in [(40_001, TraceAction::ToStack), (40_000, TraceAction::Redirected)] {
        assert_eq!(datapath.trace(&sent(from, ACK)).unwrap().action, action, "{from}");
    }
    assert_eq!(datapath.trace(&sent(40_001, SYN)).unwrap().action, TraceAction::ToStack);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn new_connections_go_to_backends_that_accept_ipv6_while_the_service_has_others() {
    let mut image = services();
    let vip = key(VIP, 80);
    image.vips.get_mut(&vip).unwrap().flags |= VIP_ONLY_IPV4;
    image.rings.insert(1, ring_of(1_000, 1, &[2]));
    add_service(&mut image, vip.for_ipv6(), 60, &[1]);
    let mut datapath = published(&image);
    for flags in [SYN, ACK, ACK] {
        assert_eq!(datapath.trace(&to_vip(80, flags).frame()).unwrap().action, TraceAction::Redirected);
    }
    assert_eq!(datapath.backend_counters().unwrap()[&1].packets, 3);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn simulation_finds_the_affinity_of_a_separate_ipv6_ring() {
    let mut before = services();
    let vip = key(VIP, 80);
    add_service(&mut before, vip.for_ipv6(), 60, &[1]);
    before.vips.get_mut(&vip).unwrap().flags = VIP_ONLY_IPV4 | VIP_POLICY;
    before.vips.get_mut(&vip.for_ipv6()).unwrap().flags = VIP_POLICY;
    for frontend in [1, 60] {
        before.policies.insert(frontend, Policy { affinity: 60, flags: 0, service: 1, original_dst: frontend });
    }
    let mut datapath = published(&before);
    assert_eq!(datapath.trace(&to_vip(80, SYN).frame()).unwrap().action, TraceAction::Redirected);
    let mut after = before.clone();
    after.rings.insert(60, ring_of(9_000, 2, &[2]));
    datapath.publish(&diff(&before, &after)).unwrap();
    let question = TraceQuery { src: (CLIENT, 40_001).into(), dst: (mapped(VIP), 80).into(), proto: TCP, is_syn: true };
    let simulation = datapath.simulate(&question).unwrap();
    assert_eq!((simulation.affinity_backend, simulation.action), (Some(1), TraceAction::Redirected));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn packets_with_extension_headers_reach_their_backend() {
    let mut datapath = published(&services());
    let options = |kind: u8, len: usize| (kind, [&[0, (len / 8 - 1) as u8][..], &vec![0; len - 2]].concat());
    let whole_fragment = (44, vec![0, 0, 0, 0, 1, 2, 3, 4]);
    let cases: [(&str, Packet); 8] = [
        ("a segment", to_vip(80, SYN)),
        ("with data", Packet { payload: 33, ..to_vip(80, ACK) }),
        ("a datagram", Packet { proto: UDP, flags: 0, payload: 5, ..to_vip(80, 0) }),
        ("destination options", Packet { extensions: vec![options(60, 8)], ..to_vip(80, SYN) }),
        ("two headers", Packet { extensions: vec![options(0, 16), options(60, 24)], ..to_vip(80, SYN) }),
        ("one fragment that is whole", Packet { extensions: vec![whole_fragment], ..to_vip(80, SYN) }),
        ("the node's own address", Packet { dst: (NODE_V6, 80), src: (CLIENT, 40_001), ..to_vip(80, SYN) }),
        ("another one", Packet { dst: (NODE_V6_SECOND, 80), src: (CLIENT, 40_002), ..to_vip(80, SYN) }),
    ];
    for (name, packet) in cases {
        let trace = datapath.trace(&packet.frame()).unwrap();
        assert_eq!(trace.action, TraceAction::Redirected, "{name}");
        let wanted = Packet { dst: (mapped(LOCAL), 8080), hops: 63, ..packet };
        assert_eq!(Packet::read(&trace.frame), wanted, "{name}");
        assert_eq!(trace.frame[0..12], [6, 6, 6, 6, 6, 6, 8, 8, 8, 8, 8, 8], "{name}");
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn other_and_unparsable_packets_go_to_the_stack() {
    let mut datapath = published(&services());
    let route = (43, vec![0, 0, 4, 1, 0, 0, 0, 0]);
    let solicitation = {
        let mut frame = Packet { proto: UDP, payload: 16, ..to_vip(80, 0) }.frame();
        frame[20] = 58;
        frame
    };
    let cases = [
        ("another port", to_vip(443, SYN).frame(), None),
        ("another address", Packet { dst: (CLIENT, 80), ..to_vip(80, SYN) }.frame(), None),
        ("the node's mapped address", Packet { dst: (mapped(NODE), 80), ..to_vip(80, SYN) }.frame(), None),
        ("ICMP", solicitation, None),
        ("a later fragment that is the first to come", frag(8, &to_vip(80, ACK)).frame(), Some(Reason::Fragment)),
        (
            "a route with a stop left",
            Packet { extensions: vec![route], ..to_vip(80, SYN) }.frame(),
            Some(Reason::Ipv6Extensions),
        ),
        ("cut off", to_vip(80, SYN).frame()[..60].to_vec(), Some(Reason::Truncated)),
    ];
    for (name, frame, reason) in cases {
        let before = reason.map(|reason| count(&datapath, reason));
        let trace = datapath.trace(&frame).unwrap();
        assert_eq!((trace.action, trace.frame), (TraceAction::ToStack, frame), "{name}");
        assert_eq!(reason.map(|reason| count(&datapath, reason)), before.map(|n| n + 1), "{name}");
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_service_lets_in_ranges_of_either_family() {
    let mut image = services();
    let vip = image.vips.get_mut(&key(VIP, 80)).unwrap();
    vip.flags = abi::VIP_POLICY;
    let frontend = u64::from(vip.frontend);
    image.policies.insert(vip.ring, abi::Policy { flags: abi::POLICY_SOURCES, ..abi::Policy::default() });
    for (network, len) in [(Ipv6Addr::new(0x2001, 0xdb8, 78, 0, 0, 0, 0, 0), 48), (LOOKALIKES.to_ipv6_mapped(), 97)] {
        image.sources.insert((abi::Source { frontend, addr: network.into() }, len));
    }
    let mut datapath = published(&image);
    let mut connect = |client| datapath.trace(&Packet { src: (client, 40_000), ..to_vip(80, SYN) }.frame()).unwrap();
    assert_eq!(connect(CLIENT).action, TraceAction::Redirected);
    for host in 0..200 {
        let stranger = Ipv6Addr::new(0x2001, 0xdb8, 79, 0, 0, 0, 0, host);
        assert_eq!(connect(stranger).action, TraceAction::Dropped, "whatever stands for it in tables of IPv4");
    }
    assert_eq!(count(&datapath, Reason::SourceDenied), 200);
}

/// Base address of a range that contains half of all IPv4 addresses.
const LOOKALIKES: std::net::Ipv4Addr = std::net::Ipv4Addr::UNSPECIFIED;

/// A fragment. `offset` is 1 for the first of several, 8 for the last.
fn frag(offset: u8, of: &Packet) -> Packet {
    Packet { extensions: vec![(44, vec![0, 0, 0, offset, 0, 0, 0, 1])], ..of.clone() }
}

/// An ICMPv6 message, for example from a router.
fn icmp(src: Ipv6Addr, dst: Ipv6Addr, [kind, code]: [u8; 2], behind: &[u8]) -> Vec<u8> {
    let mut f = Packet { payload: behind.len(), proto: UDP, ..tcp((src, 0), (dst, 0), 0) }.frame();
    f[20] = 58;
    f[54..62].copy_from_slice(&[kind, code, 0, 0, 0, 0, 5, 0]);
    f[62..].copy_from_slice(behind);
    let sum = !transport_sum(&f, 54, 58);
    f[56..58].copy_from_slice(&sum.to_be_bytes());
    f
}

const ROUTER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 77, 0, 0, 0, 0, 1);

/// Source and destination of an ICMPv6 error, and of the packet that it quotes.
fn ends(f: &[u8]) -> [End; 4] {
    assert_eq!((f[20], transport_sum(f, 54, 58)), (58, 0xffff), "checksum");
    let address = |at: usize| Ipv6Addr::from(<[u8; 16]>::try_from(&f[at..at + 16]).unwrap());
    let port = |at: usize| u16::from_be_bytes([f[at], f[at + 1]]);
    [(address(22), 0), (address(38), 0), (address(70), port(102)), (address(86), port(104))]
}

#[test]
#[ignore = "needs ebpf, ip"]
fn virtual_addresses_answer_echoes_from_outside_and_from_allocations() {
    let mut datapath = published(&{
        let mut image = services();
        let echo = abi::VipKey { port: Be16::default(), proto: abi::PROTO_ICMP, ..key(VIP, 0) };
        image.vips.insert(echo, abi::VipValue { frontend: 0, flags: abi::VIP_ECHO, ring: 0 });
        image
    });
    let request = |from| icmp(from, mapped(VIP), [128, 0], b"0123456789");
    let answers = [
        (CLIENT, datapath.trace(&request(CLIENT)).unwrap().frame),
        (mapped(LOCAL), datapath.trace_reply(&request(mapped(LOCAL))).unwrap().1),
    ];
    for (from, frame) in answers {
        assert_eq!((frame[54], transport_sum(&frame, 54, 58)), (129, 0xffff));
        assert_eq!((&frame[22..38], &frame[38..54]), (&mapped(VIP).octets()[..], &from.octets()[..]));
        assert_eq!(frame[0..12], [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 11]);
        assert_eq!(frame[62..], request(from)[62..]);
    }
    let own = icmp(CLIENT, NODE_V6, [128, 0], b"the node itself");
    assert_eq!(datapath.trace(&own).unwrap().frame, own, "its own stack answers");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn icmp_errors_are_translated_in_both_directions() {
    let mut datapath = published(&services());
    for (number, dst) in [(mapped(VIP), 80), (NODE_V6, 80), (NODE_V6_SECOND, 80)].into_iter().enumerate() {
        let client = (CLIENT, 41_000 + number as u16);
        datapath.trace(&Packet { src: client, dst, ..to_vip(80, SYN) }.frame()).unwrap();
        let error = icmp(ROUTER, dst.0, [2, 0], &tcp(dst, client, ACK).frame()[14..]);
        let trace = datapath.trace(&error).unwrap();
        assert_eq!(trace.action, TraceAction::Redirected);
        assert_eq!(ends(&trace.frame), [(ROUTER, 0), (mapped(LOCAL), 0), (mapped(LOCAL), 8080), client]);

        let taken = tcp(client, (mapped(LOCAL), 8080), ACK).frame();
        let message = icmp(mapped(LOCAL), CLIENT, [1, 4], &taken[14..]);
        let (verdict, frame) = datapath.trace_reply(&message).unwrap();
        assert_eq!((verdict, ends(&frame)), (TC_REDIRECT, [(dst.0, 0), (CLIENT, 0), client, dst]));

        // Through the backend's node, and back.
        let there = (dst.0, 82);
        let error = icmp(ROUTER, dst.0, [2, 0], &tcp(there, client, ACK).frame()[14..]);
        let trace = datapath.trace(&error).unwrap();
        let inside = inside(dst.0);
        assert_eq!(packet::parse_tunnel(&trace.frame[..]).unwrap().kind, Kind::Forward);
        assert_eq!(ends(&trace.frame[packet::OUTER..]), [(ROUTER, 0), (inside, 0), (inside, 82), client]);
    }
    let stray = icmp(ROUTER, mapped(VIP), [2, 0], &tcp((mapped(VIP), 80), (CLIENT, 9), ACK).frame()[14..]);
    assert_eq!(datapath.trace(&stray).unwrap().action, TraceAction::Dropped);
    assert_eq!(count(&datapath, Reason::StrayIcmpError), 1);

    // A flow that the peer forwarded here, and its reply.
    let client = (CLIENT, 42_000);
    datapath.trace(&tunnelled(Kind::Forward, (LOCAL, 8080), &tcp(client, (mapped(PEER), 80), SYN))).unwrap();
    let quoted = tcp((mapped(PEER), 80), client, ACK).frame();
    let error = wrapped(Kind::Forward, (LOCAL, 8080), &icmp(ROUTER, mapped(PEER), [3, 0], &quoted[14..]));
    let trace = datapath.trace(&error).unwrap();
    assert_eq!(ends(&trace.frame), [(ROUTER, 0), (mapped(LOCAL), 0), (mapped(LOCAL), 8080), client]);
    let taken = tcp(client, (mapped(LOCAL), 8080), ACK).frame();
    let (_, frame) = datapath.trace_reply(&icmp(mapped(LOCAL), CLIENT, [1, 4], &taken[14..])).unwrap();
    assert_eq!(packet::parse_tunnel(&frame[..]).unwrap().kind, Kind::Reply);
    assert_eq!(ends(&frame[packet::OUTER..]), [(mapped(PEER), 0), (CLIENT, 0), client, (mapped(PEER), 80)]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn later_fragments_follow_the_first_both_ways() {
    let mut datapath = published(&services());
    let datagram = |dst| Packet { proto: UDP, payload: 24, ..tcp((CLIENT, 43_000), dst, 0) };
    for dst in [(mapped(VIP), 80), (NODE_V6, 82), (NODE_V6_SECOND, 82)] {
        let there = if dst.1 == 82 { inside(dst.0) } else { mapped(LOCAL) };
        for offset in [1, 8] {
            let sent = frag(offset, &datagram(dst)).frame();
            let frame = datapath.trace(&sent).unwrap().frame;
            let inner = if dst.1 == 82 { &frame[packet::OUTER..] } else { &frame[..] };
            assert_eq!((&inner[38..54], &inner[70..]), (&there.octets()[..], &sent[70..]), "{offset}");
        }
        let answer = Packet { src: (mapped(LOCAL), 8080), dst: (CLIENT, 43_000), ..datagram(dst) };
        if dst.1 == 80 {
            for offset in [1, 8] {
                let (verdict, frame) = datapath.trace_reply(&frag(offset, &answer).frame()).unwrap();
                assert_eq!((verdict, &frame[22..38]), (TC_REDIRECT, &mapped(VIP).octets()[..]), "{offset}");
            }
        }
    }
}

/// The services, and a process of the node itself behind port 84 of another of its addresses.
fn with_process() -> MapImage {
    let mut image = services();
    image.backends.insert(3, abi::Backend { flags: abi::BACKEND_HOST, ..backend(PROCESS.0, PROCESS.1, 0) });
    let original_dst = key(Ip6::from(NODE_V6_SECOND).surrogate().to_bytes(), 84);
    add_service(&mut image, abi::VipKey { proto: UDP, ..original_dst }, 70, &[3]);
    image
}

const PROCESS: ([u8; 4], u16) = (NODE, 20_000);

/// A process that listens at all addresses answers from one that the kernel chooses.
#[test]
#[ignore = "needs ebpf, ip"]
fn host_backend_replies_and_fragments_come_from_the_original_destination() {
    let mut datapath = published(&with_process());
    let client = (CLIENT, 45_000);
    let original_dst = (NODE_V6_SECOND, 84);
    let request = Packet { proto: UDP, payload: 24, ..tcp(client, original_dst, 0) };
    let taken = datapath.trace(&request.frame()).unwrap();
    assert_eq!((taken.action, Packet::read(&taken.frame).dst), (TraceAction::ToStack, (mapped(NODE), PROCESS.1)));
    let answer = Packet { src: (NODE_V6, PROCESS.1), dst: client, ..request };
    let (verdict, frame) = datapath.trace_egress(&answer.frame()).unwrap();
    assert_eq!((verdict, Packet::read(&frame)), (TC_NEXT, Packet { src: original_dst, ..answer.clone() }));
    for offset in [1, 8] {
        let sent = frag(offset, &answer).frame();
        let (verdict, frame) = datapath.trace_egress(&sent).unwrap();
        assert_eq!(
            (verdict, &frame[22..38], &frame[70..]),
            (TC_NEXT, &NODE_V6_SECOND.octets()[..], &sent[70..]),
            "{offset}"
        );
        let port = if offset == 1 { original_dst.1 } else { PROCESS.1 };
        assert_eq!(frame[62..64], port.to_be_bytes(), "only the first fragment has ports");
    }
    let foreign = frag(1, &Packet { dst: (CLIENT, 45_001), ..answer }).frame();
    assert_eq!(datapath.trace_egress(&foreign).unwrap(), (TC_NEXT, foreign), "none of ours");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn allocation_gets_port_unreachable_from_a_host_backend() {
    let mut image = with_process();
    image.uplink.host_veth_peer = 9;
    let mut datapath = published(&image);
    let client = (mapped(LOCAL), 47_000);
    let original_dst = (NODE_V6_SECOND, 84);
    let request = Packet { proto: UDP, payload: 24, ..tcp(client, original_dst, 0) };
    let (_, taken) = datapath.trace_reply(&request.frame()).unwrap();
    let message = icmp(mapped(NODE), client.0, [1, 4], &taken[14..]);
    let (verdict, frame) = datapath.trace_egress(&message).unwrap();
    assert_eq!((verdict, ends(&frame)), (TC_REDIRECT, [(original_dst.0, 0), (client.0, 0), client, original_dst]));
    let ping = icmp(mapped(NODE), client.0, [128, 0], &[1; 24]);
    assert_eq!(datapath.trace_egress(&ping).unwrap(), (TC_NEXT, ping), "from the node itself");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn host_backend_learns_the_path_mtu_to_the_entry_node() {
    let mut datapath = published(&with_process());
    let client = (CLIENT, 46_000);
    let original_dst = (mapped(PEER), 84);
    let request = Packet { proto: UDP, payload: 24, ..tcp(client, original_dst, 0) };
    datapath.trace(&tunnelled(Kind::Forward, (NODE, PROCESS.1), &request)).unwrap();
    let answer = |payload| Packet { src: (NODE_V6, PROCESS.1), dst: client, payload, ..request.clone() };
    let (verdict, frame) = datapath.trace_egress(&answer(1_390).frame()).unwrap();
    assert_eq!((verdict, packet::parse_tunnel(&frame[..]).unwrap().kind), (TC_NEXT, Kind::Reply));
    assert_eq!(Packet::read(&frame[packet::OUTER..]), Packet { src: original_dst, ..answer(1_390) });
    for sent in [answer(1_391), frag(1, &answer(1_384))] {
        let (verdict, f) = datapath.trace_egress(&sent.frame()).unwrap();
        assert_eq!((verdict, f.len()), (TC_REDIRECT, packet::ipv6::ERROR_LEN + 12), "back up the node's own stack");
        assert_eq!((&f[..6], &f[54..56], &f[58..62]), (&[2, 0, 0, 0, 0, 11][..], &[2, 0][..], &[0, 0, 5, 158][..]));
        assert_eq!(ends(&f), [(CLIENT, 0), (NODE_V6, 0), (NODE_V6, PROCESS.1), client], "as the process had sent it");
        assert_eq!(f[68], UDP, "the kernel looks for the socket by ports right behind the header");
    }
    for offset in [1, 8] {
        let sent = frag(offset, &answer(1_376)).frame();
        let (_, frame) = datapath.trace_egress(&sent).unwrap();
        assert_eq!(packet::parse_tunnel(&frame[..]).unwrap().kind, Kind::Reply, "{offset}");
        assert_eq!(frame[packet::OUTER..][22..38], original_dst.0.octets(), "{offset}");
    }
    assert_eq!(count(&datapath, Reason::IcmpTooBigSent), 2);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn fragments_from_an_allocation_follow_the_first() {
    let mut datapath = published(&services());
    let mut send = |frame: &[u8]| datapath.trace_reply(frame).unwrap();
    for from in [mapped([10, 64, 0, 3]), mapped(LOCAL)] {
        for (port, dst) in (38_000..).zip([(mapped(VIP), 80), (mapped(VIP), 82), (NODE_V6, 80), (NODE_V6_SECOND, 82)]) {
            let request = Packet { proto: UDP, payload: 24, ..tcp((from, port), dst, 0) };
            let there = if dst.1 == 82 { inside(dst.0) } else { mapped(LOCAL) };
            let seen = if from == there { dst.0 } else { from };
            for offset in [1, 8] {
                let sent = frag(offset, &request).frame();
                let (verdict, frame) = send(&sent);
                let inner = if dst.1 == 82 { &frame[packet::OUTER..] } else { &frame[..] };
                assert_eq!((verdict, &inner[70..]), (TC_REDIRECT, &sent[70..]), "{dst:?} {offset}");
                assert_eq!(
                    (&inner[22..38], &inner[38..54]),
                    (&seen.octets()[..], &there.octets()[..]),
                    "{dst:?} {offset}"
                );
            }
            if dst.1 == 80 {
                let answer = Packet { src: (there, 8080), dst: (seen, port), ..request };
                for offset in [1, 8] {
                    let (_, frame) = send(&frag(offset, &answer).frame());
                    assert_eq!((&frame[22..38], &frame[38..54]), (&dst.0.octets()[..], &from.octets()[..]), "{offset}");
                }
            }
        }
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn smaller_path_mtu_between_nodes_is_reported_to_the_sender() {
    let mut datapath = published(&services());
    for external in [NODE_V6, NODE_V6_SECOND] {
        let sent = datapath.trace(&Packet { payload: 1_300, dst: (external, 82), ..to_vip(82, ACK) }.frame()).unwrap();
        let mut error =
            common::Segment { payload: 188, ..common::Segment::new(([10, 77, 0, 1], 0), (NODE, 0), 0) }.frame();
        error[23] = 1;
        error[34..42].copy_from_slice(&[3, 4, 0, 0, 0, 0, 5, 120]);
        error[42..].copy_from_slice(&sent.frame[14..214]);
        let trace = datapath.trace(&error).unwrap();
        // A quoted frame may carry half of the original destination in place of its MAC addresses.
        assert_ne!(trace.action, TraceAction::Transmitted, "routes lead to the client, which there are none of here");
        let f = &trace.frame;
        assert_eq!((&f[54..56], &f[58..62]), (&[2, 0][..], &1_338_u32.to_be_bytes()[..]), "1400 less the tunnel");
        assert_eq!(ends(f), [(external, 0), (CLIENT, 0), (CLIENT, 40_000), (external, 82)]);
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn backend_learns_the_path_mtu_to_the_entry_node() {
    let mut datapath = published(&services());
    for (number, original_dst) in [(mapped(VIP), 80), (mapped(PEER), 80)].into_iter().enumerate() {
        // The second connection would look the same to the backend, so it gets another source port.
        let client = (CLIENT, 43_000);
        let there = datapath.trace(&tunnelled(Kind::Forward, (LOCAL, 8080), &tcp(client, original_dst, SYN))).unwrap();
        let seen = Packet::read(&there.frame).src;
        assert_eq!(seen == client, number == 0);
        let answer = Packet { payload: 1_300, ..tcp((mapped(LOCAL), 8080), seen, ACK) };
        let (_, reply) = datapath.trace_reply(&answer.frame()).unwrap();
        assert_eq!(Packet::read(&reply[packet::OUTER..]).src, original_dst);
        let mut error = common::icmp(NODE, [3, 4], &reply[14..220]);
        error[40..42].copy_from_slice(&1_400_u16.to_be_bytes());
        let reported = datapath.trace(&error).unwrap();
        assert_eq!((reported.action, &reported.frame[54..56]), (TraceAction::Redirected, &[2, 0][..]));
        assert_eq!(u32::from_be_bytes(reported.frame[58..62].try_into().unwrap()), 1_400 - 62, "less the tunnel");
        assert_eq!(ends(&reported.frame), [(CLIENT, 0), (mapped(LOCAL), 0), (mapped(LOCAL), 8080), seen]);
    }
    assert_eq!((count(&datapath, Reason::IcmpTooBigSent), count(&datapath, Reason::StrayIcmpError)), (2, 0));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn udp_flow_selects_a_new_backend_after_port_unreachable() {
    let before = services();
    let mut datapath = published(&before);
    let ask = |datapath: &mut Datapath, dst: End| {
        // A separate port for each, so that no two look the same to a backend.
        let src = (CLIENT, 44_000 + u16::from(dst.0 == NODE_V6) + 2 * u16::from(dst.0 == NODE_V6_SECOND));
        let sent = Packet { proto: UDP, flags: 0, payload: 5, src, dst, ..to_vip(80, 0) };
        (datapath.trace(&sent.frame()).unwrap().action, sent)
    };
    // Local and remote instances, through the virtual address and the node's own.
    let original_dst = [mapped(VIP), NODE_V6, NODE_V6_SECOND].map(|dst| [(dst, 80), (dst, 82)]).concat();
    let at_first: Vec<_> = original_dst.iter().map(|dst| ask(&mut datapath, *dst).0).collect();
    let mut after = before.clone();
    for (ring, id) in [(1, 2), (3, 1), (5, 2), (6, 1), (7, 2), (8, 1)] {
        after.rings.insert(ring, ring_of(50_000 + 300 * ring, 2, &[id]));
    }
    datapath.publish(&diff(&before, &after)).unwrap();
    for (dst, first) in original_dst.into_iter().zip(at_first) {
        let (still, sent) = ask(&mut datapath, dst);
        assert_eq!(still, first, "{dst:?}");
        if dst.1 == 80 {
            let taken = Packet { dst: (mapped(LOCAL), 8080), ..sent }.frame();
            datapath.trace_reply(&icmp(mapped(LOCAL), CLIENT, [1, 4], &taken[14..])).unwrap();
        } else {
            let inside = inside(dst.0);
            let taken = Packet { dst: (inside, dst.1), ..sent }.frame();
            datapath.trace(&wrapped(Kind::Reply, ([0; 4], 0), &icmp(inside, CLIENT, [1, 4], &taken[14..]))).unwrap();
        }
        assert_ne!(ask(&mut datapath, dst).0, first, "{dst:?}");
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn virtual_addresses_accept_only_the_overlay_and_allowed_sources() {
    let mut image = services();
    image.vips.get_mut(&key(VIP, 80)).unwrap().flags = abi::VIP_CLUSTER_IP;
    let allowed_clients = Ipv6Addr::new(0x2001, 0xdb8, 79, 0, 0, 0, 0, 0);
    image.sources.insert((abi::Source { frontend: abi::SOURCE_OF_VIPS, addr: allowed_clients.into() }, 48));
    let mut datapath = published(&image);
    let mut connect =
        |client| datapath.trace(&Packet { src: (client, 40_000), ..to_vip(80, SYN) }.frame()).unwrap().action;
    assert_eq!(connect(CLIENT), TraceAction::Dropped);
    assert_eq!(connect(mapped(REMOTE)), TraceAction::Redirected);
    assert_eq!(connect(Ipv6Addr::new(0x2001, 0xdb8, 79, 0, 0, 0, 0, 7)), TraceAction::Redirected);
    assert_eq!(count(&datapath, Reason::SourceDenied), 1);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn remote_backend_is_reached_through_the_tunnel_at_the_mapped_address() {
    let mut datapath = published(&services());
    for dst in [(mapped(VIP), 82), (NODE_V6, 82), (NODE_V6_SECOND, 82)] {
        let packet = Packet { dst, payload: 7, ..to_vip(82, SYN) };
        let trace = datapath.trace(&packet.frame()).unwrap();
        assert_eq!(trace.action, TraceAction::Transmitted);
        assert_eq!(trace.frame[0..12], [2, 0, 0, 0, 0, 12, 2, 0, 0, 0, 0, 11]);
        let target = Target { addr: addr(REMOTE), port: Be16::new(8080), proto: TCP };
        assert_eq!(packet::parse_tunnel(&trace.frame[..]), Ok(Inner { kind: Kind::Forward, target }));
        assert_eq!(
            Packet::read(&trace.frame[packet::OUTER..]),
            Packet { dst: (inside(dst.0), 82), hops: 63, ..packet }
        );
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn packets_of_a_cached_flow_match_the_slow_path() {
    let mut datapath = published(&services());
    for (client, proto, dst) in
        [(1, TCP, mapped(VIP)), (2, TCP, NODE_V6), (3, UDP, mapped(VIP)), (4, UDP, NODE_V6), (5, TCP, NODE_V6_SECOND)]
    {
        let packet =
            Packet { proto, payload: 12, ..tcp((CLIENT, client), (dst, 82), if proto == TCP { ACK } else { 0 }) };
        let first = datapath.trace(&packet.frame()).unwrap();
        assert_eq!((first.action, Packet::read(&first.frame[packet::OUTER..]).hops), (TraceAction::Transmitted, 63));
        for round in 0..4 {
            assert_eq!(datapath.trace(&packet.frame()).unwrap(), first, "{proto} {dst} {round}");
        }
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn replies_come_from_the_original_destination_and_return_by_the_entry() {
    let mut datapath = published(&services());
    // Connections that entered through the peer, to which replies return.
    for (original_dst_at, port) in [(mapped(VIP), 40_000), (mapped(PEER), 40_001)] {
        let request = tcp((CLIENT, port), (original_dst_at, 82), SYN);
        let trace = datapath.trace(&tunnelled(Kind::Forward, (LOCAL, 8080), &request)).unwrap();
        assert_eq!(trace.action, TraceAction::Redirected);
        assert_eq!(Packet::read(&trace.frame), Packet { dst: (mapped(LOCAL), 8080), hops: 63, ..request });
        let reply = Packet { payload: 9, ..tcp((mapped(LOCAL), 8080), (CLIENT, port), SYN | ACK) };
        let (verdict, frame) = datapath.trace_reply(&reply.frame()).unwrap();
        assert_eq!((verdict, packet::parse_tunnel(&frame[..]).unwrap().kind), (TC_REDIRECT, Kind::Reply));
        let outer = packet::Ipv4::parse(&frame[..], packet::L3).unwrap();
        assert_eq!((outer.src, outer.dst), (addr(NODE), addr(PEER)));
        assert_eq!(Packet::read(&frame[packet::OUTER..]), Packet { src: (original_dst_at, 82), hops: 63, ..reply });
    }
    // Connections that entered here. Replies to the client must come from its original destination.
    let by = |proto, first: u16| {
        [NODE_V6, NODE_V6_SECOND, mapped(VIP)].into_iter().zip(first..).map(move |(to, port)| (to, port, proto))
    };
    for (dst, port, proto) in by(TCP, 50_000).chain(by(UDP, 50_010)) {
        let dst = (dst, 80);
        let request = Packet { proto, ..tcp((CLIENT, port), dst, if proto == TCP { SYN } else { 0 }) };
        datapath.trace(&request.frame()).unwrap();
        let reply = Packet { src: (mapped(LOCAL), 8080), dst: (CLIENT, port), payload: 30, ..request };
        let (verdict, frame) = datapath.trace_reply(&reply.frame()).unwrap();
        assert_eq!((verdict, Packet::read(&frame)), (TC_REDIRECT, Packet { src: dst, hops: 63, ..reply }));
    }
    // The same for instances of another node, which knows the original destination by another name.
    for dst in [NODE_V6, NODE_V6_SECOND, mapped(VIP)] {
        let reply = tcp((inside(dst), 82), (CLIENT, 40_000), ACK);
        let home = datapath.trace(&tunnelled(Kind::Reply, ([0; 4], 0), &reply)).unwrap();
        assert_eq!(Packet::read(&home.frame).src, (dst, 82));
    }
}

/// Port 82 of all addresses has direct replies.
fn with_direct_replies() -> MapImage {
    let mut image = services();
    for (key, vip) in image.vips.iter_mut().filter(|(key, _)| key.port.get() == 82) {
        vip.flags = abi::VIP_POLICY;
        vip.frontend += u16::from(key.proto == UDP) * 100;
        let policy = abi::Policy { flags: abi::POLICY_DSR, ..abi::Policy::default() };
        image.policies.insert(vip.frontend.into(), policy);
    }
    image
}

/// The peer as it sees itself, with its allocation.
fn peer() -> MapImage {
    let mut image = services();
    image.uplink.addr = addr(PEER);
    image.uplink.external_ipv6 = Ipv6Addr::new(0x2001, 0xdb8, 77, 0, 0, 0, 0, 12).into();
    image.uplink.seed = 0xbee;
    image.external_addrs.clear();
    image.nodes.insert(1, abi::Node { addr: addr(NODE), dmac: [2, 0, 0, 0, 0, 11], flags: 0 });
    image.node_by_addr = [(addr(NODE), 1)].into();
    image.blocks = [(addr([10, 64, 0, 0]), 1), (addr([10, 64, 0, 64]), 0)].into();
    image.endpoints = [(addr(REMOTE), image.endpoints[&addr(LOCAL)])].into();
    image
}

#[test]
#[ignore = "needs ebpf, ip"]
fn dsr_replies_come_from_the_entry_nodes_address_once_it_is_learned() {
    let mut entry = published(&with_direct_replies());
    let mut there = published(&peer());
    for (number, dst) in [(NODE_V6, 82), (NODE_V6_SECOND, 82)].into_iter().enumerate() {
        for proto in [TCP, UDP] {
            let client = (CLIENT, 51_000 + number as u16);
            let mut ask = |client: End, flags| {
                let request = Packet { proto, ..tcp(client, dst, if proto == TCP { flags } else { 0 }) };
                let sent = entry.trace(&request.frame()).unwrap().frame;
                assert_eq!(packet::parse_tunnel(&sent[..]).unwrap().kind, Kind::Forward, "as earlier versions take it");
                let taken = there.trace(&sent).unwrap();
                let answer = Packet { src: (mapped(REMOTE), 8080), dst: client, ..request };
                assert_eq!((taken.action, Packet::read(&taken.frame).dst), (TraceAction::Redirected, answer.src));
                let (verdict, frame) = there.trace_reply(&answer.frame()).unwrap();
                assert_eq!(verdict, TC_REDIRECT);
                let by_entry = packet::parse_tunnel(&frame[..]).is_ok();
                let reply = Packet::read(if by_entry { &frame[packet::OUTER..] } else { &frame[..] });
                assert_eq!(reply.src, if by_entry { (inside(dst.0), 82) } else { dst });
                by_entry
            };
            let is_known = proto == UDP;
            assert_eq!(ask(client, SYN), !is_known, "{dst:?}: only half of the address is known");
            assert_eq!([ask(client, ACK), ask((CLIENT, 52_000 + number as u16), SYN)], [false; 2], "{dst:?}");
        }
        let client = (CLIENT, 51_000 + number as u16);
        // The backend's ICMP errors go directly to the client; errors about a reply come through the entry node.
        let taken = tcp(client, (mapped(REMOTE), 8080), ACK).frame();
        let (_, frame) = there.trace_reply(&icmp(mapped(REMOTE), CLIENT, [1, 4], &taken[14..])).unwrap();
        assert_eq!(ends(&frame), [(dst.0, 0), (CLIENT, 0), client, dst]);
        let error = icmp(ROUTER, dst.0, [2, 0], &tcp(dst, client, ACK).frame()[14..]);
        let frame = there.trace(&entry.trace(&error).unwrap().frame).unwrap().frame;
        assert_eq!(ends(&frame), [(ROUTER, 0), (mapped(REMOTE), 0), (mapped(REMOTE), 8080), client]);
        let answer = Packet { proto: UDP, payload: 24, ..tcp((mapped(REMOTE), 8080), client, 0) };
        for offset in [1, 8] {
            let (_, frame) = there.trace_reply(&frag(offset, &answer).frame()).unwrap();
            assert_eq!(frame[22..38], dst.0.octets(), "{offset}");
        }
    }
    // An entry node of an older release sends no address halves.
    let request = tcp((CLIENT, 53_000), (inside(NODE_V6), 82), SYN);
    let mut sent = tunnelled(Kind::Forward, (REMOTE, 8080), &request);
    sent[26..34].copy_from_slice(&[NODE, PEER].concat());
    common::finish_header(&mut sent);
    there.trace(&sent).unwrap();
    let (_, frame) = there.trace_reply(&tcp((mapped(REMOTE), 8080), (CLIENT, 53_000), SYN | ACK).frame()).unwrap();
    assert_eq!(packet::parse_tunnel(&frame[..]).unwrap().kind, Kind::Reply);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn replies_of_a_direct_flow_to_a_virtual_address_do_not_go_by_the_entry() {
    let mut datapath = published(&with_direct_replies());
    let sent = datapath.trace(&to_vip(82, SYN).frame()).unwrap();
    assert_eq!(packet::parse_tunnel(&sent.frame[..]).unwrap().kind, Kind::ForwardDsr);
    let request = tcp((CLIENT, 44_000), (mapped(VIP), 82), SYN);
    datapath.trace(&tunnelled(Kind::ForwardDsr, (LOCAL, 8080), &request)).unwrap();
    let reply = tcp((mapped(LOCAL), 8080), (CLIENT, 44_000), SYN | ACK);
    let (verdict, frame) = datapath.trace_reply(&reply.frame()).unwrap();
    let restored = Packet { src: (mapped(VIP), 82), hops: 63, ..reply.clone() };
    assert_eq!((verdict, Packet::read(&frame)), (TC_REDIRECT, restored));
    for own in [(NODE_V6, 44_000), (NODE_V6_SECOND, 44_000)] {
        let request = Packet { src: own, ..request.clone() };
        datapath.trace(&tunnelled(Kind::ForwardDsr, (LOCAL, 8080), &request)).unwrap();
        let (_, frame) = datapath.trace_reply(&Packet { dst: own, ..reply.clone() }.frame()).unwrap();
        assert_eq!(
            packet::parse_tunnel(&frame[..]).unwrap().kind,
            Kind::Reply,
            "to itself, the node would send nothing"
        );
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_connection_keeps_its_own_port_although_an_earlier_one_had_another() {
    let mut datapath = published(&services());
    let by_peer = |port, flags| tunnelled(Kind::Forward, (LOCAL, 8080), &to_vip(port, flags));
    let seen = |datapath: &mut Datapath, frame: &[u8]| Packet::read(&datapath.trace(frame).unwrap().frame).src;
    seen(&mut datapath, &by_peer(80, SYN));
    assert_ne!(seen(&mut datapath, &by_peer(81, SYN)), (CLIENT, 40_000));
    for port in [80, 81] {
        seen(&mut datapath, &by_peer(port, RST));
    }
    common::forget_aliases(datapath.rig());
    assert_eq!(seen(&mut datapath, &to_vip(81, SYN).frame()), (CLIENT, 40_000));
    assert_eq!(seen(&mut datapath, &by_peer(81, ACK)), (CLIENT, 40_000), "also when it comes by another node");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn two_connections_that_look_the_same_to_a_backend_are_kept_apart() {
    let mut datapath = published(&services());
    let mut deliver = |port, flags| Packet::read(&datapath.trace(&to_vip(port, flags).frame()).unwrap().frame).src;
    let first = deliver(80, SYN);
    let second = deliver(81, SYN);
    assert_eq!(first, (CLIENT, 40_000));
    assert_eq!(second.0, CLIENT, "never the address");
    assert_ne!(second.1, 40_000);
    assert_eq!((deliver(80, ACK), deliver(81, ACK)), (first, second), "for the connections' whole lives");
    for (to, port) in [(first.1, 80), (second.1, 81)] {
        let reply = tcp((mapped(LOCAL), 8080), (CLIENT, to), SYN | ACK);
        let got = Packet::read(&datapath.trace_reply(&reply.frame()).unwrap().1);
        assert_eq!((got.src, got.dst), ((mapped(VIP), port), (CLIENT, 40_000)));
    }
    assert_eq!(count(&datapath, Reason::FlowAliased), 1);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn connection_without_a_backend_is_reset() {
    let before = services();
    let mut datapath = published(&before);
    for dst in [(mapped(VIP), 82), (NODE_V6, 82)] {
        datapath.trace(&Packet { dst, ..to_vip(82, SYN) }.frame()).unwrap();
    }
    let mut after = before.clone();
    after.backends.get_mut(&2).unwrap().flags |= BACKEND_DOWN;
    after.rings.insert(3, ring_of(9_000, 2, &[1]));
    let only_v4 = after.vips.get_mut(&key(VIP, 81)).unwrap();
    only_v4.flags |= VIP_ONLY_IPV4;
    datapath.publish(&diff(&before, &after)).unwrap();
    let cases = [
        (to_vip(83, SYN), Reason::ResetNoBackend),
        (to_vip(82, ACK), Reason::ResetBackendGone),
        (to_vip(81, SYN), Reason::ResetNoBackend),
        (Packet { payload: 100, dst: (NODE_V6, 82), ..to_vip(0, ACK) }, Reason::ResetBackendGone),
    ];
    for (packet, reason) in &cases {
        let before = count(&datapath, *reason);
        let trace = datapath.trace(&packet.frame()).unwrap();
        assert_eq!(
            (trace.action, trace.frame.len()),
            (TraceAction::Transmitted, packet::ipv6::RESET_LEN),
            "{reason:?}"
        );
        let got = Packet::read(&trace.frame);
        assert_eq!((got.src, got.dst, got.flags & RST), (packet.dst, packet.src, RST));
        assert_eq!(trace.frame[0..12], [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 11], "to whom it came from");
        assert_eq!(count(&datapath, *reason), before + 1);
    }
    let stray = tunnelled(Kind::Forward, (REMOTE, 8080), &Packet { dst: (mapped(PEER), 80), ..to_vip(0, ACK) });
    let trace = datapath.trace(&stray).unwrap();
    assert_eq!(packet::parse_tunnel(&trace.frame[..]).unwrap().kind, Kind::Reply, "by way of its entry");
    assert_eq!(Packet::read(&trace.frame[packet::OUTER..]).src, (mapped(PEER), 80));
    assert_eq!(datapath.trace(&to_vip(83, RST).frame()).unwrap().action, TraceAction::Dropped);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn oversized_and_expired_packets_get_icmp_errors() {
    let mut datapath = published(&services());
    let cases = [
        (Packet { payload: 1_400, ..to_vip(82, ACK) }, [2, 0], 1_438, Reason::IcmpTooBigSent),
        (Packet { hops: 1, dst: (NODE_V6, 82), ..to_vip(82, SYN) }, [3, 0], 0, Reason::IcmpTtlExpiredSent),
        (Packet { hops: 1, proto: UDP, ..to_vip(80, 0) }, [3, 0], 0, Reason::IcmpTtlExpiredSent),
    ];
    for (packet, kind, parameter, reason) in cases {
        let frame = packet.frame();
        let trace = datapath.trace(&frame).unwrap();
        assert_eq!(
            (trace.action, trace.frame.len()),
            (TraceAction::Transmitted, packet::ipv6::ERROR_LEN),
            "{reason:?}"
        );
        let f = &trace.frame;
        assert_eq!(f[0..12], [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 11]);
        assert_eq!((f[20], &f[54..56], &f[58..62]), (58, &kind[..], &u32::to_be_bytes(parameter)[..]));
        assert_eq!((&f[22..38], &f[38..54]), (&packet.dst.0.octets()[..], &packet.src.0.octets()[..]));
        assert_eq!(transport_sum(f, 54, 58), 0xffff, "checksum");
        assert_eq!(f[62..], frame[14..62], "the packet it is about");
        assert_eq!(count(&datapath, reason), if packet.proto == UDP { 2 } else { 1 });
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn allocations_and_nodes_reach_each_other_by_mapped_addresses() {
    let mut image = services();
    image.endpoints.get_mut(&addr(LOCAL)).unwrap().ifindex = 2; // packets sent here arrive at the first
    let mut datapath = published(&image);
    let from = (mapped(LOCAL), 50_000);
    for to in [REMOTE, PEER] {
        let packet = tcp(from, (mapped(to), 443), SYN);
        let (verdict, frame) = datapath.trace_reply(&packet.frame()).unwrap();
        assert_eq!((verdict, packet::parse_tunnel(&frame[..]).unwrap().kind), (TC_REDIRECT, Kind::Plain), "{to:?}");
        assert_eq!(Packet::read(&frame[packet::OUTER..]), Packet { hops: 63, ..packet });
        let (_, other) = datapath.trace_reply(&tcp((from.0, 50_001), (mapped(to), 443), SYN).frame()).unwrap();
        assert_ne!(frame[34..36], other[34..36], "networks spread them");
    }
    for stacks in [(mapped(NODE), 22), (mapped([10, 64, 0, 1]), 53), (CLIENT, 443)] {
        let frame = tcp(from, stacks, SYN).frame();
        assert_eq!(datapath.trace_reply(&frame).unwrap(), (TC_NEXT, frame), "{stacks:?}");
    }
    let neighbour = tcp((mapped([10, 64, 0, 9]), 1), (mapped(LOCAL), 443), SYN);
    let (verdict, frame) = datapath.trace_reply(&neighbour.frame()).unwrap();
    assert_eq!((verdict, &frame[..6]), (TC_REDIRECT, &[6; 6][..]));
    let (verdict, _) = datapath.trace_reply(&tcp(from, (mapped([10, 99, 0, 1]), 443), SYN).frame()).unwrap();
    assert_eq!((verdict, count(&datapath, Reason::NoRoute)), (2, 1), "it would come round again");

    for kind in [Kind::Plain, Kind::Reply] {
        let mut send = |to: [u8; 4]| {
            let packet = tcp((mapped(REMOTE), 443), (mapped(to), 50_000), ACK);
            datapath.trace(&tunnelled(kind, ([0; 4], 0), &packet)).unwrap()
        };
        for (to, action) in
            [(LOCAL, TraceAction::Redirected), ([10, 64, 0, 1], TraceAction::ToStack), (NODE, TraceAction::ToStack)]
        {
            let trace = send(to);
            assert_eq!((trace.action, Packet::read(&trace.frame).dst.0), (action, mapped(to)));
        }
        assert_eq!(send([10, 64, 0, 9]).action, TraceAction::Dropped);
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn allocation_cannot_spoof_another_allocation_or_a_node() {
    let mut image = services();
    image.uplink.host_veth_peer = 9;
    let mut datapath = published(&image);
    let sources = [
        mapped(LOCAL),
        CLIENT,
        mapped([10, 64, 0, 9]),
        mapped(REMOTE),
        mapped(PEER),
        mapped(NODE),
        NODE_V6,
        NODE_V6_SECOND,
    ];
    let went = sources.map(|from| {
        let sent = tcp((from, 50_000), (mapped(REMOTE), 443), SYN).frame();
        datapath.trace_reply(&sent).unwrap().0 == TC_REDIRECT
    });
    assert_eq!(went, [true, true, true, false, false, false, false, false]);
    assert_eq!(count(&datapath, Reason::SourceSpoofed), 5);
    let mut guarded = image.clone();
    guarded.uplink.flags |= abi::UPLINK_INTENTIONS;
    datapath.publish(&diff(&image, &guarded)).unwrap();
    let external_backend = tcp((CLIENT, 50_000), (mapped(REMOTE), 443), SYN).frame();
    assert_ne!(
        datapath.trace_reply(&external_backend).unwrap().0,
        TC_REDIRECT,
        "intentions do not apply to external clients"
    );
    assert_eq!(count(&datapath, Reason::SourceSpoofed), 6);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn allocation_cannot_send_icmp_errors_for_another() {
    const OTHER_LOCAL: [u8; 4] = [10, 64, 0, 5];
    let mut image = services();
    image.endpoints.insert(addr(OTHER_LOCAL), Endpoint { ifindex: 2, ..image.endpoints[&addr(LOCAL)] });
    image.backends.insert(9, backend(OTHER_LOCAL, 8080, 0));
    add_service(&mut image, key(VIP, 99), 9, &[9]);
    image.uplink.host_veth_peer = 9;
    let mut datapath = published(&image);
    let went = [(80, LOCAL), (99, OTHER_LOCAL)].map(|(port, instance)| {
        let client = (CLIENT, 41_000 + port);
        datapath.trace(&Packet { src: client, ..to_vip(port, SYN) }.frame()).unwrap();
        let got = tcp(client, (mapped(instance), 8080), SYN).frame();
        datapath.trace_reply(&icmp(mapped(LOCAL), CLIENT, [1, 4], &got[14..])).unwrap().0 == TC_REDIRECT
    });
    assert_eq!((went, count(&datapath, Reason::SourceSpoofed)), ([true, false], 1));
}

/// The kernel rejects packets from outside if it would have to reply to its own address.
#[test]
#[ignore = "needs ebpf, ip"]
fn a_node_reaches_its_own_instance_by_way_of_another_node() {
    let mut datapath = published(&services());
    let client = (NODE_V6, 50_000);
    let original_dst = (mapped(PEER), 80);
    let instance = (mapped(NODE), 20_000);
    let request = tunnelled(Kind::Forward, (NODE, 20_000), &tcp(client, original_dst, SYN));
    let trace = datapath.trace(&request).unwrap();
    let seen = Packet::read(&trace.frame);
    assert_eq!((trace.action, seen.src, seen.dst), (TraceAction::ToStack, (original_dst.0, client.1), instance));
    let (_, frame) = datapath.trace_reply(&tcp(instance, seen.src, SYN | ACK).frame()).unwrap();
    assert_eq!(packet::parse_tunnel(&frame[..]).unwrap().kind, Kind::Reply);
    let back = Packet::read(&frame[packet::OUTER..]);
    assert_eq!((back.src, back.dst), (original_dst, client));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn allocation_packets_to_a_service_are_balanced_and_may_hairpin() {
    let mut datapath = published(&services());
    let alloc = mapped([10, 64, 0, 3]);
    let mut send = |packet: &Packet| datapath.trace_reply(&packet.frame()).unwrap();
    for proto in [TCP, UDP] {
        let request =
            |from: Ipv6Addr, dst: End| Packet { proto, ..tcp((from, 38_000), dst, if proto == TCP { SYN } else { 0 }) };
        for dst in [(mapped(VIP), 80), (NODE_V6, 80), (NODE_V6_SECOND, 80)] {
            // First another local allocation, then the allocation itself.
            for (from, seen) in [(alloc, alloc), (mapped(LOCAL), dst.0)] {
                let packet = request(from, dst);
                let (verdict, frame) = send(&packet);
                let got = Packet::read(&frame);
                assert_eq!((verdict, got.src.0, got.dst), (TC_REDIRECT, seen, (mapped(LOCAL), 8080)), "{dst:?}");
                let reply = Packet { src: got.dst, dst: got.src, ..packet.clone() };
                let (_, frame) = send(&reply);
                let back = Packet::read(&frame);
                assert_eq!((back.src, back.dst), (dst, (from, 38_000)), "{dst:?}");
            }
        }
        for dst in [(mapped(VIP), 82), (NODE_V6, 82), (NODE_V6_SECOND, 82)] {
            let (verdict, frame) = send(&request(alloc, dst));
            let kind = packet::parse_tunnel(&frame[..]).unwrap().kind;
            assert_eq!((verdict, kind), (TC_REDIRECT, Kind::Forward));
            assert_eq!(Packet::read(&frame[packet::OUTER..]).dst, (inside(dst.0), 82));
        }
    }
    let (_, frame) = send(&tcp((alloc, 38_001), (mapped(VIP), 83), SYN));
    let refused = Packet::read(&frame);
    assert_eq!((refused.src, refused.dst, refused.flags & RST), ((mapped(VIP), 83), (alloc, 38_001), RST));
}

/// An external instance.
const EXTERNAL_BACKEND: End = (Ipv6Addr::new(0x2001, 0xdb8, 77, 0, 0, 0, 0, 9), 5432);

/// Port 90 of the virtual address and of the node's own leads to an external instance.
fn external_services() -> MapImage {
    let mut image = services();
    let surrogate = Ip6::from(EXTERNAL_BACKEND.0).surrogate();
    image.external_ipv6.insert(surrogate, EXTERNAL_BACKEND.0.into());
    let external = backend(surrogate.to_bytes(), EXTERNAL_BACKEND.1, abi::NODE_EXTERNAL);
    image.backends.insert(9, abi::Backend { flags: abi::BACKEND_EXTERNAL, ..external });
    for (ring, address) in (70..).zip([VIP, NODE, Ip6::from(NODE_V6_SECOND).surrogate().to_bytes()]) {
        add_service(&mut image, key(address, 90), ring, &[9]);
        image.vips.insert(abi::VipKey { proto: UDP, ..key(address, 90) }, image.vips[&key(address, 90)]);
    }
    image
}

/// A network namespace whose interface `e0` has a router, behind which everybody else is.
fn routed_netns() -> Netns {
    let netns = Netns::new();
    netns.sh(&format!(
        "ip link add e0 type veth peer name e1; ip link set e0 up; ip link set e1 up
         ip addr add {NODE_V6}/128 dev e0 nodad
         ip -6 neigh add {ROUTER} lladdr 02:00:00:00:00:01 dev e0 nud permanent
         ip -6 route add {ROUTER} dev e0; ip -6 route add default via {ROUTER} dev e0
         echo 1 > /proc/sys/net/ipv6/conf/all/forwarding"
    ));
    netns
}

/// Compares what is expected, what the host build of `packet` makes of the frame, and what the programs do. An end with
/// port 0 may have any. Returns the packet's source, and the frame.
fn forwarded(netns: &Netns, datapath: &mut Datapath, sent: &Packet, [src, dst]: [End; 2]) -> (End, Vec<u8>) {
    let trace = netns.within(|| datapath.trace(&sent.frame()).unwrap());
    assert_eq!(trace.action, TraceAction::Transmitted, "{sent:?}: {:?}", datapath.drop_counters());
    let found = Packet::read(&trace.frame);
    let src = if src.1 == 0 { (src.0, found.src.1) } else { src };
    assert_eq!(found, Packet { src, dst, hops: 63, ..sent.clone() });
    let mut by_host = sent.frame();
    let ip = packet::ipv6::Ipv6::parse(&by_host[..], packet::L3).unwrap();
    let (ip, l4) = ip.parse_first_transport(&by_host[..], packet::L3).unwrap();
    let [src_port, dst_port] = [src.1, dst.1].map(Be16::new);
    let ends = packet::ipv6::Rewrite { src: src.0.into(), dst: dst.0.into(), src_port, dst_port };
    packet::ipv6::rewrite(&mut by_host[..], packet::L3, &ip, &l4, &ends).unwrap();
    assert_eq!(trace.frame[12..], by_host[12..], "the host build differs");
    (src, trace.frame)
}

#[test]
#[ignore = "needs ebpf, ip"]
fn external_backend_sees_the_node_and_clients_see_the_service() {
    let netns = routed_netns();
    let mut image = external_services();
    image.uplink.ifindex = netns.within(|| nix::net::if_::if_nametoindex("e0").unwrap());
    let mut datapath = published(&image);
    let original_dst =
        [TCP, UDP].into_iter().flat_map(|proto| [mapped(VIP), NODE_V6, NODE_V6_SECOND].map(|dst| (proto, (dst, 90))));
    for (port, (proto, original_dst)) in (47_000..).zip(original_dst) {
        let client = (CLIENT, port);
        let flags = |flags| if proto == TCP { flags } else { 0 };
        let request = |flag| Packet { proto, payload: 5, ..tcp(client, original_dst, flags(flag)) };
        let (seen, sent) = forwarded(&netns, &mut datapath, &request(SYN), [(NODE_V6, 0), EXTERNAL_BACKEND]);
        assert!(abi::SNAT_PORTS.contains(&seen.1), "{seen:?}");
        let answer = Packet { proto, payload: 1_400, ..tcp(EXTERNAL_BACKEND, seen, flags(SYN | ACK)) };
        let (_, back) = forwarded(&netns, &mut datapath, &answer, [original_dst, client]);
        forwarded(&netns, &mut datapath, &request(ACK), [seen, EXTERNAL_BACKEND]);
        forwarded(&netns, &mut datapath, &frag(1, &request(ACK)), [seen, EXTERNAL_BACKEND]);
        forwarded(&netns, &mut datapath, &frag(1, &answer), [original_dst, client]);

        // Packets without ports follow those with ports.
        let later = |from, to| frag(8, &Packet { src: (from, 1), dst: (to, 2), ..request(ACK) }).frame();
        let follow = [
            (later(CLIENT, original_dst.0), [NODE_V6, EXTERNAL_BACKEND.0], None),
            (later(EXTERNAL_BACKEND.0, NODE_V6), [original_dst.0, CLIENT], None),
            (icmp(ROUTER, NODE_V6, [2, 0], &sent[14..]), [ROUTER, CLIENT], Some([client, original_dst])),
            (
                icmp(ROUTER, original_dst.0, [2, 0], &back[14..]),
                [NODE_V6, EXTERNAL_BACKEND.0],
                Some([EXTERNAL_BACKEND, seen]),
            ),
        ];
        for (frame, [src, dst], quoted) in follow {
            let trace = netns.within(|| datapath.trace(&frame).unwrap());
            let found = &trace.frame;
            assert_eq!((trace.action, found[21]), (TraceAction::Transmitted, 63), "{frame:02x?}");
            assert_eq!((&found[22..38], &found[38..54]), (&src.octets()[..], &dst.octets()[..]));
            match quoted {
                Some([from, to]) => {
                    assert_eq!((ends(found), &found[58..62]), ([(src, 0), (dst, 0), from, to], &frame[58..62]));
                }
                None => assert_eq!(found[54..], frame[54..]),
            }
        }
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn only_the_external_backend_reaches_its_snat_clients() {
    let mut datapath = published(&external_services());
    datapath.trace(&tcp((CLIENT, 48_000), (NODE_V6, 90), SYN).frame()).unwrap();
    let port = datapath.flows().unwrap().keys().next().unwrap().client_port.get();
    let other = (Ipv6Addr::new(0x2001, 0xdb8, 77, 0, 0, 0, 0, 10), EXTERNAL_BACKEND.1);
    for (from, to) in
        [(other, (NODE_V6, port)), (EXTERNAL_BACKEND, (NODE_V6, port ^ 1)), (EXTERNAL_BACKEND, (NODE_V6_SECOND, port))]
    {
        let frame = tcp(from, to, ACK).frame();
        let trace = datapath.trace(&frame).unwrap();
        assert_eq!((trace.action, trace.frame), (TraceAction::ToStack, frame), "{from:?} {to:?}");
    }
    let clients = datapath.clients_ipv6(&datapath.flows().unwrap(), None, std::iter::empty()).unwrap();
    assert_eq!(clients.values().map(|seen| *seen.client.ip()).collect::<Vec<_>>(), [CLIENT]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn ipv6_is_untouched_without_an_overlay_prefix() {
    let mut image = services();
    image.uplink.ipv6_prefix = Ip6::default();
    let mut datapath = published(&image);
    for packet in [to_vip(80, SYN), Packet { dst: (NODE_V6, 80), ..to_vip(80, SYN) }] {
        let frame = packet.frame();
        assert_eq!(datapath.trace(&frame).unwrap().action, TraceAction::ToStack);
        assert_eq!(datapath.trace_reply(&frame).unwrap(), (TC_NEXT, frame));
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn hostile_frames_neither_crash_nor_abort() {
    let mut datapath = published(&services());
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    let mut random = move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    let options = (60, vec![0; 8]);
    let seeds = [
        to_vip(80, SYN).frame(),
        Packet { extensions: vec![options.clone(), options], ..to_vip(82, ACK) }.frame(),
        tunnelled(Kind::Forward, (LOCAL, 8080), &to_vip(82, SYN)),
    ];
    for round in 0..12_000 {
        let mut frame = seeds[round % 3].clone();
        for _ in 0..random() % 4 {
            let at = random() as usize % frame.len();
            frame[at] = random() as u8;
        }
        frame.truncate(14 + random() as usize % (frame.len() - 13));
        assert_ne!(datapath.trace(&frame).unwrap().action, TraceAction::Aborted, "{frame:?}");
        if frame.len() >= 74 {
            common::model::observe_veth(&mut datapath, &frame);
        }
    }
}

/// From just an Ethernet header to more than any MTU, with valid and invalid headers.
#[test]
#[ignore = "needs ebpf, ip"]
fn frames_of_every_length_have_a_verdict_and_every_drop_a_reason() {
    let mut datapath = published(&services());
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut noise = || {
        state = (state ^ state >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9).wrapping_add(1);
        (state >> 32) as u8
    };
    for len in packet::ETHERNET..1_700 {
        let port = 80 + len as u16 % 4;
        let sent = Packet { payload: len, ..to_vip(port, SYN) };
        let from_inside = Packet { src: (mapped([10, 64, 0, 3]), 1), ..sent.clone() }.frame();
        let in_tunnel = tunnelled(Kind::Forward, (LOCAL, 8080), &sent);
        let random: Vec<u8> = sent.frame()[..14].iter().copied().chain((14..len).map(|_| noise())).collect();
        for frame in [&random[..], &sent.frame()[..len], &in_tunnel[..len], &from_inside[..len]] {
            assert_ne!(
                common::model::observe_uplink(&mut datapath, frame).action,
                TraceAction::Aborted,
                "{frame:02x?}"
            );
            if len >= 74 {
                common::model::observe_veth(&mut datapath, frame);
            }
        }
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn random_frames_get_the_same_verdict_in_the_kernel_and_the_model() {
    let image = services();
    let mut datapath = published(&image);
    let datagram = |port| Packet { proto: UDP, payload: 30, ..to_vip(port, 0) };
    let packets = [
        to_vip(80, SYN),
        to_vip(82, ACK),
        to_vip(83, SYN),
        datagram(80),
        datagram(82),
        Packet { dst: (NODE_V6, 80), ..to_vip(80, ACK) },
        Packet { dst: (NODE_V6_SECOND, 82), ..to_vip(82, ACK) },
        Packet { dst: (NODE_V6, 82), payload: 1_400, ..to_vip(82, ACK) },
        Packet { hops: 1, ..to_vip(82, SYN) },
        Packet { extensions: vec![(60, vec![0; 8])], ..to_vip(82, SYN) },
        Packet { src: (mapped([10, 64, 0, 3]), 40_000), ..to_vip(82, SYN) },
        Packet { src: (mapped([10, 64, 0, 3]), 40_000), ..datagram(80) },
    ];
    let in_tunnel = [(LOCAL, Kind::Forward), (NODE, Kind::Forward), (REMOTE, Kind::Forward), (LOCAL, Kind::Plain)];
    let from_node = in_tunnel.map(|(to, kind)| {
        let dst = if kind == Kind::Plain { (mapped(to), 80) } else { (mapped(PEER), 80) };
        tunnelled(kind, (to, 8080), &Packet { dst, ..to_vip(80, ACK) })
    });
    let seeds = packets.iter().map(Packet::frame).chain(from_node).collect();
    common::model::hold_against(&mut datapath, &image, seeds, 2_000);
}
