//! The same tables for IPv6: each packet's counterpart must get the same verdict. The few exceptions are listed.

use super::*;
use abi::{Ip6, VIP_ONLY_IPV4};
use packet::ipv6::{self, Ipv6};
use std::net::Ipv6Addr;

const CLIENT_IPV6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 78, 0, 0, 0, 0, 2);
const ROUTER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 77, 0, 0, 0, 0, 1);
const NODE_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 77, 0, 0, 0, 0, 11);
const FRAGMENT: u8 = 44;
const DESTINATION_OPTIONS: u8 = 60;
const ICMP: u8 = 58;

/// Table, column, kind of backend, and the verdict for IPv6 packets there.
const DIFFERENT: [(&str, &str, &str, &str); 5] = [
    // Extension headers are forwarded as they are, not removed.
    (TUNNEL_TABLE, "options", "local", "alloc"),
    (TUNNEL_TABLE, "options", "host", "host"),
    (TUNNEL_TABLE, "options", "missing", "not_our_endpoint"),
    // The network stack would only send it back here.
    (VETH_TABLE, "*", "nobody", "no_route"),
    (VETH_TABLE, "ttl1", "nobody", "ttl_expired"),
];

fn overlay_prefix() -> Ip6 {
    Ip6::from(Ipv6Addr::new(0xfd12, 0x3456, 0x789a, 0, 0, 0, 0, 0))
}

/// The tables' services for an overlay with IPv6. IPv6-only services become IPv4-only, and the allowed clients have an
/// IPv6 network.
pub fn services_ipv6() -> MapImage {
    let mut image = services();
    (image.uplink.ipv6_prefix, image.uplink.external_ipv6, image.uplink.seed) =
        (overlay_prefix(), NODE_V6.into(), 0x5eed);
    for (key, vip) in &mut image.vips {
        match key.port.get() {
            91 => vip.flags = VIP_ONLY_IPV4,
            88 => {
                let allowed_clients = Source { frontend: vip.frontend.into(), addr: IpAddr::from(CLIENT_IPV6).into() };
                image.sources.insert((allowed_clients, 48));
            }
            _ => {}
        }
    }
    image
}

/// The IPv6 counterpart of an IPv4 packet with TCP, UDP or ICMP. Options and fragments have headers of their own.
pub fn counterpart(frame: &[u8]) -> Vec<u8> {
    let ip = &frame[L3..];
    let at = L3 + 4 * usize::from(frame[L3] & 0xf);
    let frag = u16::from_be_bytes([ip[6], ip[7]]) & 0x3fff;
    let proto = ip[9];
    let mut extensions = Vec::new();
    if at > L3 + IPV4 {
        extensions.push((DESTINATION_OPTIONS, vec![0, 0, 1, 4, 0, 0, 0, 0]));
    }
    if frag != 0 {
        let [high, low] = frag.rotate_left(3).to_be_bytes();
        extensions.push((FRAGMENT, vec![0, 0, high, low, 0, 0, ip[4], ip[5]]));
    }
    let end = |address: &[u8]| match address {
        client if client == CLIENT => CLIENT_IPV6,
        inside => overlay_prefix().map_ipv4(addr(inside.try_into().unwrap())).into(),
    };
    let is_later = frag & 0x1fff != 0;
    packet(end(&ip[12..16]), end(&ip[16..20]), ip[8], &extensions, (proto, &frame[at..], !is_later))
}

