//! DNS queries that the kernel answers.

use super::sums::assert_sound;
use abi::{Be32, DNS_ADDRESSES_MAX, DNS_IPV4, DNS_IPV6, DnsAnswer, DnsZone, Ip6};
use packet::{DNS_QUERY_MAX, IPV4, Ipv4, L3, Query, UDP, has_valid_checksums};

const MESSAGE: usize = L3 + IPV4 + UDP;
const HEADER: usize = 12;
/// Length of an EDNS record without options.
const EDNS: usize = 11;
/// A zone's SOA record: `ns` and `hostmaster` in front of the zone's name.
const SOA: [u8; 56] = *b"\0\0\0\x06\0\x01\0\0\0\x05\0\x26\x02ns\0\0\x0ahostmaster\0\0\
    \0\0\0\x01\0\0\0\x02\0\0\0\x03\0\0\0\x04\0\0\0\x05\0\0\0\0\0\0";

/// Turns a query into responses, each of which must be a complete message about the same question.
pub fn check(frame: &[u8], ip: &Ipv4) {
    let is_valid = has_valid_checksums(frame, ip);
    let Some(query) = Query::parse(frame, ip) else { return };
    let request = &frame[MESSAGE..L3 + ip.total_len as usize];
    let question = &request[HEADER..request.len() - EDNS * usize::from(request[HEADER - 1])];
    let words = SOA.as_chunks::<8>().0.iter().map(|word| u64::from_ne_bytes(*word));
    let mut zone = DnsZone { ipv6_prefix: Ip6::MAPPED, soa: [0; 7] };
    zone.soa.iter_mut().zip(words).for_each(|(to, word)| *to = word);
    for (count, families) in [(0, 0), (1, DNS_IPV4), (DNS_ADDRESSES_MAX as u8, DNS_IPV4 | DNS_IPV6)] {
        let addresses = [Be32::from_bytes([10, 64, 0, 2]); DNS_ADDRESSES_MAX];
        let answer = DnsAnswer { addresses, ttl: Be32::new(5), zone_at: 0, count, families };
        let mut response = frame[..MESSAGE + request.len()].to_vec();
        response.resize(response.len() + query.growth(&answer), 0);
        query.respond(&mut response[..], ip, &answer, &zone, 0).expect("there is room for the response");
        assert_sound(&response, true);
        let message = &response[MESSAGE..];
        assert!(message[HEADER..].starts_with(question));
        assert_eq!(end_of_records(message, HEADER + question.len()), message.len(), "{message:02x?}");
        let ip = Ipv4::parse(&response[..], L3).expect("it stays a packet");
        let is_short = response.len() <= DNS_QUERY_MAX;
        assert!(!is_valid || !is_short || has_valid_checksums(&response[..], &ip), "{response:02x?}");
        assert!(Query::parse(&response[..], &ip).is_none(), "two nodes would answer each other forever");
    }
}

/// Where the last record ends. The first one starts at `at`.
fn end_of_records(message: &[u8], mut at: usize) -> usize {
    let number = |at: usize| usize::from(u16::from_be_bytes([message[at], message[at + 1]]));
    for _ in 0..number(6) + number(8) + number(10) {
        let name = if message[at] == 0 { 1 } else { 2 };
        at += name + 10 + number(at + name + 8);
    }
    at
}
