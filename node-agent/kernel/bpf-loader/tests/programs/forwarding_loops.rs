//! Sends the corpus of the packet code's fuzzer, and variations of it, through the loaded programs of two nodes. Each
//! drop must have a reason, and no frame may go back and forth between the nodes.

use crate::common::{model::*, *};
use abi::{Endpoint, Ip6, Node, PROTO_ICMP, PROTO_UDP, VIP_ECHO, VipKey, VipValue};
use bpf_loader::TraceAction;
use dataplane::MapImage;
use std::{fs, path::Path};

/// A client's packet passes its entry node, the backend's node, and, if it is rejected, the entry node again.
const PROGRAMS_MAX: usize = 3;
const VARIATIONS: usize = 400;

/// The first node's ports 80 and 81 lead to an instance on either node, 82 to none.
fn entry() -> MapImage {
    let mut image = image();
    image.uplink.ipv6_prefix = Ip6::from_bytes([0xfd, 1, 2, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    image.endpoints.insert(addr(LOCAL), Endpoint { ifindex: 1, mac: [6; 6], host_mac: [8; 6] });
    image.backends.extend([(1, backend(LOCAL, 8080, 0)), (2, backend(REMOTE, 8080, 1))]);
    for (ring, (port, ids)) in (1..).zip([(80, &[1, 2][..]), (81, &[2]), (82, &[])]) {
        add_service(&mut image, key(VIP, port), ring, ids);
        add_service(&mut image, VipKey { proto: PROTO_UDP, ..key(VIP, port) }, ring + 10, ids);
    }
    let echo = VipKey { proto: PROTO_ICMP, ..key(VIP, 0) };
    image.vips.insert(echo, VipValue { frontend: 0, flags: VIP_ECHO, ring: 0 });
    image
}

/// The same services as the other node sees them. It has lost its instance, but the first node does not know yet.
fn other() -> MapImage {
    let mut image = entry();
    (image.uplink.addr, image.uplink.overlay_addr, image.uplink.mac) = (addr(PEER), addr([10, 64, 0, 65]), OTHER);
    image.nodes.insert(1, Node { addr: addr(NODE), dmac: ENTRY, flags: 0 });
    image.node_by_addr = [(addr(NODE), 1)].into();
    image.blocks = [(addr([10, 64, 0, 0]), 1), (addr([10, 64, 0, 64]), 0)].into();
    image.endpoints.clear();
    image.backends = [(1, backend(LOCAL, 8080, 1)), (2, backend(REMOTE, 8080, 0))].into();
    image
}

const ENTRY: [u8; 6] = [2, 0, 0, 0, 0, 11];
const OTHER: [u8; 6] = [2, 0, 0, 0, 0, 12];

fn corpus() -> Vec<Vec<u8>> {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../ebpf/packet/fuzz/corpus/frame");
    fs::read_dir(corpus).unwrap().map(|file| fs::read(file.unwrap().path()).unwrap()).collect()
}

#[test]
#[ignore = "needs ebpf, ip"]
fn no_frame_loops_between_two_nodes() {
    let mut nodes = [(ENTRY, published(&entry())), (OTHER, published(&other()))];
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    let mut random = move |below: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as usize % below
    };
    let mut tunnelled = 0;
    let mut returned = 0;
    for seed in corpus() {
        for variation in 0..VARIATIONS {
            let mut frame = seed.clone();
            for _ in 0..variation % 4 {
                let at = random(frame.len());
                frame[at] = random(256) as u8;
            }
            // From a client, or from the other node.
            frame[..12].copy_from_slice(&[ENTRY, if variation % 2 == 0 { OTHER } else { [2; 6] }].concat());
            let met = follow(&mut nodes, frame);
            tunnelled += usize::from(met > 1);
            returned += usize::from(met > 2);
        }
    }
    assert!(tunnelled > 100 && returned > 10, "{tunnelled} frames met another node, {returned} came back");
}

/// Gives the frame to the node with its destination MAC address, until it leaves the nodes. Returns how many programs
/// it passed.
fn follow(nodes: &mut [([u8; 6], Pooled); 2], mut frame: Vec<u8>) -> usize {
    let sent = frame.clone();
    for met in 0..=PROGRAMS_MAX {
        let Some((_, node)) = nodes.iter_mut().find(|(mac, _)| frame.starts_with(mac)) else { return met };
        let outcome = observe_uplink(node, &frame);
        if outcome.action != TraceAction::Transmitted {
            return met + 1;
        }
        frame = outcome.frame;
    }
    panic!("goes round: {sent:02x?}");
}
