//! Tests the loaded programs with single IPv4 frames, and how a new agent adopts their maps.

use std::{net::SocketAddrV4, time::Duration};

use crate::common::*;
use crate::machine::Machine;
use abi::{BACKEND_DOWN, Endpoint, Reason};
use bpf_loader::{Datapath, TraceAction, TraceQuery, Tunnel};
use dataplane::{MapImage, diff};
use nix::{
    sched::{CpuSet, sched_setaffinity},
    unistd::Pid,
};
use packet::{Inner, Kind, Target};
use wait::{Limit, wait_for};

const TC_REDIRECT: u32 = 7;
const TC_NEXT: u32 = u32::MAX;

/// For tests that attach again.
fn freshly_published(image: &MapImage) -> (Rig, Datapath) {
    published_in(bpf_loader::Sizes::default(), image)
}

fn with_endpoint(mut image: MapImage) -> MapImage {
    let endpoint = Endpoint { ifindex: 1, mac: [2, 1, 0, 0, 0, 2], host_mac: [2, 1, 0, 0, 0, 1] };
    image.endpoints.insert(addr(LOCAL), endpoint);
    image
}

/// Port 80 and 81 of the VIP lead to the local allocation, 82 to the peer's, 83 to no backend.
fn services() -> MapImage {
    let mut image = with_endpoint(image());
    image.backends.insert(1, backend(LOCAL, 8080, 0));
    image.backends.insert(2, backend(REMOTE, 8080, 1));
    add_service(&mut image, key(VIP, 80), 1, &[1]);
    add_service(&mut image, key(VIP, 81), 2, &[1]);
    add_service(&mut image, key(VIP, 82), 3, &[2]);
    add_service(&mut image, key(VIP, 83), 4, &[]);
    image
}

fn segment(port: u16, flags: u8) -> Segment {
    Segment::new((CLIENT, 40_000), (VIP, port), flags)
}

/// A packet as the peer sends it: in a tunnel, with the backend that it chose.
pub fn tunnelled(from: [u8; 4], kind: Kind, target: ([u8; 4], u16), inner: &Segment) -> Vec<u8> {
    tunnelled_frame(from, kind, target, &inner.frame())
}

fn tunnelled_frame(from: [u8; 4], kind: Kind, target: ([u8; 4], u16), inner: &[u8]) -> Vec<u8> {
    let outer = packet::Outer {
        src_mac: [2, 0, 0, 0, 0, 12],
        dst_mac: [2, 0, 0, 0, 0, 11],
        src: addr(from),
        dst: addr(NODE),
        src_port: abi::Be16::new(50_000),
        inner_len: (inner.len() - 14) as u16,
        kind,
        target: Target { addr: addr(target.0), port: abi::Be16::new(target.1), proto: TCP },
    };
    [&outer.bytes()[..], inner].concat()
}

