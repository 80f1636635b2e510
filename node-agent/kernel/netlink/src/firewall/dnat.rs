//! Forwards host ports to allocations by destination NAT, for clients that come by other interfaces than the uplink.
//! The rules have a table of their own, which exists only while there are such ports.
//!
//! ```text
//! another interface, also a container's ─ prerouting: destination NAT ─ forward ─ veth mc… ─ allocation
//! ```

use super::nftables::{Batch, Chain, Hook, PREROUTING};
use super::rules::{Action, Match, Rule};
use super::{IPV4, NFPROTO_IPV4, from, from_link, list, recorded_links};
use crate::Network;
use crate::error::Error;
use ipnet::Ipv4Net;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

const INCOMING: &str = "incoming";
/// Prefix of the chains that record which interfaces besides the uplink have such ports.
const WITH_PORTS: &str = "host-network-";
pub(super) const DESTINATION_NAT_PRIORITY: i32 = -100;

/// A port of the node that is forwarded to an allocation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardedPort {
    /// The interface that has the address.
    pub link: String,
    /// Whether that is the uplink. Our programs serve what comes in there, and what allocations send.
    pub is_uplink: bool,
    pub at: SocketAddrV4,
    /// UDP instead of TCP.
    pub is_udp: bool,
    pub to: SocketAddrV4,
    /// The only clients that may use the port; `None` for all.
    pub allow: Option<Vec<Ipv4Net>>,
    /// The interfaces at which other clients than those may use it.
    pub allow_by_link: BTreeMap<String, Vec<Ipv4Net>>,
}

impl ForwardedPort {
    fn rules(&self) -> Vec<Rule> {
        let at = Match::Destination { at: self.at, is_udp: self.is_udp };
        let rule = |matches| Rule { matches, action: Action::DestinationNat(self.to) };
        let mut rules = Vec::new();
        for (link, ranges) in &self.allow_by_link {
            rules.extend(ranges.iter().map(|range| rule(vec![from_link(link), at.clone(), Match::Source(*range)])));
            rules.push(Rule { matches: vec![from_link(link), at.clone()], action: Action::Accept });
        }
        match &self.allow {
            None => rules.push(rule(vec![at])),
            Some(ranges) => rules.extend(ranges.iter().map(|range| rule(vec![at.clone(), Match::Source(*range)]))),
        }
        rules
    }
}

/// Rules for new connections. `prefix`: of the allocations' interfaces.
fn incoming(prefix: &str, ports: &BTreeSet<ForwardedPort>) -> Vec<Rule> {
    let (at_uplink, elsewhere_ports): (Vec<_>, Vec<_>) = ports.iter().partition(|port| port.is_uplink);
    let served = at_uplink.first().map(|port| [from_link(&port.link), from(prefix, true)]);
    let leave = |from| Rule { matches: vec![from], action: Action::Accept };
    let mut rules: Vec<Rule> = elsewhere_ports.into_iter().flat_map(ForwardedPort::rules).collect();
    rules.extend(served.into_iter().flatten().map(leave));
    rules.extend(at_uplink.into_iter().flat_map(ForwardedPort::rules));
    rules
}

/// The interfaces besides the uplink that have ports.
pub(super) fn host_network_links(chains: &[Chain]) -> BTreeSet<String> {
    recorded_links(chains, WITH_PORTS).into_iter().collect()
}

impl Network {
    /// Forwards exactly these ports to allocations. Established connections continue. Must be called in the node's
    /// network namespace, after [`Self::apply_firewall`].
    pub fn forward_ports(&self, ports: &BTreeSet<ForwardedPort>) -> Result<(), Error> {
        // Everything is handed over only if there is no other interface, from which a client could come.
        let ports = if self.hands_over_all() { &BTreeSet::new() } else { ports };
        let chains = match self.dnat_chains() {
            // If the kernel cannot list rules, it has none of ours.
            Err(_) if ports.is_empty() => return Ok(()),
            chains => chains?,
        };
        if ports.is_empty() && chains.is_empty() {
            return Ok(());
        }
        let table = self.dnat_table();
        let mut links: BTreeSet<String> =
            ports.iter().filter(|port| !port.is_uplink).map(|port| port.link.clone()).collect();
        // Such containers have tables of their own, whose ports may be at any interface that is recorded.
        if self.has_nat_containers() {
            links.extend(host_network_links(&chains));
        }
        let mut batch = Batch::begin(NFPROTO_IPV4);
        batch.add_table(&table);
        batch.remove_table(&table);
        if !ports.is_empty() || !links.is_empty() {
            batch.add_table(&table);
            let hook = Hook { number: PREROUTING, priority: DESTINATION_NAT_PRIORITY, kind: "nat" };
            batch.add_chain(&table, INCOMING, Some(hook));
            links.iter().for_each(|link| batch.add_chain(&table, &format!("{WITH_PORTS}{link}"), None));
            let incoming = incoming(&self.link_prefix(), ports);
            incoming.iter().for_each(|rule| batch.add_rule(&table, INCOMING, rule.expressions()));
        }
        batch.commit().map_err(Error::firewall("forward ports to allocations"))?;
        if links != host_network_links(&chains) && !self.forwarding_marks(&IPV4)?.is_empty() {
            self.rewrite_rules(&IPV4, &self.reserved_ports()?)?;
        }
        Ok(())
    }

    pub(super) fn dnat_chains(&self) -> Result<Vec<Chain>, Error> {
        let table = self.dnat_table();
        Ok(list()?.into_iter().filter(|chain| chain.table == table && chain.family == NFPROTO_IPV4).collect())
    }

    fn dnat_table(&self) -> String {
        format!("{}-ports", self.table())
    }
}
