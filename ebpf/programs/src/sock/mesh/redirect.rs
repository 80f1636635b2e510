//! Decides at `connect` whether a TCP connection is redirected to the mesh proxy, and applies
//! intentions to connections that stay on this node. Also restores the addresses that programs
//! see.

use super::{Port, create_state, is_loopback, state};
use crate::{
    shared::{
        ip::to_words,
        maps::{MESH_LISTENERS, UPLINK},
        telemetry::{
            edges::{self, Edge, add},
            events, metrics,
        },
    },
    sock::{
        egress,
        socket_lb::{LOCALHOST, LOCALHOST_V6, SockAddr},
        traffic,
    },
};
use abi::{
    BACKEND_NONE, Be16, Be32, Ip6, MeshSocket, PROTO_TCP, Reason, TrafficKey, Uplink,
    mesh::{
        PORT_AUDITED, PORT_HTTP, PORT_LOCAL, PORT_NEEDS_PROXY, PORT_STRICT, PORT_TUNNEL, PORT_VIRTUAL, ROLE_INSTANCE,
        ROLE_LISTENER, ROLE_PROXY, ROLE_REDIRECTED, RULE_CALLER, RULE_RESTRICTED, VERDICT_AUDIT, VERDICT_DENY,
    },
};
use aya_ebpf::{
    EbpfContext,
    bindings::{BPF_F_CURRENT_NETNS, bpf_sock},
    helpers::{
        bpf_bind, bpf_get_current_cgroup_id, bpf_get_netns_cookie, bpf_setsockopt, bpf_sk_lookup_tcp, bpf_sk_release,
    },
    programs::SockAddrContext,
};
use packet::Transport;

const SOL_SOCKET: i32 = 1;
const SO_BINDTOIFINDEX: i32 = 62;

/// The id of the agent's cgroup. The loader sets it.
#[unsafe(no_mangle)]
static AGENT_CGROUP: u64 = 0;

/// A TCP connection that a program is opening.
pub struct ConnectAttempt {
    /// The address of the socket's network namespace.
    pub source: Be32,
    pub original_dst: Be32,
    /// The backend that load balancing has chosen, or else the original destination. Zero if the
    /// service has no backend.
    pub backend: Be32,
    /// The backend's id, or [`BACKEND_NONE`] if load balancing has not chosen one.
    pub backend_id: u32,
    pub original_dst_port: Be16,
    pub backend_port: Be16,
    pub is_ipv6: bool,
    /// The key of the connection's traffic metrics, without its caller.
    pub target: TrafficKey,
}

/// What becomes of a connection: one of the constants, or the port of the listener that it is
/// redirected to. It is one word instead of an enum, so that the verifier can follow it through a
/// call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Route(u32);

impl Route {
    /// The destination is not in the mesh, or may be reached without it.
    pub const PLAIN: Self = Self(0);
    /// The connection goes straight to a backend of this node.
    pub const LOCAL: Self = Self(1);
    /// As [`Self::LOCAL`], and intentions are only audited, so no later check may deny the
    /// connection.
    pub const AUDITED: Self = Self(2);
    /// An intention or an egress policy forbids the connection.
    pub const DENIED: Self = Self(3);
    /// The connection must be encrypted, but the mesh proxy is not listening.
    pub const UNAVAILABLE: Self = Self(4);

    /// The port on loopback that the connection is redirected to. All listener ports are above the
    /// constants.
    #[inline(always)]
    pub fn listener(self) -> Option<Be16> {
        (self.0 > Self::UNAVAILABLE.0).then(|| Be16::new(self.0 as u16))
    }
}

/// Whether the socket is one of the mesh proxy's own, whose destination is never changed.
#[inline(always)]
pub fn is_proxy(ctx: &SockAddrContext) -> bool {
    state(socket(ctx)).is_some_and(|state| state.role == ROLE_PROXY)
}

