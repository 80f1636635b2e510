//! SNAT for packets from allocations to external backends. Replies are translated back by
//! `uplink::snat`.

use crate::{
    shared::{
        admission::{NextPrograms, tail_call_state},
        ip::launder_offset,
        lookup::{self, uplink_v6},
        snat::{select_port, snat_rewrite, translate_v6},
        telemetry::metrics,
    },
    tc::{self, Skb, offload, veth::redirect_neigh},
};
use abi::{Reason, programs};
use aya_ebpf::{bindings::TC_ACT_UNSPEC, macros::classifier, programs::TcContext};
use packet::{Ipv4, L3, Transport, ipv6::Ipv6, rewrite};

/// As `xdp_snat` and `xdp_snat_forward`, for packets from allocations that the socket hooks did not
/// redirect.
#[classifier]
pub fn tc_snat(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_snat(&ctx))
}

#[inline(always)]
fn try_tc_snat(ctx: &TcContext) -> Result<i32, Reason> {
    let mut skb = Skb { ctx };
    let state = tail_call_state()?;
    let Some(uplink) = lookup::uplink() else { return Ok(TC_ACT_UNSPEC) };

    // Try one port. This program sends IPv4 packets itself, so it only needs to tell the two
    // outcomes apart.
    const RETRY: u32 = 0;
    const DONE: u32 = 1;
    if select_port(state, uplink, NextPrograms { retry: RETRY, done: DONE })? == RETRY {
        return tc::tail_call(ctx, programs::TC_SNAT);
    }
    // Only IPv6 clients have a digest.
    if state.digest != 0 {
        return tc::tail_call(ctx, programs::TC_V6_SNAT);
    }

    // Translate the packet, and let the kernel route it to the backend.
    let ip = Ipv4::parse_first(&skb, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&skb, L3, &ip).map_err(|_| Reason::Truncated)?;
    metrics::backend(state.backend, ip.total_len, state.is_new_flow != 0);
    rewrite(&mut skb, L3, &ip, &l4, &snat_rewrite(state, uplink)).ok_or(Reason::Truncated)?;
    offload::repair(ctx, &l4)?;
    Ok(redirect_neigh(uplink.ifindex))
}

/// As `xdp_v6_snat_forward`, for packets from allocations. [`tc_snat`] has selected the port.
#[classifier]
pub fn tc_v6_snat(ctx: TcContext) -> i32 {
    tc::verdict(try_tc_v6_snat(&ctx))
}

#[inline(always)]
fn try_tc_v6_snat(ctx: &TcContext) -> Result<i32, Reason> {
    let mut skb = Skb { ctx };
    let state = tail_call_state()?;
    let Some(uplink) = uplink_v6() else { return Ok(TC_ACT_UNSPEC) };
    let header = Ipv6::parse(&skb, L3).map_err(|_| Reason::Truncated)?;
    let (ip, l4) = header.parse_first_transport(&skb, L3).and_then(launder_offset).map_err(|_| Reason::Truncated)?;
    translate_v6(&mut skb, &ip, &l4, state, uplink)?;
    offload::repair_v6(ctx, ip.transport_offset(), &l4)?;
    Ok(redirect_neigh(uplink.ifindex))
}
