//! Checks kernel parameters that the overlay needs but others may change. Writing a global parameter, as
//! `sysctl --system` does for each of its files, also resets those of single interfaces, even if the
//! global value stays the same.

use crate::firewall::{OtherLinks, missing_reservation};
use crate::node::{forwarding_path, links};
use crate::{CONTAINER_MARK, Network, ipv6, overlay::link};
use std::collections::BTreeSet;
use std::fs;

/// What the node needs.
#[derive(Clone, Copy, Debug)]
pub struct RequiredSysctls<'a> {
    /// The interface of the default route, or the uplink.
    pub egress_link: Option<&'a str>,
    /// Whether that interface also receives replies from the overlay.
    pub is_uplink: bool,
    pub ipv6: bool,
    /// Ports of frontends, which must be reserved.
    pub ports: Option<&'a BTreeSet<u16>>,
    pub others: &'a OtherLinks,
    /// Further interfaces at which clients reach backends in the node's own network.
    pub with_ports: &'a BTreeSet<String>,
}

impl Network {
    /// The parameters without the required value. Reads each of them; [`Network::apply_firewall`] and similar
    /// functions correct them.
    pub fn drifted_sysctls(&self, required: RequiredSysctls<'_>) -> BTreeSet<String> {
        let own = self.own_links();
        let others = required.others.with_ipv4.iter().map(String::as_str);
        let forwarding = own.iter().map(String::as_str).chain(required.egress_link).chain(others).map(forwarding_path);
        let ipv6 = required
            .others
            .with_ipv6
            .iter()
            .map(String::as_str)
            .chain(required.egress_link)
            .flat_map(ipv6::forwarding_paths);
        let ipv6 = ipv6.chain(self.ipv6_links(&own).map(ipv6::force_forwarding_path)).filter(|_| required.ipv6);
        let uplink = required.egress_link.filter(|_| required.is_uplink);
        let strict = required.with_ports.iter().map(String::as_str).chain(uplink).filter(|name| link::is_strict(name));
        let is_off = |path: &String| fs::read_to_string(path).is_ok_and(|value| value.trim() == "0");
        let mut drifted: BTreeSet<String> = forwarding.chain(ipv6).filter(is_off).collect();
        drifted.extend(strict.map(link::reverse_path));
        drifted.extend(required.ports.and_then(missing_reservation).map(str::to_owned));
        drifted
    }

    /// Our own interfaces in the node's namespace that have kernel parameters.
    pub(crate) fn own_links(&self) -> Vec<String> {
        links().into_iter().filter(|link| link.starts_with(&self.link_prefix())).collect()
    }

    /// The interfaces among `own` that are veths of allocations.
    pub(crate) fn alloc_links<'a>(&self, own: &'a [String]) -> impl Iterator<Item = &'a str> {
        let overlay = self.overlay_link_names();
        let wireguard = self.wireguard_names();
        let is_alloc = move |link: &&String| **link != overlay.0 && **link != overlay.1 && !wireguard.contains(link);
        own.iter().filter(is_alloc).map(String::as_str)
    }

    /// The same without the veths of containers behind NAT, which have no IPv6.
    pub(crate) fn ipv6_links<'a>(&self, own: &'a [String]) -> impl Iterator<Item = &'a str> {
        let of_container = format!("{}{CONTAINER_MARK}", self.link_prefix());
        self.alloc_links(own).filter(move |link| !link.starts_with(&of_container))
    }
}
