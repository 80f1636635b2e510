//! Load balancing for services with a policy, for ports that the host also listens on, and for new
//! flows on a node with a firewall. Kept out of `xdp_uplink` so that other packets pay only for a flag test.

use crate::{
    shared::{
        firewall, host_sockets,
        lookup::{self, uplink},
        policy::{check_client, is_dsr, select},
    },
    uplink::{
        classify::{self, Next},
        frame::{Frame, PASS, entry_points},
    },
};
use abi::{Reason, VipKey};
use packet::{Ipv4, L3, Transport};

entry_points! {
    /// As `xdp_uplink` for a client's packet, with the checks that only some frontends need.
    xdp_policy, tc_in_policy => try_policy
}

#[inline(always)]
fn try_policy(frame: &mut impl Frame) -> Result<u32, Reason> {
    // The previous program has parsed the header and found the frontend, but the frontend may be
    // gone by now.
    let ip = Ipv4::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    let key = VipKey { addr: ip.dst, port: l4.dst_port, proto: l4.proto, pad: 0 };
    // Checked one after the other: otherwise the compiler reads the frontend before the null check,
    // which kernel 5.15 rejects.
    let Some(vip) = lookup::frontend(&key) else { return Ok(PASS) };
    let Some(uplink) = uplink() else { return Ok(PASS) };

    check_client(&vip, ip.src)?;
    // Connections that are older than the service stay with the node's own stack.
    if host_sockets::owns(frame.ctx(), &vip, &ip, &l4) {
        return Ok(PASS);
    }
    let choice = select(&vip, &ip, &l4, || firewall::admits(&vip, &key, ip.src));
    match classify::load_balance(frame, ip, l4, uplink, choice, is_dsr(&vip))? {
        Next::Done(action) => Ok(action),
        Next::Deliver(delivery) => delivery.deliver(frame),
    }
}
