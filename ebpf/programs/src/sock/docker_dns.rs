//! Gives allocations their nameserver at 127.0.0.11 too. That is Docker's, which images and files for Compose name.

use crate::{
    shared::lookup,
    sock::socket_lb::{SockAddr, has_listener, netns_address, protocol, store_peer_evicting},
};
use abi::{Be32, Peer};
use aya_ebpf::programs::SockAddrContext;
use packet::DNS_PORT;

const ADDRESS: Be32 = Be32::from_bytes([127, 0, 0, 11]);

/// Returns whether the destination was that address, and is now the node's resolver.
#[inline(always)]
pub fn redirect<N: SockAddr>(ctx: &SockAddrContext) -> bool {
    let Some((addr, port)) = N::destination(ctx) else { return false };
    if addr != ADDRESS || port != DNS_PORT {
        return false;
    }
    // An engine's own networks have a nameserver there, and so may the allocation.
    let Some(source) = netns_address(ctx) else { return false };
    if lookup::endpoint(source).is_none() {
        return false;
    }
    if has_listener(ctx, protocol(ctx), &[addr.raw(), addr.raw(), (port.raw() as u32) << 16]) {
        return false;
    }
    let Some(uplink) = lookup::uplink() else { return false };
    let peer = Peer { original_dst: addr, backend: uplink.overlay_addr, original_dst_port: port, backend_port: port };
    store_peer_evicting(ctx, abi::BACKEND_NONE, peer);
    N::set(ctx, peer.backend, port);
    true
}
