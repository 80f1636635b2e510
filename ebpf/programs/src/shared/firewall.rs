//! Applies the node's own firewall to new flows that arrive for its kernel ports and host ports, and services'
//! allowlists to connections to their instances. The agent has worked out whom each port admits ([`abi::firewall`]).

use crate::shared::{
    lookup,
    maps::{FIREWALL, UPLINK},
};
use abi::{
    Be16, Be32, Ip6, UPLINK_ALLOWLISTS, UPLINK_FIREWALL, VIP_NODE_ADDR, VipKey, VipValue,
    firewall::{ALLOW, DENY, NODES, instance_key, list_key, port_key},
};

#[inline(always)]
fn is_active() -> bool {
    UPLINK.get(0).is_some_and(|uplink| uplink.flags & UPLINK_FIREWALL != 0)
}

/// The cluster's nodes are exempt: they reach the same instances through the overlay.
#[inline(always)]
pub fn admits(vip: &VipValue, at: &VipKey, client: Be32) -> bool {
    !applies_to(vip) || lookup::node(client).is_some() || is_listed(port_key(at, false), Ip6::MAPPED.map_ipv4(client))
}

/// As [`admits`]. `prefix` is that of the overlay, whose addresses are exempt.
#[inline(always)]
pub fn admits_v6(vip: &VipValue, at: &VipKey, client: Ip6, prefix: Ip6) -> bool {
    !applies_to(vip) || client.has_same_prefix(prefix) || is_listed(port_key(at, true), client)
}

#[inline(always)]
pub fn has_allowlists() -> bool {
    UPLINK.get(0).is_some_and(|uplink| uplink.flags & UPLINK_ALLOWLISTS != 0)
}

/// Whether the allowlist of the instance at this address and port, if it has one, admits the client.
///
/// It has a stack frame of its own, because those of the socket hooks have no room for its key.
#[inline(never)]
pub fn instance_admits(addr: Be32, port: Be16, client_high: u64, client_low: u64) -> bool {
    let client = Ip6 { high: client_high, low: client_low };
    match lookup::by_source(&FIREWALL, instance_key(addr, port), client).map_or(ALLOW, |list| *list) {
        ALLOW => true,
        list => verdict(list_key(list), client) == ALLOW || verdict(list_key(NODES), client) == ALLOW,
    }
}

#[inline(always)]
fn applies_to(vip: &VipValue) -> bool {
    vip.flags & VIP_NODE_ADDR != 0 && is_active()
}

#[inline(always)]
fn is_listed(port: u64, client: Ip6) -> bool {
    match verdict(port, client) {
        DENY => false,
        ALLOW => true,
        list => verdict(list_key(list), client) == ALLOW,
    }
}

#[inline(always)]
fn verdict(start: u64, client: Ip6) -> u32 {
    lookup::by_source(&FIREWALL, start, client).map_or(DENY, |verdict| *verdict)
}