/// Decides on the connection's route, and records and counts the decision. The caller rewrites the
/// destination.
#[inline(never)]
pub fn route(ctx: &SockAddrContext, attempt: &ConnectAttempt) -> Route {
    let Some(uplink) = UPLINK.get(0) else { return Route::PLAIN };

    // Find out how the mesh treats the destination.
    let mut port = Port::behind(attempt.backend, attempt.backend_port);
    if port.flags == 0 && attempt.backend != attempt.original_dst {
        // A service that needs the proxy may have no instance, or only external ones.
        port.flags = Port::at(attempt.original_dst, attempt.original_dst_port).flags;
        if !port.has(PORT_VIRTUAL) {
            return Route::PLAIN;
        }
    }
    if !port.has(PORT_LOCAL | PORT_TUNNEL | PORT_NEEDS_PROXY) {
        return Route::PLAIN;
    }
    let l4 = Transport { src_port: Be16::default(), dst_port: attempt.original_dst_port, proto: PROTO_TCP, flags: 0 };
    events::set_packet(attempt.source, attempt.original_dst, &l4);

    // Redirect to the proxy if the port is on another node, or if a local connection needs the
    // proxy.
    if !port.has(PORT_LOCAL) || needs_local_proxy(attempt, port, uplink) {
        if let Some(listener) = listener(ctx, attempt.is_ipv6) {
            // No packet of a redirected connection passes the veth, where egress policies apply.
            if !egress::may_redirect(
                attempt.source,
                (attempt.original_dst, attempt.original_dst_port),
                (port.addr, port.port),
            ) {
                return Route::DENIED;
            }
            if !release_device(ctx) {
                // A direct connection on this node would get around the proxy's intentions.
                port.flags |= if port.has(PORT_LOCAL) { PORT_STRICT } else { 0 };
            } else if prepare_redirect(ctx, attempt, port, uplink, listener).is_some() {
                return Route(listener.get() as u32);
            }
        }
        // The proxy is not available. A permissive port is then reached in plain, and a strict one
        // not at all.
        if port.has(PORT_STRICT) {
            metrics::reason(Reason::MeshUnavailable);
            if let Some(edge) = edge(ctx, attempt) {
                add!(edge, connect_failures, 1);
            }
            return Route::UNAVAILABLE;
        }
    }

    // The connection goes straight to its destination.
    if port.has(PORT_LOCAL) { check_intentions(ctx, attempt, port, uplink) } else { Route::PLAIN }
}

/// Whether a connection to a port of this node needs the mesh proxy, either for routing or to
/// identify its caller.
#[inline(always)]
fn needs_local_proxy(attempt: &ConnectAttempt, port: Port, uplink: &Uplink) -> bool {
    let is_host = attempt.source == uplink.addr;
    // Health checks, and an allocation's connections to its own ports, are direct unless they go to
    // a VIP.
    let is_own = if is_host { cgroup() == agent_cgroup() } else { attempt.source == port.addr };
    if is_own && attempt.target.vip.is_zero() {
        return false;
    }
    // A container's packets are masqueraded, after which a strict port cannot recognize them.
    let is_container = !is_host && attempt.source == uplink.overlay_addr;
    // The host and containers have no address per caller, so only the proxy can tell whom an
    // intention denies.
    port.has(PORT_NEEDS_PROXY)
        || is_container && port.has(PORT_STRICT)
        || (is_host || is_container) && port.rule(RULE_RESTRICTED, [0; 4]).is_some()
}

/// Applies the port's intentions to a direct connection from another allocation of this node.
#[inline(always)]
fn check_intentions(ctx: &SockAddrContext, attempt: &ConnectAttempt, port: Port, uplink: &Uplink) -> Route {
    let is_other_alloc =
        attempt.source != uplink.addr && attempt.source != uplink.overlay_addr && attempt.source != port.addr;
    match port.rule(RULE_CALLER, [attempt.source.raw(), 0, 0, 0]).filter(|_| is_other_alloc) {
        Some(VERDICT_DENY) => {
            metrics::reason(Reason::IntentionDenied);
            if let Some(edge) = edge(ctx, attempt) {
                add!(edge, denied, 1);
            }
            return Route::DENIED;
        }
        Some(VERDICT_AUDIT) => {
            metrics::reason(Reason::IntentionAudited);
            if let Some(edge) = edge(ctx, attempt) {
                add!(edge, would_deny, 1);
            }
        }
        _ => {}
    }
    if port.has(PORT_AUDITED) { Route::AUDITED } else { Route::LOCAL }
}

