//! Fuzz target: passes an arbitrary frame through every parser and rewrite of the data path.
//!
//! Nothing may panic, and a packet with correct checksums must have correct ones after every change. `packet`
//! updates checksums incrementally; this crate computes them from scratch to compare.
//!
//! `cargo xtask fuzz frame` runs it with a fuzzer, tests/hostile.rs without one. Frames on which it failed belong in
//! `corpus/frame`.

mod dns;
mod ipv4;
mod ipv6;
mod sums;

use abi::{Be16, Be32, Ip6};
use packet::{
    ETHERNET, IPV4, Inner, Ipv4, Kind, L3, OUTER, TAG, Transport, ipv6::Ipv6, make_probe_reply, put_tag,
    without_options, without_tags,
};
use sums::sum;

const ADDRESS: Be32 = Be32::from_bytes([10, 64, 255, 1]);
const PORT: Be16 = Be16::new(65_535);
const ADDRESS_IPV6: Ip6 = Ip6 { high: u64::MAX, low: 1 };

pub fn frame(bytes: &[u8]) {
    fast_path(bytes);
    tags(bytes);
    options(bytes);
    tunnel(bytes);
    ipv4::check(bytes);
    ipv6::check(bytes);
}

/// The frame after `change`, which must succeed.
fn changed(frame: &[u8], change: impl FnOnce(&mut [u8]) -> Option<()>) -> Vec<u8> {
    let mut frame = frame.to_vec();
    change(&mut frame).expect("what was parsed can be changed");
    frame
}

/// The reply that `answer` writes into the frame after `room` bytes were added in front, truncated to `len` bytes.
/// Empty if there is none.
fn answered(frame: &[u8], room: usize, len: usize, answer: impl FnOnce(&mut [u8]) -> Option<()>) -> Vec<u8> {
    let mut frame = [&vec![0; room], frame].concat();
    if answer(&mut frame).is_none() {
        return Vec::new(); // too short to be quoted
    }
    frame.truncate(len);
    frame
}

/// The fast-path parsers must agree with the header-by-header parsers.
fn fast_path(frame: &[u8]) {
    if let Some((ip, l4)) = packet::parse_fast_ipv4(frame) {
        assert_eq!((packet::ether_type(frame), Ipv4::parse(frame, L3)), (Ok(()), Ok(ip)));
        assert_eq!(Transport::parse(frame, L3, &ip), Ok(l4));
        assert!(!l4.changes_state() && ip.ttl > 1);
    }
    if let Some((ip, l4)) = packet::parse_fast_ipv6(frame) {
        assert_eq!(Ipv6::parse(frame, L3).and_then(|header| header.parse_transport(frame, L3)), Ok((ip, l4)));
        assert!(!l4.changes_state() && ip.hop_limit > 1);
    }
}

fn tags(frame: &[u8]) {
    let Some(plain) = without_tags(frame) else { return };
    let mut bare = frame[plain.removed_len as usize..].to_vec();
    bare[..ETHERNET].copy_from_slice(&plain.header);
    if plain.tag != 0 {
        let back = answered(&bare, TAG, usize::MAX, |frame| put_tag(frame, plain.tag));
        assert!(back == frame, "a tag changes on its way");
    }
}

fn options(frame: &[u8]) {
    let Ok((plain, transport)) = without_options(frame) else { return };
    let mut bare = frame[plain.removed_len..].to_vec();
    bare[..plain.headers.len()].copy_from_slice(&plain.headers);
    let ip = Ipv4::parse(&bare[..], L3).expect("it has no options now");
    assert_eq!(Transport::parse(&bare[..], L3, &ip), Ok(transport));
    assert_eq!(sum(&bare[L3..L3 + IPV4], 0), 0xffff);
}

fn tunnel(frame: &[u8]) {
    let Ok(Inner { kind, target }) = packet::parse_tunnel(frame) else { return };
    if kind == Kind::Probe {
        let answer = changed(frame, make_probe_reply);
        assert!(packet::parse_tunnel(&answer[..]).is_err(), "two nodes would answer each other forever");
    }
    if frame.len() >= OUTER + ETHERNET {
        let with_half =
            changed(frame, |frame| packet::ipv6::put_dsr_half(frame, ADDRESS_IPV6, packet::ipv6::FIRST_HALF));
        assert_eq!(packet::parse_tunnel(&with_half[..]), Ok(Inner { kind, target }));
        let half = packet::ipv6::merge_dsr_half(
            &with_half[OUTER..],
            packet::ipv6::dsr_half_index(&with_half[..]),
            Ip6::default(),
        );
        assert_eq!(half, Some(Ip6 { low: 0, ..ADDRESS_IPV6 }));
    }
}
