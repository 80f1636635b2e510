//! The programs' part in the agent's test of the uplink's driver.
//!
//! ```text
//! agent ── probe ──> peer ── reply ──> xdp_proof ── the reply, wrapped as a probe ──> peer ── reply ──> agent
//! ```
//!
//! The agent gets the last reply only if this node can see, wrap and transmit a frame of that size.
//! The peer answers two ordinary probes, so it may be of any release.

use crate::{
    shared::lookup,
    uplink::{
        forward::wrap,
        frame::{
            Frame,
            xdp::{XdpFrame, verdict},
        },
    },
};
use abi::Reason;
use aya_ebpf::{macros::xdp, programs::XdpContext};
use packet::{Ipv4, Kind, L3, OUTER, Outer, Target, Transport};

/// Sends a reply that asks for a proof back to the peer, inside the tunnel's headers.
#[xdp(frags)]
pub fn xdp_proof(ctx: XdpContext) -> u32 {
    verdict(try_proof(&mut XdpFrame::new(&ctx)))
}

#[inline(always)]
fn try_proof(frame: &mut impl Frame) -> Result<u32, Reason> {
    let ip = Ipv4::parse(frame, L3).map_err(|_| Reason::Truncated)?;
    let l4 = Transport::parse(frame, L3, &ip).map_err(|_| Reason::Truncated)?;
    lookup::node(ip.src).ok_or(Reason::TunnelPeerUnknown)?;
    let outer = Outer {
        src_mac: [0; 6],
        dst_mac: [0; 6],
        src: ip.dst,
        dst: ip.src,
        src_port: l4.dst_port,
        inner_len: ip.total_len,
        kind: Kind::Probe,
        // The reply to this probe asks for no further proof.
        target: Target::default(),
    };
    wrap(frame, &outer)?;

    // The frame goes back to the hop that it came from.
    let macs = frame.get::<12>(OUTER).ok_or(Reason::Truncated)?;
    frame.put(0, macs).ok_or(Reason::Truncated)?;
    frame.reflect()
}
