//! Compares three predictions for each packet: an explicit table, the host build of `packet` with the
//! same map image (`common::model`), and the loaded programs. Random frames are compared between the
//! latter two.

mod hooks;
mod ipv6;

use std::{
    collections::BTreeMap,
    net::{IpAddr, TcpListener, TcpStream},
};

use crate::common::{
    model::{self, FrameOutcome},
    *,
};
use abi::{
    BACKEND_DOWN, Be16, Endpoint, POLICY_DSR, POLICY_SOURCES, PROTO_ICMP, PROTO_UDP, Policy, SOURCE_OF_VIPS, Source,
    VIP_CLUSTER_IP, VIP_ECHO, VIP_ONLY_IPV6, VIP_POLICY, VipKey, VipValue,
};
use bpf_loader::{Reason, TraceAction};
use dataplane::{MapImage, diff};
use packet::{ETHERNET, IPV4, Inner, Ipv4, Kind, L3, OUTER, Outer, Skip, Target, Transport};

/// For each frontend port and its kind of backend, what happens to each kind of segment. `alloc`,
/// `host` and `node` are destinations, `stack` means passed on unchanged; all other words are the
/// counted reason.
const TCP_TABLE: &str = "
    port  behind      syn               ack                     rst               ttl1              big                     options           piece
    80    local       alloc             alloc                   alloc             told_ttl_expired  alloc                   alloc             alloc
    81    remote      node              node                    node              told_ttl_expired  told_too_big            node              node
    82    host        host              host                    host              told_ttl_expired  host                    host              host
    83    nothing     reset_no_backend  reset_no_backend        no_backend        reset_no_backend  reset_no_backend        reset_no_backend  reset_no_backend
    84    down        backend_down      reset_backend_gone      backend_down      backend_down      reset_backend_gone      backend_down      reset_backend_gone
    85    unresolved  node_unresolved   node_unresolved         node_unresolved   told_ttl_expired  told_too_big            node_unresolved   node_unresolved
    86    missing     not_our_endpoint  reset_not_our_endpoint  not_our_endpoint  told_ttl_expired  reset_not_our_endpoint  not_our_endpoint  reset_not_our_endpoint
    87    strangers   source_refused    source_refused          source_refused    source_refused    source_refused          source_refused    source_refused
    88    friends     node              node                    node              told_ttl_expired  told_too_big            node              node
    89    direct      direct            direct                  direct            told_ttl_expired  told_too_big            direct            direct
    90    sticky      alloc             alloc                   alloc             told_ttl_expired  alloc                   alloc             alloc
    91    ipv6        reset_no_backend  reset_no_backend        no_backend        reset_no_backend  reset_no_backend        reset_no_backend  reset_no_backend
    92    inside      source_refused    source_refused          source_refused    source_refused    source_refused          source_refused    source_refused
    443   nobody      stack             stack                   stack             stack             stack                   stack             stack
";

/// The same for UDP datagrams.
const UDP_TABLE: &str = "
    port  behind      plain             unsummed          ttl1              big               options           piece
    80    local       alloc             alloc             told_ttl_expired  alloc             alloc             alloc
    81    remote      node              node              told_ttl_expired  told_too_big      node              node
    82    host        host              host              told_ttl_expired  host              host              host
    83    nothing     no_backend        no_backend        no_backend        no_backend        no_backend        no_backend
    84    down        backend_down      backend_down      backend_down      backend_down      backend_down      backend_down
    86    missing     not_our_endpoint  not_our_endpoint  told_ttl_expired  not_our_endpoint  not_our_endpoint  not_our_endpoint
    87    strangers   source_refused    source_refused    source_refused    source_refused    source_refused    source_refused
    89    direct      direct            direct            told_ttl_expired  told_too_big      direct            direct
    92    inside      source_refused    source_refused    source_refused    source_refused    source_refused    source_refused
    443   nobody      stack             stack             stack             stack             stack             stack
";

/// Packets from another node's tunnel, by the backend that it chose.
const TUNNEL_TABLE: &str = "
    port  behind      syn               ack                     rst               ttl1              options           piece                   later             plain
    80    local       alloc             alloc                   alloc             ttl_expired       tunnel_malformed  alloc                   alloc             alloc
    82    host        host              host                    host              ttl_expired       tunnel_malformed  host                    host              host
    86    missing     not_our_endpoint  reset_not_our_endpoint  not_our_endpoint  ttl_expired       tunnel_malformed  reset_not_our_endpoint  not_our_endpoint  not_our_endpoint
";

/// Packets that an allocation sends without the socket programs. `alloc` is another local allocation;
/// `plain` is a UDP datagram.
const VETH_TABLE: &str = "
    port  behind      syn               ack                     rst               ttl1              piece                   options           plain
    80    local       alloc             alloc                   alloc             ttl_expired       alloc                   alloc             alloc
    81    remote      node              node                    node              ttl_expired       node                    node              node
    82    host        host              host                    host              ttl_expired       host                    host              host
    83    nothing     reset_no_backend  reset_no_backend        no_backend        reset_no_backend  reset_no_backend        reset_no_backend  no_backend
    84    down        backend_down      reset_backend_gone      backend_down      backend_down      reset_backend_gone      backend_down      backend_down
    85    unresolved  node_unresolved   node_unresolved         node_unresolved   ttl_expired       node_unresolved         node_unresolved   node_unresolved
    86    missing     not_our_endpoint  reset_not_our_endpoint  not_our_endpoint  ttl_expired       reset_not_our_endpoint  not_our_endpoint  not_our_endpoint
    87    strangers   source_refused    source_refused          source_refused    source_refused    source_refused          source_refused    source_refused
    88    friends     node              node                    node              ttl_expired       node                    node              node
    89    direct      node              node                    node              ttl_expired       node                    node              node
    90    sticky      alloc             alloc                   alloc             ttl_expired       alloc                   alloc             alloc
    91    ipv6        reset_no_backend  reset_no_backend        no_backend        reset_no_backend  reset_no_backend        reset_no_backend  no_backend
    92    inside      alloc             alloc                   alloc             ttl_expired       alloc                   alloc             alloc
    443   nobody      stack             stack                   stack             stack             stack                   stack             stack
";

/// An allocation that is not an instance of any service.
const ALLOC: [u8; 4] = [10, 64, 0, 3];
const HOST: ([u8; 4], u16) = (NODE, 20_000);
/// linux/pkt_cls.h
const TC_REDIRECT: u32 = 7;
const MISSING: [u8; 4] = [10, 64, 0, 9];

