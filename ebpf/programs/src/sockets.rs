//! Socket hooks: a socket that dials a service's address is connected to one of its backends, so its packets
//! need no translation on the way. The dialled address is kept in the socket's own storage and shown to the
//! application as its peer.

use core::mem::replace;

use abi::{
    Be16, Be32, PROTO_TCP, PROTO_UDP, Peer, PeerKey, Peers, Reason, VIP_HOST_LISTENER, VIP_NO_SOCKET_LB, VipKey,
    VipValue,
};
use aya_ebpf::{
    EbpfContext,
    bindings::{BPF_ANY, BPF_TCP_ESTABLISHED},
    helpers::{
        bpf_get_netns_cookie, bpf_get_prandom_u32, bpf_get_socket_cookie, bpf_set_retval, bpf_sk_lookup_tcp,
        bpf_sk_lookup_udp, bpf_sk_release,
    },
    macros::cgroup_sock_addr,
    programs::SockAddrContext,
};
use packet::Transport;

use crate::{
    count,
    entry::Memory,
    guard, listen,
    maps::{BACKENDS, MORE_PEERS, PEERS, SCOPE, UPLINK},
    near,
    policy::{self, Client},
    xdp_uplink::endpoint,
};

pub const ALLOW: i32 = 1;
const REFUSE: i32 = 0;
const ECONNREFUSED: i32 = 111;
/// Whether the kernel lets a program set the error of a refused connect. The loader sets it.
#[unsafe(no_mangle)]
static HAS_SET_RETVAL: u32 = 1;

/// Localhost, where a node's own programs can dial the node's service ports. Also stands for `::1`.
pub const LOCALHOST: Be32 = Be32::from_bytes([127, 0, 0, 1]);
/// Makes socket lookups search the socket's own network namespace (BPF_F_CURRENT_NETNS).
const OWN_NETNS: u64 = u64::MAX;

/// How many slots are tried before a connect is refused. A backend that has just gone down may still be in
/// its ring.
const TRIES: u64 = 4;

/// Access to the peer's address in the program's context, which has different fields for each address family.
pub trait Names {
    /// The address and port that the socket dials. None for addresses that no service can have.
    fn named(ctx: &SockAddrContext) -> Option<(Be32, Be16)>;
    /// As [`Self::named`], for the address that a socket hears from, which may be that of a backend outside the mesh.
    #[inline(always)]
    fn heard(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        Self::named(ctx)
    }
    fn name(ctx: &SockAddrContext, addr: Be32, port: Be16);
    /// Whether the packets are IPv6. Those to IPv4-mapped addresses are not.
    fn is_ipv6(ctx: &SockAddrContext) -> bool;
}

/// The service that a socket dials.
struct Service {
    dialled: VipKey,
    /// The key of its frontend: what was dialled, unless that was localhost.
    key: VipKey,
    vip: VipValue,
    /// The socket's source address.
    source: Be32,
}

struct Four;

impl Names for Four {
    #[inline(always)]
    fn named(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        // SAFETY: readable for this program type; the port is the low half, in network order.
        Some(unsafe { (Be32::from_raw((*ctx.sock_addr).user_ip4), Be16::from_raw((*ctx.sock_addr).user_port as u16)) })
    }

    #[inline(always)]
    fn name(ctx: &SockAddrContext, addr: Be32, port: Be16) {
        // SAFETY: both fields are writable for this program type.
        unsafe {
            (*ctx.sock_addr).user_ip4 = addr.raw();
            (*ctx.sock_addr).user_port = port.raw() as u32;
        }
    }

    #[inline(always)]
    fn is_ipv6(_: &SockAddrContext) -> bool {
        false
    }
}

#[cgroup_sock_addr(connect4)]
pub fn connect4(ctx: SockAddrContext) -> i32 {
    dial::<Four>(&ctx)
}

#[cgroup_sock_addr(sendmsg4)]
pub fn sendmsg4(ctx: SockAddrContext) -> i32 {
    speak_as_node(&ctx);
    send::<Four>(&ctx)
}

/// Sets the source address of datagrams from the node's own instances to allocations. Allocations know those
/// instances by the uplink's address, but the kernel would choose the node's mesh address. Allocations that asked there
/// get the answer from there all the same: see `tc_service::to_any_address`.
#[inline(always)]
fn speak_as_node(ctx: &SockAddrContext) {
    // SAFETY: the fields are readable for this program type.
    let (src, dst) = unsafe { ((*ctx.sock_addr).msg_src_ip4, (*ctx.sock_addr).user_ip4) };
    if src == 0
        && endpoint(Be32::from_raw(dst)).is_some()
        && let Some(own) = node(ctx)
    {
        // SAFETY: the field is writable for this program type.
        unsafe { (*ctx.sock_addr).msg_src_ip4 = own.raw() };
    }
}

