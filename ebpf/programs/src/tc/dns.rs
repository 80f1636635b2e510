//! Answers DNS queries that allocations send to their node, for the names that user space has put into a map. The
//! packet itself becomes the response. All other queries go on to the resolver's process.

use crate::{
    shared::{
        maps::{DNS_ANSWERS, DNS_ZONE},
        metrics,
    },
    tc::{self, Skb},
};
use abi::{DnsAnswer, DnsName, Reason};
use aya_ebpf::{bindings::TC_ACT_UNSPEC, helpers::bpf_get_prandom_u32, macros::classifier, programs::TcContext};
use packet::{DNS_QUERY_MAX, Ipv4, L3, Query};

#[classifier]
pub fn tc_dns(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_dns(&ctx))
}

#[inline(always)]
fn try_tc_dns(ctx: &TcContext) -> Result<i32, Reason> {
    tc::pull(ctx, DNS_QUERY_MAX);
    let ip = Ipv4::parse(&Skb { ctx }, L3).map_err(|_| Reason::Truncated)?;
    let Some(query) = Query::parse(&Skb { ctx }, &ip) else { return Ok(pass()) };
    let Some(answer) = answer_for(&query.name) else { return Ok(pass()) };
    let zone = DNS_ZONE.get(0).ok_or(Reason::AdjustRoomFailed)?;
    tc::resize(ctx, L3 + ip.total_len as usize + query.growth(&answer)).map_err(|_| Reason::AdjustRoomFailed)?;
    // SAFETY: the helper has no preconditions.
    let first = unsafe { bpf_get_prandom_u32() }.checked_rem(answer.count as u32).unwrap_or_default();
    query.respond(&mut Skb { ctx }, &ip, &answer, zone, first).ok_or(Reason::AdjustRoomFailed)?;
    metrics::reason(Reason::DnsAnswered);
    Ok(tc::reflect(ctx))
}

#[inline(always)]
fn answer_for(name: &DnsName) -> Option<DnsAnswer> {
    let found = DNS_ANSWERS.get_ptr(name)?;
    // SAFETY: a checked lookup.
    let answer = unsafe { *found };
    // The kernel may reuse an entry's memory for another name as soon as it is removed. If the name still maps to it,
    // the copy is valid.
    (DNS_ANSWERS.get_ptr(name) == Some(found)).then_some(answer)
}

/// Leaves the query to the resolver's process.
#[inline(always)]
fn pass() -> i32 {
    metrics::reason(Reason::DnsPassed);
    TC_ACT_UNSPEC
}
