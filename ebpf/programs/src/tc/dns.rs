//! Answers DNS queries that allocations send to their node, for the names that user space has put
//! into a map. The packet itself becomes the response. All other queries go on to the resolver's
//! process.

use crate::{
    shared::{dns_answers, maps::DNS_ZONE, telemetry::metrics},
    tc::{self, Skb, offload},
};
use abi::Reason;
use aya_ebpf::{bindings::TC_ACT_UNSPEC, macros::classifier, programs::TcContext};
use packet::{DNS_QUERY_MAX, Ipv4, L3, Query, Transport};

/// Answers an allocation's query, or passes it to the resolver.
#[classifier]
pub fn tc_dns(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_dns(&ctx))
}

#[inline(always)]
fn try_tc_dns(ctx: &TcContext) -> Result<i32, Reason> {
    tc::pull(ctx, DNS_QUERY_MAX);
    let ip = Ipv4::parse(&Skb { ctx }, L3).map_err(|_| Reason::Truncated)?;
    let Some(query) = Query::parse(&Skb { ctx }, &ip) else { return Ok(pass()) };
    let Some(answer) = dns_answers::lookup(&query.name) else { return Ok(pass()) };
    let zone = DNS_ZONE.get(0).ok_or(Reason::AdjustRoomFailed)?;

    // Turn the query into its response, and send it back into the allocation.
    tc::resize(ctx, L3 + ip.total_len as usize + query.growth(&answer)).map_err(|_| Reason::AdjustRoomFailed)?;
    let first = dns_answers::first_address(&answer);
    query.respond(&mut Skb { ctx }, &ip, &answer, zone, first).ok_or(Reason::AdjustRoomFailed)?;
    offload::repair(ctx, &Transport::parse(&Skb { ctx }, L3, &ip).map_err(|_| Reason::Truncated)?)?;
    metrics::reason(Reason::DnsAnswered);
    Ok(tc::reflect(ctx))
}

/// Leaves the query to the resolver's process.
#[inline(always)]
fn pass() -> i32 {
    metrics::reason(Reason::DnsPassed);
    TC_ACT_UNSPEC
}
