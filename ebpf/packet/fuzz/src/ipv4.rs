//! IPv4 packets: rewrites, answers, fragments.

use super::{ADDRESS, PORT, answered, changed, dns, sums::*};
use packet::{
    Fragmentation, IPV4, Ipv4, L3, Rewrite, TCP_RST, Transport, clamp_mss, decrement_ttl, has_more_fragments,
    icmp::{self, ErrorRewrite, Icmp, IcmpError},
    reset, rewrite, rewrite_addrs,
};

pub fn check(frame: &[u8]) {
    let Ok(ip) = Ipv4::parse_first(frame, L3) else { return };
    let whole = Ipv4::parse(frame, L3).is_ok();
    let frame = &finished(frame, &ip, whole)[..];
    if ip.ttl > 0 {
        assert_sound(&changed(frame, |frame| decrement_ttl(frame, L3)), whole);
    }
    assert_sound(&changed(frame, |frame| rewrite_addrs(frame, L3, &ip, ip.src, ip.dst)), whole);
    fragments(frame, &ip);
    if whole && ip.proto == Ipv4::PROTO_ICMP {
        return message(frame, &ip);
    }
    let Ok(l4) = Transport::parse(frame, L3, &ip) else { return };
    let ends = Rewrite { src: ADDRESS, dst: ip.src, src_port: PORT, dst_port: l4.src_port };
    assert_sound(&changed(frame, |frame| rewrite(frame, L3, &ip, &l4, &ends)), whole);
    if l4.is_tcp() {
        // A packet that ends before its header does is never accepted, so its checksum does not matter.
        let has_header = ip.total_len as usize >= IPV4 + 4 * usize::from(frame[L3 + IPV4 + 12] >> 4);
        assert_sound(&changed(frame, |frame| clamp_mss(frame, L3 + IPV4, 536)), whole && has_header);
        let refused = answered(frame, 0, packet::RESET_LEN, |frame| reset(frame, L3, &ip, &l4));
        assert_sound(&refused, true);
        assert_eq!(refused[47] & TCP_RST, TCP_RST);
    } else if whole {
        dns::check(frame, &ip);
    }
    for (error, mtu) in [(IcmpError::TTL_EXPIRED, None), (IcmpError::too_big(1_438), Some(1_438))] {
        let reply = answered(frame, icmp::ERROR_HEADROOM, icmp::ERROR_LEN, |frame| icmp::make_error(frame, &ip, error));
        assert_sound(&reply, true);
        assert!(reply.is_empty() || icmp::mtu_of(&reply[..], L3) == mtu);
    }
}

fn message(frame: &[u8], ip: &Ipv4) {
    match Icmp::parse(frame, L3, ip) {
        Ok(Icmp::Echo) => assert_sound(&changed(frame, |frame| icmp::make_echo_reply(frame, L3, ip)), true),
        Ok(Icmp::Error(quoted)) => {
            let sent = Rewrite { src: ADDRESS, dst: quoted.dst, src_port: PORT, dst_port: quoted.dst_port };
            let ends = ErrorRewrite { src: ip.src, dst: ADDRESS, quoted: sent };
            let rewritten = changed(frame, |frame| icmp::rewrite_error(frame, L3, ip, &quoted, &ends));
            // The message's own checksum can only be right afterwards if the quoted header's was right before.
            let quoted = L3 + IPV4 + 8..L3 + IPV4 + 8 + IPV4;
            if sum(&frame[quoted], 0) == 0xffff {
                assert_sound(&rewritten, true);
            }
        }
        _ => {}
    }
}

/// Splits the packet. Its fragments must be short enough, and say where each belongs.
fn fragments(frame: &[u8], ip: &Ipv4) {
    for too_long in [1, 62, 700] {
        let len_max = ip.total_len.saturating_sub(too_long);
        let Some(split) = Fragmentation::of(frame, L3, ip, len_max) else { continue };
        assert!(split.first + IPV4 as u16 <= len_max, "{split:?}");
        assert_eq!(split.first + split.rest + IPV4 as u16, ip.total_len);
        let first = changed(frame, |frame| split.put_first(frame, L3));
        let rest = changed(frame, |frame| split.put_rest(frame, L3));
        for (fragment, len) in [(&first, split.first), (&rest, split.rest)] {
            assert_eq!(sum(&fragment[L3..L3 + IPV4], 0), 0xffff);
            assert_eq!(fragment[L3 + 2..L3 + 4], (len + IPV4 as u16).to_be_bytes());
        }
        let offset = |frame: &[u8]| u16::from_be_bytes([frame[L3 + 6], frame[L3 + 7]]) & 0x1fff;
        assert_eq!(
            [offset(&first), offset(&rest)],
            [0, split.first / 8].map(|behind| (offset(frame) + behind) & 0x1fff)
        );
        assert_eq!(
            [has_more_fragments(&first[..], L3), has_more_fragments(&rest[..], L3)],
            [true, has_more_fragments(frame, L3)]
        );
    }
}