/// A frontend for each kind of backend, for TCP and UDP.
fn services() -> MapImage {
    let mut image = image();
    let endpoint = Endpoint { ifindex: 1, mac: [2, 1, 0, 0, 0, 2], host_mac: [2, 1, 0, 0, 0, 1] };
    image.endpoints.insert(addr(LOCAL), endpoint);
    image.nodes.insert(2, abi::Node { addr: addr([10, 77, 0, 13]), dmac: [0; 6], flags: 0 });
    let backends = [
        (1, backend(LOCAL, 8080, 0)),
        (2, backend(REMOTE, 8080, 1)),
        (3, backend(HOST.0, HOST.1, 0)),
        (4, abi::Backend { flags: BACKEND_DOWN, ..backend(REMOTE, 9, 1) }),
        (5, backend([10, 64, 0, 130], 1, 2)),
        (6, backend(MISSING, 9, 0)),
    ];
    image.backends.extend(backends);
    let behind = [1, 2, 3, 0, 4, 5, 6, 2, 2, 2, 1, 1, 1];
    for (proto, base) in [(TCP, 1), (PROTO_UDP, 21)] {
        for ((port, id), ring) in (80..).zip(behind).zip(base..) {
            let ids = if id == 0 { vec![] } else { vec![id] };
            add_service(&mut image, VipKey { proto, ..key(VIP, port) }, ring, &ids);
        }
        for (port, affinity, flags) in
            [(87, 0, POLICY_SOURCES), (88, 0, POLICY_SOURCES), (89, 0, POLICY_DSR), (90, 60, 0)]
        {
            let ring = base + u32::from(port - 80);
            image.vips.get_mut(&VipKey { proto, ..key(VIP, port) }).unwrap().flags = VIP_POLICY;
            image.policies.insert(ring, Policy { affinity, flags, service: 1, original_dst: ring });
        }
        image.vips.get_mut(&VipKey { proto, ..key(VIP, 91) }).unwrap().flags = VIP_ONLY_IPV6;
        image.vips.get_mut(&VipKey { proto, ..key(VIP, 92) }).unwrap().flags = VIP_CLUSTER_IP;
        for (frontend, network, len) in [(base + 7, [192, 0, 2, 0], 24), (base + 8, [10, 0, 0, 0], 8)] {
            image.sources.insert((Source { frontend: frontend.into(), addr: IpAddr::from(network).into() }, 96 + len));
        }
    }
    let echo = VipKey { addr: addr(VIP), port: Be16::default(), proto: PROTO_ICMP, pad: 0 };
    image.vips.insert(echo, VipValue { frontend: 0, flags: VIP_ECHO, ring: 0 });
    image
}

/// Builds the packet for a column of the tables, from the client's port to the frontend's.
fn packet_of(column: &str, proto: u8, from: u16, port: u16) -> Vec<u8> {
    packet_from((CLIENT, from), column, proto, port)
}

fn packet_from(source: ([u8; 4], u16), column: &str, proto: u8, port: u16) -> Vec<u8> {
    let flags = match column {
        "syn" | "ttl1" | "options" => SYN,
        "rst" => RST,
        _ => ACK,
    };
    let udp = proto == PROTO_UDP || column == "plain";
    let payload = if column == "big" { 1400 } else { 16 };
    let ttl = if column == "ttl1" { 1 } else { 64 };
    let segment = Segment { payload, ttl, ..Segment::new(source, (VIP, port), flags) };
    let mut frame = if udp { datagram(&segment, column != "unsummed") } else { segment.frame() };
    match column {
        "options" => drop(frame.splice(34..34, [7, 7, 4, 0, 0, 0, 0, 0])),
        "piece" => frame[20] = 0x20,
        "later" => frame[21] = 100,
        _ => {}
    }
    if column == "options" {
        frame[14] = 0x47;
        let total = (frame.len() - L3) as u16;
        frame[16..18].copy_from_slice(&total.to_be_bytes());
    }
    finish_header(&mut frame);
    frame
}

fn datagram(of: &Segment, summed: bool) -> Vec<u8> {
    let mut f = of.frame();
    f[23] = PROTO_UDP;
    let len = (f.len() - L3 - IPV4) as u16;
    f[38..40].copy_from_slice(&len.to_be_bytes());
    f[40..42].fill(0);
    if summed {
        let total = !sum(&f[34..], u32::from(PROTO_UDP) + u32::from(len) + u32::from(sum(&f[26..34], 0)));
        f[40..42].copy_from_slice(&total.to_be_bytes());
    }
    f
}

fn tunnelled(kind: Kind, target: Target, inner: &[u8]) -> Vec<u8> {
    let outer = Outer {
        src_mac: [2, 0, 0, 0, 0, 12],
        dst_mac: [2, 0, 0, 0, 0, 11],
        src: addr(PEER),
        dst: addr(NODE),
        src_port: Be16::new(50_000),
        inner_len: (inner.len() - ETHERNET) as u16,
        kind,
        target,
    };
    [&outer.bytes()[..], inner].concat()
}

struct Table {
    datapath: Pooled,
    image: MapImage,
}

impl Table {
    fn new() -> Self {
        Self::of(services())
    }

    fn of(image: MapImage) -> Self {
        Self { datapath: published(&image), image }
    }

    /// Runs the uplink's program.
    fn run(&mut self, frame: &[u8]) -> FrameOutcome {
        model::observe_uplink(&mut self.datapath, frame)
    }

    /// Runs the program on the sending allocation's veth.
    fn send(&mut self, frame: &[u8]) -> FrameOutcome {
        model::observe_veth(&mut self.datapath, frame)
    }

    /// Compares all three predictions.
    fn check(&mut self, name: &str, frame: &[u8], expected: &str) {
        let outcome = self.run(frame);
        assert_eq!(word_of(&outcome, frame), expected, "{name}");
        assert_eq!(model::uplink(&self.image, frame).as_ref(), Some(&outcome), "{name}: the host build differs");
    }

    fn check_sent(&mut self, name: &str, frame: &[u8], expected: &str) {
        let outcome = self.send(frame);
        assert_eq!(word_of_sent(&outcome, frame), expected, "{name}");
        assert_eq!(model::veth(&self.image, frame).as_ref(), Some(&outcome), "{name}: the host build differs");
    }
}

/// The word for a result in the tables. Also checks that a forwarded packet is valid.
fn word_of(outcome: &FrameOutcome, sent: &[u8]) -> String {
    if let Some(reason) = outcome.counted {
        return reason.name().to_owned();
    }
    if outcome.frame == sent {
        assert_eq!(outcome.action, TraceAction::ToStack);
        return "stack".to_owned();
    }
    if packet::ether_type(&outcome.frame[..]) == Err(Skip::Vlan) {
        assert_eq!((&outcome.frame[12..16], outcome.action), (&sent[12..16], TraceAction::ToStack), "in its VLAN");
        let bare = |frame: &[u8]| [&frame[..12], &frame[16..]].concat();
        return word_of(&FrameOutcome { frame: bare(&outcome.frame), ..outcome.clone() }, &bare(sent));
    }
    let outer = Ipv4::parse_any(&outcome.frame[..], L3).unwrap();
    if let Ok(Inner { kind, target }) = packet::parse_tunnel(&outcome.frame[..])
        && outer.dst == addr(PEER)
    {
        assert_eq!(
            (outcome.action, target.addr, target.port),
            (TraceAction::Transmitted, addr(REMOTE), Be16::new(8080))
        );
        assert_sound(&outcome.frame[OUTER..], CLIENT);
        return if kind == Kind::ForwardDsr { "direct" } else { "node" }.to_owned();
    }
    assert_sound(&outcome.frame, CLIENT);
    match outcome.action {
        TraceAction::Redirected => assert_eq!(outer.dst, addr(LOCAL)),
        _ => assert_eq!((outcome.action, outer.dst), (TraceAction::ToStack, addr(HOST.0))),
    }
    if outcome.action == TraceAction::Redirected { "alloc" } else { "host" }.to_owned()
}

