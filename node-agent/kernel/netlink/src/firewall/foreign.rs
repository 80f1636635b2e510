//! Adds rules to other firewalls that deny by default, such as those of ufw, firewalld and Docker. Every table is
//! consulted for each packet, so accepting it in ours is not enough.
//!
//! | chain | accepts |
//! |---|---|
//! | input | DNS queries of allocations and containers, and the mesh's tunnels and agents' datagrams to the node's overlay address |
//! | forward | everything from and to allocations; our own table decides what may come in from outside |
//! | output | everything to allocations |
//! | firewalld's prerouting | IPv6 from and to the overlay, which arrives by one link and is answered through another |
//!
//! The node's other ports stay closed. A firewall that has rules of its own for our interfaces, or for one of those ports,
//! gets none of ours for them.

use super::listing::{self, ListedRule, Rules};
use super::nftables::{Batch, Chain, FORWARD, INPUT, OUTPUT, PREROUTING};
use super::placement::{self, Placement};
use super::rules::{Action, Match, Rule, State};
use super::{ENGINES, NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, TABLE_PREFIX, from, from_link, list, to};
use crate::error::Error;
use crate::node::forwarding_path;
use crate::{LINK_PREFIX, Network};
use ipnet::{Ipv4Net, Ipv6Net};
use std::io;
use std::net::SocketAddrV4;
use std::ops::RangeInclusive;
use std::path::Path;

const IPTABLES: &str = "filter";
const IPTABLES_CHAINS: [&str; 4] = ["INPUT", "FORWARD", "OUTPUT", DOCKER_USER];
/// The chain that Docker reserves for others.
const DOCKER_USER: &str = "DOCKER-USER";
const FIREWALLD: &str = "firewalld";
const DNS_PORT: u16 = 53;

/// A chain that denies our traffic, and that has not got our rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockingChain {
    pub chain: String,
    pub table: String,
    pub direction: Direction,
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Input,
    Forward,
    Output,
    Prerouting,
}

/// The node's addresses that other firewalls need rules for, as far as it has them yet.
#[derive(Clone, Copy, Debug, Default)]
pub struct OverlayAddresses {
    /// The mesh's listener.
    pub tunnels: Option<SocketAddrV4>,
    /// The UDP ports of the same address at which agents talk to each other.
    pub agent_ports: &'static [u16],
    pub ipv6_prefix: Option<Ipv6Net>,
}

impl BlockingChain {
    /// Whether the chain belongs to firewalld, which is configured by zones instead of rules.
    pub fn is_firewalld(&self) -> bool {
        self.table == FIREWALLD
    }
}

/// One of our rules, with the comment by which it is recognized.
struct Wanted {
    comment: String,
    rule: Rule,
}

impl Network {
    /// Adds missing rules, also after another program has removed them. Returns the chains that cannot be changed.
    pub fn open_other_firewalls(&self, overlay: OverlayAddresses) -> Result<Vec<BlockingChain>, Error> {
        let all = list()?;
        let mut blocking = Vec::new();
        for (chain, direction) in filtering_chains(&all) {
            // An agent that has just started must not remove the rules for addresses that it does not know yet.
            let is_known = match direction {
                Direction::Input => overlay.tunnels.is_some(),
                Direction::Prerouting => overlay.ipv6_prefix.is_some(),
                Direction::Forward | Direction::Output => true,
            };
            if !is_known {
                continue;
            }
            match self.open_chain(chain, direction, &all, overlay) {
                Ok(()) => {}
                // The firewall is reloading, which leads to another call.
                Err(error) if error.kind() == io::ErrorKind::NotFound && list()? != all => {}
                Err(error) => {
                    let Chain { name, table, .. } = chain.clone();
                    blocking.push(BlockingChain { chain: name, table, direction, reason: error.to_string() });
                }
            }
        }
        Ok(blocking)
    }

