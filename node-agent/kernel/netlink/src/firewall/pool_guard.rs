//! Keeps the node's own programs, such as SSH and the agent's API, from being reached at the addresses of pools. Those
//! are often public. Kernel ports are not affected: their packets get another destination before the firewall.

use super::nftables::{Batch, Hook, INPUT};
use super::rules::{Action, Match, Rule};
use super::{NFPROTO_INET, list};
use crate::Network;
use crate::error::Error;
use std::collections::BTreeMap;
use std::net::IpAddr;

const CHAIN: &str = "input";
const ICMP: [u8; 2] = [1, 58];

impl Network {
    /// Drops everything for these addresses, except ICMP, the TCP ports that are listed for each, and the node's own packets.
    pub fn guard_pool_addresses(&self, open_ports: &BTreeMap<IpAddr, Vec<u16>>) -> Result<(), Error> {
        if open_ports.is_empty() && !self.has_pool_guard() {
            return Ok(());
        }
        let table = self.pool_guard_table();
        let mut batch = Batch::begin(NFPROTO_INET);
        batch.add_table(&table);
        batch.remove_table(&table);
        if !open_ports.is_empty() {
            batch.add_table(&table);
            batch.add_chain(&table, CHAIN, Some(Hook { number: INPUT, priority: 0, kind: "filter" }));
            for rule in rules(open_ports) {
                batch.add_rule(&table, CHAIN, rule.expressions());
            }
        }
        batch.commit().map_err(Error::firewall("close the node's ports at the addresses of pools"))
    }

    /// False also after another program has flushed all rules.
    pub fn has_pool_guard(&self) -> bool {
        let table = self.pool_guard_table();
        list().is_ok_and(|chains| chains.iter().any(|chain| chain.table == table))
    }

    fn pool_guard_table(&self) -> String {
        format!("{}-pools", self.table())
    }
}

fn rules(open_ports: &BTreeMap<IpAddr, Vec<u16>>) -> Vec<Rule> {
    let mut rules = ICMP.map(|number| Rule { matches: vec![Match::Protocol(number)], action: Action::Accept }).to_vec();
    // A program on this node that connects to such an address also gets it as its source.
    rules.push(Rule { matches: vec![Match::FromLink("lo".to_owned())], action: Action::Accept });
    for (address, ports) in open_ports {
        for port in ports {
            let matches = vec![Match::Address(*address), Match::Port { port: *port, is_udp: false }];
            rules.push(Rule { matches, action: Action::Accept });
        }
        rules.push(Rule { matches: vec![Match::Address(*address)], action: Action::Drop });
    }
    rules
}