/// Like `word_of`, for a packet from an allocation.
fn word_of_sent(outcome: &FrameOutcome, sent: &[u8]) -> String {
    if let Some(reason) = outcome.counted {
        return reason.name().to_owned();
    }
    if outcome.frame == sent {
        assert_eq!(outcome.action, TraceAction::ToStack);
        return "stack".to_owned();
    }
    if let Ok(Inner { kind, target }) = packet::parse_tunnel(&outcome.frame[..]) {
        assert_eq!((kind, target.addr), (Kind::Forward, addr(REMOTE)));
        assert_sound(&outcome.frame[OUTER..], ALLOC);
        return "node".to_owned();
    }
    assert_sound(&outcome.frame, ALLOC);
    let to = Ipv4::parse_any(&outcome.frame[..], L3).unwrap().dst;
    if outcome.action == TraceAction::Redirected {
        assert_eq!(to, addr(LOCAL));
        return "alloc".to_owned();
    }
    assert_eq!(to, addr(HOST.0));
    "host".to_owned()
}

/// Checks for valid checksums and the client's original address.
fn assert_sound(f: &[u8], client: [u8; 4]) {
    assert_eq!(sum(&f[L3..L3 + IPV4], 0), 0xffff, "IPv4 checksum");
    let ip = Ipv4::parse_any(f, L3).unwrap();
    assert_eq!(ip.src, addr(client));
    let Ok(whole) = Ipv4::parse(f, L3) else { return };
    let l4 = Transport::parse(f, L3, &whole).unwrap();
    let at = if l4.is_tcp() { 50 } else { 40 };
    if l4.is_tcp() || f[at..at + 2] != [0, 0] {
        let len = u32::from(whole.total_len) - IPV4 as u32;
        let pseudo = u32::from(whole.proto) + len + u32::from(sum(&f[26..34], 0));
        assert_eq!(sum(&f[34..L3 + usize::from(whole.total_len)], pseudo), 0xffff, "transport checksum");
    }
}

/// The cells of a table: the frontend's port, its kind of backend, the column's name, and the content.
fn cells(table: &'static str) -> impl Iterator<Item = (u16, &'static str, &'static str, &'static str)> {
    let mut lines =
        table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>()).filter(|line| !line.is_empty());
    let columns = lines.next().unwrap();
    lines.flat_map(move |line| {
        assert_eq!(line.len(), columns.len(), "{line:?}");
        let port = line[0].parse().unwrap();
        let behind = line[1];
        let cells = columns.clone().into_iter().zip(line).skip(2);
        cells.map(move |(column, outcome)| (port, behind, column, outcome)).collect::<Vec<_>>()
    })
}

#[test]
#[ignore = "needs ebpf, ip"]
fn every_packet_gets_the_verdict_of_the_model() {
    let mut rig = Table::new();
    let mut rows = 0_u16;
    for (table, proto) in [(TCP_TABLE, TCP), (UDP_TABLE, PROTO_UDP)] {
        for (port, behind, column, outcome) in cells(table) {
            rows += 1; // each one is a separate flow
            rig.check(
                &format!("{proto}: {column} to {behind}"),
                &packet_of(column, proto, 10_000 + rows, port),
                outcome,
            );
        }
    }
    let targets = BTreeMap::from([(80, (LOCAL, 8080)), (82, HOST), (86, (MISSING, 9))]);
    for (port, behind, column, outcome) in cells(TUNNEL_TABLE) {
        rows += 1;
        let proto = if column == "plain" { PROTO_UDP } else { TCP };
        let target = Target { addr: addr(targets[&port].0), port: Be16::new(targets[&port].1), proto };
        let inner = packet_of(column, proto, 10_000 + rows, port);
        rig.check(
            &format!("{column} for {behind} out of a tunnel"),
            &tunnelled(Kind::Forward, target, &inner),
            outcome,
        );
    }
    for (port, behind, column, outcome) in cells(VETH_TABLE) {
        rows += 1;
        let proto = if column == "plain" { PROTO_UDP } else { TCP };
        let frame = packet_from((ALLOC, 10_000 + rows), column, proto, port);
        rig.check_sent(&format!("an allocation's {column} to {behind}"), &frame, outcome);
    }
    for (name, frame, outcome) in others() {
        rows += 1;
        rig.check(name, &frame, outcome);
    }
    println!("{rows} rows, each three ways");
    assert!(rows >= 150, "{rows}");
}