    pub(super) fn remove_foreign_rules(&self) -> Result<(), Error> {
        // If the kernel cannot list rules, it has none of ours.
        let all = list().unwrap_or_default();
        let docker_user = all.iter().filter(|chain| is_of_iptables(chain) && chain.name == DOCKER_USER);
        for chain in filtering_chains(&all).map(|(chain, _)| chain).chain(docker_user) {
            let removed = listing::rules_of(chain).and_then(|listed| self.replace_rules(chain, &listed, &[], 0..=0));
            removed.map_err(Error::firewall("remove the node's rules from another firewall"))?;
        }
        Ok(())
    }

    fn open_chain(
        &self,
        chain: &Chain,
        direction: Direction,
        all: &[Chain],
        overlay: OverlayAddresses,
    ) -> io::Result<()> {
        if direction == Direction::Prerouting {
            let listed = listing::rules_of(chain)?;
            let prefix = overlay.ipv6_prefix.filter(|_| listed.iter().any(|rule| rule.checks_reverse_path));
            let mut wanted = Vec::new();
            if let Some(prefix) = prefix {
                wanted.push(self.accept(&format!(" from {prefix}"), vec![Match::Ipv6Source(prefix)]));
                // Clients of kernel ports reach the node's own instances at an address in the overlay.
                wanted.push(self.accept(&format!(" to {prefix}"), vec![Match::Ipv6Destination(prefix)]));
                // The programs' "packet too big" for such an instance's reply always arrives by the uplink.
                let errors = vec![Match::Protocol(nix::libc::IPPROTO_ICMPV6 as u8), Match::State(State::Established)];
                wanted.push(self.accept(" ICMPv6 errors", errors));
            }
            return self.replace_rules(chain, &listed, wanted.as_slice(), 0..=0);
        }

        // Docker sets this policy, and has rules that isolate its networks from all others, so ours come first.
        if is_of_iptables(chain) && direction == Direction::Forward && chain.drops {
            let is_docker_user =
                |other: &&Chain| is_of_iptables(other) && other.family == chain.family && other.name == DOCKER_USER;
            let target = all.iter().find(is_docker_user).unwrap_or(chain);
            let wanted = self.interface_rules(direction);
            return self.replace_rules(target, &listing::rules_of(target)?, &wanted, 0..=usize::MAX);
        }

        // Find out whether the chain denies by default, and where it does so.
        let rules = listing::reachable_from(chain)?;
        let listed = &rules[&chain.name];
        let others: Vec<&ListedRule> = listed.iter().filter(|rule| !self.is_own(rule)).collect();
        let places = match placement::find(&others, chain.drops, &rules) {
            // Rules that are there stay, because a firewall accepts for a moment while it reloads.
            Placement::Unneeded => return Ok(()),
            // Each of its zones has a default of its own.
            _ if chain.table == FIREWALLD => Some(0..=0),
            Placement::Within(places) => Some(places),
            Placement::Impossible => None,
        };

        // Leave out what the firewall's owner has decided.
        let mut wanted = Vec::new();
        if !mentions(&rules, |value| value.starts_with(LINK_PREFIX.as_bytes())) {
            wanted = self.interface_rules(direction);
        }
        if let Some(listener) =
            overlay.tunnels.filter(|_| direction == Direction::Input && chain.family != NFPROTO_IPV6)
        {
            let udp = overlay.agent_ports.iter().map(|port| (*port, true));
            for (port, is_udp) in [(listener.port(), false)].into_iter().chain(udp) {
                if !mentions(&rules, |value| value == port.to_be_bytes()) {
                    wanted.push(self.overlay_rule(SocketAddrV4::new(*listener.ip(), port), is_udp, chain));
                }
            }
        }

        match places {
            Some(places) => self.replace_rules(chain, listed, &wanted, places),
            None if wanted.is_empty() => Ok(()),
            None => Err(io::Error::other("they would have to come before rules that deny on purpose")),
        }
    }

