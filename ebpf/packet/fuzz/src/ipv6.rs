//! IPv6 packets: rewrites, answers, ICMPv6, fragments.

use super::{ADDRESS_IPV6, PORT, answered, changed, sums::*};
use packet::{
    ETHERNET, L3,
    ipv6::{
        self, IPV6, Ipv6,
        icmp::{self, FragmentHeader, Icmp, Quoted},
    },
    swap_macs,
};

pub fn check(frame: &[u8]) {
    let Ok(header) = Ipv6::parse(frame, L3) else { return };
    message(frame, &header);
    fragment(frame, &header);
    let Ok((ip, l4)) = header.parse_transport(frame, L3) else { return };
    let frame = &finished_ipv6(frame, &ip)[..];
    let ports = [PORT, l4.src_port];
    assert_sound_ipv6(&changed(frame, |frame| ipv6::dnat(frame, L3, &ip, &l4, ADDRESS_IPV6, ports)));
    assert_sound_ipv6(&changed(frame, |frame| ipv6::snat(frame, L3, &ip, &l4, ADDRESS_IPV6)));
    assert_sound_ipv6(&changed(frame, |frame| {
        ipv6::decrement_hop_limit(frame, L3, &ip).and_then(|()| swap_macs(frame))
    }));
    if l4.is_tcp() {
        assert_sound_ipv6(&answered(frame, 0, ipv6::RESET_LEN, |frame| ipv6::reset(frame, L3, &ip, &l4)));
    }
    let reply = |frame: &mut [u8]| ipv6::make_error(frame, &ip, ipv6::Error::TooBig(1_280));
    let reply = answered(frame, ipv6::ERROR_HEADROOM, ipv6::ERROR_LEN, reply);
    if let Ok(error) = Ipv6::parse(&reply[..], L3) {
        assert_eq!(sum_ipv6(&reply, &error), 0xffff);
    }
}

fn message(frame: &[u8], ip: &Ipv6) {
    let kind = Icmp::parse(frame, L3, ip);
    if kind == Icmp::Other {
        return;
    }
    let after = changed(&finished_ipv6(frame, ip), |frame| match kind {
        Icmp::Error(quoted) => {
            let sent = Quoted { src: ADDRESS_IPV6, src_port: PORT, ..quoted };
            icmp::rewrite_error(frame, L3, ip, &quoted, [ip.src, ADDRESS_IPV6], &sent)
        }
        _ => icmp::make_echo_reply(frame, L3, ip),
    });
    let ip = Ipv6::parse(&after[..], L3).expect("it stays a packet");
    assert_eq!(sum_ipv6(&after, &ip), 0xffff, "{after:02x?}");
}

/// Fragments have no checksum of their own, so nothing but their addresses may change.
fn fragment(frame: &[u8], ip: &Ipv6) {
    let Some(fragment) = FragmentHeader::parse(frame, L3, ip) else { return };
    let rewritten = changed(frame, |frame| {
        icmp::put_source(frame, L3, ip.dst)?;
        icmp::put_destination(frame, L3, ADDRESS_IPV6)
    });
    let seen = Ipv6::parse(&rewritten[..], L3).expect("it stays a packet");
    assert_eq!(
        (seen, FragmentHeader::parse(&rewritten[..], L3, &seen)),
        (Ipv6 { src: ip.dst, dst: ADDRESS_IPV6, ..*ip }, Some(fragment))
    );
    assert!(rewritten[ETHERNET + IPV6..] == frame[ETHERNET + IPV6..]);
}
