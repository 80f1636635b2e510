//! Publishes the ports of a container of the built-in runtime by destination NAT, as an engine does. Each container has
//! a table of its own, so that an agent that has just started can change one without knowing the others.
//!
//! ```text
//! any interface ─────── prerouting ─┬─ destination NAT ─ veth mc…t… ─ container
//! program on the node ─ output ─────┘
//! ```

use super::dnat::DESTINATION_NAT_PRIORITY;
use super::loopback::LOOPBACK;
use super::nftables::{Batch, Hook, OUTPUT, POSTROUTING, PREROUTING};
use super::rules::{Action, Match, Rule};
use super::{NFPROTO_IPV4, SOURCE_NAT_PRIORITY, conntrack, ephemeral_ports, from_link, list, to};
use crate::Network;
use crate::error::Error;
use crate::node::sysctl;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddrV4;

/// Before the rules for loopback, which would take a published port for that of a program on the node.
const PRIORITY: i32 = DESTINATION_NAT_PRIORITY - 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedPort {
    pub at: SocketAddrV4,
    pub to: SocketAddrV4,
}

impl Network {
    /// Forwards exactly these ports, by TCP and UDP, to the container with this [`crate::container_key`].
    pub fn publish_ports(&self, key: &str, ports: &[PublishedPort]) -> Result<(), Error> {
        let table = format!("{}-{key}", self.table());
        let link = format!("{}{key}", self.link_prefix());
        let mut batch = Batch::begin(NFPROTO_IPV4);
        batch.add_table(&table);
        batch.remove_table(&table);
        if ports.is_empty() {
            return batch.commit().map_err(Error::firewall("remove a container's published ports"));
        }

        batch.add_table(&table);
        let mut add_chain = |name: &str, hook: Hook, rules: &[Rule]| {
            batch.add_chain(&table, name, Some(hook));
            rules.iter().for_each(|rule| batch.add_rule(&table, name, rule.expressions()));
        };
        // Neighbours can address packets to 127.0.0.1. Translating those would get them past the kernel's own check.
        let incoming: Vec<Rule> =
            ports.iter().filter(|port| !port.at.ip().is_loopback()).flat_map(translations).collect();
        let local: Vec<Rule> = ports.iter().flat_map(translations).collect();
        add_chain("incoming", Hook { number: PREROUTING, priority: PRIORITY, kind: "nat" }, &incoming);
        add_chain("local", Hook { number: OUTPUT, priority: PRIORITY, kind: "nat" }, &local);

        // A client at 127.0.0.1 needs `route_localnet` and another source address. The former would also open the node's
        // loopback ports to the container.
        let has_loopback = ports.iter().any(|port| port.at.ip().is_loopback());
        if has_loopback {
            let shield =
                Rule { matches: vec![from_link(&link), Match::DestinationRange(LOOPBACK)], action: Action::Drop };
            add_chain("shield", Hook { number: PREROUTING, priority: PRIORITY, kind: "filter" }, &[shield]);
            let masquerade = Rule::masquerade(&[to(&link, true), Match::Source(LOOPBACK)], &ephemeral_ports());
            add_chain(
                "outgoing",
                Hook { number: POSTROUTING, priority: SOURCE_NAT_PRIORITY, kind: "nat" },
                &masquerade,
            );
        }
        batch.commit().map_err(Error::firewall("publish a container's ports"))?;
        if has_loopback { sysctl(&format!("/proc/sys/net/ipv4/conf/{link}/route_localnet"), "1") } else { Ok(()) }
    }

    /// The keys of the containers whose ports are published. A flush of the ruleset removes them.
    pub fn published_containers(&self) -> Result<BTreeSet<String>, Error> {
        let prefix = format!("{}-", self.table());
        Ok(list()?.iter().filter_map(|chain| chain.table.strip_prefix(&prefix)).map(str::to_owned).collect())
    }
}

impl PublishedPort {
    /// Forgets where UDP datagrams to these ports have gone so far. A client that keeps its source port would otherwise
    /// never reach the new container. This walks the kernel's whole table, so it may take a while.
    pub fn forget_udp_flows(ports: &[Self]) -> io::Result<()> {
        conntrack::remove_udp_flows(&ports.iter().map(|port| port.at).collect())
    }
}

fn translations(port: &PublishedPort) -> [Rule; 2] {
    let rule = |is_udp| Rule {
        matches: vec![Match::Destination { at: port.at, is_udp }],
        action: Action::DestinationNat(port.to),
    };
    [false, true].map(rule)
}
