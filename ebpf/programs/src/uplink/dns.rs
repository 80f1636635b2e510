//! Answers DNS queries of clients outside the node, from the same table as `tc_dns`, and only to
//! those that hold a [lease](crate::shared::dns_leases). All other queries go to the network stack
//! unchanged.

use crate::{
    shared::{
        dns_answers,
        dns_leases::{self, Lease},
        maps::DNS_ZONE,
        telemetry::{events, metrics},
    },
    uplink::frame::{Frame, PASS, entry_points},
};
use abi::Reason;
use packet::{Ipv4, L3, Query, Transport, has_valid_checksums};

entry_points! {
    /// Answers a UDP query to the resolver's port, or passes it to the resolver.
    xdp_dns, tc_in_dns => try_dns
}

#[inline(always)]
fn try_dns(frame: &mut impl Frame) -> Result<u32, Reason> {
    if dns_leases::port().is_none() {
        // The verifier knows the port at load time, so this spares it the rest of the program.
        return Ok(PASS);
    }
    let ip = Ipv4::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    if events::is_enabled() {
        events::set_packet(ip.src, ip.dst, &Transport::parse(frame, L3, &ip).map_err(|_| Reason::Truncated)?);
    }

    // Decide whether to answer. Until the frame is resized, it can still go to the resolver.
    let Some(lease) = Lease::of(ip.src, ip.dst) else { return pass(Reason::DnsXdpPassed) };
    // The response's checksum is derived from the query's, which a sender on a virtual link may
    // have left incomplete.
    if !has_valid_checksums(frame, &ip) {
        return pass(Reason::DnsXdpPassed);
    }
    let Some(query) = Query::parse(frame, &ip) else { return pass(Reason::DnsXdpPassed) };
    let Some(answer) = dns_answers::lookup(&query.name) else { return pass(Reason::DnsXdpPassed) };
    let Some(zone) = DNS_ZONE.get(0) else { return pass(Reason::DnsXdpPassed) };
    if !lease.take_answer() {
        return pass(Reason::DnsXdpRateLimited);
    }

    // Turn the query into its response, and send it back.
    if frame.resize(L3 + ip.total_len as usize + query.growth(&answer)).is_none() {
        return pass(Reason::DnsXdpPassed);
    }
    let first = dns_answers::first_address(&answer);
    query.respond(frame, &ip, &answer, zone, first).ok_or(Reason::AdjustRoomFailed)?;
    frame.repair_checksum(ip.proto)?;
    metrics::reason(Reason::DnsXdpAnswered);
    frame.send_back()
}

/// Counts why the query was not answered here, and leaves it to the resolver.
#[inline(always)]
fn pass(reason: Reason) -> Result<u32, Reason> {
    metrics::reason(reason);
    Ok(PASS)
}
