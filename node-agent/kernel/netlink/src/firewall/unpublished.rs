//! Keeps the rest of the overlay from the ports that a container does not publish, as its engine's own network would.
//!
//! The rules are inside the container's namespace, because packets from the overlay pass no hook of netfilter on the node.
//! Only connection tracking tells a UDP request from an answer, so that namespace has it. A closed port
//! answers like one without a listener, because other nodes test their path to a container by that answer.

use super::nftables::{Batch, Hook, INPUT, OUTPUT};
use super::rules::{Action, Match, Rule, State, UDP};
use super::{FILTER_PRIORITY, NFPROTO_INET, from_link};
use crate::error::Error;
use crate::{INNER_LINK, Network};
use ipnet::{Ipv4Net, Ipv6Net};
use model::AllocId;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

const CHAIN: &str = "unpublished";
const IPV6_CHAIN: &str = "no_outside_ipv6";

/// Who may reach which ports of a container.
pub struct ContainerPorts {
    /// Open to everyone.
    pub published: BTreeSet<u16>,
    /// The node's overlay address, which reaches all ports.
    pub node: Ipv4Addr,
    /// The node's own address and its blocks of the overlay. As on an engine's bridge, neighbours reach all ports.
    pub neighbours: Vec<Ipv4Net>,
    /// The overlay's prefix, on a node that has no other IPv6.
    pub only_ipv6: Option<Ipv6Net>,
}

impl Network {
    pub async fn close_unpublished_ports(&self, network: AllocId, ports: &ContainerPorts) -> Result<(), Error> {
        let rules = ports.rules();
        let only_ipv6 = ports.only_ipv6;
        let table = self.table();
        let write = move || {
            let mut batch = Batch::begin(NFPROTO_INET);
            // A removal makes the kernel wait for a grace period, which would delay every start.
            if super::chains()?.iter().any(|chain| chain.table == table) {
                batch.remove_table(&table);
            }
            batch.add_table(&table);
            batch.add_chain(&table, CHAIN, Some(Hook { number: INPUT, priority: FILTER_PRIORITY, kind: "filter" }));
            rules.iter().for_each(|rule| batch.add_rule(&table, CHAIN, rule.expressions()));
            if let Some(prefix) = only_ipv6 {
                let hook = Hook { number: OUTPUT, priority: FILTER_PRIORITY, kind: "filter" };
                batch.add_chain(&table, IPV6_CHAIN, Some(hook));
                for rule in refuse_ipv6_outside(prefix) {
                    batch.add_rule(&table, IPV6_CHAIN, rule.expressions());
                }
            }
            batch.commit()
        };
        self.run_in_netns(network, write).await?.map_err(Error::firewall("close a container's unpublished ports"))
    }
}

impl ContainerPorts {
    fn rules(&self) -> Vec<Rule> {
        let accept = |matches| Rule { matches, action: Action::Accept };
        let mut rules = vec![accept(vec![Match::WithinTcpConnection])];
        for port in self.published.iter().copied() {
            rules.extend([false, true].map(|is_udp| accept(vec![Match::Port { port, is_udp }])));
        }
        for source in self.neighbours.iter().copied().chain([self.node.into()]) {
            rules.push(accept(vec![Match::Ipv4, Match::Source(source)]));
        }
        rules.push(accept(vec![Match::State(State::Established)]));
        let refusals = [(Match::OpensTcpConnection, Action::Reset), (Match::Protocol(UDP), Action::PortUnreachable)];
        for (request, action) in refusals {
            rules.push(Rule { matches: vec![from_link(INNER_LINK), request], action });
        }
        rules
    }
}

/// A container needs its IPv6 default route for replies to clients that enter at other nodes. Its own connections would
/// ignore the node's "no route" until their second SYN, and so wait a second for each IPv6 address of a name.
fn refuse_ipv6_outside(overlay: Ipv6Net) -> [Rule; 3] {
    [
        Rule { matches: vec![Match::Ipv4], action: Action::Accept },
        Rule { matches: vec![Match::Ipv6Destination(overlay)], action: Action::Accept },
        Rule { matches: vec![Match::ToLink(INNER_LINK.to_owned()), Match::OpensTcpConnection], action: Action::Reset },
    ]
}