#[cgroup_sock_addr(recvmsg4)]
pub fn recvmsg4(ctx: SockAddrContext) -> i32 {
    hear::<Four>(&ctx);
    ALLOW
}

#[cgroup_sock_addr(getpeername4)]
pub fn getpeername4(ctx: SockAddrContext) -> i32 {
    show_dialled::<Four>(&ctx);
    ALLOW
}

#[inline(always)]
pub fn dial<N: Names>(ctx: &SockAddrContext) -> i32 {
    let Some(service) = service::<N>(ctx) else { return ask::<N>(ctx) };
    // SAFETY: the helper has no preconditions.
    let chance = || unsafe { bpf_get_prandom_u32() };
    let chosen = pick::<N>(ctx, &service, chance);
    if chosen.is_err() && is_udp_reconnect(ctx) {
        // Refusing would leave it with its old backend, whose address another allocation may get.
        return ALLOW;
    }
    lead::<N>(ctx, &service, chosen, remember_last)
}

/// Whether this is a connected UDP socket that was redirected before. The agent connects those again when their backend
/// is gone (`bpf_loader::sock_diag::udp_reconnect`).
#[inline(always)]
fn is_udp_reconnect(ctx: &SockAddrContext) -> bool {
    // SAFETY: readable for this program type; the socket lives as long as the call, and its storage is not accessed.
    unsafe {
        protocol(ctx) == PROTO_UDP
            && (&raw const (*(*ctx.sock_addr).__bindgen_anon_1.sk).state).read_volatile() == BPF_TCP_ESTABLISHED
            && !PEERS.get_ptr_mut(ctx).is_null()
    }
}

/// Redirects a datagram that names its receiver (`sendto`). A socket's datagrams to a service stay with one
/// backend for as long as that serves; see [`Memory::stay`].
#[inline(always)]
pub fn send<N: Names>(ctx: &SockAddrContext) -> i32 {
    let Some(service) = service::<N>(ctx) else { return ask::<N>(ctx) };
    let socket = cookie(ctx);
    let mut hash = socket as u32;
    let next = || {
        hash = hash.wrapping_mul(0x9e37_79b1).wrapping_add(0x7f4a_7c15);
        hash
    };
    let memory = Memory::of_socket(socket, &service.vip, N::is_ipv6(ctx));
    lead::<N>(ctx, &service, memory.stay(|| pick::<N>(ctx, &service, next)), remember_all)
}

/// Shows a datagram's sender as the address that the socket asked, and remembers that this was an answer.
#[inline(always)]
pub fn hear<N: Names>(ctx: &SockAddrContext) {
    if show_dialled::<N>(ctx)
        && let Some(service) = service::<N>(ctx)
    {
        Memory::of_socket(cookie(ctx), &service.vip, N::is_ipv6(ctx)).answered();
    }
}

#[inline(always)]
fn cookie(ctx: &SockAddrContext) -> u64 {
    // SAFETY: the helper takes this program type's context.
    unsafe { bpf_get_socket_cookie(ctx.as_ptr()) }
}

/// Refuses the connection with "operation not permitted" if no intention allows it. The destination would refuse it,
/// too.
#[inline(always)]
fn ask<N: Names>(ctx: &SockAddrContext) -> i32 {
    if guard::is_needed()
        && let Some(source) = speaks_from(ctx)
        && let Some((addr, port)) = N::named(ctx)
        && !guard::lets_in(source, addr, port)
    {
        let l4 = Transport { src_port: Be16::default(), dst_port: port, proto: protocol(ctx), flags: 0 };
        listen::about(source, addr, &l4);
        count::reason(Reason::IntentionDenied);
        return REFUSE;
    }
    ALLOW
}

#[inline(always)]
fn protocol(ctx: &SockAddrContext) -> u8 {
    // SAFETY: the context is the one the program was called with; the field is readable for this program type.
    unsafe { (*ctx.sock_addr).protocol as u8 }
}

