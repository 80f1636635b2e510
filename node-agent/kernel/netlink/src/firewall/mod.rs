//! Firewall rules for the allocations' packets. Those that leave the overlay are masqueraded with the
//! node's address, and from outside only replies are accepted. The rules are in nf_tables tables of the
//! node's own; only `foreign` modifies others.
//!
//! ```text
//! allocation ─ veth mc… ─ forward: invalid? drop ─ postrouting: leaves by no mc… ─> masquerade ─> any interface
//! any interface ─ forward: established? accept : drop ─> veth mc… ─ allocation
//! another interface ─ `dnat` ─ forward: translated? accept : drop ─> veth mc… ─ allocation
//! container in Docker's own network ─ forward: accept ─ postrouting ─> masquerade ─> veth mc… ─ allocation
//! ```
//!
//! Packets that the eBPF programs forward (services, tunnels, replies) bypass these hooks. The programs
//! also handle declared ports, so an unsolicited packet for an allocation that arrives here is for a
//! port that was not declared.
//!
//! A single rule that needs connection tracking makes the kernel run its hooks for every packet of the
//! machine. So such rules exist only while an allocation or an engine's bridge may need them, and not
//! if there is a [`Handover`] of all packets.

mod address_lists;
mod changes;
mod conntrack;
mod dnat;
mod expressions;
mod foreign;
mod handover;
mod inbound;
mod listing;
mod loopback;
mod nftables;
mod offloads;
mod other_links;
mod placement;
mod pool_guard;
mod ports;
mod published;
mod reverse_path;
mod rules;
mod tracking;
mod transit;
mod unpublished;

use crate::error::Error;
use crate::node::{forward_from, forwarding_path, is_forwarding, is_router, sysctl};
use crate::{CONTAINER_MARK, Network, ipv6, node};
pub use address_lists::read_address_lists;
pub use changes::RulesetWatch;
pub use dnat::ForwardedPort;
pub use foreign::{BlockingChain, Direction, OverlayAddresses};
pub use handover::{Handover, HandoverScope};
pub use inbound::inbound_ruleset;
use nftables::{Batch, Chain, FORWARD, Hook, POSTROUTING, chains};
pub use offloads::Offload;
use ordered::CollectMap;
pub use other_links::{
    OtherLinks, arp_competitor, closed_addresses, engine_subnets, ipv4_subnets, is_engine_bridge, is_link_down,
    link_local_addresses, machine_addresses,
};
pub use published::PublishedPort;
use rules::{Action, Match, Rule, State};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;
pub use tracking::TrackingCause;
pub use transit::TransitLinks;
pub use unpublished::ContainerPorts;

const POSTROUTING_CHAIN: &str = "outgoing";
const FORWARD_CHAIN: &str = "passing";
/// Prefix of chains that record, for as long as the kernel runs, that forwarding from an interface was
/// off originally.
const OPENED: &str = "opened-";
/// Prefix of chains that record the same for an interface that was excluded from forwarding while all
/// others forwarded. That was intentional, so only our traffic may pass it.
const EXCEPTED: &str = "excepted-";

/// Default networks of Docker and Podman. Their containers belong to the node, like allocations; other
/// interfaces may lead outside.
const ENGINES: [&str; 3] = ["docker0", "podman0", "cni-podman0"];

/// Prefix of our own tables, and of the comments on our rules in foreign ones.
const TABLE_PREFIX: &str = "meshctl-";

const FILTER_PRIORITY: i32 = 0;
const SOURCE_NAT_PRIORITY: i32 = 100;

const LOCAL_PORT_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// The kernel's default range of local ports.
const LOCAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;

// linux/netfilter.h
const NFPROTO_INET: u8 = 1;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_NETDEV: u8 = 5;
const NFPROTO_IPV6: u8 = 10;

/// The machine's original settings, as recorded in the firewall table. If the ruleset is flushed,
/// this record is lost, and the settings could not be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState(Vec<Chain>);

impl SavedState {
    /// One line for each record.
    pub fn to_text(&self) -> String {
        self.0.iter().map(|chain| format!("{} {} {}\n", chain.family, chain.table, chain.name)).collect()
    }

