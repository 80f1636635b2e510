//! Decides at `connect` whether a TCP connection goes to the mesh process, and applies intentions to those that stay
//! on this node. Also restores the addresses that programs see as their peers.

use super::{Port, create_state, is_loopback, state};
use crate::{
    shared::{
        edges::{self, Edge, add},
        events,
        ip::to_words,
        maps::{MESH_LISTENERS, UPLINK},
        metrics,
    },
    sock::{
        egress,
        socket_lb::{LOCALHOST, LOCALHOST_V6},
        traffic,
    },
};
use abi::{
    BACKEND_NONE, Be16, Be32, Ip6, MeshSocket, PROTO_TCP, Reason, TrafficKey, Uplink,
    mesh::{
        PORT_AUDITED, PORT_HTTP, PORT_LOCAL, PORT_ROUTED, PORT_STRICT, PORT_TUNNEL, PORT_VIRTUAL, ROLE_INSTANCE,
        ROLE_LISTENER, ROLE_PROXY, ROLE_STEERED, RULE_CALLER, RULE_RESTRICTED, STEERED_PRIORITY, VERDICT_AUDIT,
        VERDICT_DENY,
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
const SO_PRIORITY: i32 = 12;

/// The id of the agent's cgroup. The loader sets it.
#[unsafe(no_mangle)]
static AGENT_CGROUP: u64 = 0;

/// A TCP connection that a program is opening.
pub struct Dial {
    /// The address of the socket's network namespace.
    pub source: Be32,
    pub dialled: Be32,
    /// What load balancing has chosen, or else what was dialled. Zero: the service has no backend.
    pub backend: Be32,
    /// [`BACKEND_NONE`] unless load balancing has chosen.
    pub backend_id: u32,
    pub dialled_port: Be16,
    pub backend_port: Be16,
    pub is_ipv6: bool,
    /// The edge, without its caller.
    pub target: TrafficKey,
}

/// What becomes of a connection. One word, which the verifier can follow through a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Route(u32);

impl Route {
    /// The mesh has no say.
    pub const PLAIN: Self = Self(0);
    /// It goes straight to a backend of this node.
    pub const LOCAL: Self = Self(1);
    /// The same, and no other intention may deny it.
    pub const AUDITED: Self = Self(2);
    pub const DENIED: Self = Self(3);
    /// It must be encrypted, and the mesh process does not listen.
    pub const UNAVAILABLE: Self = Self(4);

    /// The port on loopback that the connection is steered to.
    #[inline(always)]
    pub fn listener(self) -> Option<Be16> {
        (self.0 > Self::UNAVAILABLE.0).then(|| Be16::new(self.0 as u16))
    }
}

/// Whether the socket is one of the mesh process's own, which goes exactly where it dials.
#[inline(always)]
pub fn is_proxy(ctx: &SockAddrContext) -> bool {
    state(socket(ctx)).is_some_and(|state| state.role == ROLE_PROXY)
}

/// Decides, and records and counts the decision. The caller rewrites the destination.
#[inline(never)]
pub fn route(ctx: &SockAddrContext, dial: &Dial) -> Route {
    let Some(uplink) = UPLINK.get(0) else { return Route::PLAIN };
    let mut port = Port::behind(dial.backend, dial.backend_port);
    if port.flags == 0 && dial.backend != dial.dialled {
        // A routed service may have no instance, or only external ones.
        port.flags = Port::at(dial.dialled, dial.dialled_port).flags;
        if !port.has(PORT_VIRTUAL) {
            return Route::PLAIN;
        }
    }
    if !port.has(PORT_LOCAL | PORT_TUNNEL | PORT_ROUTED) {
        return Route::PLAIN;
    }
    let l4 = Transport { src_port: Be16::default(), dst_port: dial.dialled_port, proto: PROTO_TCP, flags: 0 };
    events::set_packet(dial.source, dial.dialled, &l4);
    if !port.has(PORT_LOCAL) || needs_proxy(dial, port, uplink) {
        if let Some(listener) = listener(ctx, dial.is_ipv6) {
            // No packet of a steered connection passes the veth, where egress policies apply.
            if !egress::may_steer(dial.source, (dial.dialled, dial.dialled_port), (port.addr, port.port)) {
                return Route::DENIED;
            }
            if steer(ctx, dial, port, uplink, listener).is_some() {
                return Route(listener.get() as u32);
            }
        }
        if port.has(PORT_STRICT) {
            metrics::reason(Reason::MeshUnavailable);
            if let Some(edge) = edge(ctx, dial) {
                add!(edge, connect_failures, 1);
            }
            return Route::UNAVAILABLE;
        }
    }
    if port.has(PORT_LOCAL) { check_intentions(ctx, dial, port, uplink) } else { Route::PLAIN }
}

/// Whether a connection to a port of this node needs the mesh process: for routing, or to identify its caller.
#[inline(always)]
fn needs_proxy(dial: &Dial, port: Port, uplink: &Uplink) -> bool {
    let is_host = dial.source == uplink.addr;
    // Health checks, and an allocation's connections to its own ports.
    let is_own = if is_host { cgroup() == agent_cgroup() } else { dial.source == port.addr };
    if is_own && dial.target.vip.is_zero() {
        return false;
    }
    // A container's packets are masqueraded, after which a strict port cannot recognize them.
    let is_container = !is_host && dial.source == uplink.overlay_addr;
    port.has(PORT_ROUTED)
        || is_container && port.has(PORT_STRICT)
        || (is_host || is_container) && port.rule(RULE_RESTRICTED, [0; 4]).is_some()
}

#[inline(always)]
fn check_intentions(ctx: &SockAddrContext, dial: &Dial, port: Port, uplink: &Uplink) -> Route {
    let is_other_alloc = dial.source != uplink.addr && dial.source != uplink.overlay_addr && dial.source != port.addr;
    match port.rule(RULE_CALLER, [dial.source.raw(), 0, 0, 0]).filter(|_| is_other_alloc) {
        Some(VERDICT_DENY) => {
            metrics::reason(Reason::IntentionDenied);
            if let Some(edge) = edge(ctx, dial) {
                add!(edge, denied, 1);
            }
            return Route::DENIED;
        }
        Some(VERDICT_AUDIT) => {
            metrics::reason(Reason::IntentionAudited);
            if let Some(edge) = edge(ctx, dial) {
                add!(edge, would_deny, 1);
            }
        }
        _ => {}
    }
    if port.has(PORT_AUDITED) { Route::AUDITED } else { Route::LOCAL }
}

/// Prepares the socket for a connection to the listener of its network namespace. `None` if the kernel has no memory.
#[inline(always)]
fn steer(ctx: &SockAddrContext, dial: &Dial, port: Port, uplink: &Uplink, listener_port: Be16) -> Option<()> {
    let is_routed = port.has(PORT_ROUTED);
    let has_backend = !port.has(PORT_VIRTUAL) || dial.backend_id != BACKEND_NONE;
    // The mesh process chooses the backends of a routed service.
    let backend_id = if is_routed { BACKEND_NONE } else { dial.backend_id };
    *create_state(socket(ctx))? = MeshSocket {
        cgroup: cgroup(),
        source: dial.source,
        dialled: dial.dialled,
        backend: if has_backend { port.addr } else { Be32::default() },
        backend_id,
        source_port: Be16::default(),
        dialled_port: dial.dialled_port,
        backend_port: port.port,
        listener_port,
        role: ROLE_STEERED,
        is_ipv6: dial.is_ipv6 as u16,
        is_routed: is_routed as u16,
    };
    metrics::reason(Reason::MeshSteered);
    if backend_id != BACKEND_NONE {
        metrics::add(backend_id, 0, true);
    }
    let is_host = dial.source == uplink.addr;
    let is_balanced = dial.backend_id != BACKEND_NONE;
    // As for plain connections, not those of the ingress. The mesh process counts the requests that it parses.
    let counts_requests = if is_balanced { !port.has(PORT_HTTP | PORT_ROUTED) } else { !is_host && has_backend };
    if counts_requests && edges::is_enabled() {
        let target = TrafficKey { backend: port.addr, is_steered: 1, ..dial.target };
        let target = if is_balanced { target } else { TrafficKey { backend_port: port.port, ..target } };
        traffic::on_dial(ctx, &traffic::from_process(ctx, dial.source, target), true);
    }
    if is_host || dial.source != uplink.overlay_addr {
        bind(ctx, dial, uplink);
    }
    let mut priority = STEERED_PRIORITY;
    // SAFETY: the helper takes this program type's context, and reads the four bytes.
    unsafe { bpf_setsockopt(ctx.as_ptr(), SOL_SOCKET, SO_PRIORITY, (&raw mut priority).cast(), 4) };
    Some(())
}

/// The port of the namespace's listener. The socket there must be the mesh process's: that may have died, and
/// another program may have taken the port.
#[inline(always)]
fn listener(ctx: &SockAddrContext, is_ipv6: bool) -> Option<Be16> {
    // SAFETY: the helper takes this program type's context. The value is one word, and copied at once.
    let port = Be16::new(*unsafe { MESH_LISTENERS.get(bpf_get_netns_cookie(ctx.as_ptr())) }? as u16);
    // The layout of the kernel's `bpf_sock_tuple`: both addresses, then both ports.
    let (v4, v6, ports) = (LOCALHOST.raw(), to_words(LOCALHOST_V6)[3], (port.raw() as u32) << 16);
    let is_there =
        if is_ipv6 { is_listener(ctx, &[0, 0, 0, v6, 0, 0, 0, v6, ports]) } else { is_listener(ctx, &[v4, v4, ports]) };
    is_there.then_some(port)
}

#[inline(always)]
fn is_listener<const WORDS: usize>(ctx: &SockAddrContext, ends: &[u32; WORDS]) -> bool {
    let (ends, size) = (ends.as_ptr().cast_mut().cast(), size_of::<[u32; WORDS]>() as u32);
    // SAFETY: the helper takes this program type's context and reads `size` bytes. The socket is released.
    unsafe {
        let found = bpf_sk_lookup_tcp(ctx.as_ptr(), ends, size, BPF_F_CURRENT_NETNS as u64, 0);
        if found.is_null() {
            return false;
        }
        let role = state(found).map_or(0, |state| state.role);
        bpf_sk_release(found.cast());
        role == ROLE_LISTENER
    }
}

/// Gives an unbound socket the address of its namespace. Programs ask a connected socket for the address that they
/// advertise, which must not become 127.0.0.1.
#[inline(always)]
fn bind(ctx: &SockAddrContext, dial: &Dial, uplink: &Uplink) {
    // SAFETY: readable for this program type; the socket lives as long as the call.
    let (bound, family) = unsafe { ((*socket(ctx)).src_ip4, (*ctx.sock_addr).user_family) };
    if bound != 0 {
        return;
    }
    let prefix = if dial.is_ipv6 { uplink.ipv6_prefix } else { Ip6::MAPPED };
    let [a, b, c, d] = to_words(prefix.map_ipv4(dial.source));
    // Without a port, and valid both as a `sockaddr_in` and as a `sockaddr_in6`, whose flow label does not matter.
    let mut address = [family, d, a, b, c, d, 0];
    // SAFETY: the helper takes this program type's context, and reads the array.
    unsafe { bpf_bind(ctx.sock_addr, address.as_mut_ptr().cast(), size_of_val(&address) as i32) };
}

/// The peer to report instead of the real one: what a steered socket has dialled, or the caller for which the mesh
/// process has connected to an instance.
#[inline(always)]
pub fn apparent_peer(ctx: &SockAddrContext, addr: Be32, port: Be16) -> Option<(Be32, Be16)> {
    let state = state(socket(ctx))?;
    match state.role {
        ROLE_STEERED if is_loopback(addr) && port == state.listener_port => Some((state.dialled, state.dialled_port)),
        ROLE_INSTANCE => Some((state.source, state.source_port)),
        _ => None,
    }
}

#[inline(always)]
fn edge(ctx: &SockAddrContext, dial: &Dial) -> Option<Edge> {
    if edges::is_enabled() { Edge::of(&traffic::from_process(ctx, dial.source, dial.target)) } else { None }
}

#[inline(always)]
fn socket(ctx: &SockAddrContext) -> *mut bpf_sock {
    // SAFETY: readable for this program type.
    unsafe { (*ctx.sock_addr).__bindgen_anon_1.sk }
}

#[inline(always)]
fn cgroup() -> u64 {
    // SAFETY: takes no arguments.
    unsafe { bpf_get_current_cgroup_id() }
}

#[inline(always)]
fn agent_cgroup() -> u64 {
    // SAFETY: a global of this object, set by the loader.
    unsafe { core::ptr::read_volatile(&raw const AGENT_CGROUP) }
}