/// The service that the socket dials. None in network namespaces outside the mesh, and for addresses that
/// belong to no service.
#[inline(always)]
fn service<N: Names>(ctx: &SockAddrContext) -> Option<Service> {
    let proto = protocol(ctx);
    if proto != PROTO_TCP && proto != PROTO_UDP {
        return None;
    }
    let source = speaks_from(ctx)?;
    let (addr, port) = N::named(ctx)?;
    let dialled = VipKey { addr, port, proto, pad: 0 };
    let at_localhost = addr.to_bytes()[0] == LOCALHOST.to_bytes()[0];
    if at_localhost && has_veth(source) {
        return None;
    }
    let key = VipKey { addr: if at_localhost { source } else { addr }, ..dialled };
    let vip = near::frontend(&key)?;
    if at_localhost && !is_free(ctx, &dialled) {
        return None;
    }
    if vip.flags & (if has_veth(source) { VIP_NO_SOCKET_LB } else { VIP_HOST_LISTENER }) != 0 {
        return None;
    }
    Some(Service { dialled, key, vip, source })
}

/// Whether a connection from the node's own program to localhost may be redirected to the service at that
/// port of the node. Not if a local program listens there, on IPv4 or IPv6, as clients try both. Not if the
/// socket is bound to an address either: from localhost, it could not reach a backend. An address that it got by
/// being connected to a backend does not count.
#[inline(always)]
fn is_free(ctx: &SockAddrContext, dialled: &VipKey) -> bool {
    // SAFETY: readable for this program type; the socket lives as long as the call.
    let bound = unsafe { (*(*ctx.sock_addr).__bindgen_anon_1.sk).src_ip4 };
    // The layout of the kernel's `bpf_sock_tuple`: both addresses, then both ports.
    let (addr, six, ports) = (dialled.addr.raw(), 1u32.to_be(), (dialled.port.raw() as u32) << 16);
    (bound == 0 || is_udp_reconnect(ctx))
        && !listens(ctx, dialled.proto, &[addr, addr, ports])
        && !listens(ctx, dialled.proto, &[0, 0, 0, six, 0, 0, 0, six, ports])
}

#[inline(always)]
fn listens<const WORDS: usize>(ctx: &SockAddrContext, proto: u8, ends: &[u32; WORDS]) -> bool {
    let (ends, size) = (ends.as_ptr().cast_mut().cast(), size_of::<[u32; WORDS]>() as u32);
    // SAFETY: the helpers take this program type's context, and read as many bytes as they are told. What they find is
    // given back.
    unsafe {
        let found = match proto {
            PROTO_TCP => bpf_sk_lookup_tcp(ctx.as_ptr(), ends, size, OWN_NETNS, 0),
            _ => bpf_sk_lookup_udp(ctx.as_ptr(), ends, size, OWN_NETNS, 0),
        };
        if found.is_null() {
            return false;
        }
        bpf_sk_release(found.cast());
    }
    true
}

/// The address of the socket's network namespace. None if the namespace is not part of the mesh.
#[inline(always)]
fn speaks_from(ctx: &SockAddrContext) -> Option<Be32> {
    // SAFETY: the helper takes this program type's context.
    let cookie = unsafe { bpf_get_netns_cookie(ctx.as_ptr()) };
    // SAFETY: copied at once; one word.
    unsafe { SCOPE.get(cookie) }.copied()
}

/// The node's address, if the socket is in the node's own network namespace.
#[inline(always)]
pub fn node(ctx: &SockAddrContext) -> Option<Be32> {
    speaks_from(ctx).filter(|own| !has_veth(*own))
}

/// Whether packets from this address pass the programs at an allocation's veth. The node's own packets do
/// not.
#[inline(always)]
fn has_veth(source: Be32) -> bool {
    UPLINK.get(0).is_some_and(|uplink| uplink.addr != source)
}

/// The id of a backend for a new connection, or for a socket's first datagram.
#[inline(always)]
fn pick<N: Names>(ctx: &SockAddrContext, service: &Service, mut hash: impl FnMut() -> u32) -> Result<u32, Reason> {
    let Service { vip, key, .. } = service;
    let own = if N::is_ipv6(ctx) { near::for_ipv6(vip, key) } else { near::for_ipv4(vip) };
    let Some(vip) = own else { return Err(Reason::NoBackend) };
    let mut tries = 0;
    while tries < TRIES {
        match policy::pick(&vip, Client::of(service.source), hash()) {
            Err(Reason::BackendDown) => tries += 1,
            picked => return picked,
        }
    }
    Err(Reason::NoBackend)
}

