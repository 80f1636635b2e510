//! A repeated SYN passes over a dead instance, with no agent to change the ring.

use crate::common::*;
use abi::{Endpoint, Policy, Reason, VIP_POLICY, VIP_REDISPATCH};
use bpf_loader::{Datapath, TraceAction};
use std::collections::BTreeSet;
use std::time::Duration;

const HERE: u16 = 8080;
const THERE: [u16; 2] = [8081, 8082];

/// A kernel port with an instance on this node, and two on the peer. Their ports tell them apart.
fn kernel_port(ring: &[u32], policy: Policy) -> Pooled {
    let mut image = image();
    let endpoint = Endpoint { ifindex: 1, mac: [2, 1, 0, 0, 0, 2], host_mac: [2, 1, 0, 0, 0, 1] };
    image.endpoints.insert(addr(LOCAL), endpoint);
    image.backends.insert(1, backend(LOCAL, HERE, 0));
    image.backends.insert(2, backend(REMOTE, THERE[0], 1));
    image.backends.insert(3, backend(REMOTE, THERE[1], 1));
    add_service(&mut image, key(VIP, 80), 1, ring);
    let policy_flag = if policy.affinity > 0 { VIP_POLICY } else { 0 };
    image.vips.get_mut(&key(VIP, 80)).unwrap().flags = VIP_REDISPATCH | policy_flag;
    image.policies.insert(1, policy);
    published(&image)
}

/// Returns the port of the instance that gets the segment.
fn send(datapath: &mut Datapath, client: ([u8; 4], u16), flags: u8) -> u16 {
    let trace = datapath.trace(&Segment::new(client, (VIP, 80), flags).frame()).unwrap();
    match trace.action {
        TraceAction::Redirected => Segment::read(&trace.frame).dst.1,
        _ => packet::parse_tunnel(&trace.frame[..]).unwrap().target.port.get(),
    }
}

/// Opens connections from new addresses until one goes to the instance, and leaves that one half open.
fn connect_to(datapath: &mut Datapath, instance: u16, network: u8) -> ([u8; 4], u16) {
    for host in 1..=255 {
        let client = ([11, 0, network, host], 40_000);
        if send(datapath, client, SYN) == instance {
            return client;
        }
        send(datapath, client, ACK);
    }
    panic!("no connection went to {instance}")
}

/// Lets the local instance refuse the client, and returns whether the client learns of it.
fn refuse(datapath: &mut Datapath, client: ([u8; 4], u16)) -> bool {
    let dropped = count(datapath, Reason::RefusalDropped);
    datapath.trace_reply(&Segment::new((LOCAL, HERE), client, RST | ACK).frame()).unwrap();
    count(datapath, Reason::RefusalDropped) == dropped
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_refused_connection_goes_to_another_instance_and_stays_there() {
    let mut datapath = kernel_port(&[1, 2, 3], Policy::default());
    let mut others = BTreeSet::new();
    for network in 0..50 {
        let client = connect_to(&mut datapath, HERE, network);
        assert!(!refuse(&mut datapath, client));
        let other = send(&mut datapath, client, SYN);
        assert_eq!(send(&mut datapath, client, SYN), other, "the other instance's answer may be late");
        assert_eq!(send(&mut datapath, client, ACK), other);
        others.insert(other);
    }
    assert_eq!(others, BTreeSet::from(THERE));

    // One completed handshake takes the instance back.
    let client = connect_to(&mut datapath, HERE, 50);
    send(&mut datapath, client, ACK);
    let client = connect_to(&mut datapath, HERE, 51);
    assert_eq!(send(&mut datapath, client, SYN), HERE);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_silent_instance_keeps_repeated_syns_until_many_are_unanswered() {
    let mut datapath = kernel_port(&[1, 2, 3], Policy::default());
    let client = connect_to(&mut datapath, THERE[0], 0);
    for _ in 1..16 {
        assert_eq!(send(&mut datapath, client, SYN), THERE[0]);
    }
    assert_ne!(send(&mut datapath, client, SYN), THERE[0]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn with_affinity_all_refused_connections_of_a_client_go_to_one_instance() {
    let mut datapath = kernel_port(&[1, 2, 3], Policy { affinity: 60, flags: 0, service: 1, original_dst: 1 });
    let (address, _) = connect_to(&mut datapath, HERE, 0);
    let mut others = BTreeSet::new();
    for port in 50_000..50_020 {
        assert_eq!(send(&mut datapath, (address, port), SYN), HERE);
        refuse(&mut datapath, (address, port));
        others.insert(send(&mut datapath, (address, port), SYN));
    }
    assert!(others.len() == 1 && !others.contains(&HERE), "{others:?}");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn only_the_first_refusal_of_each_connection_is_dropped() {
    let mut datapath = kernel_port(&[1, 2, 3], Policy::default());
    let from_peer = |datapath: &mut Datapath, port| {
        let syn = Segment::new((CLIENT, port), (VIP, 80), SYN);
        datapath.trace(&crate::ipv4::tunnelled(PEER, packet::Kind::Forward, (LOCAL, HERE), &syn)).unwrap();
        refuse(datapath, (CLIENT, port))
    };
    assert!(!from_peer(&mut datapath, 40_000));
    assert!(!from_peer(&mut datapath, 40_001));
    assert!(from_peer(&mut datapath, 40_000), "the peer has no other instance");

    // The other connection went elsewhere. Later, its client uses the port again.
    std::thread::sleep(Duration::from_secs(8));
    assert!(!from_peer(&mut datapath, 40_001));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_ring_with_one_instance_falls_back_to_the_spare() {
    for (spare, expected) in [(abi::BACKEND_NONE, HERE), (3, THERE[1])] {
        let mut datapath = kernel_port(&[1], Policy { flags: spare << abi::POLICY_SPARE_SHIFT, ..Policy::default() });
        let client = connect_to(&mut datapath, HERE, 0);
        refuse(&mut datapath, client);
        assert_eq!(send(&mut datapath, client, SYN), expected);
    }
}