#[test]
#[ignore = "needs ebpf, ip"]
fn other_traffic_passes_untouched() {
    let mut datapath = published(&services());
    for frame in [segment(443, SYN).frame(), vec![0xff; 60]] {
        let trace = datapath.trace(&frame).unwrap();
        assert_eq!((trace.action, trace.frame), (TraceAction::ToStack, frame));
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn nothing_is_touched_before_the_node_is_published() {
    let rig = Rig::new(None);
    let mut datapath = rig.attach();
    let frame = segment(80, SYN).frame();
    assert_eq!(datapath.trace(&frame).unwrap().action, TraceAction::ToStack);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_local_backend_gets_the_packet_with_the_clients_address() {
    let mut datapath = published(&services());
    let trace = datapath.trace(&segment(80, SYN).frame()).unwrap();
    assert_eq!(trace.action, TraceAction::Redirected);
    let got = Segment::read(&trace.frame);
    assert_eq!((got.src, got.dst, got.ttl), ((CLIENT, 40_000), (LOCAL, 8080), 63));
    assert_eq!(trace.frame[0..12], [2, 1, 0, 0, 0, 2, 2, 1, 0, 0, 0, 1]);
    let counters = datapath.backend_counters().unwrap()[&1];
    assert_eq!((counters.packets, counters.bytes, counters.flows), (1, 40, 1));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_remote_backend_is_reached_through_the_tunnel() {
    let mut datapath = published(&services());
    let trace = datapath.trace(&Segment { payload: 7, ..segment(82, SYN) }.frame()).unwrap();
    assert_eq!(trace.action, TraceAction::Transmitted);
    let outer = packet::Ipv4::parse(&trace.frame[..], packet::L3).unwrap();
    assert_eq!((outer.src, outer.dst), (addr(NODE), addr(PEER)));
    assert_eq!(trace.frame[0..6], [2, 0, 0, 0, 0, 12]);
    let target = Target { addr: addr(REMOTE), port: abi::Be16::new(8080), proto: TCP };
    assert_eq!(packet::parse_tunnel(&trace.frame[..]), Ok(Inner { kind: Kind::Forward, target }));
    let inner = Segment::read(&trace.frame[packet::OUTER..]);
    assert_eq!(inner, Segment { ttl: 63, payload: 7, ..segment(82, SYN) });
}

#[test]
#[ignore = "needs ebpf, ip"]
fn packets_of_a_cached_flow_match_the_slow_path() {
    let mut image = services();
    for port in [80, 82] {
        let datagrams = abi::VipKey { proto: abi::PROTO_UDP, ..key(VIP, port) };
        image.vips.insert(datagrams, abi::VipValue { frontend: port, ..image.vips[&key(VIP, port)] });
    }
    let mut datapath = published(&image);
    for (port, proto, action) in [
        (80, TCP, TraceAction::Redirected),
        (82, TCP, TraceAction::Transmitted),
        (80, abi::PROTO_UDP, TraceAction::Redirected),
        (82, abi::PROTO_UDP, TraceAction::Transmitted),
    ] {
        let mut frame = Segment { payload: 3, ..segment(port, ACK) }.frame();
        frame[23] = proto;
        let first = datapath.trace(&frame).unwrap();
        let reply = Segment::new((LOCAL, 8080), (CLIENT, 40_000), ACK).frame();
        datapath.trace_reply(&[&reply[..23], &[proto], &reply[24..]].concat()).unwrap();
        assert_eq!(first.action, action);
        for round in 0..4 {
            assert_eq!(datapath.trace(&frame).unwrap(), first, "{port} {proto} {round}");
        }
    }
    let counters = datapath.backend_counters().unwrap();
    assert_eq!([1, 2].map(|id| (counters[&id].packets, counters[&id].bytes)), [(10, 430); 2]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn frames_to_a_node_follow_its_address_and_the_uplinks() {
    let mut before = services();
    let mut datapath = published(&before);
    let changes: [fn(&mut MapImage); 3] = [
        |image| image.nodes.get_mut(&1).unwrap().dmac = [2, 0, 0, 0, 0, 99],
        |image| image.uplink.mac = [2, 0, 0, 0, 0, 98],
        |image| image.uplink.mtu = 1400,
    ];
    for change in changes {
        (0..3).for_each(|_| drop(datapath.trace(&segment(82, ACK).frame()).unwrap()));
        let mut after = before.clone();
        change(&mut after);
        datapath.publish(&diff(&before, &after)).unwrap();
        let sent = datapath.trace(&segment(82, ACK).frame()).unwrap().frame;
        assert_eq!((&sent[..6], &sent[6..12]), (&after.nodes[&1].dmac[..], &after.uplink.mac[..]));
        before = after;
    }
    let large = Segment { payload: 1400 - packet::ENCAP - 40, ..segment(82, ACK) };
    assert_eq!(datapath.trace(&large.frame()).unwrap().action, TraceAction::Transmitted);
    datapath.trace(&Segment { payload: large.payload + 1, ..large }.frame()).unwrap();
    assert_eq!(count(&datapath, Reason::IcmpTooBigSent), 1);
    let mut lost = before.clone();
    lost.nodes.get_mut(&1).unwrap().dmac = [0; 6];
    datapath.publish(&diff(&before, &lost)).unwrap();
    assert_eq!(datapath.trace(&segment(82, ACK).frame()).unwrap().action, TraceAction::Dropped);
    assert_eq!(count(&datapath, Reason::NodeUnresolved), 1);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn drops_have_a_counted_reason() {
    let mut image = services();
    image.nodes.insert(2, abi::Node { addr: addr([10, 77, 0, 13]), dmac: [0; 6], flags: 0 });
    image.backends.insert(3, backend([10, 64, 0, 130], 1, 2));
    image.backends.insert(4, abi::Backend { flags: BACKEND_DOWN, ..backend(REMOTE, 9, 1) });
    image.backends.insert(5, backend([10, 64, 0, 9], 9, 0));
    for (ring, port) in [(5, 84), (6, 85), (7, 86)] {
        add_service(&mut image, key(VIP, port), ring, &[ring - 2]);
    }
    let mut datapath = published(&image);
    let cases = [
        (segment(83, RST), Reason::NoBackend),
        (segment(84, SYN), Reason::NodeUnresolved),
        (segment(85, SYN), Reason::BackendDown),
        (segment(86, SYN), Reason::NotOurEndpoint),
    ];
    for (segment, reason) in cases {
        assert_eq!(datapath.trace(&segment.frame()).unwrap().action, TraceAction::Dropped, "{reason:?}");
        assert_eq!(count(&datapath, reason), 1, "{reason:?}");
    }
    assert_eq!(datapath.take_unresolved().into_iter().collect::<Vec<_>>(), [std::net::IpAddr::from([10, 77, 0, 13])]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn resets_are_counted_for_the_frontend_of_the_original_destination() {
    let before = services();
    let mut datapath = published(&before);
    let reset = datapath.trace(&segment(83, SYN).frame()).unwrap();
    assert_eq!(Segment::read(&reset.frame).flags & RST, RST);
    assert_eq!([3, 4].map(|frontend| datapath.resets_of(frontend).unwrap()), [0, 1]);
    assert_eq!(datapath.backend_resets().len(), 0);
    for flags in [SYN | ACK, RST | ACK] {
        datapath.trace(&segment(80, SYN).frame()).unwrap();
        datapath.trace_reply(&Segment::new((LOCAL, 8080), (CLIENT, 40_000), flags).frame()).unwrap();
    }
    assert_eq!(datapath.backend_resets().into_iter().collect::<Vec<_>>(), [((LOCAL, 8080).into(), 1)]);
    let mut after = before.clone();
    let value = after.vips.remove(&key(VIP, 83)).unwrap();
    after.vips.insert(key(VIP, 84), value);
    datapath.publish(&diff(&before, &after)).unwrap();
    assert_eq!(datapath.resets_of(4).unwrap(), 0, "another one has the number now");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn resets_by_a_wildcard_port_instance_share_one_counter() {
    let mut image = services();
    image.backends.insert(3, backend(LOCAL, 0, 0));
    serve_every_port(&mut image, 3);
    let mut datapath = published(&image);
    for port in [21, 2121, 8080] {
        datapath.trace(&Segment::new((CLIENT, 40_000), (WHOLE, port), SYN).frame()).unwrap();
        datapath.trace_reply(&Segment::new((LOCAL, port), (CLIENT, 40_000), RST | ACK).frame()).unwrap();
    }
    assert_eq!(datapath.backend_resets().into_iter().collect::<Vec<_>>(), [((LOCAL, 0).into(), 3)]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn what_is_not_handled_goes_to_the_stack_and_is_counted() {
    let mut datapath = published(&services());
    let edit = |at: usize, value: u8| {
        let mut frame = segment(80, SYN).frame();
        frame[at] = value;
        frame
    };
    let cases = [
        (
            [&segment(80, SYN).frame()[..12], &[0x88, 0xa8, 0, 5], &segment(80, SYN).frame()[12..]].concat(),
            Reason::Vlan,
        ),
        (edit(17, 200), Reason::Truncated),
        (segment(80, SYN).frame()[..30].to_vec(), Reason::Truncated),
    ];
    for (frame, reason) in cases {
        let before = count(&datapath, reason);
        let trace = datapath.trace(&frame).unwrap();
        assert_eq!((trace.action, trace.frame), (TraceAction::ToStack, frame), "{reason:?}");
        assert_eq!(count(&datapath, reason), before + 1, "{reason:?}");
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn tunnelled_packets_are_taken_from_nodes_for_local_endpoints_only() {
    let mut datapath = published(&services());
    let inner = segment(82, SYN);
    let mut act = |frame: &[u8]| datapath.trace(frame).unwrap();
    let good = act(&tunnelled(PEER, Kind::Forward, (LOCAL, 8080), &inner));
    assert_eq!(good.action, TraceAction::Redirected);
    let got = Segment::read(&good.frame);
    assert_eq!((got.src, got.dst, got.ttl), ((CLIENT, 40_000), (LOCAL, 8080), 63));
    let stranger = tunnelled([10, 77, 0, 99], Kind::Forward, (LOCAL, 8080), &inner);
    let elsewhere = tunnelled(PEER, Kind::Forward, (REMOTE, 8080), &inner); // a SYN may be retried
    for from in [PEER, [10, 77, 0, 99]] {
        let mut foreign = tunnelled(from, Kind::Forward, (LOCAL, 8080), &inner);
        foreign[52] = 0; // the option's class
        assert_eq!((act(&foreign).action, act(&foreign).frame), (TraceAction::ToStack, foreign), "another network's");
    }
    for frame in [stranger, elsewhere] {
        assert_eq!(act(&frame).action, TraceAction::Dropped);
    }
    for reason in [Reason::TunnelPeerUnknown, Reason::NotOurEndpoint] {
        assert_eq!(count(&datapath, reason), 1, "{reason:?}");
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn the_program_itself_answers_a_peers_probe() {
    let mut datapath = published(&services());
    // A probe as agents send it: `agent/src/probes.rs`.
    let mut probe = tunnelled_frame(PEER, Kind::Probe, ([1, 2, 3, 4], 0x0506), &[0; 14]);
    probe.truncate(packet::OUTER);
    probe[16..18].copy_from_slice(&48_u16.to_be_bytes());
    probe[24..26].fill(0);
    let trace = datapath.trace(&probe).unwrap();
    assert_eq!(trace.action, TraceAction::Transmitted);
    let f = &trace.frame;
    assert_eq!((&f[..6], &f[6..12]), (&probe[6..12], &probe[..6]));
    assert_eq!((&f[26..30], &f[30..34]), (&NODE[..], &PEER[..]));
    assert_eq!((&f[34..36], &f[36..38]), (&probe[36..38], &probe[34..36]));
    assert_eq!((f[52], &f[54..62]), (5, &probe[54..62]), "the same number");
    let stranger = tunnelled_frame([10, 77, 0, 99], Kind::Probe, ([0; 4], 0), &[0; 14]);
    assert_ne!(datapath.trace(&stranger).unwrap().action, TraceAction::Transmitted, "nodes alone are answered");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_reply_comes_from_the_original_destination_and_returns_to_the_entry_node() {
    let mut datapath = published(&services());
    datapath.trace(&tunnelled(PEER, Kind::Forward, (LOCAL, 8080), &segment(82, SYN))).unwrap();
    let reply = Segment { payload: 9, ..Segment::new((LOCAL, 8080), (CLIENT, 40_000), SYN | ACK) };
    let (verdict, frame) = datapath.trace_reply(&reply.frame()).unwrap();
    assert_eq!(verdict, TC_REDIRECT);
    let outer = packet::Ipv4::parse(&frame[..], packet::L3).unwrap();
    assert_eq!((outer.src, outer.dst), (addr(NODE), addr(PEER)));
    assert_eq!(packet::parse_tunnel(&frame[..]).unwrap().kind, Kind::Reply);
    let inner = Segment::read(&frame[packet::OUTER..]);
    assert_eq!(inner, Segment { src: (VIP, 82), dst: (CLIENT, 40_000), ttl: 63, ..reply });
}

#[test]
#[ignore = "needs ebpf, ip"]
fn other_packets_pass_or_are_encapsulated_for_their_node() {
    let mut image = services();
    image.endpoints.get_mut(&addr(LOCAL)).unwrap().ifindex = 2; // packets sent here arrive at the first
    let mut datapath = published(&image);
    let outward = Segment::new((LOCAL, 50_000), ([192, 0, 2, 1], 443), SYN).frame();
    assert_eq!(datapath.trace_reply(&outward).unwrap(), (TC_NEXT, outward));
    let neighbour = Segment::new((LOCAL, 50_000), ([10, 64, 0, 5], 443), SYN).frame();
    assert_eq!(datapath.trace_reply(&neighbour).unwrap().0, TC_NEXT, "this node's own block");
    let from_other_local = Segment::new(([10, 64, 0, 5], 50_000), (LOCAL, 443), SYN);
    let (verdict, frame) = datapath.trace_reply(&from_other_local.frame()).unwrap();
    assert_eq!((verdict, &frame[..6]), (TC_REDIRECT, &[2, 1, 0, 0, 0, 2][..]), "past the node's own firewall");
    assert_eq!(Segment::read(&frame), Segment { ttl: 63, ..from_other_local });
    let last_hop = Segment { ttl: 1, ..from_other_local }.frame();
    assert_eq!(datapath.trace_reply(&last_hop).unwrap(), (TC_NEXT, last_hop), "the stack says so");
    let overlay = Segment::new((LOCAL, 50_000), (REMOTE, 443), SYN);
    let (verdict, frame) = datapath.trace_reply(&overlay.frame()).unwrap();
    assert_eq!((verdict, packet::parse_tunnel(&frame[..]).unwrap().kind), (TC_REDIRECT, Kind::Plain));
    assert_eq!(Segment::read(&frame[packet::OUTER..]), Segment { ttl: 63, ..overlay });
}

#[test]
#[ignore = "needs ebpf, ip"]
fn allocation_cannot_spoof_another_allocation_or_a_node() {
    const OTHER_LOCAL: [u8; 4] = [10, 64, 0, 5];
    let mut before = services();
    before.endpoints.insert(addr(OTHER_LOCAL), Endpoint { ifindex: 2, ..before.endpoints[&addr(LOCAL)] });
    before.uplink.host_veth_peer = 9;
    let mut datapath = published(&before);
    // All packets sent here arrive at the first interface.
    let sent_as = |datapath: &mut Datapath, source| {
        let sent = Segment::new((source, 50_000), (REMOTE, 443), SYN).frame();
        datapath.trace_reply(&sent).unwrap().0 == TC_REDIRECT
    };
    let others = [OTHER_LOCAL, PEER, [10, 64, 0, 1], REMOTE, NODE];
    assert_eq!(others.map(|source| sent_as(&mut datapath, source)), [false; 5]);
    // The last address may belong to an allocation that was just created.
    let own = [LOCAL, [192, 0, 2, 7], [10, 64, 0, 9]];
    assert_eq!(own.map(|source| sent_as(&mut datapath, source)), [true; 3]);
    assert_eq!(count(&datapath, Reason::SourceSpoofed), 5);
    let forged = Segment::new((REMOTE, 50_000), (CLIENT, 443), SYN).frame();
    let tagged = [&forged[..12], &[0x81, 0, 0, 0], &forged[12..]].concat();
    datapath.trace_reply(&tagged).unwrap();
    assert_eq!(count(&datapath, Reason::SourceSpoofed), 6, "the kernel takes one tag off, and the stack a second");
    let mut guarded = before.clone();
    guarded.uplink.flags |= abi::UPLINK_INTENTIONS;
    datapath.publish(&diff(&before, &guarded)).unwrap();
    let went = own.map(|source| sent_as(&mut datapath, source));
    assert_eq!(went, [true, false, true], "intentions do not apply to external clients");
    let mut outlet = guarded.clone();
    outlet.uplink.host_veth_peer = 1;
    datapath.publish(&diff(&guarded, &outlet)).unwrap();
    assert_eq!(others.map(|source| sent_as(&mut datapath, source)), [true; 5], "the host veth may use any source");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn allocation_cannot_send_icmp_errors_for_another() {
    const OTHER_LOCAL: [u8; 4] = [10, 64, 0, 5];
    let mut image = services();
    image.endpoints.insert(addr(OTHER_LOCAL), Endpoint { ifindex: 2, ..image.endpoints[&addr(LOCAL)] });
    image.backends.insert(3, backend(OTHER_LOCAL, 8080, 0));
    add_service(&mut image, key(VIP, 84), 5, &[3]);
    image.uplink.host_veth_peer = 9;
    let mut datapath = published(&image);
    let went = [(80, LOCAL), (84, OTHER_LOCAL)].map(|(port, instance)| {
        datapath.trace(&segment(port, SYN).frame()).unwrap();
        let got = Segment::new((CLIENT, 40_000), (instance, 8080), SYN).frame();
        let mut message = icmp(CLIENT, [3, 3], &got[14..]);
        message[26..30].copy_from_slice(&LOCAL);
        finish_header(&mut message);
        datapath.trace_reply(&message).unwrap().0 == TC_REDIRECT
    });
    assert_eq!((went, count(&datapath, Reason::SourceSpoofed)), ([true, false], 1));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn an_allocation_reaches_no_nodes_tunnel() {
    let mut datapath = published(&services());
    let mut goes = |to, port, proto| {
        let mut frame = Segment { payload: 60, ..Segment::new((LOCAL, 50_000), (to, port), 0) }.frame();
        frame[23] = proto;
        finish_header(&mut frame);
        datapath.trace_reply(&frame).unwrap().0 == TC_NEXT
    };
    assert!(!goes(PEER, 6081, abi::PROTO_UDP), "the peer would trust it as this node's");
    assert!(goes(PEER, 6081, TCP) && goes(PEER, 53, abi::PROTO_UDP) && goes(CLIENT, 6081, abi::PROTO_UDP));
    assert_eq!(count(&datapath, Reason::SourceSpoofed), 1);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn direct_connection_is_not_translated_by_a_stale_flow() {
    let mut datapath = published(&services());
    [SYN, RST].into_iter().for_each(|flags| drop(datapath.trace(&segment(80, flags).frame()).unwrap()));
    let answer = |flags| Segment::new((LOCAL, 8080), (CLIENT, 40_000), flags).frame();
    let (_, late) = datapath.trace_reply(&answer(ACK)).unwrap();
    assert_eq!(Segment::read(&late).src, (VIP, 80), "a late segment");
    let direct = answer(SYN | ACK);
    assert_eq!(datapath.trace_reply(&direct).unwrap(), (TC_NEXT, direct));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn allocations_flows_to_one_another_spread_and_each_keeps_its_order() {
    let mut datapath = published(&services());
    // The tunnel's source port, by which networks and cards distribute packets.
    let mut queue = |port, is_fragment: bool| {
        let mut frame = Segment::new((LOCAL, port), (REMOTE, 443), ACK).frame();
        frame[20] = if is_fragment { 0x20 } else { 0 };
        finish(&mut frame);
        datapath.trace_reply(&frame).unwrap().1[34..36].to_vec()
    };
    let queues: std::collections::BTreeSet<_> = (50_000..50_064).map(|port| queue(port, false)).collect();
    // Random choices among 256 ports would give 57.
    assert!(queues.len() > 50 && queues.iter().all(|port| port[0] == 0xc0), "{queues:?}");
    assert_eq!(queue(50_000, false), queue(50_000, false));
    assert_eq!(queue(50_000, true), queue(50_001, true), "later fragments have no ports");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn overlay_packets_are_delivered() {
    let mut datapath = published(&services());
    let inner = Segment::new((REMOTE, 443), (LOCAL, 50_000), SYN | ACK);
    let trace = datapath.trace(&tunnelled(PEER, Kind::Plain, ([0; 4], 0), &inner)).unwrap();
    assert_eq!(trace.action, TraceAction::Redirected);
    assert_eq!(Segment::read(&trace.frame), Segment { ttl: 63, ..inner });
    let to_host = Segment::new((REMOTE, 443), ([10, 64, 0, 1], 53), SYN);
    let trace = datapath.trace(&tunnelled(PEER, Kind::Plain, ([0; 4], 0), &to_host)).unwrap();
    assert_eq!((trace.action, Segment::read(&trace.frame)), (TraceAction::ToStack, to_host));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn two_connections_that_look_the_same_to_a_backend_are_kept_apart() {
    let mut datapath = published(&services());
    let mut deliver = |port, flags| Segment::read(&datapath.trace(&segment(port, flags).frame()).unwrap().frame);
    let first = deliver(80, SYN);
    let second = deliver(81, SYN);
    assert_eq!(first.src, (CLIENT, 40_000));
    assert_eq!(second.src.0, CLIENT, "never the address");
    assert_ne!(second.src.1, 40_000);
    assert_eq!(deliver(80, ACK).src, first.src);
    assert_eq!(deliver(81, ACK).src, second.src, "for the connection's whole life");
    for (to, original_dst) in [(first.src.1, 80), (second.src.1, 81)] {
        let reply = Segment::new((LOCAL, 8080), (CLIENT, to), SYN | ACK).frame();
        // Both flows entered at this node, so replies are routed and not tunnelled.
        let (_, frame) = datapath.trace_reply(&reply).unwrap();
        let got = Segment::read(&frame);
        assert_eq!((got.src, got.dst), ((VIP, original_dst), (CLIENT, 40_000)));
    }
    assert_eq!(count(&datapath, Reason::FlowAliased), 1);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_port_is_not_shown_to_a_backend_that_may_still_hold_it() {
    let mut datapath = published(&services());
    let mut deliver = |port, flags| Segment::read(&datapath.trace(&segment(port, flags).frame()).unwrap().frame).src.1;
    let closes = [SYN, ACK, FIN | ACK].map(|flags| deliver(80, flags));
    assert_eq!(closes, [40_000; 3]);
    datapath.trace_reply(&Segment::new((LOCAL, 8080), (CLIENT, 40_000), FIN | ACK).frame()).unwrap();
    std::thread::sleep(std::time::Duration::from_secs(3)); // late segments no longer find the flow
    let mut deliver = |port, flags| Segment::read(&datapath.trace(&segment(port, flags).frame()).unwrap().frame).src.1;
    assert_ne!(deliver(81, SYN), 40_000);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn alias_outlives_the_connection_that_it_collided_with() {
    let mut datapath = published(&services());
    let mut deliver = |port, flags| Segment::read(&datapath.trace(&segment(port, flags).frame()).unwrap().frame).src;
    deliver(80, SYN);
    let second = deliver(81, SYN);
    deliver(80, RST);
    assert_eq!(deliver(81, ACK), second);
}

/// As the kernel does when many others have been made since.
#[test]
#[ignore = "needs ebpf, ip"]
fn a_connection_whose_alias_was_forgotten_keeps_it_when_its_own_port_is_free() {
    let mut datapath = published(&services());
    let deliver = |datapath: &mut Datapath, entry, port, flags| {
        let sent = tunnelled(entry, Kind::Forward, (LOCAL, 8080), &segment(port, flags));
        Segment::read(&datapath.trace(&sent).unwrap().frame).src
    };
    deliver(&mut datapath, PEER, 80, SYN);
    let second = deliver(&mut datapath, PEER, 81, SYN);
    assert_ne!(second.1, 40_000);
    deliver(&mut datapath, PEER, 80, RST);
    for _ in 0..2 {
        forget_aliases(datapath.rig());
        assert_eq!(deliver(&mut datapath, PEER, 81, ACK), second);
    }
    let reply = Segment::new((LOCAL, 8080), second, ACK).frame();
    let (_, frame) = datapath.trace_reply(&reply).unwrap();
    assert_eq!(Segment::read(&frame[packet::OUTER..]).dst, (CLIENT, 40_000));
    assert_eq!(deliver(&mut datapath, PEER, 82, SYN).1, 40_000, "new ones take the free port");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_reset_connection_frees_its_port() {
    let mut datapath = published(&services());
    let mut deliver = |port, flags| Segment::read(&datapath.trace(&segment(port, flags).frame()).unwrap().frame).src.1;
    deliver(80, SYN);
    deliver(80, RST);
    assert_eq!(deliver(81, SYN), 40_000);
}

fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn stay_on(cpu: usize) {
    let mut cpus = CpuSet::new();
    cpus.set(cpu).unwrap();
    sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_ring_change_moves_new_connections_and_no_old_ones() {
    let mut before = with_endpoint(image());
    before.backends.insert(1, backend(REMOTE, 1, 1));
    before.backends.insert(2, backend(REMOTE, 2, 1));
    add_service(&mut before, key(VIP, 80), 1, &[1]);
    let mut datapath = published(&before);
    let mut after = before.clone();
    after.rings.insert(1, ring_of(5000, 2, &[2]));

    let target = |datapath: &mut Datapath, segment: Segment| {
        let trace = datapath.trace(&segment.frame()).unwrap();
        packet::parse_tunnel(&trace.frame[..]).unwrap().target.port.get()
    };
    assert_eq!(target(&mut datapath, segment(80, SYN)), 1);
    datapath.publish(&diff(&before, &after)).unwrap();
    for cpu in 0..cpus() {
        stay_on(cpu);
        assert_eq!(target(&mut datapath, segment(80, ACK)), 1, "established, on whichever CPU");
    }
    let other = Segment { src: (CLIENT, 41_000), ..segment(80, SYN) };
    assert_eq!(target(&mut datapath, other), 2, "new");
    assert_eq!(target(&mut datapath, segment(80, SYN)), 2, "the same ports again are a new connection");

    let mut gone = after.clone();
    gone.rings.insert(1, ring_of(6000, 3, &[1]));
    gone.backends.get_mut(&2).unwrap().flags |= BACKEND_DOWN;
    datapath.publish(&diff(&after, &gone)).unwrap();
    let reset = datapath.trace(&Segment { flags: ACK, ..other }.frame()).unwrap();
    assert_eq!(Segment::read(&reset.frame).flags, RST, "its backend is gone");
    assert_eq!(target(&mut datapath, Segment { flags: SYN, ..other }), 1);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_connection_that_comes_by_another_node_keeps_its_backend_and_its_replies_follow() {
    let other = [10, 77, 0, 13];
    let mut image = services();
    image.nodes.insert(2, abi::Node { addr: addr(other), dmac: [2, 0, 0, 0, 0, 13], flags: 0 });
    image.node_by_addr.insert(addr(other), 2);
    for id in 10..20 {
        image.backends.insert(id, backend(REMOTE, id as u16, 1));
    }
    image.rings.insert(3, ring_of(3_000, 1, &(10..20).collect::<Vec<_>>()));
    let mut first = published(&image);
    let mut second = published(&image);
    let mut chosen = std::collections::BTreeSet::new();
    for client in 40_000..40_100 {
        let target = |datapath: &mut Datapath, flags| {
            let sent = Segment { src: (CLIENT, client), ..segment(82, flags) };
            packet::parse_tunnel(&datapath.trace(&sent.frame()).unwrap().frame[..]).unwrap().target.port.get()
        };
        let before = target(&mut first, SYN);
        assert_eq!(target(&mut second, ACK), before, "a router's paths have changed");
        chosen.insert(before);
    }
    assert_eq!(chosen.len(), 10);
    assert_eq!(count(&second, Reason::EntryMiss), 100);

    for (entry, flags) in [(PEER, SYN), (other, ACK), (PEER, ACK)] {
        first.trace(&tunnelled(entry, Kind::Forward, (LOCAL, 8080), &segment(80, flags))).unwrap();
        let (_, frame) = first.trace_reply(&Segment::new((LOCAL, 8080), (CLIENT, 40_000), ACK).frame()).unwrap();
        assert_eq!(packet::Ipv4::parse(&frame[..], packet::L3).unwrap().dst, addr(entry));
    }
}

/// Checks that the segment is answered by a reset to the client.
fn assert_reset(datapath: &mut Datapath, segment: &Segment, reason: Reason) {
    let before = count(datapath, reason);
    let trace = datapath.trace(&segment.frame()).unwrap();
    assert_eq!((trace.action, trace.frame.len()), (TraceAction::Transmitted, packet::RESET_LEN), "{reason:?}");
    let got = Segment::read(&trace.frame);
    assert_eq!((got.src, got.dst, got.payload), (segment.dst, segment.src, 0));
    assert_eq!(got.flags & RST, RST);
    assert_eq!(trace.frame[0..12], [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 11], "to whom it came from");
    assert_eq!(count(datapath, reason), before + 1, "{reason:?}");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn connection_to_a_service_without_backends_is_reset() {
    let mut datapath = published(&services());
    for flags in [SYN, ACK, FIN | ACK] {
        assert_reset(&mut datapath, &Segment { payload: 100, ..segment(83, flags) }, Reason::ResetNoBackend);
    }
    let silent = datapath.trace(&segment(83, RST).frame()).unwrap();
    assert_eq!(silent.action, TraceAction::Dropped, "resets are not answered");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_flow_whose_backend_is_gone_is_reset_and_no_other_is() {
    let before = services();
    let mut datapath = published(&before);
    let flow = |port: u16, client: u16, flags: u8| Segment { src: (CLIENT, client), ..segment(port, flags) };
    for (port, client) in [(80, 1), (81, 2), (82, 3)] {
        datapath.trace(&flow(port, client, SYN).frame()).unwrap();
    }
    let mut after = before.clone();
    after.backends.get_mut(&2).unwrap().flags |= BACKEND_DOWN;
    after.rings.insert(3, ring_of(9_000, 2, &[1]));
    datapath.publish(&diff(&before, &after)).unwrap();
    assert_reset(&mut datapath, &flow(82, 3, ACK), Reason::ResetBackendGone);
    for (port, client) in [(80, 1), (81, 2)] {
        let kept = datapath.trace(&flow(port, client, ACK).frame()).unwrap();
        assert_eq!(kept.action, TraceAction::Redirected);
    }
    // The allocation's network is removed before the catalog reports that.
    let mut bare = after.clone();
    bare.endpoints.clear();
    datapath.publish(&diff(&after, &bare)).unwrap();
    assert_reset(&mut datapath, &flow(80, 1, ACK), Reason::ResetNotOurEndpoint);
    let retried = datapath.trace(&flow(80, 9, SYN).frame()).unwrap();
    assert_eq!(retried.action, TraceAction::Dropped, "sent again, it finds the new ring");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_tunnelled_flow_without_an_endpoint_is_reset_by_way_of_its_entry() {
    let mut datapath = published(&image());
    let inner = Segment { payload: 50, ..segment(82, ACK) };
    let trace = datapath.trace(&tunnelled(PEER, Kind::Forward, (LOCAL, 8080), &inner)).unwrap();
    assert_eq!(trace.action, TraceAction::Transmitted);
    assert_eq!(trace.frame[0..12], [2, 0, 0, 0, 0, 12, 2, 0, 0, 0, 0, 11]);
    let outer = packet::Ipv4::parse(&trace.frame[..], packet::L3).unwrap();
    assert_eq!((outer.src, outer.dst), (addr(NODE), addr(PEER)));
    assert_eq!(outer.total_len as usize, trace.frame.len() - packet::ETHERNET);
    assert_eq!(packet::parse_tunnel(&trace.frame[..]).unwrap().kind, Kind::Reply);
    let got = Segment::read(&trace.frame[packet::OUTER..]);
    assert_eq!((got.src, got.dst, got.flags), (inner.dst, inner.src, RST));
    assert_eq!(count(&datapath, Reason::ResetNotOurEndpoint), 1);
    let again = tunnelled(PEER, Kind::Forward, (LOCAL, 8080), &Segment { flags: RST, ..inner });
    assert_eq!(datapath.trace(&again).unwrap().action, TraceAction::Dropped);
}

/// Port 80 leads to a socket on this node, 81 to one on the peer.
fn host_services() -> MapImage {
    let mut image = image();
    let host = |address: [u8; 4], node: u32| {
        let local = backend(address, 20_000, node);
        abi::Backend { flags: local.flags | abi::BACKEND_HOST, ..local }
    };
    image.backends.insert(1, host(NODE, 0));
    image.backends.insert(2, host(PEER, 1));
    add_service(&mut image, key(NODE, 80), 1, &[1]);
    add_service(&mut image, key(NODE, 81), 2, &[2]);
    image
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_backend_in_the_nodes_own_network_gets_its_packets_by_the_stack() {
    let mut datapath = published(&host_services());
    let original_dst = Segment::new((CLIENT, 40_000), (NODE, 80), SYN);
    let trace = datapath.trace(&original_dst.frame()).unwrap();
    assert_eq!(trace.action, TraceAction::ToStack);
    assert_eq!(Segment::read(&trace.frame), Segment { dst: (NODE, 20_000), ttl: 63, ..original_dst });
    let reply = Segment { payload: 9, ..Segment::new((NODE, 20_000), (CLIENT, 40_000), SYN | ACK) };
    let (verdict, frame) = datapath.trace_egress(&reply.frame()).unwrap();
    assert_eq!((verdict, Segment::read(&frame)), (TC_NEXT, Segment { src: (NODE, 80), ..reply }));
    for other in [Segment { src: (NODE, 22), ..reply }, Segment { dst: (CLIENT, 40_001), ..reply }] {
        assert_eq!(datapath.trace_egress(&other.frame()).unwrap(), (TC_NEXT, other.frame()), "none of ours");
    }
    datapath.trace(&Segment { flags: RST, ..original_dst }.frame()).unwrap();
    assert_eq!(
        datapath.trace_egress(&reply.frame()).unwrap(),
        (TC_NEXT, reply.frame()),
        "the port may be another connection's, which went to the node itself"
    );
}

#[test]
#[ignore = "needs ebpf, ip"]
fn replies_with_ipv4_options_are_replies_without_them() {
    let mut image = with_endpoint(host_services());
    image.backends.insert(3, backend(LOCAL, 8080, 0));
    add_service(&mut image, key(NODE, 82), 3, &[3]);
    let mut datapath = published(&image);
    for (port, from) in [(80, (NODE, 20_000)), (82, (LOCAL, 8080))] {
        let hook = if port == 80 { Datapath::trace_egress } else { Datapath::trace_reply };
        let reply = Segment { payload: 9, ..Segment::new(from, (CLIENT, 40_000), SYN | ACK) }.frame();
        let mut marked = reply.clone();
        marked.splice(34..34, [7, 7, 4, 0, 0, 0, 0, 0]); // records the route
        (marked[14], marked[17]) = (0x47, marked[17] + 8);
        finish_header(&mut marked);
        assert_eq!(hook(&mut datapath, &marked).unwrap(), (TC_NEXT, marked.clone()), "of no flow");
        datapath.trace(&Segment::new((CLIENT, 40_000), (NODE, port), SYN).frame()).unwrap();
        assert_eq!(hook(&mut datapath, &marked).unwrap(), (TC_REDIRECT, reply.clone()), "to the same hook again");
        assert_eq!(Segment::read(&hook(&mut datapath, &reply).unwrap().1).src, (NODE, port));
    }
}

/// The segment with an MSS option of 1460.
fn with_mss(segment: &Segment) -> Vec<u8> {
    let mut frame = Segment { payload: 4, ..*segment }.frame();
    frame[46] = 0x60;
    frame[54..58].copy_from_slice(&[2, 4, 5, 180]);
    finish(&mut frame);
    frame
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_host_backend_behind_a_tunnel_answers_by_it_and_leaves_room_for_it() {
    let mut datapath = published(&host_services());
    let original_dst = Segment::new((CLIENT, 40_000), ([10, 77, 0, 12], 81), SYN);
    let syn = with_mss(&original_dst);
    let outer = tunnelled_frame(PEER, Kind::Forward, (NODE, 20_000), &syn);
    let trace = datapath.trace(&outer).unwrap();
    assert_eq!(trace.action, TraceAction::ToStack);
    assert_eq!(trace.frame[0..12], [2, 0, 0, 0, 0, 11, 2, 0, 0, 0, 0, 11]);
    let got = Segment::read(&trace.frame);
    assert_eq!((got.src, got.dst), ((CLIENT, 40_000), (NODE, 20_000)));
    assert_eq!(trace.frame[54..58], [2, 4, 5, 118], "1500 less the tunnel's 62 and the headers' 40");

    let reply = with_mss(&Segment::new((NODE, 20_000), (CLIENT, 40_000), SYN | ACK));
    let (verdict, frame) = datapath.trace_egress(&reply).unwrap();
    assert_eq!((verdict, packet::parse_tunnel(&frame[..]).unwrap().kind), (TC_NEXT, Kind::Reply));
    let outer = packet::Ipv4::parse(&frame[..], packet::L3).unwrap();
    assert_eq!((outer.src, outer.dst), (addr(NODE), addr(PEER)));
    let inner = &frame[packet::OUTER..];
    let got = Segment::read(inner);
    assert_eq!((got.src, got.dst, got.ttl), (([10, 77, 0, 12], 81), (CLIENT, 40_000), 64));
    assert_eq!(inner[54..58], [2, 4, 5, 118]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_host_backend_leaves_room_for_a_tunnel_that_its_clients_may_come_by_later() {
    let mut datapath = published(&host_services());
    let syn = with_mss(&Segment::new((CLIENT, 40_000), (NODE, 80), SYN));
    let arrived = datapath.trace(&syn).unwrap();
    let reply = with_mss(&Segment::new((NODE, 20_000), (CLIENT, 40_000), SYN | ACK));
    let (_, left) = datapath.trace_egress(&reply).unwrap();
    for frame in [arrived.frame, left] {
        Segment::read(&frame);
        assert_eq!(frame[54..58], [2, 4, 5, 118]);
    }
}

/// An interpreter with the tables of an image.
fn machine_of(image: &MapImage) -> Machine {
    use abi::maps::{BACKENDS, ENDPOINT_CACHE, NODES, RING_HEADS, RING_SLOTS, TUNNELS, UPLINK, VIPS};
    let mut machine = Machine::new(&bpf_loader::object());
    machine.set(UPLINK, 0, image.uplink);
    for (key, value) in &image.vips {
        let mut bucket: abi::VipBucket = machine.get(VIPS, key.buckets().0);
        let free = bucket.keys.iter().position(|key| *key == 0).unwrap();
        (bucket.keys[free], bucket.values[free]) = (key.word(), value.word());
        machine.set(VIPS, key.buckets().0, bucket);
    }
    for (index, ring) in &image.rings {
        machine.set(RING_HEADS, *index, ring.head.word());
        for pair in ring.head.base() / 2..(ring.head.base() + ring.head.size()).div_ceil(2) {
            machine.set(RING_SLOTS, pair, abi::Slots { ids: [ring.slots[0]; 2] });
        }
    }
    image.backends.iter().for_each(|(id, backend)| machine.set(BACKENDS, *id, *backend));
    for (index, node) in &image.nodes {
        machine.set(NODES, *index, *node);
        machine.set(TUNNELS, *index, packet::tunnel_to(&image.uplink, node));
    }
    for (addr, Endpoint { ifindex, mac, host_mac }) in &image.endpoints {
        let addr = *addr;
        let ifindex = *ifindex;
        let mac = *mac;
        let host_mac = *host_mac;
        machine.set(ENDPOINT_CACHE, addr.get() & 0xff, abi::CachedEndpoint { addr, ifindex, mac, host_mac });
    }
    machine
}

/// Records that the allocation has answered the client's connection.
fn answer(machine: &mut Machine) {
    let key = abi::FlowKey {
        client: addr(CLIENT),
        backend: addr(LOCAL),
        client_port: abi::Be16::new(40_000),
        backend_port: abi::Be16::new(8080),
        proto: TCP,
        pad: [0; 3],
    };
    let index = packet::flows::hash(&key).buckets(abi::maps::FLOW_BUCKETS - 1).0;
    let mut bucket: abi::FlowBucket = machine.get(abi::maps::FLOWS, index);
    let way = packet::flows::find(&bucket, &key);
    if let Some(stamp) = bucket.stamps.get_mut(way) {
        *stamp |= u32::from(abi::FLOW_REPLIED);
        machine.set(abi::maps::FLOWS, index, bucket);
    }
}

/// The segment from an IPv6 client to the IPv6 counterpart of its destination.
fn by_ipv6(segment: &Segment, overlay_prefix: abi::Ip6) -> Vec<u8> {
    let frame = segment.frame();
    let client = [0x20, 1, 0xd, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2];
    let header = [0x60, 0, 0, 0, 0, (frame.len() - 34) as u8, TCP, segment.ttl];
    let ends = [client, overlay_prefix.map_ipv4(addr(segment.dst.0)).to_bytes()].concat();
    [&frame[..12], &[0x86, 0xdd], &header, &ends, &frame[34..]].concat()
}

/// The limits are the counts at the time of writing plus 10 %.
#[test]
#[ignore = "needs ebpf, ip"]
fn per_packet_cost_of_the_uplink_program_is_bounded() {
    let mut image = services();
    image.uplink.ipv6_prefix = abi::Ip6::from_bytes([0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    image.vips.insert(abi::VipKey { proto: abi::PROTO_UDP, ..key(VIP, 82) }, image.vips[&key(VIP, 82)]);
    let mut machine = machine_of(&image);
    let datagram = |port| {
        let mut frame = segment(port, 0).frame();
        frame[23] = abi::PROTO_UDP;
        frame
    };
    let v6 = by_ipv6(&segment(82, ACK), image.uplink.ipv6_prefix);
    let cases = [
        ("for no service", segment(443, ACK).frame(), 2, 112, 2),
        ("of a connection, through the tunnel", segment(82, ACK).frame(), 3, 270, 5),
        ("of one by IPv6", v6, 3, 330, 6),
        ("a new connection, through the tunnel", segment(82, SYN).frame(), 3, 700, 12),
        ("a datagram", datagram(82), 3, 268, 5),
        ("of a connection, to an allocation here", segment(80, ACK).frame(), 4, 352, 5),
    ];
    for (name, frame, action, steps, lookups) in cases {
        (0..2).for_each(|_| drop(machine.run(abi::programs::XDP_UPLINK, &frame)));
        answer(&mut machine);
        machine.run(abi::programs::XDP_UPLINK, &frame);
        let (verdict, _, cost) = machine.run(abi::programs::XDP_UPLINK, &frame);
        println!("{name}: {cost:?}");
        assert_eq!(verdict, action, "{name}");
        assert_eq!(cost.calls, 0, "{name}: a call costs as much as ten look-ups");
        assert!(cost.steps <= steps && cost.lookups <= lookups && cost.helpers <= 1, "{name}: {cost:?}");
    }
    let syn = Segment { src: (CLIENT, 20_000), ..segment(80, SYN) };
    let (verdict, _, cost) = machine.run(abi::programs::XDP_UPLINK, &syn.frame());
    println!("a new connection, to an allocation here: {cost:?}");
    assert_eq!((verdict, cost.calls, cost.handed_on), (4, 0, 0), "a new connection to an allocation: {cost:?}");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn programs_stay_far_below_the_verifier_limit() {
    let rig = Rig::new(None);
    let mut datapath = rig.attach();
    let everything = bpf_loader::EventSelector {
        client: None,
        port: None,
        forwarded: true,
        sample_rate: 1,
        reasons: Reason::ALL.iter().copied().collect(),
    };
    for listening in [None, Some(&everything)] {
        datapath.set_event_filter(listening).unwrap();
        let counts = datapath.verified_instructions().unwrap();
        println!("verified instructions, listening {}: {counts:?}", listening.is_some());
        assert!(counts.values().all(|n| (1..100_000).contains(n)), "{counts:?}");
    }
}

fn published_in(sizes: bpf_loader::Sizes, image: &MapImage) -> (Rig, Datapath) {
    let mut rig = Rig::new(None);
    rig.config.sizes = sizes;
    let mut datapath = rig.attach();
    datapath.publish(&diff(&MapImage::default(), image)).unwrap();
    (rig, datapath)
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_connection_whose_buckets_are_full_of_others_is_served_and_stays_where_it_is() {
    // A thousand connections fill half of one table and a quarter of the other, and some buckets
    // completely.
    let clients = 20_000..21_024;
    let sizes = bpf_loader::Sizes { flows: 2_048, backend_cache: 4_096 };
    let before = services();
    let (_rig, mut datapath) = published_in(sizes, &before);
    let flow = |client: u16, flags: u8| Segment { src: (CLIENT, client), ..segment(80, flags) }.frame();
    for client in clients.clone() {
        let opened = datapath.trace(&flow(client, SYN)).unwrap();
        assert_eq!(opened.action, TraceAction::Redirected, "{client}");
        let reply = Segment::new((LOCAL, 8080), Segment::read(&opened.frame).src, SYN | ACK);
        let (_, answered) = datapath.trace_reply(&reply.frame()).unwrap();
        assert_eq!(Segment::read(&answered).dst, (CLIENT, client));
        datapath.trace(&flow(client, ACK)).unwrap();
    }
    let mut after = before.clone();
    after.rings.insert(1, ring_of(9_000, 2, &[2]));
    datapath.publish(&diff(&before, &after)).unwrap();
    let moved = clients.filter(|client| datapath.trace(&flow(*client, ACK)).unwrap().action != TraceAction::Redirected);
    assert_eq!(moved.collect::<Vec<_>>(), [0_u16; 0]);
    assert!(count(&datapath, Reason::FlowAliased) > 0, "no bucket was full");
    let choices = datapath.backend_cache_pressure().unwrap();
    assert_eq!((choices.capacity, choices.confirmed, choices.unconfirmed), (4_096, 1_024, 0));
    assert_eq!((count(&datapath, Reason::FlowTableFull), count(&datapath, Reason::EntryFull)), (0, 0));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn syn_flood_evicts_no_connection_and_a_full_table_refuses_new_ones() {
    // A table with a single pair of buckets, which fills up.
    let (_rig, mut datapath) = published_in(bpf_loader::Sizes { flows: 8, backend_cache: 8 }, &services());
    let flow = |client: u16, flags: u8| Segment { src: (CLIENT, client), ..segment(80, flags) };
    let establish = |datapath: &mut Datapath, client: u16| {
        datapath.trace(&flow(client, SYN).frame()).unwrap();
        datapath.trace_reply(&Segment::new((LOCAL, 8080), (CLIENT, client), SYN | ACK).frame()).unwrap();
        datapath.trace(&flow(client, ACK).frame()).unwrap().action
    };
    for client in 1..=3 {
        assert_eq!(establish(&mut datapath, client), TraceAction::Redirected);
    }
    for client in 1_000..3_000 {
        assert_eq!(datapath.trace(&flow(client, SYN).frame()).unwrap().action, TraceAction::Redirected);
    }
    let pressure = datapath.flow_pressure().unwrap();
    assert_eq!((pressure.capacity, pressure.confirmed, pressure.unconfirmed), (8, 3, 5));
    for client in 1..=3 {
        let reply = Segment::new((LOCAL, 8080), (CLIENT, client), ACK).frame();
        assert_eq!(Segment::read(&datapath.trace_reply(&reply).unwrap().1).src, (VIP, 80), "still known");
    }
    for client in 4..=8 {
        assert_eq!(establish(&mut datapath, client), TraceAction::Redirected);
    }
    assert_eq!(datapath.trace(&flow(9, SYN).frame()).unwrap().action, TraceAction::Dropped);
    assert_eq!((count(&datapath, Reason::FlowTableFull), datapath.flows().unwrap().len()), (1, 8));
    assert!((datapath.flow_pressure().unwrap().ratio() - 1.0).abs() < f64::EPSILON);
    datapath.trace(&flow(4, FIN | ACK).frame()).unwrap();
    datapath.trace(&flow(5, RST).frame()).unwrap();
    assert_eq!(datapath.trace(&flow(1, ACK).frame()).unwrap().action, TraceAction::Redirected);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn backend_cache_marks_closed_connections_as_evictable() {
    // Larger tables are only sampled.
    let (_rig, mut datapath) = published_in(bpf_loader::Sizes { flows: 64, backend_cache: 64 }, &services());
    let mut send = |client, port, flags| {
        let sent = Segment { src: (CLIENT, client), ..segment(port, flags) };
        assert_ne!(datapath.trace(&sent.frame()).unwrap().action, TraceAction::Dropped);
    };
    for port in [80, 82] {
        for client in 1..=3 {
            [SYN, ACK, ACK].into_iter().for_each(|flags| send(client, port, flags));
        }
        // Late acknowledgements do not reopen a flow.
        [(1, FIN | ACK), (1, ACK), (2, RST)].into_iter().for_each(|(client, flags)| send(client, port, flags));
    }
    std::thread::sleep(Duration::from_secs(3));
    send(3, 80, ACK);
    let choices = datapath.backend_cache_pressure().unwrap();
    assert_eq!((choices.confirmed, choices.unconfirmed, choices.ended), (2, 0, 4));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn each_snat_flow_gets_a_port_until_they_are_exhausted() {
    let mut image = services();
    let external = abi::Backend { flags: abi::BACKEND_EXTERNAL, ..backend([192, 0, 2, 9], 5432, abi::NODE_EXTERNAL) };
    image.backends.insert(9, external);
    add_service(&mut image, key(VIP, 90), 9, &[9]);
    let mut datapath = published(&image);
    for client in 0..8_000 {
        // Dropped because no neighbour is resolved, but only after the flow got its port.
        let syn = Segment { src: (CLIENT, 10_000 + client), ..segment(90, SYN) };
        assert_eq!(datapath.trace(&syn.frame()).unwrap().action, TraceAction::Dropped);
    }
    let flows = datapath.flows().unwrap();
    let ports = abi::SNAT_PORTS.count();
    assert!(flows.len() > ports * 9 / 10 && flows.len() <= ports, "{} of {ports}", flows.len());
    assert!(flows.iter().all(|(key, flow)| key.client == addr(NODE) && flow.entry == addr(CLIENT)));
    let exhausted = count(&datapath, Reason::SnatPortsExhausted);
    // If the machine forwards nothing, it does not look for a neighbour.
    let ready = count(&datapath, Reason::NeighbourUnresolved) + count(&datapath, Reason::ForwardingDisabled);
    assert_eq!(exhausted + ready, 8_000, "{:?}", datapath.drop_counters());
    assert!(exhausted > 0 && ready >= flows.len() as u64);

    // None of the flows is confirmed, so new ones replace them long before they expire.
    let refused = |datapath: &mut Datapath, client: u16| {
        let before = count(datapath, Reason::SnatPortsExhausted);
        datapath.trace(&Segment { src: (CLIENT, client), ..segment(90, SYN) }.frame()).unwrap();
        count(datapath, Reason::SnatPortsExhausted) > before
    };
    let mut clients = 20_000..;
    wait_for("half-open flows to release their ports", Limit::secs(30).without_pause(), || {
        !clients.by_ref().take(100).any(|client| refused(&mut datapath, client))
    });
}

/// Port 90 leads to an external instance, and every port of another address to one that serves them all.
fn external_services() -> MapImage {
    let mut image = services();
    let external =
        |port| abi::Backend { flags: abi::BACKEND_EXTERNAL, ..backend([192, 0, 2, 9], port, abi::NODE_EXTERNAL) };
    image.backends.insert(9, external(5432));
    image.backends.insert(10, external(0));
    add_service(&mut image, key(VIP, 90), 9, &[9]);
    serve_every_port(&mut image, 10);
    image
}

const WHOLE: [u8; 4] = [10, 43, 0, 9];

/// Leads every port of an address to a backend.
fn serve_every_port(image: &mut MapImage, id: u32) {
    add_service(image, key(WHOLE, 0), 10, &[id]);
    image.vips.get_mut(&key(WHOLE, 0)).unwrap().flags = abi::VIP_WILDCARD_PORT;
    image.uplink.flags |= abi::UPLINK_WILDCARD_PORTS;
}

/// Source ports that an external instance sees for a client's connections.
fn snat_ports(datapath: &Datapath, client: u16) -> Vec<u16> {
    let flows = datapath.flows().unwrap();
    let own = flows.iter().filter(|(_, flow)| flow.original_src_port.get() == client);
    own.map(|(key, _)| key.client_port.get()).collect()
}

#[test]
#[ignore = "needs ebpf, ip"]
fn snat_connection_keeps_its_port_when_another_one_ends() {
    let mut datapath = published(&external_services());
    // The port that is tried first.
    let place = |client| {
        let hash = packet::FlowHash::of(addr(CLIENT), abi::Be16::new(client), addr(VIP), abi::Be16::new(90));
        hash.slot() % abi::SNAT_PORTS.count() as u32
    };
    let first = 10_000;
    let second = (first + 1..u16::MAX).find(|client| place(*client) == place(first)).unwrap();
    let mut send = |client, flags| {
        datapath.trace(&Segment { src: (CLIENT, client), ..segment(90, flags) }.frame()).unwrap();
        snat_ports(&datapath, client)
    };
    let taken = send(first, SYN);
    let own = send(second, SYN);
    assert_ne!(taken, own);
    send(first, RST);
    assert_eq!(send(second, ACK), own, "the first would do by now");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn snat_skips_ports_whose_buckets_are_full() {
    let (_rig, mut datapath) =
        published_in(bpf_loader::Sizes { flows: 64, backend_cache: 1_024 }, &external_services());
    (10_000..10_056).for_each(|client| connect_external(&mut datapath, client));
    let refused = [Reason::FlowTableFull, Reason::SnatPortsExhausted].map(|reason| count(&datapath, reason));
    assert_eq!((refused, datapath.flow_pressure().unwrap().confirmed), ([0, 0], 56));
    let ports = datapath.snat_pressure().unwrap();
    assert_eq!((ports.confirmed, ports.capacity), (56, abi::SNAT_PORTS.count() as u64));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn snat_ports_start_at_the_configured_minimum() {
    let mut rig = Rig::new(None);
    rig.config.snat_port_min = 64_000;
    let mut datapath = rig.attach();
    datapath.publish(&diff(&MapImage::default(), &external_services())).unwrap();
    (10_000..10_100).for_each(|client| connect_external(&mut datapath, client));
    let flows = datapath.flows().unwrap();
    let taken: Vec<u16> = flows.keys().map(|key| key.client_port.get()).collect();
    assert!(taken.len() == 100 && taken.iter().all(|port| *port >= 64_000), "{taken:?}");
    let ports = datapath.snat_pressure().unwrap();
    assert_eq!((ports.confirmed, ports.capacity), (100, 1_536));
}

/// Opens a connection to the instance outside.
fn connect_external(datapath: &mut Datapath, client: u16) {
    let sent = |flags| Segment { src: (CLIENT, client), ..segment(90, flags) }.frame();
    datapath.trace(&sent(SYN)).unwrap();
    let port = snat_ports(datapath, client)[0];
    let answer = Segment::new(([192, 0, 2, 9], 5432), (NODE, port), SYN | ACK);
    datapath.trace(&answer.frame()).unwrap();
    datapath.trace(&sent(ACK)).unwrap();
}

#[test]
#[ignore = "needs ebpf, ip"]
fn snat_ports_are_counted_exactly_in_a_sampled_table() {
    // Every other bucket of this table is sampled.
    let (_rig, mut datapath) =
        published_in(bpf_loader::Sizes { flows: 65_536, backend_cache: 1_024 }, &external_services());
    (10_000..10_033).for_each(|client| connect_external(&mut datapath, client));
    assert_eq!(datapath.snat_pressure().unwrap().confirmed, 33);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn external_wildcard_port_backend_gets_the_original_port() {
    let mut datapath = published(&external_services());
    datapath.trace(&Segment::new((CLIENT, 40_000), (WHOLE, 2121), SYN).frame()).unwrap();
    let flows = datapath.flows().unwrap();
    assert_eq!(flows.keys().map(|key| key.backend_port.get()).collect::<Vec<_>>(), [2121]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn simulation_predicts_the_verdict_without_side_effects() {
    let before = services();
    let mut datapath = published(&before);
    let ask = |port: u16, opens: bool| TraceQuery {
        src: SocketAddrV4::new(ip(CLIENT), 40_000).into(),
        dst: SocketAddrV4::new(ip(VIP), port).into(),
        proto: TCP,
        is_syn: opens,
    };
    let to = |address: [u8; 4], port: u16| SocketAddrV4::new(ip(address), port);
    let local = datapath.simulate(&ask(80, true)).unwrap();
    assert_eq!((local.action, local.tunnel), (TraceAction::Redirected, None));
    assert_eq!(local.ends, Some((to(CLIENT, 40_000).into(), to(LOCAL, 8080).into())));
    let tunnel = datapath.simulate(&ask(82, true)).unwrap();
    assert_eq!(tunnel.action, TraceAction::Transmitted);
    assert_eq!(tunnel.tunnel, Some(Tunnel { from: ip(NODE), to: ip(PEER), backend: to(REMOTE, 8080) }));
    assert_eq!(tunnel.ends, Some((to(CLIENT, 40_000).into(), to(VIP, 82).into())));
    let refused = datapath.simulate(&ask(83, true)).unwrap();
    assert_eq!((refused.reset, refused.reasons), (true, vec![Reason::ResetNoBackend]));
    assert_eq!(datapath.simulate(&ask(443, true)).unwrap().action, TraceAction::ToStack);
    assert!(datapath.drop_counters().unwrap().values().all(|n| *n == 0));
    assert!(datapath.backend_counters().unwrap().values().all(|counters| counters.packets == 0));

    let unknown = datapath.simulate(&ask(80, false)).unwrap();
    assert_eq!((unknown.cached_backend, &unknown.reasons[..]), (None, &[Reason::FlowRecreated, Reason::EntryMiss][..]));
    datapath.trace(&segment(80, SYN).frame()).unwrap();
    let known = datapath.simulate(&ask(80, false)).unwrap();
    assert_eq!(known.cached_backend, Some(1));
    assert_eq!((known.flow.is_some(), known.reasons), (true, vec![]));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn counters_are_reset_when_an_id_is_reused() {
    let before = services();
    let mut datapath = published(&before);
    datapath.trace(&segment(80, SYN).frame()).unwrap();
    assert_eq!(datapath.backend_counters().unwrap()[&1].packets, 1);
    let mut gone = before.clone();
    gone.backends.remove(&1);
    datapath.publish(&diff(&before, &gone)).unwrap();
    datapath.publish(&diff(&gone, &before)).unwrap();
    assert_eq!(datapath.backend_counters().unwrap()[&1], abi::BackendCounters::default());
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_new_agent_adopts_what_the_old_one_left() {
    let image = services();
    let (rig, mut datapath) = freshly_published(&image);
    assert!(!datapath.adopted());
    datapath.trace(&segment(80, SYN).frame()).unwrap();
    drop(datapath);
    let mut datapath = rig.attach();
    assert!(datapath.adopted());
    assert_eq!(datapath.load_image().unwrap(), image);
    datapath.trace(&segment(80, ACK).frame()).unwrap();
    assert_eq!(count(&datapath, Reason::EntryMiss), 0, "flows are remembered");
    let counters = datapath.backend_counters().unwrap()[&1];
    assert_eq!((counters.packets, counters.flows), (2, 1));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn map_with_a_new_layout_is_filled_before_programs_are_replaced() {
    let image = services();
    let (rig, mut old) = freshly_published(&image);
    old.trace(&segment(80, SYN).frame()).unwrap();
    let node = rig.config.pin_root.join(&rig.config.node_id);
    let programs = || -> Vec<u32> {
        let links = std::fs::read_dir(node.join("links")).unwrap().map(|link| link.unwrap().path());
        links.map(|link| bpf_loader::program_of(&link).unwrap()).collect()
    };
    let pinned = |name: &str| {
        let maps = std::fs::read_dir(node.join("maps")).unwrap().map(|map| map.unwrap().path());
        maps.filter(|map| map.file_name().unwrap().to_string_lossy().starts_with(name)).collect::<Vec<_>>()
    };
    // Simulates an older version with another layout of frontends.
    let [vips] = &pinned("vips-")[..] else { panic!("one map of frontends") };
    std::fs::rename(vips, node.join("maps/vips-0000000000000000")).unwrap();
    let before = programs();
    let mut datapath = rig.attach();
    assert!(datapath.adopted());
    assert_eq!(programs(), before, "the old programs still serve");
    // A fragment, which the program passes on to another program of the same version.
    let mut frag = segment(80, ACK).frame();
    frag[20] = 0x20;
    finish(&mut frag);
    assert_eq!(old.trace(&frag).unwrap().action, TraceAction::Redirected, "with all that they hand frames on to");
    drop(old);
    let held = datapath.load_image().unwrap();
    assert_eq!((held.vips.len(), &held.backends), (0, &image.backends));
    datapath.publish(&diff(&held, &image)).unwrap();
    assert!(programs().iter().all(|program| !before.contains(program)), "now the new ones do");
    assert_eq!(pinned("vips-").len(), 1, "the old map is gone");
    assert_eq!(datapath.trace(&segment(80, ACK).frame()).unwrap().action, TraceAction::Redirected);
    assert_eq!(count(&datapath, Reason::EntryMiss), 0, "flows are remembered");
}

/// Renames tables with the records of their layouts, as if an older version had kept them in another one.
fn age(rig: &Rig, tables: &[&str]) {
    let maps = rig.config.pin_root.join(&rig.config.node_id).join("maps");
    for path in std::fs::read_dir(&maps).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let (table, _) = name.rsplit_once('-').unwrap();
        if tables.contains(&table.trim_start_matches("layout-")) {
            std::fs::rename(&path, maps.join(format!("{table}-0000000000000000"))).unwrap();
        }
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn connections_keep_draining_backends_across_a_layout_change() {
    let before = services();
    let (rig, mut old) = freshly_published(&before);
    old.trace(&segment(80, SYN).frame()).unwrap();
    let mut image = before.clone();
    image.rings.insert(1, ring_of(9_000, 2, &[2]));
    image.backends.get_mut(&1).unwrap().flags |= abi::BACKEND_DRAINING;
    old.publish(&diff(&before, &image)).unwrap();
    drop(old);
    let depending = ["backend_counters", "entry_flows", "policies", "resets", "ring_heads", "ring_slots", "sources"];
    age(&rig, &[&["backends", "vips"][..], &depending].concat());
    let mut datapath = rig.attach();
    let held = datapath.load_image().unwrap();
    assert_eq!(held, image, "the next compilation continues with the same numbers");
    assert!(datapath.reassign_sockets(&[2], &[]).unwrap(), "what the older programs counted is not known");
    datapath.publish(&diff(&held, &image)).unwrap();
    assert_eq!(datapath.trace(&segment(80, ACK).frame()).unwrap().action, TraceAction::Redirected);
    assert_eq!(count(&datapath, Reason::EntryMiss), 0);
    let new = Segment { src: (CLIENT, 40_001), ..segment(80, SYN) };
    assert_eq!(
        datapath.trace(&new.frame()).unwrap().action,
        TraceAction::Transmitted,
        "others go to the other backend"
    );
}

/// As after an upgrade to a version with room for more rings.
#[test]
#[ignore = "needs ebpf, bpftool, ip"]
fn connections_and_rings_survive_a_resized_slot_table() {
    let image = services();
    let (rig, mut old) = freshly_published(&image);
    old.trace(&segment(80, SYN).frame()).unwrap();
    drop(old);
    age(&rig, &["ring_heads", "ring_slots"]);
    let pin = rig.config.pin_root.join(&rig.config.node_id).join("maps/ring_slots-0000000000000000");
    let slots = |pin: &std::path::Path| {
        let data = aya::maps::MapData::from_pin(pin).unwrap();
        aya::maps::Array::<_, abi::Slots>::try_from(aya::maps::Map::Array(data)).unwrap()
    };
    let all = slots(&pin);
    std::fs::remove_file(&pin).unwrap();
    let kind = ["map", "create", pin.to_str().unwrap(), "type", "array", "name", "ring_slots", "flags", "0x400"];
    let size = ["key", "4", "value", "8", "entries", "8000"];
    assert!(std::process::Command::new("bpftool").args(kind).args(size).status().unwrap().success());
    let mut fewer = slots(&pin);
    (0..8_000).for_each(|at| fewer.set(at, &all.get(&at, 0).unwrap(), 0).unwrap());

    let mut datapath = rig.attach();
    let held = datapath.load_image().unwrap();
    assert_eq!(held, image);
    datapath.publish(&diff(&held, &image)).unwrap();
    assert_eq!(datapath.trace(&segment(80, ACK).frame()).unwrap().action, TraceAction::Redirected);
    assert_eq!(count(&datapath, Reason::EntryMiss), 0);
    assert!(!pin.exists(), "the smaller table is gone");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn maps_grow_with_the_cluster_and_keep_connections_and_counters() {
    let before = services();
    let (rig, mut datapath) = freshly_published(&before);
    datapath.trace(&segment(80, SYN).frame()).unwrap();
    let counters = datapath.backend_counters().unwrap();
    let bytes = || {
        let pins = std::fs::read_dir(rig.config.pin_root.join(&rig.config.node_id).join("maps")).unwrap();
        let maps = pins.filter_map(|pin| aya::maps::MapData::from_pin(pin.unwrap().path()).ok()?.info().ok());
        maps.filter(|map| map.name_as_str() == Some("ring_slots")).map(|map| map.max_entries() * 8).collect::<Vec<_>>()
    };
    assert_eq!(bytes(), [1_310_720]);

    let mut image = before.clone();
    image.backends.insert(50_000, image.backends[&1]);
    image.rings.insert(1, ring_of(1_000_000, 2, &[50_000]));
    datapath.publish(&diff(&before, &image)).unwrap();
    assert_eq!(bytes(), [10_485_760], "the smaller map is gone");
    assert_eq!(datapath.load_image().unwrap(), image);
    assert_eq!(datapath.backend_counters().unwrap()[&1], counters[&1]);
    assert_eq!(datapath.trace(&segment(80, ACK).frame()).unwrap().action, TraceAction::Redirected);
    assert_eq!(count(&datapath, Reason::EntryMiss), 0, "flows are remembered");
    let new = Segment { src: (CLIENT, 40_001), ..segment(80, SYN) };
    assert_eq!(datapath.trace(&new.frame()).unwrap().action, TraceAction::Redirected);

    // The slots also grow beyond their declared size.
    let before = image.clone();
    image.rings.insert(1, ring_of(12_000_000, 3, &[50_000]));
    datapath.publish(&diff(&before, &image)).unwrap();
    assert_eq!(bytes(), [83_886_080]);
    let new = Segment { src: (CLIENT, 40_002), ..segment(80, SYN) };
    assert_eq!(datapath.trace(&new.frame()).unwrap().action, TraceAction::Redirected);

    drop(datapath);
    let datapath = rig.attach();
    assert!(!datapath.is_migrating() && datapath.load_image().unwrap() == image, "the next agent keeps the sizes");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn unknown_pins_are_kept_and_reported() {
    let (rig, datapath) = freshly_published(&services());
    let node = rig.config.pin_root.join(&rig.config.node_id);
    assert_eq!(datapath.unknown_pins(), [] as [std::path::PathBuf; 0]);
    drop(datapath);
    let mut strange = ["links/sockops", "maps/policy-00000000000000aa"].map(|name| node.join(name));
    for pin in &strange {
        std::os::unix::fs::symlink("of a later version", pin).unwrap();
    }
    strange.sort();
    let known = std::fs::read_dir(node.join("maps")).unwrap().count();
    let mut datapath = rig.attach();
    datapath.publish(&diff(&services(), &services())).unwrap();
    assert_eq!(datapath.unknown_pins(), strange);
    assert_eq!(std::fs::read_dir(node.join("maps")).unwrap().count(), known, "what is known still makes way");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn stored_layout_of_an_adopted_map_is_updated() {
    let (rig, datapath) = freshly_published(&services());
    let maps = rig.config.pin_root.join(&rig.config.node_id).join("maps");
    let layouts = || {
        let paths = std::fs::read_dir(&maps).unwrap().map(|entry| entry.unwrap().path());
        let layouts = paths.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("layout-"));
        layouts.map(|path| (std::fs::read_link(&path).unwrap(), path)).collect::<std::collections::BTreeSet<_>>()
    };
    let described = layouts();
    drop(datapath);
    for (_, path) in &described {
        std::fs::remove_file(path).unwrap();
        std::os::unix::fs::symlink("=0+8;", path).unwrap();
    }
    let _datapath = rig.attach();
    assert_eq!(layouts(), described);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn flows_are_migrated_to_a_new_layout() {
    let image = services();
    let (rig, mut old) = freshly_published(&image);
    let maps = rig.config.pin_root.join(&rig.config.node_id).join("maps");
    let reply = Segment::new((LOCAL, 8080), (CLIENT, 40_000), SYN | ACK).frame();
    old.trace(&segment(80, SYN).frame()).unwrap();
    let (_, before) = old.trace_reply(&reply).unwrap();
    old.trace(&segment(80, ACK).frame()).unwrap();
    drop(old);
    age(&rig, &["entry_flows", "flows"]);
    // An agent that ends before it knows any services changes nothing.
    drop(rig.attach());
    let mut datapath = rig.attach();
    let names = std::fs::read_dir(&maps).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(names.filter(|name| name.contains("programs-")).count(), 4, "nor do its own programs stay");
    assert_eq!(datapath.flows().unwrap().len(), 0, "the old programs go on over the old tables");
    let held = datapath.load_image().unwrap();
    assert_eq!(held, image);
    datapath.publish(&diff(&held, &image)).unwrap();
    assert_eq!(datapath.flows().unwrap().len(), 1);
    assert_eq!(datapath.trace_reply(&reply).unwrap().1, before, "it comes from the original destination");
    datapath.trace(&segment(80, ACK).frame()).unwrap();
    assert_eq!([Reason::EntryMiss, Reason::FlowRecreated].map(|reason| count(&datapath, reason)), [0, 0]);
    let left = std::fs::read_dir(&maps)
        .unwrap()
        .filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().ends_with("-0000000000000000"));
    assert_eq!(left.count(), 0, "the old tables are gone");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_delta_removes_what_is_no_longer_wanted() {
    let image = services();
    let mut datapath = published(&image);
    datapath.publish(&diff(&image, &MapImage::default())).unwrap();
    assert_eq!(datapath.load_image().unwrap(), MapImage::default());
    assert_eq!(datapath.trace(&segment(80, SYN).frame()).unwrap().action, TraceAction::ToStack);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn writes_outside_an_array_are_refused() {
    let rig = Rig::new(None);
    let mut datapath = rig.attach();
    let write = dataplane::Write::SetSlots { base: abi::maps::RING_SLOTS_MAX - 1, slots: [1, 2].into() };
    let error = datapath.publish(&dataplane::MapDelta { writes: vec![write] }).unwrap_err();
    assert!(error.to_string().contains("ring_slots"), "{error}");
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
    let seeds = [segment(80, SYN).frame(), tunnelled(PEER, Kind::Forward, (LOCAL, 8080), &segment(82, SYN))];
    for round in 0..20_000 {
        let mut frame = seeds[round % 2].clone();
        for _ in 0..random() % 4 {
            let at = random() as usize % frame.len();
            frame[at] = random() as u8;
        }
        frame.truncate(14 + random() as usize % (frame.len() - 13));
        assert_ne!(datapath.trace(&frame).unwrap().action, TraceAction::Aborted, "{frame:?}");
        if frame.len() < 54 {
            continue; // the kernel cannot run a TC program on a frame this short
        }
        model::observe_veth(&mut datapath, &frame);
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn detaching_leaves_nothing_behind() {
    let rig = Rig::new(None);
    drop(rig.attach());
    let directory = rig.config.pin_root.join(&rig.config.node_id);
    let other = rig.config.pin_root.join("other");
    assert!(directory.exists());
    std::fs::create_dir(&other).unwrap();
    bpf_loader::detach_all(&rig.config.pin_root, &rig.config.node_id).unwrap();
    assert!(!directory.exists() && other.exists(), "another node's pins stay");
    bpf_loader::detach_all(&rig.config.pin_root, "other").unwrap();
    assert!(!rig.config.pin_root.exists());
    bpf_loader::detach_all(&rig.config.pin_root, &rig.config.node_id).unwrap();
}

#[test]
#[ignore = "needs ebpf, ip"]
fn the_process_that_has_a_nodes_maps_open_is_found() {
    let rig = Rig::new(None);
    drop(rig.attach());
    let user = || bpf_loader::process_using_maps(&rig.config.pin_root, &rig.config.node_id);
    assert_eq!(user(), None);
    let mut pins = std::fs::read_dir(rig.config.pin_root.join(&rig.config.node_id).join("maps")).unwrap().flatten();
    let map = pins.find_map(|pin| aya::maps::MapData::from_pin(pin.path()).ok()).expect("a map");
    let open = std::os::fd::AsFd::as_fd(map.fd()).try_clone_to_owned().unwrap();
    let mut agent = std::process::Command::new("sleep").arg("600").stdin(open).spawn().unwrap();
    let found = user();
    agent.kill().and_then(|()| agent.wait()).unwrap();
    assert_eq!(found, Some(agent.id()));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn affinity_survives_growing_its_table() {
    let mut before = services();
    before.vips.get_mut(&key(VIP, 80)).unwrap().flags = abi::VIP_POLICY;
    before.policies.insert(1, abi::Policy { affinity: 60, flags: 0, service: 1, original_dst: 1 });
    let (mut rig, mut datapath) = freshly_published(&before);
    let connect = |datapath: &mut Datapath, client: u16, port| {
        let [high, low] = client.to_be_bytes();
        datapath.trace(&Segment::new(([11, 0, high, low], port), (VIP, 80), SYN).frame()).unwrap().action
    };
    let clients = 1..=5_000;
    assert!(clients.clone().all(|client| connect(&mut datapath, client, 1) == TraceAction::Redirected));
    let fill = |datapath: &Datapath| {
        let pressure = datapath.affinity_pressure().unwrap();
        (pressure.capacity, pressure.confirmed)
    };
    assert_eq!(fill(&datapath), (65_536, 5_000));
    drop(datapath);

    rig.config.sizes = bpf_loader::Sizes { flows: 600_000, backend_cache: 65_536 };
    let mut datapath = rig.attach();
    let mut after = before.clone();
    after.rings.insert(1, ring_of(9_000, 2, &[2]));
    let held = datapath.load_image().unwrap();
    datapath.publish(&diff(&held, &after)).unwrap();
    assert_eq!(fill(&datapath), (262_144, 5_000));
    assert!(clients.clone().all(|client| connect(&mut datapath, client, 2) == TraceAction::Redirected));
    assert_eq!(connect(&mut datapath, 6_000, 1), TraceAction::Transmitted, "a new one");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn tables_grow_with_all_their_flows() {
    const CLIENTS: std::ops::Range<u16> = 40_000..40_200;
    let image = services();
    let mut rig = Rig::new(None);
    rig.config.sizes = bpf_loader::Sizes::of(CLIENTS.len() as u32);
    let mut small = rig.attach();
    small.publish(&diff(&MapImage::default(), &image)).unwrap();
    let packet = |port, flags| Segment::new((CLIENT, port), (VIP, 80), flags).frame();
    for port in CLIENTS {
        small.trace(&packet(port, SYN)).unwrap();
        small.trace_reply(&Segment::new((LOCAL, 8080), (CLIENT, port), SYN | ACK).frame()).unwrap();
        small.trace(&packet(port, ACK)).unwrap();
    }
    let known = small.flows().unwrap();
    let before = small.flow_pressure().unwrap();
    assert_eq!((known.len(), before.confirmed), (CLIENTS.len(), CLIENTS.len() as u64));
    drop(small);

    rig.config.sizes = bpf_loader::Sizes::of(64 * CLIENTS.len() as u32);
    let mut large = rig.attach();
    let held = large.load_image().unwrap();
    large.publish(&diff(&held, &image)).unwrap();
    let after = large.flow_pressure().unwrap();
    assert_eq!((after.capacity, after.confirmed), (64 * before.capacity, before.confirmed), "each once");
    assert_eq!(large.flows().unwrap(), known);
    for port in CLIENTS {
        large.trace(&packet(port, ACK)).unwrap();
    }
    let missed = [Reason::EntryMiss, Reason::FlowRecreated].map(|reason| count(&large, reason));
    assert_eq!(missed, [0, 0], "every packet finds its flow");
    drop(large);

    rig.config.sizes = bpf_loader::Sizes::of(1);
    assert_eq!(rig.attach().flow_pressure().unwrap().capacity, after.capacity, "none shrinks");
}