    pub fn from_text(text: &str) -> Self {
        let parse = |line: &str| {
            let (family, rest) = line.split_once(' ')?;
            let (table, name) = rest.split_once(' ')?;
            Some(Chain { family: family.parse().ok()?, table: table.into(), name: name.into(), ..Chain::default() })
        };
        Self(text.lines().filter_map(parse).collect())
    }

    /// The interface that was excluded from forwarding while all others forwarded.
    pub fn excluded_link(&self) -> Option<&str> {
        self.0.iter().find_map(|chain| chain.name.strip_prefix(EXCEPTED))
    }
}

/// Prefix of the chains that record on which interfaces besides the uplink forwarding was enabled.
const FURTHER: &str = "further-";

/// Interfaces for which forwarding was enabled, with the prefix under which each is recorded.
type ForwardingMarks = BTreeMap<String, &'static str>;

/// Differences between IPv4 and IPv6, each of which has its own table.
struct Family {
    number: u8,
    /// Whether another program has enabled forwarding for all interfaces, and so also needs those that we
    /// enabled before.
    is_router: fn(&str) -> bool,
    /// The interface on which forwarding has to be enabled to forward packets that arrive at another one.
    forwarding_link: fn(&str) -> String,
    is_forwarding: fn(&str) -> bool,
    enable_forwarding: fn(&str) -> Result<(), Error>,
    disable_forwarding: fn(&str) -> Result<(), Error>,
}

const IPV4: Family = Family {
    number: NFPROTO_IPV4,
    is_router: |_| is_router(),
    forwarding_link: str::to_owned,
    is_forwarding,
    enable_forwarding: forward_from,
    disable_forwarding,
};
const IPV6: Family = Family {
    number: NFPROTO_IPV6,
    is_router: ipv6::is_router,
    forwarding_link: ipv6::forwarding_link,
    is_forwarding: ipv6::is_forwarding,
    enable_forwarding: ipv6::enable_forwarding,
    disable_forwarding: ipv6::disable_forwarding,
};

