//! Gives XDP and TC the same frames in the same order, each with maps of its own, and compares what comes out.

use super::ipv6::{counterpart, others_ipv6, services_ipv6};
use super::*;
use crate::common::netns::Netns;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

const TC_DROP: u32 = 2;
const GENERATED: usize = 6_000;

/// The packets of the tables, in both families, from a client and out of each kind of tunnel.
fn seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<_> = others().into_iter().chain(others_ipv6()).map(|(_, frame, _)| frame).collect();
    for (table, proto) in [(TCP_TABLE, TCP), (UDP_TABLE, PROTO_UDP)] {
        for ((port, _, column, _), from) in cells(table).zip(10_000..) {
            let frame = packet_of(column, proto, from, port);
            for frame in [counterpart(&frame), frame] {
                let (backend, backend_port) = if port % 2 == 0 { HOST } else { (LOCAL, 8080) };
                let target = Target { addr: addr(backend), port: Be16::new(backend_port), proto };
                if port < 82 {
                    seeds.extend([Kind::Forward, Kind::Probe].map(|kind| tunnelled(kind, target, &frame)));
                }
                seeds.push(frame);
            }
        }
    }
    for to in [LOCAL, [10, 64, 0, 1], MISSING] {
        let frame = Segment::new((REMOTE, 9_000), (to, 8080), SYN).frame();
        for frame in [counterpart(&frame), frame] {
            seeds.extend([Kind::Plain, Kind::Reply].map(|kind| tunnelled(kind, Target::default(), &frame)));
        }
    }
    seeds
}

/// A seed with a few bytes of its headers changed, and sometimes cut short.
fn damaged(seeds: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let edits = vec((any::<Index>(), any::<u8>()), 0..4);
    (select(seeds), edits, prop::option::weighted(0.2, any::<Index>())).prop_map(|(mut frame, edits, end)| {
        for (at, byte) in edits {
            let at = L3 + at.index(frame.len().min(160) - L3);
            frame[at] = byte;
        }
        if let Some(end) = end {
            frame.truncate(L3 + end.index(frame.len() - L3));
        }
        frame
    })
}

/// The kernel takes a VLAN's tag out before TC, and refuses test runs without a whole IP header.
fn can_reach_tc(frame: &[u8]) -> bool {
    match frame[12..L3] {
        [0x08, 0] => frame.len() >= L3 + IPV4,
        [0x86, 0xdd] => frame.len() >= L3 + 40,
        _ => frame[12..L3] != [0x81, 0] && frame[12..L3] != [0x88, 0xa8],
    }
}

fn run_tc(table: &mut Table, frame: &[u8], has_sum: bool) -> std::io::Result<(u32, Vec<u8>)> {
    sys::run_tc(table.datapath.tc_ingress_program().unwrap().fd().unwrap(), frame, has_sum)
}

#[test]
#[ignore = "needs ebpf, ip"]
fn xdp_and_tc_make_the_same_of_generated_frames() {
    let xdp = Table::of(services_ipv6());
    let tc = Table::of(services_ipv6());

    // Away from the machine's routes, because only TC can wait for a gateway that is not resolved.
    Netns::new().within(|| compare(xdp, tc));
}

fn compare(mut xdp: Table, mut tc: Table) {
    let program = tc.datapath.tc_ingress_program().unwrap().fd().unwrap().try_clone().unwrap();
    let strategy = damaged(seeds());
    let mut runner = TestRunner::deterministic();
    let generated = (0..GENERATED).map(|_| strategy.new_tree(&mut runner).unwrap().current());

    let mut differences = BTreeMap::new();
    let mut forwarded = 0;
    for mut frame in seeds().into_iter().chain(generated).filter(|frame| can_reach_tc(frame)) {
        frame[..6].copy_from_slice(&tc.image.uplink.mac);
        let mut expected = xdp.run(&frame);
        if expected.action == TraceAction::Transmitted {
            expected.action = TraceAction::Redirected;
        }
        let found = model::observe(&mut tc.datapath, &frame, |_| match sys::run_tc(&program, &frame, false).unwrap() {
            (TC_DROP, left) => (TraceAction::Dropped, left),
            (TC_REDIRECT, left) => (TraceAction::Redirected, left),
            (_, left) => (TraceAction::ToStack, left),
        });
        forwarded += usize::from(found.action == TraceAction::Redirected);
        if found != expected {
            let kind = format!("{:?}", [&expected, &found].map(|outcome| (outcome.action, outcome.counted)));
            let frames = [&frame, &expected.frame, &found.frame].map(|frame| format!("{frame:02x?}").replace(", ", ""));
            differences.entry(kind).or_insert(frames);
        }
    }
    assert!(differences.is_empty(), "the frame, and what XDP and TC make of it: {differences:#?}");
    assert!(forwarded > GENERATED / 5, "{forwarded}");
}

/// Otherwise the kernel logs "hw csum failure" with cards such as mlx5.
#[test]
#[ignore = "needs ebpf, ip"]
fn tc_keeps_the_cards_sum_right_for_packets_that_end_on_the_node() {
    let mut tc = Table::of(services_ipv6());
    let kernel_checks_sums = run_tc(&mut tc, &packet_of("syn", TCP, 9_000, 443), true).is_ok();
    let mut checked = 0;
    for (proto, column) in [(TCP, "syn"), (TCP, "ack"), (PROTO_UDP, "plain")] {
        for port in [80, 82] {
            let frame = packet_of(column, proto, 9_000, port);
            for frame in [counterpart(&frame), frame] {
                let (verdict, left) = run_tc(&mut tc, &frame, kernel_checks_sums).unwrap();
                checked += usize::from(verdict != TC_DROP && left != frame);
            }
        }
    }
    assert_eq!(checked, 12);
}
