//! Plays random HTTP/1.1 against the loaded programs that move HTTP connections.

#[path = "../../../../../ebpf/packet/src/http/tests/simulation.rs"]
mod simulation;

use std::net::SocketAddrV4;

use abi::http::{REQUEST_PROGRAM, RESPONSE_PROGRAM};
use bpf_loader::{Features, HttpHooks, HttpListener};

use crate::common::{ACK, CLIENT, LOCAL, Rig, SYN, TCP, ip, sum};

const CLIENT_END: ([u8; 4], u16) = (CLIENT, 40_000);
const INSTANCE_END: ([u8; 4], u16) = (LOCAL, 8080);
const TCP_AT: usize = 34;
const PAYLOAD_AT: usize = 54;
const TC_ACT_SHOT: u32 = 2;

struct Loaded(HttpHooks);

impl Loaded {
    /// Runs a program on a segment, and returns the payload that it passes on.
    fn run(&mut self, program: &'static str, flags: u8, [seq, ack]: [u32; 2], payload: &[u8]) -> Option<Vec<u8>> {
        let [from, to] =
            if program == REQUEST_PROGRAM { [CLIENT_END, INSTANCE_END] } else { [INSTANCE_END, CLIENT_END] };
        let ip_len = (40 + payload.len() as u16).to_be_bytes();
        let mut frame =
            [&[2; 12][..], &[8, 0, 0x45, 0], &ip_len, &[0, 0, 0, 0, 64, TCP, 0, 0], &from.0, &to.0].concat();
        frame.extend([from.1, to.1].map(u16::to_be_bytes).concat());
        frame.extend([seq, ack].map(u32::to_be_bytes).concat());
        frame.extend([0x50, flags, 0xff, 0xff, 0x12, 0x34, 0, 0]);
        frame.extend(payload);
        let (verdict, passed) = self.0.trace(program, &frame).unwrap();
        assert_eq!(sum(&passed[TCP_AT..], 0), sum(&frame[TCP_AT..], 0), "the checksum follows the payload");
        (verdict != TC_ACT_SHOT).then(|| passed[PAYLOAD_AT..].to_vec())
    }
}

impl simulation::Hooks for Loaded {
    fn handshake(&mut self, client_seq: u32, instance_seq: u32) {
        self.run(REQUEST_PROGRAM, SYN, [client_seq, 0], &[]);
        self.run(RESPONSE_PROGRAM, SYN | ACK, [instance_seq, client_seq.wrapping_add(1)], &[]);
    }

    fn set_closing(&mut self, is_closing: bool) {
        let instance = SocketAddrV4::new(ip(INSTANCE_END.0), INSTANCE_END.1);
        if !is_closing {
            // A new listener, because two simulations may choose the same sequence number for their SYN.
            self.0.remove(instance);
        }
        self.0.set(instance, HttpListener { close_all: is_closing.into(), ..HttpListener::default() }).unwrap();
    }

    fn client_sends(&mut self, seq: u32, ack: u32, payload: &[u8]) -> Option<Vec<u8>> {
        self.run(REQUEST_PROGRAM, ACK, [seq, ack], payload)
    }

    fn instance_sends(&mut self, seq: u32, ack: u32, payload: &[u8]) -> Option<Vec<u8>> {
        self.run(RESPONSE_PROGRAM, ACK, [seq, ack], payload)
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn random_http_is_never_harmed_and_ordinary_connections_move() {
    let rig = Rig::new(None);
    let mut loaded = Loaded(HttpHooks::load(&rig.config.pin_root, &rig.config.node_id, Features::probe()).unwrap());
    let moved = (0..300).filter(|seed| simulation::check(*seed, &mut loaded)).count();
    assert!(moved > 100, "only {moved} connections have moved");
}
