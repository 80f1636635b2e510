//! Publishes those host ports of containers by destination NAT that the eBPF programs cannot serve alone: ports on
//! loopback, and ports to which the programs themselves deliver, because a service is registered there.
//!
//! ```text
//! any interface ─────── prerouting ─┬─ destination NAT ─ veth mc… ─ container
//! program on the node ─ output ─────┘
//! ```

use super::dnat::DESTINATION_NAT_PRIORITY;
use super::loopback::LOOPBACK;
use super::nftables::{Batch, Hook, OUTPUT, POSTROUTING, PREROUTING};
use super::rules::{Action, Match, Rule};
use super::{NFPROTO_IPV4, SOURCE_NAT_PRIORITY, ephemeral_ports, from, to};
use crate::Network;
use crate::error::Error;
use crate::node::sysctl;
use model::AllocId;
use std::collections::BTreeSet;
use std::net::SocketAddrV4;

/// Before the rules for loopback, which would take a published port for that of a program on the node.
const PRIORITY: i32 = DESTINATION_NAT_PRIORITY - 10;
const TABLE: &str = "published";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedPort {
    pub at: SocketAddrV4,
    pub to: SocketAddrV4,
    /// The id of the container's network.
    pub network: AllocId,
}

impl Network {
    /// Forwards exactly these ports, by TCP and UDP.
    pub fn publish_ports(&self, ports: &BTreeSet<PublishedPort>) -> Result<(), Error> {
        if ports.is_empty() {
            return self.remove_ip_table(TABLE);
        }
        let table = format!("{}-{TABLE}", self.table());
        let prefix = self.link_prefix();
        let mut batch = Batch::begin(NFPROTO_IPV4);
        batch.add_table(&table);
        batch.remove_table(&table);
        batch.add_table(&table);
        let mut add_chain = |name: &str, hook: Hook, rules: &[Rule]| {
            batch.add_chain(&table, name, Some(hook));
            rules.iter().for_each(|rule| batch.add_rule(&table, name, rule.expressions()));
        };
        // Neighbours can address packets to 127.0.0.1. Translating those would get them past the kernel's own check.
        let (on_loopback, elsewhere): (Vec<_>, Vec<_>) = ports.iter().partition(|port| port.at.ip().is_loopback());
        let incoming: Vec<Rule> = elsewhere.into_iter().flat_map(translations).collect();
        let local: Vec<Rule> = ports.iter().flat_map(translations).collect();
        add_chain("incoming", Hook { number: PREROUTING, priority: PRIORITY, kind: "nat" }, &incoming);
        add_chain("local", Hook { number: OUTPUT, priority: PRIORITY, kind: "nat" }, &local);

        // A client at 127.0.0.1 needs `route_localnet` and another source address. The former would also open the node's
        // loopback ports to the container.
        if !on_loopback.is_empty() {
            let shield =
                Rule { matches: vec![from(&prefix, true), Match::DestinationRange(LOOPBACK)], action: Action::Drop };
            add_chain("shield", Hook { number: PREROUTING, priority: PRIORITY, kind: "filter" }, &[shield]);
            let masquerade = Rule::masquerade(&[to(&prefix, true), Match::Source(LOOPBACK)], &ephemeral_ports());
            add_chain(
                "outgoing",
                Hook { number: POSTROUTING, priority: SOURCE_NAT_PRIORITY, kind: "nat" },
                &masquerade,
            );
        }
        batch.commit().map_err(Error::firewall("publish the ports of containers"))?;
        for port in on_loopback {
            sysctl(&format!("/proc/sys/net/ipv4/conf/{}/route_localnet", self.link_name(port.network)), "1")?;
        }
        Ok(())
    }

    pub fn has_published_ports(&self) -> bool {
        self.has_ip_table(TABLE)
    }

    /// Records whether any port is published, which needs connection tracking.
    pub fn set_publishes_ports(&mut self, publishes_ports: bool) {
        self.publishes_ports = publishes_ports;
    }

    /// Removes the node's IPv4 table whose name ends with `suffix`.
    pub(crate) fn remove_ip_table(&self, suffix: &str) -> Result<(), Error> {
        if !self.has_ip_table(suffix) {
            return Ok(());
        }
        let mut batch = Batch::begin(NFPROTO_IPV4);
        batch.remove_table(&format!("{}-{suffix}", self.table()));
        batch.commit().map_err(Error::firewall("remove a table of the node"))
    }

    fn has_ip_table(&self, suffix: &str) -> bool {
        let table = format!("{}-{suffix}", self.table());
        // If the kernel cannot list rules, it has none of ours.
        super::list().is_ok_and(|chains| chains.iter().any(|chain| chain.table == table))
    }
}

impl PublishedPort {
    /// Forgets where UDP datagrams to these ports have gone so far. A client that keeps its source port would otherwise
    /// never reach the new container. This walks the kernel's whole table, so it may take a while.
    pub fn forget_udp_flows(ports: &[Self]) -> std::io::Result<()> {
        super::conntrack::remove_udp_flows(&ports.iter().map(|port| port.at).collect())
    }
}

fn translations(port: &PublishedPort) -> [Rule; 2] {
    let rule = |is_udp| Rule {
        matches: vec![Match::Destination { at: port.at, is_udp }],
        action: Action::DestinationNat(port.to),
    };
    [false, true].map(rule)
}
