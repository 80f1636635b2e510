//! Checksums from scratch, to compare with those that `packet` updates.

use packet::{
    IPV4, Ipv4, L3,
    ipv6::{IPV6, Ipv6},
};

/// Offset of the checksum field in the transport header.
pub fn sum_at(proto: u8) -> Option<usize> {
    match proto {
        Ipv4::PROTO_TCP => Some(16),
        Ipv4::PROTO_UDP => Some(6),
        Ipv4::PROTO_ICMP => Some(2),
        _ => None,
    }
}

/// The frame with all checksums computed from scratch.
pub fn finished(frame: &[u8], ip: &Ipv4, whole: bool) -> Vec<u8> {
    let mut frame = frame.to_vec();
    put(&mut frame, L3 + 10, |frame| sum(&frame[L3..L3 + IPV4], 0));
    if let Some(at) = sum_at(ip.proto).filter(|at| whole && ip.total_len as usize >= IPV4 + at + 2) {
        put(&mut frame, L3 + IPV4 + at, |frame| transport_sum(frame, ip));
    }
    frame
}

pub fn finished_ipv6(frame: &[u8], ip: &Ipv6) -> Vec<u8> {
    let mut frame = frame.to_vec();
    let field = if ip.proto == Ipv6::PROTO_ICMP { 2 } else { sum_at(ip.proto).expect("TCP or UDP") };
    let at = L3 + ip.transport_at as usize + field;
    put(&mut frame, at, |frame| sum_ipv6(frame, ip));
    frame
}

/// UDP writes a checksum of zero as all ones: zero means that there is none.
fn put(frame: &mut [u8], at: usize, sum: impl FnOnce(&[u8]) -> u16) {
    frame[at..at + 2].fill(0);
    let field = match !sum(frame) {
        0 => 0xffff_u16,
        field => field,
    };
    frame[at..at + 2].copy_from_slice(&field.to_be_bytes());
}

pub fn assert_sound(frame: &[u8], whole: bool) {
    if frame.is_empty() {
        return;
    }
    let ip = Ipv4::parse_first(frame, L3).expect("it stays a packet");
    assert_eq!(sum(&frame[L3..L3 + IPV4], 0), 0xffff, "header: {frame:02x?}");
    if whole && sum_at(ip.proto).is_some_and(|at| ip.total_len as usize >= IPV4 + at + 2) {
        assert_eq!(transport_sum(frame, &ip), 0xffff, "transport: {frame:02x?}");
    }
}

pub fn assert_sound_ipv6(frame: &[u8]) {
    let (ip, _) = Ipv6::parse(frame, L3).and_then(|ip| ip.parse_transport(frame, L3)).expect("it stays a packet");
    assert_eq!(sum_ipv6(frame, &ip), 0xffff, "{frame:02x?}");
}

fn transport_sum(frame: &[u8], ip: &Ipv4) -> u16 {
    let body = &frame[L3 + IPV4..L3 + ip.total_len as usize];
    let pseudo = u32::from(ip.proto) + body.len() as u32 + u32::from(sum(&frame[L3 + 12..L3 + 20], 0));
    sum(body, if ip.proto == Ipv4::PROTO_ICMP { 0 } else { pseudo })
}

pub fn sum_ipv6(frame: &[u8], ip: &Ipv6) -> u16 {
    let body = &frame[L3 + ip.transport_at as usize..L3 + ip.total_len as usize];
    sum(body, u32::from(ip.proto) + body.len() as u32 + u32::from(sum(&frame[L3 + 8..L3 + IPV6], 0)))
}

pub fn sum(bytes: &[u8], start: u32) -> u16 {
    let word = |pair: &[u8]| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0));
    let mut sum = bytes.chunks(2).map(word).fold(start, |sum, word| sum + word);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}