/// A frame with extension headers as (type, content). `summed`: the body begins with a transport header, whose checksum
/// is computed, unless it is a datagram without any.
fn packet(
    src: Ipv6Addr,
    dst: Ipv6Addr,
    hops: u8,
    extensions: &[(u8, Vec<u8>)],
    (proto, body, summed): (u8, &[u8], bool),
) -> Vec<u8> {
    let kinds: Vec<u8> = extensions.iter().map(|(kind, _)| *kind).chain([proto]).collect();
    let mut behind = Vec::new();
    for ((_, bytes), next) in extensions.iter().zip(&kinds[1..]) {
        behind.extend([&[*next], &bytes[1..]].concat());
    }
    let at = L3 + ipv6::IPV6 + behind.len();
    behind.extend(body);
    let len = (behind.len() as u16).to_be_bytes();
    let mut f =
        [&[2, 0, 0, 0, 0, 11, 2, 0, 0, 0, 0, 1, 0x86, 0xdd, 0x60, 0, 0, 0][..], &len, &[kinds[0], hops]].concat();
    f.extend([src.octets(), dst.octets()].concat());
    f.extend(behind);
    let field = at
        + if proto == TCP {
            16
        } else if proto == ICMP {
            2
        } else {
            6
        };
    if summed && (proto != PROTO_UDP || f[field..field + 2] != [0, 0]) {
        f[field..field + 2].fill(0);
        let total = !transport_sum(&f, at, proto);
        f[field..field + 2].copy_from_slice(&total.to_be_bytes());
    }
    f
}

/// Over the header at `at` and what follows, with the pseudo header of RFC 8200, section 8.1.
fn transport_sum(f: &[u8], at: usize, proto: u8) -> u16 {
    let body = &f[at..L3 + ipv6::IPV6 + usize::from(u16::from_be_bytes([f[18], f[19]]))];
    sum(body, u32::from(proto) + body.len() as u32 + u32::from(sum(&f[22..54], 0)))
}

/// The word for a result in the tables. Also checks that a forwarded packet is valid, and still from this client.
fn word_of_ipv6(outcome: &FrameOutcome, sent: &[u8]) -> String {
    if let Some(reason) = outcome.counted {
        return reason.name().to_owned();
    }
    if outcome.frame == sent {
        assert_eq!(outcome.action, TraceAction::ToStack);
        return "stack".to_owned();
    }
    let tunnel =
        packet::ether_type(&outcome.frame[..]).ok().and_then(|()| packet::parse_tunnel(&outcome.frame[..]).ok());
    let inner = if tunnel.is_some() { &outcome.frame[OUTER..] } else { &outcome.frame[..] };
    let ip = Ipv6::parse(inner, L3).unwrap();
    let is_answer = outcome.action == TraceAction::Transmitted && tunnel.is_none();
    let (from, hops) = if is_answer { (&sent[38..54], 64) } else { (&sent[22..38], sent[21] - 1) };
    assert_eq!((&ip.src.to_bytes()[..], ip.hop_limit), (from, hops));
    if let Ok((whole, l4)) = ip.parse_transport(inner, L3) {
        let at = L3 + usize::from(whole.transport_at);
        let field = packet::checksum_at(&l4);
        let is_unsummed = !l4.is_tcp() && inner[at + field..at + field + 2] == [0, 0];
        assert!(is_unsummed || transport_sum(inner, at, l4.proto) == 0xffff, "checksum");
    }
    match (tunnel, outcome.action) {
        (Some(Inner { kind, target }), _) => {
            assert_eq!((target.addr, ip.dst.embedded_ipv4()), (addr(REMOTE), addr(VIP)));
            if kind == Kind::ForwardDsr { "direct" } else { "node" }
        }
        (None, TraceAction::Redirected) if ip.dst == overlay_prefix().map_ipv4(addr(LOCAL)) => "alloc",
        (None, TraceAction::ToStack) if ip.dst == overlay_prefix().map_ipv4(addr(HOST.0)) => "host",
        (None, TraceAction::Transmitted) => "answered",
        other => panic!("{other:?} to {:?}", ip.dst),
    }
    .to_owned()
}