/// Frames that are not TCP segments or UDP datagrams of a client.
fn others() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let syn = Segment::new((CLIENT, 9_999), (VIP, 80), SYN).frame();
    let edited = |at: usize, bytes: &[u8]| {
        let mut frame = syn.clone();
        frame[at..at + bytes.len()].copy_from_slice(bytes);
        frame
    };
    let tagged = |frame: &[u8], tags: &[u8]| [&frame[..12], tags, &frame[12..]].concat();
    let to = |port| packet_of("syn", TCP, 9_996, port);
    let of_last_hop = packet_of("ttl1", TCP, 9_994, 81);
    let out_of_tunnel = tunnelled(
        Kind::Forward,
        Target { addr: addr(LOCAL), port: Be16::new(8080), proto: TCP },
        &packet_of("syn", TCP, 9_995, 81),
    );
    let from_unknown_peer = {
        let mut frame = tunnelled(Kind::Forward, Target::default(), &syn);
        frame[29] = 99;
        frame
    };
    let mut stray = packet_of("later", TCP, 9_998, 80);
    stray[18] = 1; // belongs to another datagram
    finish_header(&mut stray);
    let plain = |dst| tunnelled(Kind::Plain, Target::default(), &Segment::new((REMOTE, 1), (dst, 2), SYN).frame());
    vec![
        ("ARP", edited(12, &[0x08, 0x06]), "stack"),
        ("IPv6 in an overlay without IPv6", edited(12, &[0x86, 0xdd]), "stack"),
        ("of a VLAN, for an allocation", tagged(&to(80), &[0x81, 0, 0, 5]), "alloc"),
        ("of a VLAN, for another node", tagged(&to(81), &[0x81, 0, 0xa0, 5]), "node"),
        ("of a VLAN, for the node's own stack", tagged(&to(82), &[0x81, 0, 0, 5]), "host"),
        ("of a VLAN, for a service without instances", tagged(&to(83), &[0x81, 0, 0, 5]), "reset_no_backend"),
        ("of a VLAN, at its last hop", tagged(&of_last_hop, &[0x81, 0, 0, 5]), "told_ttl_expired"),
        ("of a VLAN, for nobody", tagged(&to(443), &[0x81, 0, 0, 5]), "stack"),
        ("of a VLAN, and not IP", tagged(&edited(12, &[0x08, 0x06]), &[0x81, 0, 0, 5]), "vlan_tagged"),
        ("of a VLAN in another one", tagged(&syn, &[0x88, 0xa8, 0, 0, 0x81, 0, 1, 0]), "vlan_tagged"),
        ("urgent", tagged(&to(80), &[0x81, 0, 0xa0, 0]), "alloc"),
        ("urgent twice", tagged(&to(81), &[0x88, 0xa8, 0xe0, 0, 0x81, 0, 0xe0, 0]), "node"),
        ("urgent ARP", tagged(&edited(12, &[0x08, 0x06]), &[0x81, 0, 0xa0, 0]), "vlan_tagged"),
        ("urgent and out of a tunnel", tagged(&out_of_tunnel, &[0x81, 0, 0xc0, 0]), "alloc"),
        ("shorter than it says", syn[..50].to_vec(), "truncated"),
        ("IPv4 in name only", edited(14, &[0x65]), "stack"),
        ("a header of 16 bytes", edited(14, &[0x44]), "truncated"),
        ("GRE", edited(23, &[47]), "stack"),
        ("echo to another address", icmp([10, 99, 0, 1], [8, 0], &[0; 24]), "stack"),
        ("an answer to an echo", icmp(VIP, [0, 0], &[0; 24]), "stack"),
        ("an error about nothing that is known", icmp(VIP, [3, 3], &[0; 28]), "stack"),
        ("an error about no flow", icmp(VIP, [3, 3], &reply(80)[L3..]), "stray_icmp_error"),
        ("a stray fragment", stray, "fragment"),
        ("a tunnelled frame from an unknown peer", from_unknown_peer, "tunnel_peer_unknown"),
        ("a tunnelled frame for nobody", plain([10, 64, 0, 33]), "not_our_endpoint"),
    ]
}

