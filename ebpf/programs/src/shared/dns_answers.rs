//! The table of DNS answers that user space writes.

use crate::shared::maps::DNS_ANSWERS;
use abi::{DnsAnswer, DnsName};
use aya_ebpf::helpers::bpf_get_prandom_u32;

#[inline(always)]
pub fn lookup(name: &DnsName) -> Option<DnsAnswer> {
    let found = DNS_ANSWERS.get_ptr(name)?;
    // SAFETY: a checked lookup.
    let answer = unsafe { *found };
    // The kernel may reuse an entry's memory for another name as soon as it is removed. If the name still maps to it,
    // the copy is valid.
    (DNS_ANSWERS.get_ptr(name) == Some(found)).then_some(answer)
}

/// The index of the address to list first: a random one, because most clients use only that.
#[inline(always)]
pub fn first_address(answer: &DnsAnswer) -> u32 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_get_prandom_u32() }.checked_rem(answer.count as u32).unwrap_or_default()
}
