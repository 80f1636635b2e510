//! Load balancing for services with a policy, and for ports that the host also listens on. Kept out
//! of `xdp_uplink` so that other packets pay only for a flag test.

use crate::{
    shared::{
        host_sockets,
        lookup::{self, uplink},
        policy::{check_client, is_dsr, select},
    },
    xdp::{
        frame::{Frame, verdict},
        uplink::{self, Next},
    },
};
use abi::{Reason, VipKey};
use aya_ebpf::{bindings::xdp_action::XDP_PASS, macros::xdp, programs::XdpContext};
use packet::{Ipv4, L3, Transport};

/// As `xdp_uplink` for a client's packet, with the checks that only some frontends need.
#[xdp(frags)]
pub fn xdp_policy(ctx: XdpContext) -> u32 {
    verdict(try_xdp_policy(&ctx))
}

#[inline(always)]
fn try_xdp_policy(ctx: &XdpContext) -> Result<u32, Reason> {
    let mut frame = Frame::new(ctx);
    // The previous program has parsed the header and found the frontend, but the frontend may be
    // gone by now.
    let ip = Ipv4::parse(&frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(&frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    // Checked one after the other: otherwise the compiler reads the frontend before the null check,
    // which kernel 5.15 rejects.
    let Some(vip) = lookup::frontend(&key) else { return Ok(XDP_PASS) };
    let Some(uplink) = uplink() else { return Ok(XDP_PASS) };

    check_client(&vip, ip.src)?;
    // Connections that are older than the service stay with the node's own stack.
    if host_sockets::owns(ctx, &vip, &ip, &l4) {
        return Ok(XDP_PASS);
    }
    let choice = select(&vip, &ip, &l4);
    match uplink::load_balance(&mut frame, ip, l4, uplink, choice, is_dsr(&vip))? {
        Next::Done(action) => Ok(action),
        Next::Deliver(delivery) => delivery.deliver(&mut frame),
    }
}