/// Undoes `SO_BINDTODEVICE`, with which a socket cannot reach loopback. Returns false if the socket
/// stays bound: the kernel allows this only to a process with `CAP_NET_RAW`.
#[inline(always)]
fn release_device(ctx: &SockAddrContext) -> bool {
    let mut no_device = 0_u32;
    // SAFETY: the field is readable for this program type, and the socket lives as long as the
    // call. The helper takes this program type's context, and reads the four bytes.
    unsafe {
        (*socket(ctx)).bound_dev_if == 0
            || bpf_setsockopt(ctx.as_ptr(), SOL_SOCKET, SO_BINDTOIFINDEX, (&raw mut no_device).cast(), 4) == 0
    }
}

/// Prepares the socket for a connection to the proxy's listener in its network namespace. Returns
/// `None` if the kernel has no memory for the socket's storage.
#[inline(always)]
fn prepare_redirect(
    ctx: &SockAddrContext,
    attempt: &ConnectAttempt,
    port: Port,
    uplink: &Uplink,
    listener_port: Be16,
) -> Option<()> {
    // Record what the proxy needs to know. `handshakes` passes it on to the accepted socket.
    let needs_proxy = port.has(PORT_NEEDS_PROXY);
    let has_backend = !port.has(PORT_VIRTUAL) || attempt.backend_id != BACKEND_NONE;
    // The mesh proxy chooses the backends of a service that needs it.
    let backend_id = if needs_proxy { BACKEND_NONE } else { attempt.backend_id };
    *create_state(socket(ctx))? = MeshSocket {
        cgroup: cgroup(),
        source: attempt.source,
        original_dst: attempt.original_dst,
        backend: if has_backend { port.addr } else { Be32::default() },
        backend_id,
        source_port: Be16::default(),
        original_dst_port: attempt.original_dst_port,
        backend_port: port.port,
        listener_port,
        role: ROLE_REDIRECTED,
        is_ipv6: attempt.is_ipv6 as u16,
        needs_proxy: needs_proxy as u16,
    };

    // Count the connection.
    metrics::reason(Reason::MeshRedirected);
    if backend_id != BACKEND_NONE {
        metrics::redirected_connection(backend_id);
    }
    let is_host = attempt.source == uplink.addr;
    let is_balanced = attempt.backend_id != BACKEND_NONE;
    // The proxy counts the requests that it parses, and this socket counts the others. As without
    // the mesh, direct connections from the host, such as those of the ingress, are left out.
    let counts_requests = if is_balanced { !port.has(PORT_HTTP | PORT_NEEDS_PROXY) } else { !is_host && has_backend };
    if counts_requests && edges::is_enabled() {
        let target = TrafficKey { backend: port.addr, is_redirected: 1, ..attempt.target };
        let target = if is_balanced { target } else { TrafficKey { backend_port: port.port, ..target } };
        let is_new = true; // every TCP connection is a new flow
        traffic::attach_edge(ctx, &traffic::from_process(ctx, attempt.source, target), is_new);
    }

    // A container in an engine's network has no address of the overlay to bind to.
    if is_host || attempt.source != uplink.overlay_addr {
        bind(ctx, attempt, uplink);
    }
    Some(())
}

/// The port of the proxy's listener in the socket's network namespace. The socket at that port is
/// checked, because the proxy may have died and another program may have taken the port.
#[inline(always)]
fn listener(ctx: &SockAddrContext, is_ipv6: bool) -> Option<Be16> {
    // SAFETY: the helper takes this program type's context. The value is one word, and copied at
    // once.
    let port = Be16::new(*unsafe { MESH_LISTENERS.get(bpf_get_netns_cookie(ctx.as_ptr())) }? as u16);
    // The layout of the kernel's `bpf_sock_tuple`: both addresses, then both ports.
    let v4 = LOCALHOST.raw();
    let v6 = to_words(LOCALHOST_V6)[3];
    let ports = (port.raw() as u32) << 16;
    let is_there =
        if is_ipv6 { is_listener(ctx, &[0, 0, 0, v6, 0, 0, 0, v6, ports]) } else { is_listener(ctx, &[v4, v4, ports]) };
    is_there.then_some(port)
}

