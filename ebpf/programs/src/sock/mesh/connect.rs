//! `connect` for TCP while the mesh is in use: socket load balancing, then what [`steer`] decides about the backend.
//!
//! This is a path of its own beside [`socket_lb::on_connect`]. With flags in one path, the verifier would explore the
//! choice of a backend for each of their combinations.

use super::steer::{self, Dial, Route};
use crate::{
    shared::{edges, maps::BACKENDS},
    sock::socket_lb::{self, ALLOW, DENY, LOCALHOST, Service, SockAddr, check_intentions, has_veth, netns_address},
};
use abi::{BACKEND_NONE, Be32, PROTO_TCP, Reason, TrafficKey, VIP_NO_SOCKET_LB, barrier_var_u64};
use aya_ebpf::{
    EbpfContext,
    helpers::{bpf_get_netns_cookie, bpf_get_prandom_u32},
    programs::SockAddrContext,
};

/// Stands for a backend's id if the service does not allow the client.
const SOURCE_DENIED: u32 = u32::MAX;

#[inline(always)]
pub fn applies(ctx: &SockAddrContext) -> bool {
    super::is_enabled() && socket_lb::protocol(ctx) == PROTO_TCP
}

/// Inlined, so that it shares its stack frame with the plain path: older kernels round each frame up to 32 bytes, and a
/// third one would exceed their limit.
#[inline(always)]
pub fn on_connect<N: SockAddr>(ctx: &SockAddrContext) -> i32 {
    // SAFETY: the helper takes this program type's context.
    let per_packet = || super::packet_netns_address(unsafe { bpf_get_netns_cookie(ctx.as_ptr()) });
    let Some(source) = netns_address(ctx).or_else(per_packet).filter(|_| !steer::is_proxy(ctx)) else { return ALLOW };
    match socket_lb::service_from::<N>(ctx, PROTO_TCP, source, 0) {
        Some(service) => to_service::<N>(ctx, &service),
        None => to_address::<N>(ctx, source),
    }
}

#[inline(always)]
fn to_service<N: SockAddr>(ctx: &SockAddrContext, service: &Service) -> i32 {
    let id = barrier_var_u64(pick::<N>(ctx, service) as u64) as u32;
    let mut route = Route::PLAIN;
    if let Some(backend) = BACKENDS.get(id) {
        let backend_port = backend.port_for(service.dialled.port);
        let dial = Dial {
            source: service.source,
            dialled: service.dialled.addr,
            backend: backend.addr,
            backend_id: id,
            dialled_port: service.dialled.port,
            backend_port,
            is_ipv6: N::is_ipv6(ctx),
            target: edges::target(&service.key, Some(service.vip), backend.addr, backend_port),
        };
        route = steer::route(ctx, &dial);
    }
    if let Some(verdict) = follow::<N>(ctx, route) {
        return verdict;
    }
    // Opting out of socket load balancing holds for backends outside the mesh.
    if route == Route::PLAIN
        && (service.vip.flags & VIP_NO_SOCKET_LB != 0 && has_veth(service.source) || netns_address(ctx).is_none())
    {
        return ALLOW;
    }
    let chosen = match id {
        BACKEND_NONE => Err(Reason::NoBackend),
        SOURCE_DENIED => Err(Reason::SourceDenied),
        id => Ok(id),
    };
    socket_lb::translate::<N>(ctx, service, chosen, socket_lb::store_peer_evicting, |ctx| check::<N>(ctx, route))
}

/// A backend's id, [`BACKEND_NONE`], whose entry is all zeroes, or [`SOURCE_DENIED`], which has none.
#[inline(never)]
fn pick<N: SockAddr>(ctx: &SockAddrContext, service: &Service) -> u32 {
    // SAFETY: the helper has no preconditions.
    match socket_lb::pick::<N>(ctx, service, || unsafe { bpf_get_prandom_u32() }) {
        Ok(id) => id,
        Err(Reason::SourceDenied) => SOURCE_DENIED,
        Err(_) => BACKEND_NONE,
    }
}

#[inline(always)]
fn to_address<N: SockAddr>(ctx: &SockAddrContext, source: Be32) -> i32 {
    let Some((addr, port)) = N::destination(ctx) else { return ALLOW };
    let dial = Dial {
        source,
        dialled: addr,
        backend: addr,
        backend_id: BACKEND_NONE,
        dialled_port: port,
        backend_port: port,
        is_ipv6: N::is_ipv6(ctx),
        target: TrafficKey { backend: addr, backend_port: port, proto: PROTO_TCP, ..TrafficKey::default() },
    };
    let route = steer::route(ctx, &dial);
    follow::<N>(ctx, route).unwrap_or_else(|| socket_lb::on_direct_connect::<N>(ctx, check::<N>(ctx, route)))
}

/// Steers or refuses the connection. `None` if it goes straight to its backend.
#[inline(always)]
fn follow<N: SockAddr>(ctx: &SockAddrContext, route: Route) -> Option<i32> {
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

/// The intentions of `mesh.intentions = "enforce"`.
#[inline(always)]
fn check<N: SockAddr>(ctx: &SockAddrContext, route: Route) -> i32 {
    if route == Route::AUDITED { ALLOW } else { check_intentions::<N>(ctx) }
}
