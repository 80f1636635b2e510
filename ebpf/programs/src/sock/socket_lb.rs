//! Socket load balancing: a socket that connects to a service's address is connected to one of its
//! backends instead, so its packets need no translation on the way.
//!
//! ```text
//! connect, sendmsg       original destination ──> backend; the socket's storage keeps the pair
//! getpeername, recvmsg   backend ──> original destination, so the application notices nothing
//! ```
//!
//! The logic is written once for both address families; [`SockAddr`] hides their difference.

use crate::{
    shared::{
        backend_cache::CacheHandle,
        firewall,
        lookup::{self, endpoint},
        maps::{BACKENDS, MORE_PEERS, PEERS, SOCKET_LB_NETNS, UPLINK},
        policy::{self, Client},
        telemetry::{
            edges::{self, Edge, add},
            events, metrics,
        },
        wake,
    },
    sock::{
        docker_dns, intentions,
        mesh::{self, redirect},
        traffic, unmatched,
    },
};
use abi::{
    Be16, Be32, Ip6, PROTO_TCP, PROTO_UDP, Peer, PeerKey, Peers, Reason, TrafficKey, VIP_CLUSTER_IP, VIP_HOST_LISTENER,
    VIP_NO_SOCKET_LB, VIP_WAKES, VipKey, VipValue,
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
use core::mem::replace;
use packet::Transport;

/// The verdict that lets the system call go on.
pub const ALLOW: i32 = 1;
/// The verdict that makes the system call fail, with EPERM unless [`refuse`] has set another error.
pub const DENY: i32 = 0;
const ECONNREFUSED: i32 = 111;
/// Whether the kernel lets a program set the error of a refused connect. The loader sets it.
#[unsafe(no_mangle)]
static HAS_SET_RETVAL: u32 = 1;

/// Localhost, at which a node's own programs can reach the node's service ports. It also represents
/// `::1`.
pub const LOCALHOST: Be32 = Be32::from_bytes([127, 0, 0, 1]);
pub const LOCALHOST_V6: Ip6 = Ip6::from_bytes([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
/// Makes socket lookups search the socket's own network namespace (BPF_F_CURRENT_NETNS).
const OWN_NETNS: u64 = u64::MAX;

/// How many slots are tried before a connect is refused. A backend that has just gone down may
/// still be in its ring.
const TRIES: u64 = 4;

/// Access to the peer's address in the program's context, which has different fields for each
/// address family.
pub trait SockAddr {
    /// The address and port that the socket connects or sends to. `None` for addresses that no
    /// service can have.
    fn destination(ctx: &SockAddrContext) -> Option<(Be32, Be16)>;
    /// As [`Self::destination`], for the address that a socket receives from, which may be an
    /// external backend's.
    #[inline(always)]
    fn source(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        Self::destination(ctx)
    }
    /// The key and the port under which rules know the destination, which may be any address of another node.
    #[inline(always)]
    fn judged_destination(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        Self::destination(ctx)
    }
    /// The key and the port of a destination that is one of this node's further IPv6 addresses.
    #[inline(always)]
    fn external_destination(_: &SockAddrContext) -> Option<(Be32, Be16)> {
        None
    }
    /// Replaces the address and port in the context.
    fn set(ctx: &SockAddrContext, addr: Be32, port: Be16);
    /// Whether the packets are IPv6. Those to IPv4-mapped addresses are not.
    fn is_ipv6(ctx: &SockAddrContext) -> bool;
}

/// The service that a socket connects or sends to.
pub struct Service {
    pub original_dst: VipKey,
    /// The key of the service's frontend. It is the original destination, with the node's address
    /// in place of localhost.
    pub key: VipKey,
    pub vip: VipValue,
    /// The socket's source address.
    pub source: Be32,
}

impl Service {
    /// The key of the traffic metrics for the calling process, this service and a backend.
    #[inline(always)]
    fn edge(&self, ctx: &SockAddrContext, backend: Be32, backend_port: Be16) -> TrafficKey {
        traffic::from_process(ctx, self.source, edges::target(&self.key, Some(self.vip), backend, backend_port))
    }

    /// Whether untranslated packets reach a program that balances them. Those from the node's own
    /// network to its own address do not.
    #[inline(always)]
    fn passes_veth(&self) -> bool {
        lookup::uplink().is_some_and(|uplink| uplink.addr != self.source || self.vip.flags & VIP_CLUSTER_IP != 0)
    }
}

/// The context of an IPv4 socket.
struct Inet;

impl SockAddr for Inet {
    #[inline(always)]
    fn destination(ctx: &SockAddrContext) -> Option<(Be32, Be16)> {
        // SAFETY: this program type may read these bytes of its context; the port is the low half,
        // in network order.
        Some(unsafe { (Be32::from_raw((*ctx.sock_addr).user_ip4), Be16::from_raw((*ctx.sock_addr).user_port as u16)) })
    }

    #[inline(always)]
    fn set(ctx: &SockAddrContext, addr: Be32, port: Be16) {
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

/// Runs when an IPv4 socket connects.
#[cgroup_sock_addr(connect4)]
pub fn connect4(ctx: SockAddrContext) -> i32 {
    if docker_dns::redirect::<Inet>(&ctx) {
        return ALLOW;
    }
    if mesh::connect::applies(&ctx) { mesh::connect::on_connect::<Inet>(&ctx) } else { on_connect::<Inet>(&ctx) }
}

/// Runs when an IPv4 UDP socket sends to an explicit address.
#[cgroup_sock_addr(sendmsg4)]
pub fn sendmsg4(ctx: SockAddrContext) -> i32 {
    if docker_dns::redirect::<Inet>(&ctx) {
        return ALLOW;
    }
    set_node_source(&ctx);
    on_sendmsg::<Inet>(&ctx)
}

/// Sets the source address of datagrams from the node's own instances to allocations. Allocations
/// know those instances by the uplink's address, but the kernel would choose the node's overlay
/// address. Allocations that sent to the overlay address still get their replies from it: see
/// `tc::service::to_wildcard_socket`.
#[inline(always)]
fn set_node_source(ctx: &SockAddrContext) {
    // SAFETY: the field is readable for this program type.
    let src = unsafe { (*ctx.sock_addr).msg_src_ip4 };
    // SAFETY: as above.
    let dst = unsafe { (*ctx.sock_addr).user_ip4 };
    if src == 0
        && endpoint(Be32::from_raw(dst)).is_some()
        && let Some(own) = node_address(ctx)
    {
        // SAFETY: the field is writable for this program type.
        unsafe { (*ctx.sock_addr).msg_src_ip4 = own.raw() };
    }
}

/// Runs when an IPv4 UDP socket asks for the sender of a datagram.
#[cgroup_sock_addr(recvmsg4)]
pub fn recvmsg4(ctx: SockAddrContext) -> i32 {
    on_recvmsg::<Inet>(&ctx);
    ALLOW
}

/// Runs when an IPv4 socket asks for its peer.
#[cgroup_sock_addr(getpeername4)]
pub fn getpeername4(ctx: SockAddrContext) -> i32 {
    on_getpeername::<Inet>(&ctx);
    ALLOW
}

/// Runs when an IPv4 socket asks for its own address.
#[cgroup_sock_addr(getsockname4)]
pub fn getsockname4(ctx: SockAddrContext) -> i32 {
    redirect::on_getsockname::<Inet>(&ctx);
    ALLOW
}

/// Handles a `connect` that the mesh has no part in. Each connection gets a random slot of the
/// service's ring.
#[inline(always)]
pub fn on_connect<N: SockAddr>(ctx: &SockAddrContext) -> i32 {
    let Some(service) = service::<N>(ctx) else { return on_direct_connect::<N>(ctx, check_direct::<N>(ctx)) };
    // SAFETY: the helper has no preconditions.
    let random = || unsafe { bpf_get_prandom_u32() };
    let chosen = pick::<N>(ctx, &service, random);
    if chosen.is_err() && is_udp_reconnect(ctx) {
        // Failing would leave the socket connected to its old backend, whose address another
        // allocation may get.
        return ALLOW;
    }
    translate::<N>(ctx, &service, chosen, store_peer_evicting, check_intentions::<N>)
}

/// Counts a connection that is not load-balanced, and returns `verdict`, unless it is to a virtual address that would never
/// answer.
///
/// Allocations that have looked an instance up connect to its own address. In the node's namespace,
/// only health checks and the ingress do so; they are not counted here, and the ingress has its own
/// counters.
#[inline(always)]
pub fn on_direct_connect<N: SockAddr>(ctx: &SockAddrContext, verdict: i32) -> i32 {
    if protocol(ctx) == PROTO_TCP
        && let Some((addr, port)) = N::destination(ctx)
        && unmatched::leads_nowhere(addr, port)
        && netns_address(ctx).is_some()
    {
        metrics::reason(Reason::ConnectRefused);
        return refuse();
    }
    if edges::is_enabled()
        && protocol(ctx) == PROTO_TCP
        && let Some((backend, backend_port)) = N::destination(ctx)
        && edges::is_in_overlay(backend)
        && let Some(source) = netns_address(ctx).filter(|source| has_veth(*source) && *source != backend)
    {
        let target = TrafficKey { backend, backend_port, proto: PROTO_TCP, ..TrafficKey::default() };
        let is_new = true; // every TCP connection is a new flow
        count_connect(ctx, &traffic::from_process(ctx, source, target), verdict, is_new);
    }
    verdict
}

/// Makes an allowed connection count for its edge, or counts the denial.
#[inline(always)]
fn count_connect(ctx: &SockAddrContext, key: &TrafficKey, verdict: i32, is_new: bool) {
    if verdict == ALLOW {
        traffic::attach_edge(ctx, key, is_new);
    } else if let Some(edge) = Edge::of(key) {
        add!(edge, denied, 1);
    }
}

/// Whether this is a connected UDP socket that was translated before. The agent reconnects those
/// when their backend is gone (`bpf_loader::reconnect_udp`).
#[inline(always)]
fn is_udp_reconnect(ctx: &SockAddrContext) -> bool {
    // SAFETY: this program type may read these bytes of its context; the socket lives as long as
    // the call, and its storage is not accessed.
    unsafe {
        protocol(ctx) == PROTO_UDP
            && (&raw const (*(*ctx.sock_addr).__bindgen_anon_1.sk).state).read_volatile() == BPF_TCP_ESTABLISHED
            && !PEERS.get_ptr_mut(ctx).is_null()
    }
}

/// Translates the destination of a datagram (`sendto`). A socket's datagrams to a service stay with
/// one backend while that is healthy; see [`CacheHandle::select_for_socket`].
#[inline(always)]
pub fn on_sendmsg<N: SockAddr>(ctx: &SockAddrContext) -> i32 {
    let Some(service) = service::<N>(ctx) else { return check_direct::<N>(ctx) };
    let cache = CacheHandle::of_socket(cookie(ctx), &service.vip, N::is_ipv6(ctx));
    // The ring's slots are derived from the hash, not from the cookie itself: cookies and a
    // backend's slots both advance in fixed steps, which can coincide.
    let mut hash = cache.slot();
    let next_hash = || {
        hash = hash.wrapping_mul(0x9e37_79b1).wrapping_add(0x7f4a_7c15);
        hash
    };
    translate::<N>(
        ctx,
        &service,
        cache.select_for_socket(|| pick::<N>(ctx, &service, next_hash)),
        store_peer,
        check_intentions::<N>,
    )
}

/// Reverses the translation of a datagram's source address, and records that a reply has arrived.
#[inline(always)]
pub fn on_recvmsg<N: SockAddr>(ctx: &SockAddrContext) {
    if reverse_translate::<N>(ctx)
        && let Some(service) = service::<N>(ctx)
    {
        CacheHandle::of_socket(cookie(ctx), &service.vip, N::is_ipv6(ctx)).record_reply();
    }
}

/// Reports the peer that the application expects: the one that the mesh has recorded, or the
/// original destination.
#[inline(always)]
pub fn on_getpeername<N: SockAddr>(ctx: &SockAddrContext) {
    match N::source(ctx).and_then(|(addr, port)| redirect::apparent_peer(ctx, addr, port)) {
        Some((addr, port)) => N::set(ctx, addr, port),
        None => _ = reverse_translate::<N>(ctx),
    }
}

/// The number that identifies the socket for as long as the machine runs.
#[inline(always)]
fn cookie(ctx: &SockAddrContext) -> u64 {
    // SAFETY: the helper takes this program type's context.
    unsafe { bpf_get_socket_cookie(ctx.as_ptr()) }
}

/// Judges a connection to an address that is no frontend, such as an instance's own.
#[inline(always)]
pub fn check_direct<N: SockAddr>(ctx: &SockAddrContext) -> i32 {
    if firewall::has_allowlists()
        && let Some(source) = netns_address(ctx)
        && let Some((addr, port)) = N::judged_destination(ctx)
        && !passes_allowlist(source, addr, port)
    {
        return DENY;
    }
    check_intentions::<N>(ctx)
}

/// The instance's node cannot tell an allocation from its node once the packets are masqueraded or tunnelled.
#[inline(always)]
pub fn passes_allowlist(source: Be32, addr: Be32, port: Be16) -> bool {
    let client = abi::Ip6::MAPPED.map_ipv4(source);
    let passes = source == addr || firewall::instance_admits(addr, port, client.high, client.low);
    if !passes {
        metrics::reason(Reason::SourceDenied);
    }
    passes
}

/// Denies the connection with EPERM if no intention allows it. The destination's node would deny it
/// too, but this fails sooner.
#[inline(always)]
pub fn check_intentions<N: SockAddr>(ctx: &SockAddrContext) -> i32 {
    if intentions::is_needed()
        && let Some(source) = netns_address(ctx)
        && let Some((addr, port)) = N::judged_destination(ctx)
        && !intentions::is_allowed(source, addr, port, protocol(ctx), intentions::End::Sender)
    {
        let l4 = Transport { src_port: Be16::default(), dst_port: port, proto: protocol(ctx), flags: 0 };
        events::set_packet(source, addr, &l4);
        metrics::reason(Reason::IntentionDenied);
        return DENY;
    }
    ALLOW
}

#[inline(always)]
pub fn protocol(ctx: &SockAddrContext) -> u8 {
    // SAFETY: the context is the one the program was called with; the field is readable for this
    // program type.
    unsafe { (*ctx.sock_addr).protocol as u8 }
}

/// The service that the socket connects or sends to. `None` in network namespaces outside the
/// overlay, and for addresses that belong to no service.
#[inline(always)]
fn service<N: SockAddr>(ctx: &SockAddrContext) -> Option<Service> {
    let proto = protocol(ctx);
    if proto != PROTO_TCP && proto != PROTO_UDP {
        return None;
    }
    service_from::<N>(ctx, proto, netns_address(ctx)?, VIP_NO_SOCKET_LB)
}

/// As [`service`], for a socket in the network namespace with the address `source`. For an
/// allocation's socket, frontends with one of the flags `opted_out` are not translated.
#[inline(always)]
pub fn service_from<N: SockAddr>(ctx: &SockAddrContext, proto: u8, source: Be32, opted_out: u16) -> Option<Service> {
    // The host's packets to its own addresses pass no other program, unlike an allocation's.
    let (addr, port) = match N::destination(ctx) {
        Some(destination) => destination,
        None if has_veth(source) => return None,
        None => N::external_destination(ctx)?,
    };
    let original_dst = VipKey { addr, port, proto, pad: 0 };

    // On the host, localhost stands for the node's address. In an allocation, it is the allocation
    // itself.
    let at_localhost = addr.to_bytes()[0] == LOCALHOST.to_bytes()[0];
    if at_localhost && has_veth(source) {
        return None;
    }
    let key = VipKey { addr: if at_localhost { source } else { addr }, ..original_dst };
    let Some(vip) = lookup::frontend(&key) else {
        unmatched::on_connect(ctx, source, &original_dst);
        return None;
    };
    if at_localhost && !may_translate_localhost(ctx, &original_dst) {
        return None;
    }

    // The host's sockets are not translated if an instance listens at this very address, so that
    // health checks reach it.
    if vip.flags & (if has_veth(source) { opted_out } else { VIP_HOST_LISTENER }) != 0 {
        return None;
    }
    Some(Service { original_dst, key, vip, source })
}

/// Whether a connection from a host process to localhost may be translated to the service at that
/// port of the node.
///
/// It may not if a local process listens there, on IPv4 or IPv6, because clients try both. Nor may
/// it if the socket is bound to an address, because from localhost it could not reach a backend. An
/// address that the socket got by being connected to a backend does not count as bound.
#[inline(always)]
fn may_translate_localhost(ctx: &SockAddrContext, original_dst: &VipKey) -> bool {
    // SAFETY: this program type may read these bytes of its context; the socket lives as long as
    // the call.
    let bound = unsafe { (*(*ctx.sock_addr).__bindgen_anon_1.sk).src_ip4 };
    // The layout of the kernel's `bpf_sock_tuple`: both addresses, then both ports.
    let addr = original_dst.addr.raw();
    let v6 = 1u32.to_be(); // the last word of `::1`
    let ports = (original_dst.port.raw() as u32) << 16;
    (bound == 0 || is_udp_reconnect(ctx))
        && !has_listener(ctx, original_dst.proto, &[addr, addr, ports])
        && !has_listener(ctx, original_dst.proto, &[0, 0, 0, v6, 0, 0, 0, v6, ports])
}

/// Whether a socket in the caller's network namespace would receive a packet with this tuple.
#[inline(always)]
pub fn has_listener<const WORDS: usize>(ctx: &SockAddrContext, proto: u8, tuple: &[u32; WORDS]) -> bool {
    let tuple = tuple.as_ptr().cast_mut().cast();
    let size = size_of::<[u32; WORDS]>() as u32;
    // SAFETY: the helpers take this program type's context and read `size` bytes. The socket is
    // released.
    unsafe {
        let found = match proto {
            PROTO_TCP => bpf_sk_lookup_tcp(ctx.as_ptr(), tuple, size, OWN_NETNS, 0),
            _ => bpf_sk_lookup_udp(ctx.as_ptr(), tuple, size, OWN_NETNS, 0),
        };
        if found.is_null() {
            return false;
        }
        bpf_sk_release(found.cast());
    }
    true
}

/// The address of the socket's network namespace. `None` if the namespace is not part of the
/// overlay.
#[inline(always)]
pub fn netns_address(ctx: &SockAddrContext) -> Option<Be32> {
    // SAFETY: the helper takes this program type's context.
    let cookie = unsafe { bpf_get_netns_cookie(ctx.as_ptr()) };
    // SAFETY: the value is one word, and is copied at once.
    unsafe { SOCKET_LB_NETNS.get(cookie) }.copied()
}

/// The node's address, if the socket is in the node's own network namespace.
#[inline(always)]
pub fn node_address(ctx: &SockAddrContext) -> Option<Be32> {
    netns_address(ctx).filter(|own| !has_veth(*own))
}

/// Whether packets from this address pass the programs at an allocation's veth. The node's own
/// packets do not.
#[inline(always)]
pub fn has_veth(source: Be32) -> bool {
    UPLINK.get(0).is_some_and(|uplink| uplink.addr != source)
}

/// The id of a backend for a new connection, or for a socket's first datagram. Each call of `hash`
/// selects another slot of the ring.
#[inline(always)]
pub fn pick<N: SockAddr>(
    ctx: &SockAddrContext,
    service: &Service,
    mut hash: impl FnMut() -> u32,
) -> Result<u32, Reason> {
    let Service { vip, key, .. } = service;
    let for_family = if N::is_ipv6(ctx) { lookup::for_ipv6(vip, key) } else { lookup::for_ipv4(vip) };
    let Some(vip) = for_family else { return Err(Reason::NoBackend) };
    // Outside the loop, or the verifier would check each try once for each outcome of the earlier ones.
    policy::admit(&vip, Client::of(service.source))?;
    let mut tries = 0;
    while tries < TRIES {
        match policy::choose(&vip, service.source, hash()) {
            Err(Reason::BackendDown) => tries += 1,
            picked => return picked,
        }
    }
    Err(Reason::NoBackend)
}

/// Replaces the original destination by the chosen backend, or refuses the connection if there is
/// none.
///
/// `store` records the pair for the reverse translation, and returns whether it is new. `check`
/// gives the verdict on the translated destination.
#[inline(always)]
pub fn translate<N: SockAddr>(
    ctx: &SockAddrContext,
    service: &Service,
    chosen: Result<u32, Reason>,
    store: impl FnOnce(&SockAddrContext, u32, Peer) -> bool,
    check: impl FnOnce(&SockAddrContext) -> i32,
) -> i32 {
    let original_dst = service.original_dst;
    let l4 = Transport { src_port: Be16::default(), dst_port: original_dst.port, proto: original_dst.proto, flags: 0 };
    events::set_packet(service.source, original_dst.addr, &l4);
    if let Ok(id) = chosen
        && let Some(backend) = BACKENDS.get(id)
    {
        let backend_port = backend.port_for(original_dst.port);
        let peer = Peer {
            original_dst: original_dst.addr,
            backend: backend.addr,
            original_dst_port: original_dst.port,
            backend_port,
        };
        let is_new = store(ctx, id, peer);
        N::set(ctx, backend.addr, backend_port);
        metrics::backend(id, 0, is_new);
        let verdict = check(ctx);
        if edges::is_enabled() {
            count_connect(ctx, &service.edge(ctx, backend.addr, backend_port), verdict, is_new);
        }
        return verdict;
    }

    // The service has no backend, or none for this client.
    let key = service.edge(ctx, Be32::default(), Be16::default());
    if chosen == Err(Reason::NoBackend) && service.vip.flags & VIP_WAKES != 0 {
        wake::request(&key);
        // The socket keeps its destination. A veth drops its packets until there is a backend, and
        // balances them from then on.
        if service.passes_veth() {
            return ALLOW;
        }
    }
    metrics::reason(Reason::ConnectRefused);
    metrics::no_backend(&service.vip);
    if edges::is_enabled()
        && let Some(edge) = Edge::of(&key)
    {
        if chosen == Err(Reason::SourceDenied) { add!(edge, denied, 1) } else { add!(edge, no_backend, 1) }
    }
    refuse()
}

/// Makes the call fail with ECONNREFUSED, or with EPERM on older kernels.
#[inline(always)]
pub fn refuse() -> i32 {
    // SAFETY: the pointer is to a static, which only the loader writes; the helper has no
    // preconditions. On kernels without it, the verifier knows that the call is unreachable.
    unsafe {
        if core::ptr::read_volatile(&raw const HAS_SET_RETVAL) != 0 {
            bpf_set_retval(-ECONNREFUSED);
        }
    }
    DENY
}

/// Records the peer of a connecting socket in its storage, over the oldest one if that is full.
/// Returns whether the peer was new.
#[inline(always)]
pub fn store_peer_evicting(ctx: &SockAddrContext, id: u32, peer: Peer) -> bool {
    let Some(peers) = peers(ctx) else { return true };
    let is_new = match find_peer(peers, &peer) {
        Some(known) => replace(known, peer) != peer,
        None => {
            let next = peers.next;
            peers.peers[(next & 3) as usize] = peer;
            peers.next = next.wrapping_add(1);
            true
        }
    };
    // `socket_stats` counts the connection for this backend when it ends.
    if protocol(ctx) == PROTO_TCP {
        peers.set_backend_id(id);
    }
    is_new
}

/// As [`store_peer_evicting`], for a socket that may talk to many services at once: no peer is
/// replaced. Peers that do not fit into the socket's storage go into a shared map.
#[inline(always)]
fn store_peer(ctx: &SockAddrContext, _: u32, peer: Peer) -> bool {
    let Some(peers) = peers(ctx) else { return true };
    if let Some(known) = find_peer(peers, &peer) {
        return replace(known, peer) != peer;
    }
    if peers.next < STORED_PEERS {
        peers.peers[(peers.next & 3) as usize] = peer;
        peers.next += 1;
        return true;
    }

    // The socket's own storage is full.
    let key = PeerKey { socket: cookie(ctx), addr: peer.backend, port: peer.backend_port, pad: 0 };
    // SAFETY: the value is compared at once.
    if unsafe { MORE_PEERS.get(key) } == Some(&peer) {
        return false;
    }
    let _ = MORE_PEERS.insert(key, peer, BPF_ANY as u64);
    true
}

/// How many peers a socket's own storage holds.
const STORED_PEERS: u32 = 4;

/// The socket's storage, which is created if it is missing. `None` if the kernel has no memory.
#[inline(always)]
#[expect(clippy::mut_from_ref, reason = "the storage belongs to the socket, not to the context")]
fn peers(ctx: &SockAddrContext) -> Option<&mut Peers> {
    let mut empty = Peers::default();
    // SAFETY: the socket lives as long as the call; the storage is the socket's own.
    unsafe { PEERS.get_or_insert_ptr_mut(ctx, Some(&mut empty)).as_mut() }
}

/// The slot of a backend in the socket's storage. Several services may have this backend; replies
/// are attributed to the one that the socket addressed last.
#[inline(always)]
fn find_peer<'a>(peers: &'a mut Peers, peer: &Peer) -> Option<&'a mut Peer> {
    let mut i = 0;
    while i < 4 {
        if (peers.peers[i].backend, peers.peers[i].backend_port) == (peer.backend, peer.backend_port) {
            return Some(&mut peers.peers[i]);
        }
        i += 1;
    }
    None
}

/// Replaces a backend's address by the original destination, when the application asks for its peer
/// or for a datagram's sender. Returns whether the address was a backend's.
#[inline(always)]
pub fn reverse_translate<N: SockAddr>(ctx: &SockAddrContext) -> bool {
    // SAFETY: as in `peers`.
    let Some(peers) = (unsafe { PEERS.get_ptr_mut(ctx).as_ref() }) else { return false };
    let Some((addr, port)) = N::source(ctx) else { return false };
    let mut i = 0;
    while i < 4 {
        let peer = peers.peers[i];
        if peer.backend == addr && peer.backend_port == port {
            N::set(ctx, peer.original_dst, peer.original_dst_port);
            return true;
        }
        i += 1;
    }
    // Only a socket whose storage is full can have peers in the shared map.
    if peers.next >= STORED_PEERS {
        // SAFETY: the value is copied at once.
        if let Some(&peer) = unsafe { MORE_PEERS.get(PeerKey { socket: cookie(ctx), addr, port, pad: 0 }) } {
            N::set(ctx, peer.original_dst, peer.original_dst_port);
            return true;
        }
    }
    false
}