/// The verdict in a cell of the tables, or the exception for IPv6.
fn expected(table: &str, column: &str, behind: &str, outcome: &'static str) -> &'static str {
    let fits = |entry: &&(&str, &str, &str, &str)| entry.0 == table && entry.1 == column && entry.2 == behind;
    let every = |entry: &&(&str, &str, &str, &str)| entry.0 == table && entry.1 == "*" && entry.2 == behind;
    let found = DIFFERENT.iter().find(fits).or_else(|| DIFFERENT.iter().find(every));
    found.map_or(outcome, |(.., outcome)| outcome)
}

impl Table {
    fn check_ipv6(&mut self, name: &str, frame: &[u8], expected: &str) {
        let outcome = self.run(frame);
        assert_eq!(word_of_ipv6(&outcome, frame), expected, "{name}");
        assert_eq!(model::uplink(&self.image, frame).as_ref(), Some(&outcome), "{name}: the host build differs");
        if outcome.counted.is_none() {
            assert_eq!(self.run(frame), outcome, "{name}: once the flow is known");
        }
    }

    fn check_sent_ipv6(&mut self, name: &str, frame: &[u8], expected: &str) {
        let outcome = self.send(frame);
        assert_eq!(word_of_ipv6(&outcome, frame), expected, "{name}");
        assert_eq!(model::veth(&self.image, frame).as_ref(), Some(&outcome), "{name}: the host build differs");
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn ipv6_packets_get_the_verdict_of_their_ipv4_counterparts() {
    let mut rig = Table::of(services_ipv6());
    let mut rows = 0_u16;
    for (table, proto) in [(TCP_TABLE, TCP), (UDP_TABLE, PROTO_UDP)] {
        for (port, behind, column, outcome) in cells(table) {
            rows += 1; // each one is a separate flow
            let frame = counterpart(&packet_of(column, proto, 10_000 + rows, port));
            let name = format!("{proto}: {column} to {behind}");
            rig.check_ipv6(&name, &frame, expected(table, column, behind, outcome));
        }
    }
    let targets = BTreeMap::from([(80, (LOCAL, 8080)), (82, HOST), (86, (MISSING, 9))]);
    for (port, behind, column, outcome) in cells(TUNNEL_TABLE) {
        rows += 1;
        let proto = if column == "plain" { PROTO_UDP } else { TCP };
        let target = Target { addr: addr(targets[&port].0), port: Be16::new(targets[&port].1), proto };
        let inner = counterpart(&packet_of(column, proto, 10_000 + rows, port));
        let frame = tunnelled(Kind::Forward, target, &inner);
        let name = format!("{column} for {behind} out of a tunnel");
        let met = rig.run(&frame);
        assert_eq!(word_of_ipv6(&met, &inner), expected(TUNNEL_TABLE, column, behind, outcome), "{name}");
        assert_eq!(model::uplink(&rig.image, &frame), Some(met), "{name}: the host build differs");
    }
    for (port, behind, column, outcome) in cells(VETH_TABLE) {
        rows += 1;
        let proto = if column == "plain" { PROTO_UDP } else { TCP };
        let frame = counterpart(&packet_from((ALLOC, 10_000 + rows), column, proto, port));
        let name = format!("an allocation's {column} to {behind}");
        rig.check_sent_ipv6(&name, &frame, expected(VETH_TABLE, column, behind, outcome));
    }
    for (name, frame, outcome) in others_ipv6() {
        rows += 1;
        rig.check_ipv6(name, &frame, outcome);
    }
    println!("{rows} rows, each three ways");
    assert!(rows >= 150, "{rows}");
}

/// Packets without a counterpart.
pub fn others_ipv6() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let vip = Ipv6Addr::from(overlay_prefix().map_ipv4(addr(VIP)));
    let message = |to: Ipv6Addr, kind: u8, behind: &[u8]| {
        let body = [&[kind, 0, 0, 0, 0, 0, 5, 0][..], behind].concat();
        packet(ROUTER, to, 64, &[], (ICMP, &body, true))
    };
    // A reply of the service, as the error about it quotes it.
    let reply = |port: u16| counterpart(&Segment::new((VIP, port), (CLIENT, 9_997), ACK).frame()).split_off(L3);
    let tcp = &Segment::new((CLIENT, 9_996), (VIP, 80), SYN).frame()[L3 + IPV4..];
    let routed = (43, vec![0, 0, 4, 1, 0, 0, 0, 0]);
    let mut stray = packet_of("later", TCP, 9_995, 80);
    stray[18] = 1; // belongs to another packet
    vec![
        ("echo to a virtual address", message(vip, 128, b"0123456789"), "answered"),
        ("echo to the node", message(NODE_V6, 128, b"0123456789"), "stack"),
        ("an answer to an echo", message(vip, 129, b"0123456789"), "stack"),
        ("too big for a router, about another node's reply", message(vip, 2, &reply(81)), "node"),
        ("too big for a router, about no flow", message(vip, 2, &reply(80)), "stray_icmp_error"),
        ("too big for a router, about nothing that is known", message(vip, 2, &reply(443)), "stack"),
        ("a route with a stop left", packet(CLIENT_IPV6, vip, 64, &[routed], (TCP, tcp, true)), "ipv6_extensions"),
        ("GRE", packet(CLIENT_IPV6, vip, 64, &[], (47, tcp, false)), "stack"),
        ("a stray fragment", counterpart(&stray), "fragment"),
        ("to a port of the node", packet(CLIENT_IPV6, NODE_V6, 64, &[], (TCP, tcp, true)), "stack"),
    ]
}

/// The reply as the host build restores it: from the original destination, and one hop older.
fn restored(reply: &[u8], (src, port): (Ip6, u16)) -> Vec<u8> {
    let mut f = reply.to_vec();
    let read = |f: &[u8]| Ipv6::parse(f, L3).and_then(|ip| ip.parse_transport(f, L3)).unwrap();
    let (ip, l4) = read(&f);
    ipv6::snat(&mut f[..], L3, &ip, &l4, src).unwrap();
    let (ip, l4) = read(&f);
    ipv6::dnat(&mut f[..], L3, &ip, &l4, ip.dst, [Be16::new(port), l4.dst_port]).unwrap();
    ipv6::decrement_hop_limit(&mut f[..], L3, &ip).unwrap();
    f
}

#[test]
#[ignore = "needs ebpf, ip"]
fn ipv6_replies_are_restored_as_by_the_host_build() {
    let mut rig = Table::of(services_ipv6());
    let mapped = |address: [u8; 4]| overlay_prefix().map_ipv4(addr(address));
    for (port, kind, original_dst) in [(1, Kind::Forward, VIP), (2, Kind::Forward, PEER), (3, Kind::ForwardDsr, VIP)] {
        let client = (CLIENT, 50_000 + port);
        let target = Target { addr: addr(LOCAL), port: Be16::new(8080), proto: TCP };
        let request = counterpart(&Segment::new(client, (original_dst, 80), SYN).frame());
        assert_eq!(rig.run(&tunnelled(kind, target, &request)).action, TraceAction::Redirected);
        let reply = counterpart(&Segment { payload: 9, ..Segment::new((LOCAL, 8080), client, ACK) }.frame());
        let expected = restored(&reply, (mapped(original_dst), 80));
        let (verdict, frame) = rig.datapath.trace_reply(&reply).unwrap();
        assert_eq!(verdict, TC_REDIRECT);
        // At the backend: through the tunnel to its entry, or directly to the client.
        let hash = ipv6::flow_hash(CLIENT_IPV6.into(), Be16::new(client.1), addr(original_dst), Be16::new(80));
        let outer = Outer {
            src_mac: rig.image.uplink.mac,
            dst_mac: rig.image.nodes[&1].dmac,
            src: addr(NODE),
            dst: addr(PEER),
            src_port: hash.tunnel_port(),
            inner_len: (reply.len() - L3) as u16,
            kind: Kind::Reply,
            target,
        };
        let inner = if kind == Kind::ForwardDsr { &frame[..] } else { &frame[OUTER..] };
        assert!(kind == Kind::ForwardDsr || frame[..OUTER] == outer.bytes());
        assert_eq!(inner[12..], expected[12..], "{kind:?} {original_dst:?}");
    }
    // At the entry, whose clients may have connected to its own address.
    for (inside, shown) in [(VIP, mapped(VIP)), (NODE, NODE_V6.into())] {
        let reply = counterpart(&Segment::new((inside, 81), (CLIENT, 50_000), ACK).frame());
        let home = rig.datapath.trace(&tunnelled(Kind::Reply, Target::default(), &reply)).unwrap();
        assert_eq!(home.frame[12..], restored(&reply, (shown, 81))[12..], "{inside:?}");
    }
}
