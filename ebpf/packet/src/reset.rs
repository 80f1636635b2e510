//! TCP resets in answer to segments that have no receiver (RFC 9293, section 3.10.7.1).

use abi::Be32;

use crate::{Bytes, ETHERNET, IPV4, Ipv4, TCP, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN, Transport, bytes::set, checksum};

/// Length of the frame that [`reset`] makes; the caller truncates the rest.
pub const RESET_LEN: usize = ETHERNET + IPV4 + TCP;

/// Turns the segment behind the option-less IPv4 header at `at` into the reset that answers it. The segment
/// must not be a reset itself: those are not answered.
#[inline(always)]
pub fn reset<B: Bytes + ?Sized>(frame: &mut B, at: usize, ip: &Ipv4, segment: &Transport) -> Option<()> {
    let h = frame.get::<TCP>(at + IPV4)?;
    let mut tcp = reset_header(&h, segment, (ip.total_len as u32).saturating_sub(IPV4 as u32));
    let sum = checksum::of_tcp(ip.dst, ip.src, &tcp);
    set(&mut tcp, 16, sum.to_bytes());
    frame.put(at, ipv4(ip, Ipv4::PROTO_TCP, (IPV4 + TCP) as u16))?;
    frame.put(at + IPV4, tcp)
}

/// The reset for a segment with header `h` and length `len`, header included. Its checksum is left to the
/// caller.
#[inline(always)]
pub(crate) fn reset_header(h: &[u8; TCP], segment: &Transport, len: u32) -> [u8; TCP] {
    let sequence = Be32::from_bytes([h[4], h[5], h[6], h[7]]);
    let acknowledged = Be32::from_bytes([h[8], h[9], h[10], h[11]]);
    let (seq, ack, flags) = if segment.flags & TCP_ACK != 0 {
        (acknowledged, Be32::default(), TCP_RST)
    } else {
        let next = sequence.get().wrapping_add(length(len, segment, h[12]));
        (Be32::default(), Be32::new(next), TCP_RST | TCP_ACK)
    };
    let mut tcp = [0; TCP];
    set(&mut tcp, 0, segment.dst_port.to_bytes());
    set(&mut tcp, 2, segment.src_port.to_bytes());
    set(&mut tcp, 4, seq.to_bytes());
    set(&mut tcp, 8, ack.to_bytes());
    set(&mut tcp, 12, [((TCP / 4) << 4) as u8, flags]);
    tcp
}

/// How much of the sequence space the segment uses.
#[inline(always)]
fn length(len: u32, segment: &Transport, offset: u8) -> u32 {
    let syn = (segment.flags & TCP_SYN != 0) as u32;
    let fin = (segment.flags & TCP_FIN != 0) as u32;
    len.saturating_sub((offset >> 4) as u32 * 4) + syn + fin
}

/// The IPv4 header of the reply to a packet.
#[inline(always)]
pub(crate) fn ipv4(ip: &Ipv4, proto: u8, total_len: u16) -> [u8; IPV4] {
    let mut h = [0; IPV4];
    set(&mut h, 0, [0x45, 0]);
    set(&mut h, 2, total_len.to_be_bytes());
    set(&mut h, 6, [0x40, 0]);
    set(&mut h, 8, [64, proto]);
    set(&mut h, 12, ip.dst.to_bytes());
    set(&mut h, 16, ip.src.to_bytes());
    let sum = checksum::of_ipv4(&h);
    set(&mut h, 10, sum.to_bytes());
    h
}