/// Whether a connection with this tuple would reach a socket that the proxy has marked as its
/// listener.
#[inline(always)]
fn is_listener<const WORDS: usize>(ctx: &SockAddrContext, tuple: &[u32; WORDS]) -> bool {
    let tuple = tuple.as_ptr().cast_mut().cast();
    let size = size_of::<[u32; WORDS]>() as u32;
    // SAFETY: the helper takes this program type's context and reads `size` bytes. The socket is
    // released.
    unsafe {
        let found = bpf_sk_lookup_tcp(ctx.as_ptr(), tuple, size, BPF_F_CURRENT_NETNS as u64, 0);
        if found.is_null() {
            return false;
        }
        let role = state(found).map_or(0, |state| state.role);
        bpf_sk_release(found.cast());
        role == ROLE_LISTENER
    }
}

/// Gives an unbound socket the address of its namespace. Programs ask a connected socket for the
/// address that they advertise, which must not become 127.0.0.1.
#[inline(always)]
fn bind(ctx: &SockAddrContext, attempt: &ConnectAttempt, uplink: &Uplink) {
    // SAFETY: the field is readable for this program type, and the socket lives as long as the
    // call.
    let bound = unsafe { (*socket(ctx)).src_ip4 };
    // SAFETY: the field is readable for this program type.
    let family = unsafe { (*ctx.sock_addr).user_family };
    if bound != 0 {
        return;
    }
    let prefix = if attempt.is_ipv6 { uplink.ipv6_prefix } else { Ip6::MAPPED };
    let [a, b, c, d] = to_words(prefix.map_ipv4(attempt.source));
    // These words have no port, and are valid both as a `sockaddr_in` and as a `sockaddr_in6`,
    // whose flow label does not matter.
    let mut address = [family, d, a, b, c, d, 0];
    // SAFETY: the helper takes this program type's context, and reads the array.
    unsafe { bpf_bind(ctx.sock_addr, address.as_mut_ptr().cast(), size_of_val(&address) as i32) };
}

/// The peer to report instead of the real one. A redirected socket reports its original
/// destination, and an instance's socket reports the caller for which the mesh proxy has connected.
#[inline(always)]
pub fn apparent_peer(ctx: &SockAddrContext, addr: Be32, port: Be16) -> Option<(Be32, Be16)> {
    let state = state(socket(ctx))?;
    match state.role {
        ROLE_REDIRECTED if is_loopback(addr) && port == state.listener_port => {
            Some((state.original_dst, state.original_dst_port))
        }
        ROLE_INSTANCE => Some((state.source, state.source_port)),
        _ => None,
    }
}

/// Reports the address of its namespace to a redirected socket that [`bind`] could not give it,
/// because the program had bound a port.
#[inline(always)]
pub fn on_getsockname<N: SockAddr>(ctx: &SockAddrContext) {
    if let Some(state) = state(socket(ctx)).filter(|state| state.role == ROLE_REDIRECTED)
        && let Some((addr, port)) = N::destination(ctx)
        && is_loopback(addr)
    {
        N::set(ctx, state.source, port);
    }
}

/// The traffic counters of the connection, if traffic is counted.
#[inline(always)]
fn edge(ctx: &SockAddrContext, attempt: &ConnectAttempt) -> Option<Edge> {
    if edges::is_enabled() { Edge::of(&traffic::from_process(ctx, attempt.source, attempt.target)) } else { None }
}

#[inline(always)]
fn socket(ctx: &SockAddrContext) -> *mut bpf_sock {
    // SAFETY: this program type may read these bytes of its context.
    unsafe { (*ctx.sock_addr).__bindgen_anon_1.sk }
}

#[inline(always)]
fn cgroup() -> u64 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_get_current_cgroup_id() }
}

#[inline(always)]
fn agent_cgroup() -> u64 {
    // SAFETY: the pointer is to a static, which only the loader writes.
    unsafe { core::ptr::read_volatile(&raw const AGENT_CGROUP) }
}