    fn interface_rules(&self, direction: Direction) -> Vec<Wanted> {
        let prefix = self.link_prefix();
        match direction {
            Direction::Forward => {
                vec![self.accept("", vec![from(&prefix, true)]), self.accept("", vec![to(&prefix, true)])]
            }
            Direction::Output => vec![self.accept("", vec![to(&prefix, true)])],
            Direction::Prerouting => Vec::new(),
            Direction::Input => {
                let engines = ENGINES.into_iter().filter(|engine| Path::new(&forwarding_path(engine)).exists());
                let sources = engines.map(|engine| (engine, from_link(engine)));
                let mut wanted = Vec::new();
                for (name, source) in sources.chain([("allocations", from(&prefix, true))]) {
                    for is_udp in [true, false] {
                        let port = Match::Port { port: DNS_PORT, is_udp };
                        wanted.push(self.accept(&format!(" DNS for {name}"), vec![source.clone(), port]));
                    }
                }
                wanted
            }
        }
    }

    fn overlay_rule(&self, listener: SocketAddrV4, is_udp: bool, chain: &Chain) -> Wanted {
        let family = (chain.family == NFPROTO_INET).then_some(Match::Ipv4);
        let address = Match::DestinationRange(Ipv4Net::from(*listener.ip()));
        let port = Match::Port { port: listener.port(), is_udp };
        let purpose = if is_udp { "agents" } else { "tunnels" };
        self.accept(&format!(" {purpose} to {listener}"), family.into_iter().chain([address, port]).collect())
    }

    fn accept(&self, purpose: &str, matches: Vec<Match>) -> Wanted {
        Wanted { comment: self.table() + purpose, rule: Rule { matches, action: Action::Accept } }
    }

    fn is_own(&self, rule: &ListedRule) -> bool {
        rule.comment.starts_with(&self.table())
    }

    /// Replaces our rules in a chain, unless they are the wanted ones and lie within `places`, which counts the other
    /// rules before them.
    fn replace_rules(
        &self,
        chain: &Chain,
        listed: &[ListedRule],
        wanted: &[Wanted],
        places: RangeInclusive<usize>,
    ) -> io::Result<()> {
        let mut own = Vec::new();
        let mut others = Vec::new();
        let mut is_in_place = true;
        for rule in listed {
            if self.is_own(rule) {
                is_in_place &= places.contains(&others.len());
                own.push(rule);
            } else {
                others.push(rule);
            }
        }
        if is_in_place && own.iter().map(|rule| &rule.comment).eq(wanted.iter().map(|wanted| &wanted.comment)) {
            return Ok(());
        }

        let mut batch = Batch::begin(chain.family);
        for rule in own {
            batch.remove_rule(&chain.table, &chain.name, rule.handle);
        }
        let after = places.start().checked_sub(1).map(|last| others[last].handle);
        // Each rule goes to the same place, and so before the one that was inserted last.
        for Wanted { comment, rule } in wanted.iter().rev() {
            let (expressions, protocol) =
                if is_of_iptables(chain) { rule.iptables_expressions() } else { (rule.expressions(), None) };
            batch.insert_rule(chain, after, expressions, protocol, comment);
        }
        batch.commit()
    }
}

/// The base chains of other programs that see our traffic.
fn filtering_chains(all: &[Chain]) -> impl Iterator<Item = (&Chain, Direction)> {
    let is_ip = |chain: &&Chain| [NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6].contains(&chain.family);
    all.iter().filter(is_ip).filter(|chain| !chain.table.starts_with(TABLE_PREFIX)).filter_map(|chain| {
        let direction = match chain.hook? {
            INPUT => Direction::Input,
            FORWARD => Direction::Forward,
            OUTPUT => Direction::Output,
            PREROUTING if chain.table == FIREWALLD => Direction::Prerouting,
            _ => return None,
        };
        Some((chain, direction))
    })
}

fn is_of_iptables(chain: &Chain) -> bool {
    chain.table == IPTABLES && chain.family != NFPROTO_INET && IPTABLES_CHAINS.contains(&chain.name.as_str())
}

/// Whether a rule that no node has added compares with such a value.
fn mentions(rules: &Rules, is_wanted: impl Fn(&[u8]) -> bool) -> bool {
    let others = rules.values().flatten().filter(|rule| !rule.comment.starts_with(TABLE_PREFIX));
    others.flat_map(|rule| &rule.values).any(|value| is_wanted(value))
}