fn reply(port: u16) -> Vec<u8> {
    Segment::new((VIP, port), (CLIENT, 9_997), ACK).frame()
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_virtual_address_answers_echoes() {
    let mut rig = Table::new();
    let echo = icmp(VIP, [8, 0], b"0123456789012345678901234567");
    let outcome = rig.run(&echo);
    assert_eq!(model::uplink(&rig.image, &echo).as_ref(), Some(&outcome));
    let ip = Ipv4::parse(&outcome.frame[..], L3).unwrap();
    assert_eq!((outcome.action, ip.src, ip.dst), (TraceAction::Transmitted, addr(VIP), addr([10, 77, 0, 1])));
    assert_eq!((outcome.frame[34], sum(&outcome.frame[34..], 0), sum(&outcome.frame[14..34], 0)), (0, 0xffff, 0xffff));
    assert_eq!(outcome.frame[42..], echo[42..]);

    // The node's own request is answered on its way out.
    let mut own = echo;
    own[24..30].copy_from_slice(&[&[0, 0][..], &NODE].concat());
    let header = !sum(&own[14..34], 0);
    own[24..26].copy_from_slice(&header.to_be_bytes());
    let (verdict, answer) = rig.datapath.trace_egress(&own).unwrap();
    assert_eq!((verdict, answer[34], &answer[26..34]), (TC_REDIRECT, 0, &[VIP, NODE].concat()[..]));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn generated_replies_keep_the_vlan_tag() {
    let mut rig = Table::new();
    let echo = icmp(VIP, [8, 0], b"0123456789012345678901234567");
    let refused = packet_of("syn", TCP, 9_990, 83);
    for frame in [echo, refused] {
        let plain = rig.run(&frame);
        let tagged = rig.run(&[&frame[..12], &[0x81, 0, 0x60, 7], &frame[12..]].concat());
        assert_eq!((plain.action, tagged.action), (TraceAction::Transmitted, TraceAction::Transmitted));
        assert_eq!(tagged.frame[12..16], [0x81, 0, 0x60, 7]);
        assert_eq!([&tagged.frame[..12], &tagged.frame[16..]].concat(), plain.frame);
        assert_eq!(rig.run(&frame).frame, plain.frame, "and nobody else");
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn hairpin_backend_sees_the_service_as_its_client() {
    let mut rig = Table::new();
    for (column, proto) in [("syn", TCP), ("plain", PROTO_UDP)] {
        let request = packet_from((LOCAL, 35_000), column, proto, 80);
        let outcome = rig.send(&request);
        assert_eq!(Some(&outcome), model::veth(&rig.image, &request).as_ref(), "{column}");
        assert_sound(&outcome.frame, VIP);
        assert_eq!((outcome.action, &outcome.frame[30..34]), (TraceAction::Redirected, &LOCAL[..]));
        let mut answer = packet_from((LOCAL, 8080), if proto == TCP { "ack" } else { column }, proto, 35_000);
        let back = rig.send(&answer);
        assert_eq!((back.action, back.counted), (TraceAction::Redirected, None), "{column}");
        assert_sound(&back.frame, VIP);
        assert_eq!((&back.frame[30..34], &back.frame[34..38]), (&LOCAL[..], &[0, 80, 0x88, 0xb8][..]));
        assert_eq!(back.frame[..12], [2, 1, 0, 0, 0, 2, 2, 1, 0, 0, 0, 1]);
        answer[26..30].copy_from_slice(&ALLOC);
        finish_header(&mut answer);
        assert_eq!(rig.send(&answer).action, TraceAction::ToStack, "nobody else's reply");
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_client_inside_the_node_gets_replies_from_its_original_destination() {
    let mut rig = Table::new();
    let endpoint = Endpoint { ifindex: 1, mac: [3; 6], host_mac: [5; 6] };
    let mut with_client = rig.image.clone();
    with_client.endpoints.insert(addr(ALLOC), endpoint);
    rig.datapath.publish(&diff(&rig.image, &with_client)).unwrap();
    for (port, from) in [(80, (LOCAL, 8080)), (82, HOST)] {
        assert_eq!(rig.send(&packet_from((ALLOC, 36_000), "syn", TCP, port)).counted, None);
        let reply = Segment::new(from, (ALLOC, 36_000), SYN | ACK).frame();
        let frame = match port {
            80 => rig.send(&reply).frame,
            // Into the allocation, from the node's own stack.
            _ => rig.datapath.trace_egress(&reply).unwrap().1,
        };
        let got = Segment::read(&frame);
        assert_eq!((got.src, got.dst), ((VIP, port), (ALLOC, 36_000)));
        assert_eq!(frame[..6] == [3; 6], port == 80);
    }
    // A remote backend replies through the tunnel, which ends at this node.
    let elsewhere = packet_from((ALLOC, 36_001), "syn", TCP, 81);
    assert!(packet::parse_tunnel(&rig.send(&elsewhere).frame[..]).is_ok());
}

#[test]
#[ignore = "needs ebpf, ip"]
fn fragments_from_an_allocation_follow_the_first() {
    let mut rig = Table::new();
    for port in [80, 81] {
        let [first, later] = ["piece", "later"].map(|column| packet_from((ALLOC, 37_000), column, PROTO_UDP, port));
        assert_eq!(rig.send(&first).counted, None);
        let outcome = rig.send(&later);
        let inner = if port == 81 { &outcome.frame[OUTER..] } else { &outcome.frame[..] };
        assert_eq!((outcome.action, &inner[34..]), (TraceAction::Redirected, &later[34..]));
        assert_eq!(inner[30..34], if port == 81 { VIP } else { LOCAL });
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_service_may_have_every_port_of_its_address() {
    const WHOLE: [u8; 4] = [10, 43, 0, 9];
    let mut rig = Table::new();
    let mut image = rig.image.clone();
    image.uplink.flags |= abi::UPLINK_WILDCARD_PORTS;
    for (proto, ring, to) in [(TCP, 50, LOCAL), (PROTO_UDP, 51, REMOTE)] {
        image.backends.insert(ring, backend(to, 0, u32::from(to == REMOTE)));
        let every = VipKey { proto, ..key(WHOLE, 0) };
        add_service(&mut image, every, ring, &[ring]);
        image.vips.get_mut(&every).unwrap().flags = abi::VIP_WILDCARD_PORT | VIP_POLICY;
        image.policies.insert(ring, Policy { affinity: 60, flags: 0, service: 1, original_dst: ring });
    }
    rig.datapath.publish(&diff(&rig.image, &image)).unwrap();
    rig.image = image;
    for (flags, port) in [(SYN, 21), (SYN, 40_000), (ACK, 21), (ACK, 40_000)] {
        let sent = Segment::new((CLIENT, 38_000), (WHOLE, port), flags);
        let outcome = rig.run(&sent.frame());
        assert_eq!(model::uplink(&rig.image, &sent.frame()).as_ref(), Some(&outcome));
        assert_eq!(Segment::read(&outcome.frame).dst, (LOCAL, port));
        let reply = Segment::new((LOCAL, port), (CLIENT, 38_000), ACK).frame();
        assert_eq!(Segment::read(&rig.datapath.trace_reply(&reply).unwrap().1).src, (WHOLE, port));
        let datagram = datagram(&sent, true);
        let from_inside = packet_from((ALLOC, 38_000), "plain", PROTO_UDP, port);
        let from_inside = [&from_inside[..30], &WHOLE, &from_inside[34..]].concat();
        for frame in [rig.run(&datagram).frame, rig.send(&from_inside).frame] {
            let target = packet::parse_tunnel(&frame[..]).unwrap().target;
            assert_eq!((target.addr, target.port), (addr(REMOTE), Be16::new(port)));
        }
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn an_error_about_a_reply_reaches_the_backend_that_sent_it_and_back() {
    let mut rig = Table::new();
    for port in [80, 90] {
        let client = (CLIENT, 30_000);
        rig.run(&Segment::new(client, (VIP, port), SYN).frame());
        // The second flow would look the same to the backend, so it gets another source port.
        let seen = Segment::read(&rig.run(&Segment::new(client, (VIP, port), ACK).frame()).frame).src.1;
        assert_eq!(seen == 30_000, port == 80);
        let outcome = rig.run(&icmp(VIP, [3, 4], &Segment::new((VIP, port), client, ACK).frame()[L3..]));
        assert_eq!((outcome.action, outcome.counted), (TraceAction::Redirected, None));
        assert_eq!((sum(&outcome.frame[14..34], 0), sum(&outcome.frame[34..], 0)), (0xffff, 0xffff));
        assert_eq!(outcome.frame[30..34], LOCAL);
        let mut quoted = [&[0; L3][..], &outcome.frame[42..]].concat();
        assert_eq!(sum(&quoted[L3..L3 + IPV4], 0), 0xffff, "the quoted header, too");
        finish(&mut quoted);
        let quoted = Segment::read(&quoted);
        assert_eq!((quoted.src, quoted.dst), ((LOCAL, 8080), (CLIENT, seen)), "as the backend had sent it");

        // The backend's error message must come from the client's original destination.
        let taken = Segment::new((CLIENT, seen), (LOCAL, 8080), ACK).frame();
        let mut message = icmp(CLIENT, [3, 3], &taken[L3..]);
        message[26..30].copy_from_slice(&LOCAL);
        finish_header(&mut message);
        let (_, frame) = rig.datapath.trace_reply(&message).unwrap();
        assert_eq!((sum(&frame[14..34], 0), sum(&frame[34..], 0)), (0xffff, 0xffff));
        assert_eq!((&frame[26..30], &frame[30..34]), (&VIP[..], &CLIENT[..]));
        assert_eq!(frame[54..58], CLIENT, "the quoted packet's source");
        assert_eq!(frame[58..62], VIP);
        assert_eq!(frame[62..66], [&30_000_u16.to_be_bytes()[..], &port.to_be_bytes()].concat());
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn later_fragments_follow_the_first_both_ways() {
    let mut rig = Table::new();
    let ways =
        [(80, TraceAction::Redirected, LOCAL), (81, TraceAction::Transmitted, VIP), (82, TraceAction::ToStack, NODE)];
    for (port, action, to) in ways {
        let first = packet_of("piece", PROTO_UDP, 31_000, port);
        let later = packet_of("later", PROTO_UDP, 31_000, port);
        assert_eq!(rig.run(&first).action, action);
        let outcome = rig.run(&later);
        assert_eq!((outcome.action, outcome.counted), (action, None));
        let inner = if port == 81 { &outcome.frame[OUTER..] } else { &outcome.frame[..] };
        assert_eq!(inner[34..], later[34..], "nothing but addresses changes");
        assert_eq!(inner[30..34], to);
    }
    let answer = |column: &str, from: ([u8; 4], u16)| {
        let mut frame = packet_of(column, PROTO_UDP, from.1, 31_000);
        frame[26..30].copy_from_slice(&from.0);
        frame[30..34].copy_from_slice(&CLIENT);
        finish_header(&mut frame);
        frame
    };
    for column in ["piece", "later"] {
        let (_, of_alloc) = rig.datapath.trace_reply(&answer(column, (LOCAL, 8080))).unwrap();
        let (_, of_node) = rig.datapath.trace_egress(&answer(column, HOST)).unwrap();
        for frame in [of_alloc, of_node] {
            assert_eq!((&frame[26..30], &frame[30..34]), (&VIP[..], &CLIENT[..]), "{column}");
        }
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn icmp_errors_of_the_host_come_from_the_original_destination() {
    let mut rig = Table::new();
    let client = (CLIENT, 39_000);
    rig.run(&Segment::new(client, (VIP, 82), SYN).frame());
    let mut message = icmp(CLIENT, [3, 3], &Segment::new(client, HOST, SYN).frame()[L3..]);
    message[26..30].copy_from_slice(&HOST.0);
    finish_header(&mut message);
    let (_, frame) = rig.datapath.trace_egress(&message).unwrap();
    assert_eq!((sum(&frame[14..34], 0), sum(&frame[34..], 0)), (0xffff, 0xffff));
    assert_eq!((&frame[26..30], &frame[30..34], &frame[58..62]), (&VIP[..], &CLIENT[..], &VIP[..]));
    assert_eq!(frame[64..66], 82_u16.to_be_bytes());
}

#[test]
#[ignore = "needs ebpf, ip"]
fn smaller_path_mtu_between_nodes_is_reported_to_the_sender() {
    let mut rig = Table::new();
    let sent = rig.run(&Segment { payload: 1300, ..Segment::new((CLIENT, 32_000), (VIP, 81), ACK) }.frame());
    let quoted = &sent.frame[L3..L3 + 200];
    let mut error = icmp(NODE, [3, 4], quoted);
    error[40..42].copy_from_slice(&1400_u16.to_be_bytes());
    let outcome = rig.run(&error);
    assert_eq!(model::uplink(&rig.image, &error).as_ref(), Some(&outcome));
    assert_eq!((outcome.action, outcome.counted), (TraceAction::Transmitted, Some(Reason::IcmpTooBigSent)));
    assert_eq!((&outcome.frame[26..30], &outcome.frame[30..34]), (&VIP[..], &CLIENT[..]));
    assert_eq!(outcome.frame[34..36], [3, 4]);
    assert_eq!(u16::from_be_bytes([outcome.frame[40], outcome.frame[41]]), 1400 - 62, "less the tunnel");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn virtual_addresses_accept_only_the_overlay_nodes_and_allowed_sources() {
    let mut rig = Table::new();
    let connect = |rig: &mut Table, client: [u8; 4], expected: &str| {
        let frame = Segment::new((client, 41_000), (VIP, 92), SYN).frame();
        let outcome = rig.run(&frame);
        assert_eq!(model::uplink(&rig.image, &frame).as_ref(), Some(&outcome), "{client:?}");
        assert_eq!(outcome.counted.map_or("alloc", |reason| reason.name()), expected, "{client:?}");
    };
    for (client, expected) in [(PEER, "alloc"), (REMOTE, "alloc"), (CLIENT, "source_refused")] {
        connect(&mut rig, client, expected);
    }
    let mut open = rig.image.clone();
    let office = IpAddr::from([CLIENT[0], CLIENT[1], 0, 0]);
    open.sources.insert((Source { frontend: SOURCE_OF_VIPS, addr: office.into() }, 96 + 16));
    rig.datapath.publish(&diff(&rig.image, &open)).unwrap();
    rig.image = open;
    connect(&mut rig, CLIENT, "alloc");
    connect(&mut rig, [192, 0, 2, 1], "source_refused");
}

/// An ICMP error of a router between two nodes, about a frame that is too large for the next link.
fn too_big_between_nodes(sent: &[u8], mtu: u16) -> Vec<u8> {
    let mut error = icmp(NODE, [3, 4], &sent[L3..L3 + 200]);
    error[40..42].copy_from_slice(&mtu.to_be_bytes());
    error
}

#[test]
#[ignore = "needs ebpf, ip"]
fn backend_learns_the_path_mtu_to_the_entry_node() {
    let mut rig = Table::new();
    for (port, backend) in [(80, (LOCAL, 8080)), (82, HOST)] {
        let client = (CLIENT, 42_000);
        let target = Target { addr: addr(backend.0), port: Be16::new(backend.1), proto: TCP };
        rig.run(&tunnelled(Kind::Forward, target, &Segment::new(client, (VIP, port), SYN).frame()));
        let answer = Segment { payload: 1300, ..Segment::new(backend, client, ACK) }.frame();
        let (_, reply) = match port {
            80 => rig.datapath.trace_reply(&answer).unwrap(),
            _ => rig.datapath.trace_egress(&answer).unwrap(),
        };
        assert_eq!(packet::parse_tunnel(&reply[..]), Ok(Inner { kind: Kind::Reply, target }));
        let outcome = rig.run(&too_big_between_nodes(&reply, 1_400));
        assert_eq!(outcome.counted, Some(Reason::IcmpTooBigSent));
        assert_eq!(outcome.action, if port == 80 { TraceAction::Redirected } else { TraceAction::ToStack });
        let f = &outcome.frame;
        assert_eq!((&f[26..30], &f[30..34], &f[34..36]), (&CLIENT[..], &backend.0[..], &[3, 4][..]));
        assert_eq!(u16::from_be_bytes([f[40], f[41]]), 1_400 - 62, "less the tunnel");
        let quoted = [&backend.0[..], &CLIENT, &backend.1.to_be_bytes(), &client.1.to_be_bytes()].concat();
        assert_eq!(f[54..66], quoted, "as the backend had sent it");
        assert_eq!((sum(&f[L3..L3 + IPV4], 0), sum(&f[42..62], 0)), (0xffff, 0xffff));
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn reported_mtu_is_never_below_the_minimum() {
    let mut rig = Table::new();
    let sent = rig.run(&Segment { payload: 1300, ..Segment::new((CLIENT, 43_000), (VIP, 81), ACK) }.frame()).frame;
    let mut made_up = sent.clone();
    made_up[OUTER + 35] ^= 1; // of a flow that does not exist
    assert_eq!(rig.run(&too_big_between_nodes(&made_up, 1_000)).counted, Some(Reason::StrayIcmpError));
    let reported = rig.run(&too_big_between_nodes(&sent, 100));
    assert_eq!((reported.counted, &reported.frame[40..42]), (Some(Reason::IcmpTooBigSent), &576_u16.to_be_bytes()[..]));
    let mut elsewhere = sent;
    elsewhere[33] = 99;
    finish_header(&mut elsewhere);
    let stray = too_big_between_nodes(&elsewhere, 1_000);
    let outcome = rig.run(&stray);
    assert_eq!(
        (outcome.action, outcome.counted),
        (TraceAction::Dropped, Some(Reason::StrayIcmpError)),
        "no node is there"
    );
    assert_eq!(model::uplink(&rig.image, &stray), Some(outcome));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_datagram_too_big_for_the_tunnel_is_answered_to_the_process_that_sent_it() {
    let mut rig = Table::new();
    let target = Target { addr: addr(HOST.0), port: Be16::new(HOST.1), proto: PROTO_UDP };
    let client = (CLIENT, 44_000);
    rig.run(&tunnelled(Kind::Forward, target, &datagram(&Segment::new(client, (VIP, 82), 0), true)));
    let answer = |payload| datagram(&Segment { payload, ..Segment::new(HOST, client, 0) }, true);
    let (_, fits) = rig.datapath.trace_egress(&answer(1_000)).unwrap();
    assert!(packet::parse_tunnel(&fits[..]).is_ok());
    let unfit = answer(1_430);
    let (verdict, f) = rig.datapath.trace_egress(&unfit).unwrap();
    assert_eq!((verdict, f.len()), (7, packet::icmp::ERROR_LEN + 12), "back up the node's own stack");
    assert_eq!((&f[..6], &f[26..30], &f[30..34]), (&rig.image.uplink.mac[..], &CLIENT[..], &NODE[..]));
    assert_eq!((&f[34..36], u16::from_be_bytes([f[40], f[41]])), (&[3, 4][..], 1500 - 62));
    assert_eq!(f[42..], unfit[L3..L3 + 40], "as it was sent");
    assert_eq!((sum(&f[L3..L3 + IPV4], 0), sum(&f[34..], 0)), (0xffff, 0xffff));
    // If fragmentation is possible, no error is needed.
    let mut image = rig.image.clone();
    image.uplink.host_veth = 1;
    rig.datapath.publish(&diff(&rig.image, &image)).unwrap();
    let whole = large(&Segment { payload: 1_430, ..Segment::new(HOST, client, 0) });
    assert_eq!(rig.datapath.trace_egress(&whole).unwrap(), (7, whole));
}

/// A UDP datagram that may be fragmented on the way.
fn large(segment: &Segment) -> Vec<u8> {
    let mut frame = datagram(segment, true);
    frame[20] = 0;
    finish_header(&mut frame);
    frame
}

#[test]
#[ignore = "needs ebpf, ip"]
fn oversized_packet_without_df_is_fragmented() {
    let mut rig = Table::new();
    let mut image = rig.image.clone();
    image.uplink.host_veth = 1;
    rig.datapath.publish(&diff(&rig.image, &image)).unwrap();
    rig.image = image;
    let sent = Segment { payload: 1_440, ..Segment::new((CLIENT, 47_000), (VIP, 81), 0) };
    let whole = large(&sent);
    let outcome = rig.run(&whole);
    assert_eq!((outcome.action, &outcome.frame), (TraceAction::Redirected, &whole), "to where that can be done");
    assert_eq!(rig.run(&datagram(&sent, true)).counted, Some(Reason::IcmpTooBigSent));

    // The first fragment is processed from the start again, and the second one follows.
    let rest = rig.send(&whole);
    let inner = &rest.frame[OUTER..];
    assert_eq!(
        (rest.action, packet::parse_tunnel(&rest.frame[..]).unwrap().target.addr),
        (TraceAction::Redirected, addr(REMOTE))
    );
    let first = (1_438 - IPV4) & !7;
    assert_eq!(u16::from_be_bytes([inner[20], inner[21]]), first as u16 / 8);
    assert_eq!(inner[L3 + IPV4..], whole[L3 + IPV4 + first..]);
    assert_eq!(
        (sum(&inner[L3..L3 + IPV4], 0), usize::from(u16::from_be_bytes([inner[16], inner[17]]))),
        (0xffff, inner.len() - L3)
    );
    assert_eq!(rig.datapath.drop_counters().unwrap()[&Reason::FragmentedForTunnel], 1);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn replies_and_overlay_packets_of_allocations_are_fragmented() {
    let mut rig = Table::new();
    let client = (CLIENT, 48_000);
    let server = (LOCAL, 8080);
    let target = Target { addr: addr(LOCAL), port: Be16::new(8080), proto: PROTO_UDP };
    rig.run(&tunnelled(Kind::Forward, target, &datagram(&Segment::new(client, (VIP, 80), 0), true)));
    for (to, kind, src) in [(client, Kind::Reply, VIP), ((REMOTE, 53), Kind::Plain, LOCAL)] {
        let whole = large(&Segment { payload: 1_440, ..Segment::new(server, to, 0) });
        let rest = rig.send(&whole);
        assert_eq!((rest.action, packet::parse_tunnel(&rest.frame[..]).unwrap().kind), (TraceAction::Redirected, kind));
        assert_eq!((&rest.frame[OUTER + 26..OUTER + 30], rest.frame.ends_with(&whole[1_450..])), (&src[..], true));
    }
    assert_eq!(rig.datapath.drop_counters().unwrap()[&Reason::FragmentedForTunnel], 2);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn datagrams_stay_with_a_backend_that_drains_and_leave_one_that_fails() {
    let mut rig = Table::new();
    let goes_here = |rig: &mut Table, client: u16| {
        let sent = datagram(&Segment::new((CLIENT, client), (VIP, 80), 0), true);
        rig.run(&sent).action == TraceAction::Redirected
    };
    assert!(goes_here(&mut rig, 45_000));
    let mut before = rig.image.clone();
    for (flags, stays) in [(abi::BACKEND_DRAINING, true), (abi::BACKEND_DRAINING | abi::BACKEND_CRITICAL, false)] {
        let mut after = before.clone();
        after.rings.insert(21, ring_of(50_000, 2, &[2]));
        after.backends.get_mut(&1).unwrap().flags = abi::BACKEND_LOCAL | flags;
        rig.datapath.publish(&diff(&before, &after)).unwrap();
        assert_eq!(goes_here(&mut rig, 45_000), stays, "{flags}");
        assert!(!goes_here(&mut rig, 45_001), "new ones go elsewhere");
        before = after;
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn udp_flow_selects_a_new_backend_after_port_unreachable() {
    let mut rig = Table::new();
    let client = (CLIENT, 46_000);
    let ask = |rig: &mut Table, port: u16| rig.run(&datagram(&Segment::new(client, (VIP, port), 0), true));
    let refusal = |src: [u8; 4], of: &[u8]| {
        let mut message = icmp(CLIENT, [3, 3], &of[L3..L3 + IPV4 + 8]);
        message[26..30].copy_from_slice(&src);
        finish_header(&mut message);
        message
    };
    let [here, there] = [80, 81].map(|port| ask(&mut rig, port));
    assert_eq!((here.action, there.action), (TraceAction::Redirected, TraceAction::Transmitted));
    // Both instances stop: first they drain, then there is no backend.
    let mut after = rig.image.clone();
    after.rings.extend([(21, ring_of(50_000, 2, &[2])), (22, ring_of(51_000, 2, &[1]))]);
    rig.datapath.publish(&diff(&rig.image, &after)).unwrap();
    assert_eq!([80, 81].map(|port| ask(&mut rig, port).action), [here.action, there.action], "while they drain");
    let (_, reported) = rig.datapath.trace_reply(&refusal(LOCAL, &here.frame)).unwrap();
    assert_eq!((&reported[26..30], &reported[30..34]), (&VIP[..], &CLIENT[..]));
    let target = Target::default();
    rig.run(&tunnelled(Kind::Reply, target, &refusal(VIP, &there.frame[OUTER..])));
    assert_eq!([80, 81].map(|port| ask(&mut rig, port).action), [there.action, here.action], "another one each");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_client_stays_with_its_backend_when_the_ring_changes() {
    let mut rig = Table::new();
    rig.image.backends.insert(7, backend(REMOTE, 7, 1));
    let connect = |rig: &mut Table, port: u16| {
        let outcome = rig.run(&Segment::new((CLIENT, port), (VIP, 90), SYN).frame());
        outcome.action == TraceAction::Redirected
    };
    assert!(connect(&mut rig, 33_000));
    let mut after = rig.image.clone();
    after.rings.insert(11, ring_of(40_000, 2, &[7]));
    rig.datapath.publish(&diff(&services(), &after)).unwrap();
    assert!((33_001..33_050).all(|port| connect(&mut rig, port)), "new flows, too");
    let mut draining = after.clone();
    draining.backends.get_mut(&1).unwrap().flags |= abi::BACKEND_DRAINING;
    rig.datapath.publish(&diff(&after, &draining)).unwrap();
    assert!(!connect(&mut rig, 33_100), "but not where nobody new shall go");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn affinity_ignores_a_backend_id_reused_by_another_service() {
    let mut rig = Table::new();
    let connect = |rig: &mut Table, port| rig.run(&Segment::new((CLIENT, port), (VIP, 90), SYN).frame()).action;
    assert_eq!(connect(&mut rig, 33_000), TraceAction::Redirected);
    let mut after = rig.image.clone();
    after.rings.insert(11, ring_of(40_000, 2, &[2]));
    after.backends.get_mut(&1).unwrap().service = 2;
    rig.datapath.publish(&diff(&rig.image, &after)).unwrap();
    assert_eq!(connect(&mut rig, 33_001), TraceAction::Transmitted);
}

/// A program on the port had connections before a tag opened that port for instances.
#[test]
#[ignore = "needs ebpf, ip"]
fn connections_of_the_nodes_own_stack_stay_where_they_are() {
    const OWN: [u8; 4] = [127, 0, 0, 1];
    let mut rig = Table::new();
    let listener = TcpListener::bind((IpAddr::from(OWN), 0)).unwrap();
    let here = listener.local_addr().unwrap();
    let client = TcpStream::connect(here).unwrap();
    let mut image = rig.image.clone();
    add_service(&mut image, key(OWN, here.port()), 50, &[2]);
    image.vips.get_mut(&key(OWN, here.port())).unwrap().flags = abi::VIP_NODE_ADDR | abi::VIP_HOST_LISTENER;
    rig.datapath.publish(&diff(&rig.image, &image)).unwrap();
    let mut sent = |port, flags| {
        let frame = Segment::new((OWN, port), (OWN, here.port()), flags).frame();
        let outcome = rig.run(&frame);
        (outcome.action, outcome.frame == frame)
    };
    let own = client.local_addr().unwrap().port();
    assert_eq!(sent(own, ACK), (TraceAction::ToStack, true));
    assert_eq!(sent(own ^ 1, ACK), (TraceAction::Transmitted, false), "of nobody's that is known");
    assert_eq!(sent(own, SYN), (TraceAction::Transmitted, false), "a new one");
    assert_eq!(sent(own, ACK), (TraceAction::Transmitted, false), "which goes on");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn replies_of_a_direct_flow_do_not_go_by_the_entry() {
    let mut rig = Table::new();
    let target = Target { addr: addr(LOCAL), port: Be16::new(8080), proto: TCP };
    for (client, kind, wrapped) in
        [(CLIENT, Kind::Forward, true), (CLIENT, Kind::ForwardDsr, false), (NODE, Kind::ForwardDsr, true)]
    {
        let client = (client, 34_000);
        rig.run(&tunnelled(kind, target, &Segment::new(client, (VIP, 89), SYN).frame()));
        let reply = Segment::new((LOCAL, 8080), client, SYN | ACK).frame();
        let (_, frame) = rig.datapath.trace_reply(&reply).unwrap();
        assert_eq!(packet::parse_tunnel(&frame[..]).is_ok(), wrapped, "{kind:?} of {client:?}");
        let inner = if wrapped { &frame[OUTER..] } else { &frame[..] };
        assert_eq!(Segment::read(inner).src, (VIP, 89));
    }
}

/// From just an Ethernet header to more than any MTU, with valid and invalid headers.
#[test]
#[ignore = "needs ebpf, ip"]
fn frames_of_every_length_have_a_verdict_and_every_drop_a_reason() {
    let mut rig = Table::new();
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut noise = || {
        state = (state ^ state >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9).wrapping_add(1);
        (state >> 32) as u8
    };
    let target = Target { addr: addr(LOCAL), port: Be16::new(8080), proto: TCP };
    for len in ETHERNET..1_700 {
        let port = 80 + len as u16 % 12;
        let segment = Segment { payload: len, ..Segment::new((CLIENT, 20_000), (VIP, port), SYN) }.frame();
        let in_tunnel = tunnelled(Kind::Forward, target, &segment);
        let kind = [[0x08, 0], [0x86, 0xdd], [0x81, 0], [noise(), noise()]][len % 4];
        let random: Vec<u8> = (0..len).map(|at| if let 12 | 13 = at { kind[at - 12] } else { noise() }).collect();
        for frame in [&random[..], &segment[..len], &in_tunnel[..len]] {
            assert_ne!(rig.run(frame).action, TraceAction::Aborted, "{frame:02x?}");
        }
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn fragments_from_an_allocation_lose_their_padding() {
    let mut rig = Table::new();
    let mut frame = packet_of("piece", TCP, 20_000, 81);
    frame[L3 + 2..L3 + 4].copy_from_slice(&20_u16.to_be_bytes());
    let outcome = model::observe_veth(&mut rig.datapath, &frame);
    assert_eq!((outcome.action, &outcome.frame[..]), (TraceAction::ToStack, &frame[..L3 + 20]));
    assert_eq!(model::veth(&rig.image, &frame), Some(outcome));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn random_frames_get_the_same_verdict_in_the_kernel_and_the_model() {
    let seeds: Vec<Vec<u8>> = [("syn", 80), ("ack", 81), ("options", 82), ("piece", 81), ("plain", 80), ("big", 89)]
        .iter()
        .flat_map(|(column, port)| {
            let proto = if *column == "plain" { PROTO_UDP } else { TCP };
            let target = Target { addr: addr(LOCAL), port: Be16::new(8080), proto };
            let frame = packet_of(column, proto, 20_000, *port);
            [tunnelled(Kind::Forward, target, &frame), tunnelled(Kind::Plain, target, &frame), frame]
        })
        .chain([icmp(VIP, [3, 4], &reply(81)[L3..]), icmp(VIP, [8, 0], &[7; 28])])
        .collect();
    let mut rig = Table::new();
    model::hold_against(&mut rig.datapath, &rig.image, seeds, 6_000);
}
