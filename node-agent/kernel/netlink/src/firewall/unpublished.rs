//! Keeps the rest of the overlay from the ports that a container does not publish, as its engine's own network would.
//!
//! The rules are inside the container's namespace, because packets from the overlay pass no hook of netfilter on the node.
//! Only connection tracking tells a UDP request from an answer, so that namespace has it. A closed port
//! answers like one without a listener, because other nodes test their path to a container by that answer.

use super::nftables::{Batch, Hook, INPUT};
use super::rules::{Action, Match, Rule, State, UDP};
use super::{FILTER_PRIORITY, NFPROTO_INET, from_link};
use crate::error::Error;
use crate::{INNER_LINK, Network};
use ipnet::Ipv4Net;
use model::AllocId;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

const CHAIN: &str = "unpublished";

/// Who may reach which ports of a container.
pub struct ContainerPorts {
    /// Open to everyone.
    pub published: BTreeSet<u16>,
    /// The node's overlay address, which reaches all ports.
    pub node: Ipv4Addr,
    /// The node's own address and its blocks of the overlay. As on an engine's bridge, neighbours reach all ports.
    pub neighbours: Vec<Ipv4Net>,
}

impl Network {
    pub async fn close_unpublished_ports(&self, network: AllocId, ports: &ContainerPorts) -> Result<(), Error> {
        let rules = ports.rules();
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