impl Family {
    /// The prefix under which to record that forwarding was enabled on an interface, or `None`. `recorded` is the
    /// current record.
    fn mark(&self, link: &str, recorded: Option<&'static str>) -> Option<&'static str> {
        match ((self.is_forwarding)(link), (self.is_router)(link)) {
            (false, false) => Some(OPENED),
            // With IPv6 forwarding enabled globally, every interface forwards, whatever its own setting.
            (false, true) => (self.number == NFPROTO_IPV4).then_some(EXCEPTED),
            (true, is_router) => recorded.filter(|mark| *mark == EXCEPTED || !is_router),
        }
    }

    /// Disables forwarding again, unless another program needs it by now.
    fn restore_forwarding(&self, (link, mark): (&String, &&'static str)) -> Result<(), Error> {
        if *mark == EXCEPTED || !(self.is_router)(link) { (self.disable_forwarding)(link) } else { Ok(()) }
    }
}

impl Network {
    /// Writes the firewall rules, replacing existing ones, and enables forwarding from the machine's interfaces to
    /// allocations. Does not enable any other forwarding. Must be called in the node's network namespace.
    pub fn apply_firewall(&self, uplink: Option<&str>) -> Result<(), Error> {
        self.apply_family(&IPV4, uplink, &self.other_links().with_ipv4)?;
        self.enable_own_forwarding()
    }

    /// Like [`Self::apply_firewall`], for IPv6.
    pub fn apply_firewall_ipv6(&self, uplink: Option<&str>) -> Result<(), Error> {
        self.apply_family(&IPV6, uplink, &self.other_links().with_ipv6)?;
        self.ipv6_links(&self.own_links()).try_for_each(ipv6::forward_ipv6_from)
    }

    fn apply_family(&self, family: &Family, uplink: Option<&str>, others: &BTreeSet<String>) -> Result<(), Error> {
        let device = uplink.map(family.forwarding_link);
        let others: BTreeSet<String> = others.iter().map(|link| (family.forwarding_link)(link)).collect();
        let before = self.forwarding_marks(family)?;
        let marked = |link: &String| Some((link.clone(), family.mark(link, before.get(link).copied())?));
        let marks_by_link: ForwardingMarks = device.iter().chain(&others).filter_map(marked).collect_map();
        let further = marks_by_link.keys().filter(|link| Some(*link) != device.as_ref()).cloned().collect();
        self.write_rules(family, &marks_by_link, &further, &self.reserved_ports()?)?;
        before
            .iter()
            .filter(|(link, _)| !marks_by_link.contains_key(*link))
            .try_for_each(|recorded| family.restore_forwarding(recorded))?;
        for link in others.iter().filter(|link| marks_by_link.contains_key(*link)) {
            if let Err(error) = (family.enable_forwarding)(link) {
                tracing::warn!(link, %error, "failed to enable forwarding, so allocations get no replies from there");
            }
        }
        device.map_or(Ok(()), |device| (family.enable_forwarding)(&device))
    }

    /// Whether another program has enabled forwarding, for IPv4 and IPv6. Docker does that when it starts,
    /// and the rules then have to be rewritten.
    pub fn is_router(&self, uplink: Option<&str>) -> [bool; 2] {
        let by = |family: &Family| uplink.is_some_and(|uplink| (family.is_router)(&(family.forwarding_link)(uplink)));
        [by(&IPV4), by(&IPV6)]
    }

    /// Enables forwarding on our own interfaces. Disabling it globally would disable it there, too.
    fn enable_own_forwarding(&self) -> Result<(), Error> {
        self.own_links().iter().try_for_each(|link| forward_from(link))
    }

    /// The recorded settings, to keep while the rules exist, for [`Self::restore`].
    pub fn saved_state(&self) -> Result<SavedState, Error> {
        let own = [self.own_chains(&IPV4)?, self.own_chains(&IPV6)?, self.dnat_chains()?].concat();
        Ok(SavedState(own.into_iter().filter(|chain| chain.hook.is_none()).collect()))
    }

    /// Restores the recorded settings after the table was deleted. The rules are written by the
    /// next [`Self::apply_firewall`].
    pub fn restore(&self, marks: &SavedState) -> Result<(), Error> {
        [&IPV4, &IPV6].into_iter().try_for_each(|family| self.restore_family(family, marks))
    }

    fn restore_family(&self, family: &Family, SavedState(marks): &SavedState) -> Result<(), Error> {
        // A data directory may have been given to a node with another id.
        let is_own = |chain: &&Chain| chain.table.starts_with(&self.table());
        let mut lost = marks.iter().filter(|chain| chain.family == family.number).filter(is_own).peekable();
        if lost.peek().is_none() || !self.own_chains(family)?.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::begin(family.number);
        batch.add_table(&self.table());
        lost.for_each(|chain| {
            batch.add_table(&chain.table);
            batch.add_chain(&chain.table, &chain.name, None);
        });
        batch.commit().map_err(Error::firewall("restore the saved state of the node's firewall table"))
    }

    /// Excludes these ports from the source ports of outgoing connections, in addition to those that the
    /// operator has reserved. Only ports in the kernel's range for automatic assignment matter. Must be
    /// called in the node's network namespace, after [`Self::apply_firewall`].
    pub fn reserve_ports(&self, ports: &BTreeSet<u16>) -> Result<(), Error> {
        let ephemeral = ephemeral_ports();
        let before = self.reserved_ports()?;
        let reserved = ports::reserved();
        let others = &reserved - &before;
        let kept: BTreeSet<u16> = ports.range(ephemeral).copied().filter(|port| !others.contains(port)).collect();
        if kept == before && kept.is_subset(&reserved) {
            return Ok(());
        }
        ports::reserve(&(&others | &kept))?;
        for family in [&IPV4, &IPV6] {
            if !self.own_chains(family)?.is_empty() {
                self.rewrite_rules(family, &kept)?;
            }
        }
        Ok(())
    }

    /// Whether anything on the node may send packets that have to be masqueraded.
    pub fn needs_masquerade(&self) -> bool {
        let has_engine = || ENGINES.iter().any(|engine| Path::new(&forwarding_path(engine)).exists());
        self.alloc_links(&self.own_links()).next().is_some() || has_engine()
    }

    /// Sets what is left to the programs at the uplink, from the next [`Self::apply_firewall`] on. Returns whether that
    /// has changed.
    pub fn set_handover(&mut self, handover: Option<Handover>) -> bool {
        std::mem::replace(&mut self.handover, handover) != self.handover
    }

    fn hands_over_all(&self) -> bool {
        self.handover.as_ref().is_some_and(|handover| handover.scope == HandoverScope::All)
    }

    fn needs_tracking(&self) -> bool {
        !self.hands_over_all() && self.needs_masquerade()
    }

    /// Enables forwarding from the uplink without any rules, for kernels that do not support them; services
    /// need it in any case.
    pub fn forward_without_firewall(&self, uplink: &str) -> Result<(), Error> {
        forward_from(uplink)
    }

    /// Whether the rules exist; they may have been flushed.
    pub fn has_firewall(&self) -> Result<bool, Error> {
        let own = self.own_chains(&IPV4)?;
        let has = |name: &str| own.iter().any(|chain| chain.name == name);
        Ok(has(FORWARD_CHAIN) && (has(POSTROUTING_CHAIN) || !self.needs_tracking()))
    }

    /// Removes the rules, and disables forwarding where it was enabled for them.
    pub fn remove_firewall(&self) -> Result<(), Error> {
        self.remove_foreign_rules()?;
        self.remove_ip_table(loopback::TABLE)?;
        self.publish_ports(&BTreeSet::new())?;
        self.guard_pool_addresses(&Default::default())?;
        self.forward_ports(&BTreeSet::new())?;
        [&IPV4, &IPV6].into_iter().try_for_each(|family| self.remove_family(family))
    }

    fn remove_family(&self, family: &Family) -> Result<(), Error> {
        // If the kernel cannot list rules, it has none of ours.
        let Ok(own) = self.own_chains(family) else { return Ok(()) };
        if own.is_empty() {
            return Ok(());
        }
        forwarding_marks(&own).iter().try_for_each(|recorded| family.restore_forwarding(recorded))?;
        reverse_path::restore(&own)?;
        let kept = ports::recorded(&own);
        if !kept.is_empty() {
            ports::reserve(&(&ports::reserved() - &kept))?;
        }
        let table = self.table();
        let mut batch = Batch::begin(family.number);
        batch.add_table(&table);
        batch.remove_table(&table);
        batch.commit().map_err(Error::firewall("remove the node's firewall rules"))
    }

    /// Writes the rules for the interfaces that are recorded.
    fn rewrite_rules(&self, family: &Family, kept: &BTreeSet<u16>) -> Result<(), Error> {
        let further = recorded_links(&self.own_chains(family)?, FURTHER);
        self.write_rules(family, &self.forwarding_marks(family)?, &further, kept)
    }

    fn write_rules(
        &self,
        family: &Family,
        marks_by_link: &ForwardingMarks,
        further: &BTreeSet<String>,
        kept: &BTreeSet<u16>,
    ) -> Result<(), Error> {
        let table = self.table();
        let prefix = self.link_prefix();
        let before = self.own_chains(family)?;
        let mut batch = Batch::begin(family.number);
        // Adding the table first allows removing it unconditionally. The batch is atomic, and connections
        // survive it.
        batch.add_table(&table);
        batch.remove_table(&table);
        batch.add_table(&table);
        let hook = |number, priority, kind| Some(Hook { number, priority, kind });
        batch.add_chain(&table, FORWARD_CHAIN, hook(FORWARD, FILTER_PRIORITY, "filter"));
        marks_by_link.iter().for_each(|(link, mark)| batch.add_chain(&table, &format!("{mark}{link}"), None));
        if family.number == NFPROTO_IPV4 {
            ports::chains(kept).for_each(|name| batch.add_chain(&table, &name, None));
        }
        let others = offloads::chains(&before).chain(reverse_path::chains(&before));
        others.for_each(|name| batch.add_chain(&table, name, None));
        let mut rules: Vec<Rule> = self.handover.iter().flat_map(|handover| handover.forward_rules(&prefix)).collect();
        if !marks_by_link.is_empty() {
            rules.extend(other_links::bridges().iter().map(|bridge| accept_bridged(bridge)));
        }
        // Only IPv4 has destination NAT.
        if family.number == NFPROTO_IPV4 && !further.is_empty() {
            further.iter().for_each(|link| batch.add_chain(&table, &format!("{FURTHER}{link}"), None));
            for link in further.difference(&dnat::host_network_links(&self.dnat_chains()?)) {
                rules.extend(only_replies(&prefix, link));
            }
        }
        rules.extend(forward_rules(&prefix, marks_by_link));
        if self.needs_tracking() {
            batch.add_chain(&table, POSTROUTING_CHAIN, hook(POSTROUTING, SOURCE_NAT_PRIORITY, "nat"));
            let masquerade = masquerade_rules(&prefix, &ports::free(&(&ports::reserved() | kept)));
            for rule in self.handover.iter().map(Handover::exemption).chain(masquerade) {
                batch.add_rule(&table, POSTROUTING_CHAIN, rule.expressions());
            }
        } else {
            rules.retain(|rule| !rule.matches.iter().any(|condition| matches!(condition, Match::State(_))));
            if self.hands_over_all() {
                // Until the agent has seen a new interface, packets would leave there with their own address.
                rules.push(Rule { matches: vec![from(&prefix, true), to(&prefix, false)], action: Action::Drop });
            }
        }
        for rule in rules {
            batch.add_rule(&table, FORWARD_CHAIN, rule.expressions());
        }
        batch.commit().map_err(Error::firewall("write the node's firewall rules"))
    }

    fn forwarding_marks(&self, family: &Family) -> Result<ForwardingMarks, Error> {
        Ok(forwarding_marks(&self.own_chains(family)?))
    }

    /// The ports that [`Self::reserve_ports`] has reserved in addition to the operator's.
    fn reserved_ports(&self) -> Result<BTreeSet<u16>, Error> {
        Ok(ports::recorded(&self.own_chains(&IPV4)?))
    }

    fn own_chains(&self, family: &Family) -> Result<Vec<Chain>, Error> {
        let table = self.table();
        Ok(list()?.into_iter().filter(|chain| chain.table == table && chain.family == family.number).collect())
    }

    fn table(&self) -> String {
        format!("{TABLE_PREFIX}{}", self.node)
    }
}

/// The kernel's range for automatically assigned ports.
fn ephemeral_ports() -> RangeInclusive<u16> {
    node::port_range(LOCAL_PORT_RANGE).unwrap_or(LOCAL_PORTS)
}

/// The kernel parameter in which some of these ports are no longer reserved.
pub fn missing_reservation(ports: &BTreeSet<u16>) -> Option<&'static str> {
    let mut ephemeral = ports.range(ephemeral_ports()).peekable();
    ephemeral.peek()?;
    let reserved = ports::reserved();
    ephemeral.any(|port| !reserved.contains(port)).then_some(ports::RESERVED)
}

fn forwarding_marks(own: &[Chain]) -> ForwardingMarks {
    let marked = |chain: &Chain| {
        [OPENED, EXCEPTED].into_iter().find_map(|mark| Some((chain.name.strip_prefix(mark)?.to_owned(), mark)))
    };
    own.iter().filter_map(marked).collect_map()
}

fn list() -> Result<Vec<Chain>, Error> {
    chains().map_err(Error::firewall("list the chains of nf_tables"))
}

/// Rules for masquerading. Replies arrive at the node's address, where ports of services take
/// precedence, so `ports` must not contain any of those. Packets from an engine's containers into the
/// overlay also get the node's address there, because other nodes have a route to it.
fn masquerade_rules(prefix: &str, ports: &RangeInclusive<u16>) -> Vec<Rule> {
    let masquerade = |matches: Vec<Match>| Rule::masquerade(&matches, ports);
    let leaving = masquerade(vec![from(prefix, true), to(prefix, false)]);
    let entering = ENGINES.map(|engine| masquerade(vec![from_link(engine), to(prefix, true)]));
    let behind_nat = masquerade(vec![from(&format!("{prefix}{CONTAINER_MARK}"), true), to(prefix, true)]);
    [leaving, behind_nat].into_iter().chain(entering).flatten().collect()
}

fn forward_rules(prefix: &str, marks_by_link: &ForwardingMarks) -> Vec<Rule> {
    let rule = |matches: Vec<Match>, action| Rule { matches, action };
    let inwards = || vec![from(prefix, false), to(prefix, true)];
    let wanted = [State::Established, State::Translated];
    let mut rules = wanted.map(|state| rule([inwards(), vec![Match::State(state)]].concat(), Action::Accept)).to_vec();
    rules.extend(ENGINES.map(|engine| rule(vec![from_link(engine), to(prefix, true)], Action::Accept)));
    rules.push(rule(inwards(), Action::Drop));
    // Allocations, too, reach a container behind NAT only by its published ports.
    let to_container = to(&format!("{prefix}{CONTAINER_MARK}"), true);
    rules.extend(wanted.map(|state| rule(vec![to_container.clone(), Match::State(state)], Action::Accept)));
    rules.push(rule(vec![to_container], Action::Drop));
    // Such a packet would leave with a source address that is unknown outside.
    rules.push(rule(vec![from(prefix, true), to(prefix, false), Match::State(State::Invalid)], Action::Drop));
    rules.extend(marks_by_link.keys().map(|link| drop_transit(prefix, link)));
    rules
}

/// Forwarding from this interface must not open the host ports at the node's other addresses.
fn only_replies(prefix: &str, link: &str) -> [Rule; 2] {
    let inwards = vec![from_link(link), to(prefix, true)];
    let replies = [inwards.clone(), vec![Match::State(State::Established)]].concat();
    [Rule { matches: replies, action: Action::Accept }, Rule { matches: inwards, action: Action::Drop }]
}

fn recorded_links(chains: &[Chain], prefix: &str) -> BTreeSet<String> {
    chains.iter().filter_map(|chain| chain.name.strip_prefix(prefix)).map(str::to_owned).collect()
}

/// With br_netfilter, the frames that a bridge switches between its ports pass the forward hook too.
fn accept_bridged(bridge: &str) -> Rule {
    Rule { matches: vec![from_link(bridge), Match::ToLink(bridge.to_owned())], action: Action::Accept }
}

/// Keeps an interface that forwards for us from forwarding transit traffic.
fn drop_transit(prefix: &str, link: &str) -> Rule {
    let from = if link == ipv6::ALL { from(prefix, false) } else { from_link(link) };
    Rule { matches: vec![from, to(prefix, false)], action: Action::Drop }
}

fn from(prefix: &str, equal: bool) -> Match {
    Match::From { prefix: prefix.to_owned(), equal }
}

fn from_link(link: &str) -> Match {
    Match::FromLink(link.to_owned())
}

fn to(prefix: &str, equal: bool) -> Match {
    Match::To { prefix: prefix.to_owned(), equal }
}

/// Disables forwarding from an interface, if that still exists.
fn disable_forwarding(link: &str) -> Result<(), Error> {
    let path = forwarding_path(link);
    if Path::new(&path).exists() { sysctl(&path, "0") } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_compile_to_nftables_expressions() {
        let names = |rule: &Rule| rule.expressions().into_iter().map(|(name, _)| name).collect::<Vec<_>>();
        let rules = masquerade_rules("mc12", &LOCAL_PORTS);
        assert_eq!(names(&rules[0])[4..], ["meta", "cmp", "counter", "immediate", "immediate", "masq"]);
        assert_eq!(names(&rules[2]), ["meta", "cmp", "meta", "cmp", "counter", "masq"]);
        let rules = forward_rules("mc12", &ForwardingMarks::from([("eth0".to_owned(), OPENED)]));
        assert_eq!(names(&rules[0])[4..7], ["ct", "bitwise", "cmp"]);
        assert_eq!(names(&rules[2]), ["meta", "cmp", "meta", "cmp", "counter", "immediate"]);
    }
}
