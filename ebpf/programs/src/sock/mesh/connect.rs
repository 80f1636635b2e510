//! `connect` for TCP while the mesh is in use: socket load balancing selects a backend, and then
//! [`redirect`] decides how the connection gets there.
//!
//! This is a path of its own beside [`socket_lb::on_connect`]. With flags in one path, the verifier
//! would explore the choice of a backend for each of their combinations.

use super::redirect::{self, ConnectAttempt, Route};
use crate::{
    shared::{firewall, maps::BACKENDS, telemetry::edges},
    sock::socket_lb::{self, ALLOW, DENY, LOCALHOST, Service, SockAddr, check_intentions, has_veth, netns_address},
};
use abi::{BACKEND_NONE, Be32, PROTO_TCP, Reason, TrafficKey, VIP_NO_SOCKET_LB, barrier_var_u64};
use aya_ebpf::{
    EbpfContext,
    helpers::{bpf_get_netns_cookie, bpf_get_prandom_u32},
    programs::SockAddrContext,
};

/// Takes the place of a backend's id if the service does not allow the client.
const SOURCE_DENIED: u32 = u32::MAX;

/// Whether this `connect` takes the mesh's path.
#[inline(always)]
pub fn applies(ctx: &SockAddrContext) -> bool {
    super::is_enabled() && socket_lb::protocol(ctx) == PROTO_TCP
}

/// Handles a `connect`, and returns [`ALLOW`] or [`DENY`].
///
/// It is inlined, so that it shares its stack frame with the plain path: older kernels round each
/// frame up to 32 bytes, and a third frame would exceed their limit.
#[inline(always)]
pub fn on_connect<N: SockAddr>(ctx: &SockAddrContext) -> i32 {
    // The mesh also applies in namespaces that have opted out of socket load balancing. It never
    // applies to the proxy's own sockets.
    // SAFETY: the helper takes this program type's context.
    let per_packet = || super::packet_netns_address(unsafe { bpf_get_netns_cookie(ctx.as_ptr()) });
    let Some(source) = netns_address(ctx).or_else(per_packet).filter(|_| !redirect::is_proxy(ctx)) else {
        return ALLOW;
    };
    // No frontend is left out here. `to_service` honours an opt-out once it knows the backend.
    match socket_lb::service_from::<N>(ctx, PROTO_TCP, source, 0) {
        Some(service) => to_service::<N>(ctx, &service),
        None => to_address::<N>(ctx, source),
    }
}

/// Handles a connection to a frontend.
#[inline(always)]
fn to_service<N: SockAddr>(ctx: &SockAddrContext, service: &Service) -> i32 {
    // Select a backend, and ask the mesh about it.
    let id = barrier_var_u64(pick::<N>(ctx, service) as u64) as u32;
    let mut route = Route::PLAIN;
    if let Some(backend) = BACKENDS.get(id) {
        let backend_port = backend.port_for(service.original_dst.port);
        let attempt = ConnectAttempt {
            source: service.source,
            original_dst: service.original_dst.addr,
            backend: backend.addr,
            backend_id: id,
            original_dst_port: service.original_dst.port,
            backend_port,
            is_ipv6: N::is_ipv6(ctx),
            target: edges::target(&service.key, Some(service.vip), backend.addr, backend_port),
        };
        route = redirect::route(ctx, &attempt);
    }
    if let Some(verdict) = apply_route::<N>(ctx, route) {
        return verdict;
    }

    // The connection is not redirected. If the mesh has no say in it, an opt-out of socket load
    // balancing holds, and the veth balances its packets.
    if route == Route::PLAIN
        && (service.vip.flags & VIP_NO_SOCKET_LB != 0 && has_veth(service.source) || netns_address(ctx).is_none())
    {
        return ALLOW;
    }
    // Otherwise it is translated as it would be without the mesh.
    let chosen = match id {
        BACKEND_NONE => Err(Reason::NoBackend),
        SOURCE_DENIED => Err(Reason::SourceDenied),
        id => Ok(id),
    };
    socket_lb::translate::<N>(ctx, service, chosen, socket_lb::store_peer_evicting, |ctx| {
        enforce_intentions::<N>(ctx, route)
    })
}

/// Selects a backend, and returns its id. Without a backend it returns [`BACKEND_NONE`], whose
/// entry in [`BACKENDS`] is all zeroes, or [`SOURCE_DENIED`], which has no entry.
#[inline(never)]
fn pick<N: SockAddr>(ctx: &SockAddrContext, service: &Service) -> u32 {
    // SAFETY: the helper has no preconditions.
    match socket_lb::pick::<N>(ctx, service, || unsafe { bpf_get_prandom_u32() }) {
        Ok(id) => id,
        Err(Reason::SourceDenied) => SOURCE_DENIED,
        Err(_) => BACKEND_NONE,
    }
}

/// Handles a connection to an address that is no frontend, such as an instance's own.
#[inline(always)]
fn to_address<N: SockAddr>(ctx: &SockAddrContext, source: Be32) -> i32 {
    let Some((addr, port)) = N::destination(ctx) else { return socket_lb::check_direct::<N>(ctx) };
    if firewall::has_allowlists() && !socket_lb::passes_allowlist(source, addr, port) {
        return DENY;
    }
    let attempt = ConnectAttempt {
        source,
        original_dst: addr,
        backend: addr,
        backend_id: BACKEND_NONE,
        original_dst_port: port,
        backend_port: port,
        is_ipv6: N::is_ipv6(ctx),
        target: TrafficKey { backend: addr, backend_port: port, proto: PROTO_TCP, ..TrafficKey::default() },
    };
    let route = redirect::route(ctx, &attempt);
    apply_route::<N>(ctx, route)
        .unwrap_or_else(|| socket_lb::on_direct_connect::<N>(ctx, enforce_intentions::<N>(ctx, route)))
}

/// Redirects or refuses the connection, as the route says. Returns `None` if the connection goes
/// straight to its backend.
#[inline(always)]
fn apply_route<N: SockAddr>(ctx: &SockAddrContext, route: Route) -> Option<i32> {
    if let Some(port) = route.listener() {
        N::set(ctx, LOCALHOST, port);
        return Some(ALLOW);
    }
    match route {
        Route::DENIED => Some(DENY),
        Route::UNAVAILABLE => Some(socket_lb::refuse()),
        _ => None,
    }
}

/// Applies the intentions of `mesh.intentions = "enforce"`, unless the mesh only audits them.
#[inline(always)]
fn enforce_intentions<N: SockAddr>(ctx: &SockAddrContext, route: Route) -> i32 {
    if route == Route::AUDITED { ALLOW } else { check_intentions::<N>(ctx) }
}
