//! Lets allocations reach programs that listen on the node's loopback address, for a node that has no other address.
//! In an allocation, 127.0.0.1 is its own loopback, so clients dial the node's overlay address instead.
//!
//! ```text
//! allocation ─ veth mc… ─ prerouting ─┬─ destination NAT: overlay address:port → 127.0.0.1:port
//! program on the node ─── output ─────┘
//! ```

use super::dnat::DESTINATION_NAT_PRIORITY;
use super::nftables::{Batch, Hook, OUTPUT, PREROUTING};
use super::rules::{Action, Match, Rule};
use super::{NFPROTO_IPV4, from};
use crate::Network;
use crate::error::Error;
use crate::node::sysctl;
use ipnet::Ipv4Net;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};

pub(super) const TABLE: &str = "loopback";
const SHIELD: &str = "shield";
const INCOMING: &str = "incoming";
const LOCAL: &str = "local";

pub(super) const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);

impl Network {
    /// Forwards exactly these addresses, by TCP and UDP, to the same ports of 127.0.0.1. Call
    /// [`Self::route_to_loopback`] afterwards.
    pub fn forward_to_loopback(&self, addresses: &BTreeSet<SocketAddrV4>) -> Result<(), Error> {
        let table = format!("{}-{TABLE}", self.table());
        let prefix = self.link_prefix();
        let mut batch = Batch::begin(NFPROTO_IPV4);
        batch.add_table(&table);
        batch.remove_table(&table);
        batch.add_table(&table);
        let hook = |number, priority, kind| Some(Hook { number, priority, kind });
        batch.add_chain(&table, SHIELD, hook(PREROUTING, DESTINATION_NAT_PRIORITY - 1, "filter"));
        batch.add_chain(&table, INCOMING, hook(PREROUTING, DESTINATION_NAT_PRIORITY, "nat"));
        batch.add_chain(&table, LOCAL, hook(OUTPUT, DESTINATION_NAT_PRIORITY, "nat"));
        // `route_localnet` would otherwise open every loopback port to allocations, the API's included.
        let direct = vec![from(&prefix, true), Match::DestinationRange(LOOPBACK)];
        batch.add_rule(&table, SHIELD, Rule { matches: direct, action: Action::Drop }.expressions());
        for (at, is_udp) in addresses.iter().flat_map(|at| [(*at, false), (*at, true)]) {
            let action = Action::DestinationNat(SocketAddrV4::new(Ipv4Addr::LOCALHOST, at.port()));
            let mut rule = Rule { matches: vec![Match::Destination { at, is_udp }], action };
            batch.add_rule(&table, LOCAL, rule.expressions());
            rule.matches.push(from(&prefix, true));
            batch.add_rule(&table, INCOMING, rule.expressions());
        }
        batch.commit().map_err(Error::firewall("forward ports to loopback"))
    }

    /// Lets the kernel route translated packets between the existing allocations' interfaces and loopback. Only call
    /// this while the rules of [`Self::forward_to_loopback`] are in place.
    pub fn route_to_loopback(&self) -> Result<(), Error> {
        let enable = |link: &String| sysctl(&format!("/proc/sys/net/ipv4/conf/{link}/route_localnet"), "1");
        self.own_links().iter().try_for_each(enable)
    }
}
