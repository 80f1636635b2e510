//! The table of DNS answers, which the agent writes and `xdp_dns` and `tc_dns` read.

use crate::shared::maps::DNS_ANSWERS;
use abi::{DnsAnswer, DnsName};
use aya_ebpf::helpers::bpf_get_prandom_u32;

/// A copy of the answer for this name, if the table has one.
#[inline(always)]
pub fn lookup(name: &DnsName) -> Option<DnsAnswer> {
    let found = DNS_ANSWERS.get_ptr(name)?;
    // SAFETY: the pointer comes from a checked lookup.
    let answer = unsafe { *found };
    // The kernel may reuse an entry's memory for another name as soon as the entry is removed. If
    // the name still leads to the same memory, the copy is valid.
    (DNS_ANSWERS.get_ptr(name) == Some(found)).then_some(answer)
}

/// The index of the address to list first. It is random, because most clients use only the first
/// address.
#[inline(always)]
pub fn first_address(answer: &DnsAnswer) -> u32 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_get_prandom_u32() }.checked_rem(answer.count as u32).unwrap_or_default()
}