/// Replaces the dialled address by the chosen backend's, or refuses the connection if there is none.
#[inline(always)]
fn lead<N: Names>(
    ctx: &SockAddrContext,
    service: &Service,
    chosen: Result<u32, Reason>,
    remember: impl FnOnce(&SockAddrContext, u32, Peer) -> bool,
) -> i32 {
    let dialled = service.dialled;
    if let Ok(id) = chosen
        && let Some(backend) = BACKENDS.get(id)
    {
        let backend_port = backend.port_for(dialled.port);
        let peer = Peer { dialled: dialled.addr, backend: backend.addr, dialled_port: dialled.port, backend_port };
        let fresh = remember(ctx, id, peer);
        let l4 = Transport { src_port: Be16::default(), dst_port: dialled.port, proto: dialled.proto, flags: 0 };
        listen::about(service.source, dialled.addr, &l4);
        N::name(ctx, backend.addr, backend_port);
        count::backend(id, 0, fresh);
        return ask::<N>(ctx);
    }
    count::reason(Reason::ConnectRefused);
    count::led_nowhere(&service.vip);
    // SAFETY: a static of this object, read as the loader left it; the helper has no preconditions. Where the kernel
    // has none, the verifier knows that this is never reached.
    unsafe {
        if core::ptr::read_volatile(&raw const HAS_SET_RETVAL) != 0 {
            bpf_set_retval(-ECONNREFUSED);
        }
    }
    REFUSE
}

/// Remembers in the socket's storage what it dialled, in place of what it dialled longest ago. Returns whether it was
/// new.
#[inline(always)]
fn remember_last(ctx: &SockAddrContext, id: u32, peer: Peer) -> bool {
    let Some(peers) = peers(ctx) else { return true };
    let fresh = match known(peers, &peer) {
        Some(known) => replace(known, peer) != peer,
        None => {
            let next = peers.next;
            peers.peers[(next & 3) as usize] = peer;
            peers.next = next.wrapping_add(1);
            true
        }
    };
    if protocol(ctx) == PROTO_TCP {
        peers.set_backend_id(id);
    }
    fresh
}

/// As [`remember_last`], for a socket that may talk to many services at once: no backend gives way. What has no room in
/// the socket's storage goes into a common table.
#[inline(always)]
fn remember_all(ctx: &SockAddrContext, _: u32, peer: Peer) -> bool {
    let Some(peers) = peers(ctx) else { return true };
    if let Some(known) = known(peers, &peer) {
        return replace(known, peer) != peer;
    }
    if peers.next < PEERS_OWN {
        peers.peers[(peers.next & 3) as usize] = peer;
        peers.next += 1;
        return true;
    }
    let key = PeerKey { socket: cookie(ctx), addr: peer.backend, port: peer.backend_port, pad: 0 };
    // SAFETY: compared at once.
    if unsafe { MORE_PEERS.get(key) } == Some(&peer) {
        return false;
    }
    let _ = MORE_PEERS.insert(key, peer, BPF_ANY as u64);
    true
}

/// How many peers a socket's own storage holds.
const PEERS_OWN: u32 = 4;

#[inline(always)]
#[expect(clippy::mut_from_ref, reason = "the storage belongs to the socket, not to the context")]
fn peers(ctx: &SockAddrContext) -> Option<&mut Peers> {
    let mut none = Peers::default();
    // SAFETY: the socket lives as long as the call; the storage is the socket's own.
    unsafe { PEERS.get_or_insert_ptr_mut(ctx, Some(&mut none)).as_mut() }
}

/// The place of a backend that the socket's own storage has. Several services may lead to it; what was dialled last
/// is what answers, so the place is that one's.
#[inline(always)]
fn known<'a>(peers: &'a mut Peers, peer: &Peer) -> Option<&'a mut Peer> {
    let mut i = 0;
    while i < 4 {
        if (peers.peers[i].backend, peers.peers[i].backend_port) == (peer.backend, peer.backend_port) {
            return Some(&mut peers.peers[i]);
        }
        i += 1;
    }
    None
}

/// Replaces the backend's address by the one that the socket dialled, when the application asks for its peer
/// or for a packet's sender. Returns whether it was a backend's.
#[inline(always)]
pub fn show_dialled<N: Names>(ctx: &SockAddrContext) -> bool {
    // SAFETY: as in `peers`.
    let Some(peers) = (unsafe { PEERS.get_ptr_mut(ctx).as_ref() }) else { return false };
    let Some((addr, port)) = N::heard(ctx) else { return false };
    let mut i = 0;
    while i < 4 {
        let peer = peers.peers[i];
        if peer.backend == addr && peer.backend_port == port {
            N::name(ctx, peer.dialled, peer.dialled_port);
            return true;
        }
        i += 1;
    }
    if peers.next >= PEERS_OWN {
        // SAFETY: copied at once.
        if let Some(&peer) = unsafe { MORE_PEERS.get(PeerKey { socket: cookie(ctx), addr, port, pad: 0 }) } {
            N::name(ctx, peer.dialled, peer.dialled_port);
            return true;
        }
    }
    false
}
