//! Firewall rules for the allocations' packets. Those that leave the mesh are masqueraded with the
//! node's address, and from outside only replies are accepted. The rules are in nf_tables tables of the
//! node's own; only `doors` modifies another one.
//!
//! ```text
//! allocation ─ veth mc… ─ forward: invalid? drop ─ postrouting: leaves by no mc… ─> masquerade ─> uplink
//! uplink ─ forward: known? accept : drop ─> veth mc… ─ allocation
//! another interface ─ `dnat` ─ forward: translated? accept : drop ─> veth mc… ─ allocation
//! container in Docker's own network ─ forward: accept ─ postrouting ─> masquerade ─> veth mc… ─ allocation
//! ```
//!
//! Packets that the eBPF programs forward (services, tunnels, replies) bypass these hooks. The programs
//! also handle declared ports, so an unsolicited packet for an allocation that arrives here is for a
//! port that was not declared.

mod dnat;
mod doors;
mod loopback;
mod netlink;
mod offloads;
mod ports;
mod reverse_path;
mod rules;

use crate::error::Error;
use crate::node::{forward_from, forwarding_path, is_forwarding, is_router, sysctl};
use crate::{LINK_PREFIX, Network, node, six};
pub use dnat::ForwardedPort;
use netlink::{Batch, Chain, FORWARD, Hook, INPUT, POSTROUTING, chains, knows_interfaces};
pub use offloads::Offload;
use rules::{Action, Match, Rule, State};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;

const OUTGOING: &str = "outgoing";
const PASSING: &str = "passing";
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

/// The table of firewalld.
const FIREWALLD: &str = "firewalld";

const FILTER_PRIORITY: i32 = 0;
const SOURCE_NAT_PRIORITY: i32 = 100;

const LOCAL_PORT_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// The kernel's default range of local ports.
const LOCAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;

// linux/netfilter.h
const NFPROTO_INET: u8 = 1;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;

/// A chain that drops packets from allocations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub chain: String,
    pub table: String,
    /// Whether it drops packets to the node itself, as opposed to forwarded ones.
    pub by_node: bool,
}

impl Refusal {
    /// Whether the chain belongs to firewalld, which is configured by zones instead of rules.
    pub fn is_of_firewalld(&self) -> bool {
        self.table == FIREWALLD
    }
}

/// The machine's original settings, as recorded in the firewall table. If somebody flushes all rules,
/// this record is lost, and the settings could not be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks(Vec<Chain>);

/// Interfaces for which forwarding was enabled, with the prefix under which each is recorded.
type Opened = BTreeMap<String, &'static str>;

/// Differences between IPv4 and IPv6, each of which has its own table.
struct Family {
    number: u8,
    /// Whether somebody else has enabled forwarding for all interfaces, and so also needs those that we
    /// enabled before.
    is_router: fn(&str) -> bool,
    /// The interface on which forwarding has to be enabled to forward packets that arrive at another one.
    gate: fn(&str) -> String,
    is_open: fn(&str) -> bool,
    open: fn(&str) -> Result<(), Error>,
    close: fn(&str) -> Result<(), Error>,
}

const IPV4: Family = Family {
    number: NFPROTO_IPV4,
    is_router: |_| is_router(),
    gate: str::to_owned,
    is_open: is_forwarding,
    open: forward_from,
    close,
};
const IPV6: Family = Family {
    number: NFPROTO_IPV6,
    is_router: six::is_router,
    gate: six::gate,
    is_open: six::is_open,
    open: six::open,
    close: six::close,
};

impl Family {
    /// The prefix under which to record that an interface was opened, or `None`. `held` is the current
    /// record.
    fn mark(&self, link: &str, held: Option<&'static str>) -> Option<&'static str> {
        match ((self.is_open)(link), (self.is_router)(link)) {
            (false, false) => Some(OPENED),
            // With IPv6 forwarding enabled globally, every interface forwards, whatever its own setting.
            (false, true) => (self.number == NFPROTO_IPV4).then_some(EXCEPTED),
            (true, is_router) => held.filter(|mark| *mark == EXCEPTED || !is_router),
        }
    }

    /// Disables forwarding again, unless somebody else needs it by now.
    fn close_again(&self, (link, mark): (&String, &&'static str)) -> Result<(), Error> {
        if *mark == EXCEPTED || !(self.is_router)(link) { (self.close)(link) } else { Ok(()) }
    }
}

impl Network {
    /// Writes the firewall rules, replacing existing ones, and enables forwarding from the uplink to
    /// allocations. Does not enable any other forwarding. Must be called in the node's network namespace.
    pub fn guard(&self, uplink: Option<&str>) -> Result<(), Error> {
        self.guard_family(&IPV4, uplink)?;
        self.forward_own()
    }

    /// Like [`Self::guard`], for IPv6.
    pub fn guard_ipv6(&self, uplink: Option<&str>) -> Result<(), Error> {
        self.guard_family(&IPV6, uplink)?;
        self.alloc_links(&self.own_links()).try_for_each(six::forward_ipv6_from)
    }

    fn guard_family(&self, family: &Family, uplink: Option<&str>) -> Result<(), Error> {
        let gate = uplink.map(family.gate);
        let before = self.opened(family)?;
        let marked = |link: &String| Some((link.clone(), family.mark(link, before.get(link).copied())?));
        let opened: Opened = gate.iter().filter_map(marked).collect();
        self.write_rules(family, &opened, &self.kept_ports()?)?;
        before.iter().filter(|(link, _)| !opened.contains_key(*link)).try_for_each(|held| family.close_again(held))?;
        gate.map_or(Ok(()), |gate| (family.open)(&gate))
    }

    /// Whether somebody else has enabled forwarding, for IPv4 and IPv6. Docker does that when it starts,
    /// and the rules then have to be rewritten.
    pub fn is_router(&self, uplink: Option<&str>) -> [bool; 2] {
        let by = |family: &Family| uplink.is_some_and(|uplink| (family.is_router)(&(family.gate)(uplink)));
        [by(&IPV4), by(&IPV6)]
    }

    /// Enables forwarding on our own interfaces. Disabling it globally would disable it there, too.
    fn forward_own(&self) -> Result<(), Error> {
        self.own_links().iter().try_for_each(|link| forward_from(link))
    }

    /// The recorded settings, to keep while the rules exist, for [`Self::restore`].
    pub fn marks(&self) -> Result<Marks, Error> {
        let own = [self.own_chains(&IPV4)?, self.own_chains(&IPV6)?, self.dnat_chains()?].concat();
        Ok(Marks(own.into_iter().filter(|chain| chain.hook.is_none()).collect()))
    }

    /// Restores the recorded settings after somebody has deleted the table. The rules are written by the
    /// next [`Self::guard`].
    pub fn restore(&self, marks: &Marks) -> Result<(), Error> {
        [&IPV4, &IPV6].into_iter().try_for_each(|family| self.restore_family(family, marks))
    }

    fn restore_family(&self, family: &Family, Marks(marks): &Marks) -> Result<(), Error> {
        let mut lost = marks.iter().filter(|chain| chain.family == family.number).peekable();
        if lost.peek().is_none() || !self.own_chains(family)?.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::begin(family.number);
        batch.add_table(&self.table());
        lost.for_each(|chain| {
            batch.add_table(&chain.table);
            batch.add_chain(&chain.table, &chain.name, None);
        });
        batch.commit().map_err(Error::firewall("put back what the node's rules remember"))
    }

    /// Excludes these ports from the source ports of outgoing connections, in addition to those that the
    /// operator has reserved. Only ports in the kernel's range for automatic assignment matter. Must be
    /// called in the node's network namespace, after [`Self::guard`].
    pub fn keep_ports(&self, ports: &BTreeSet<u16>) -> Result<(), Error> {
        let given = given_ports();
        let (before, reserved) = (self.kept_ports()?, ports::reserved());
        let others = &reserved - &before;
        let kept: BTreeSet<u16> = ports.range(given).copied().filter(|port| !others.contains(port)).collect();
        if kept == before && kept.is_subset(&reserved) {
            return Ok(());
        }
        ports::reserve(&(&others | &kept))?;
        for family in [&IPV4, &IPV6] {
            if !self.own_chains(family)?.is_empty() {
                self.write_rules(family, &self.opened(family)?, &kept)?;
            }
        }
        Ok(())
    }

    /// Enables forwarding from the uplink without any rules, for kernels that do not support them; services
    /// need it in any case.
    pub fn forward_unguarded(&self, uplink: &str) -> Result<(), Error> {
        forward_from(uplink)
    }

    /// Whether the rules exist; somebody may have flushed them.
    pub fn is_guarded(&self) -> Result<bool, Error> {
        let own: Vec<Chain> = self.own_chains(&IPV4)?;
        Ok([OUTGOING, PASSING].iter().all(|name| own.iter().any(|chain| chain.name == *name)))
    }

    /// Removes the rules, and disables forwarding where it was enabled for them.
    pub fn unguard(&self) -> Result<(), Error> {
        self.close_doors()?;
        self.remove_loopback_rules()?;
        self.forward_ports(&BTreeSet::new())?;
        [&IPV4, &IPV6].into_iter().try_for_each(|family| self.unguard_family(family))
    }

    fn unguard_family(&self, family: &Family) -> Result<(), Error> {
        // If the kernel cannot list rules, it has none of ours.
        let Ok(own) = self.own_chains(family) else { return Ok(()) };
        if own.is_empty() {
            return Ok(());
        }
        opened(&own).iter().try_for_each(|held| family.close_again(held))?;
        reverse_path::restore(&own)?;
        let kept = ports::kept(&own);
        if !kept.is_empty() {
            ports::reserve(&(&ports::reserved() - &kept))?;
        }
        let table = self.table();
        let mut batch = Batch::begin(family.number);
        batch.add_table(&table);
        batch.remove_table(&table);
        batch.commit().map_err(Error::firewall("remove the node's rules"))
    }

    /// Foreign chains that drop packets from allocations by default. Only their owners can change that.
    pub fn refused_by(&self) -> Result<Vec<Refusal>, Error> {
        let all = list()?;
        let is_to_be_told = |chain: &&Chain| {
            [NFPROTO_INET, NFPROTO_IPV4].contains(&chain.family)
                && self.refuses(chain)
                && doors::door(chain, &all).is_none()
                && !knows_interfaces(LINK_PREFIX, chain, TABLE_PREFIX).unwrap_or(false)
        };
        let refusal = |chain: &Chain| Refusal {
            chain: chain.name.clone(),
            table: chain.table.clone(),
            by_node: chain.hook == Some(INPUT),
        };
        Ok(all.iter().filter(is_to_be_told).map(refusal).collect())
    }

    /// Whether a chain drops packets by default, which our own table cannot prevent. firewalld's chains do
    /// so by their last rule.
    fn refuses(&self, chain: &Chain) -> bool {
        let is_asked = [Some(FORWARD), Some(INPUT)].contains(&chain.hook);
        is_asked && (chain.drops || chain.table == FIREWALLD) && chain.table != self.table()
    }

    fn write_rules(&self, family: &Family, opened: &Opened, kept: &BTreeSet<u16>) -> Result<(), Error> {
        let (table, prefix) = (self.table(), self.link_prefix());
        let before = self.own_chains(family)?;
        let mut batch = Batch::begin(family.number);
        // Adding the table first allows removing it unconditionally. The batch is atomic, and connections
        // survive it.
        batch.add_table(&table);
        batch.remove_table(&table);
        batch.add_table(&table);
        let hook = |number, priority, kind| Some(Hook { number, priority, kind });
        batch.add_chain(&table, OUTGOING, hook(POSTROUTING, SOURCE_NAT_PRIORITY, "nat"));
        batch.add_chain(&table, PASSING, hook(FORWARD, FILTER_PRIORITY, "filter"));
        opened.iter().for_each(|(link, mark)| batch.add_chain(&table, &format!("{mark}{link}"), None));
        if family.number == NFPROTO_IPV4 {
            ports::chains(kept).for_each(|name| batch.add_chain(&table, &name, None));
        }
        let others = offloads::chains(&before).chain(reverse_path::chains(&before));
        others.for_each(|name| batch.add_chain(&table, name, None));
        for rule in outgoing(&prefix, &ports::free(&(&ports::reserved() | kept))) {
            batch.add_rule(&table, OUTGOING, rule.steps());
        }
        for rule in passing(&prefix, opened) {
            batch.add_rule(&table, PASSING, rule.steps());
        }
        batch.commit().map_err(Error::firewall("write the node's rules"))
    }

    fn opened(&self, family: &Family) -> Result<Opened, Error> {
        Ok(opened(&self.own_chains(family)?))
    }

    /// The ports that [`Self::keep_ports`] has reserved in addition to the operator's.
    fn kept_ports(&self) -> Result<BTreeSet<u16>, Error> {
        Ok(ports::kept(&self.own_chains(&IPV4)?))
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
fn given_ports() -> RangeInclusive<u16> {
    node::port_range(LOCAL_PORT_RANGE).unwrap_or(LOCAL_PORTS)
}

/// The kernel parameter in which some of these ports are no longer reserved.
pub(crate) fn lacks_ports(ports: &BTreeSet<u16>) -> Option<&'static str> {
    let mut given = ports.range(given_ports()).peekable();
    given.peek()?;
    let reserved = ports::reserved();
    given.any(|port| !reserved.contains(port)).then_some(ports::RESERVED)
}

fn opened(own: &[Chain]) -> Opened {
    let marked = |chain: &Chain| {
        [OPENED, EXCEPTED].into_iter().find_map(|mark| Some((chain.name.strip_prefix(mark)?.to_owned(), mark)))
    };
    own.iter().filter_map(marked).collect()
}

fn list() -> Result<Vec<Chain>, Error> {
    chains().map_err(Error::firewall("list the chains of nf_tables"))
}

/// Rules for masquerading. Replies arrive at the node's address, where ports of services take
/// precedence, so `ports` must not contain any of those. Packets from an engine's containers into the
/// mesh also get the node's address there, because other nodes have a route to it.
fn outgoing(prefix: &str, ports: &RangeInclusive<u16>) -> Vec<Rule> {
    let masquerade = |matches| Rule { matches, action: Action::Masquerade(ports.clone()) };
    let leaving = masquerade(vec![from(prefix, true), to(prefix, false)]);
    let entering = ENGINES.map(|engine| masquerade(vec![from_link(engine), to(prefix, true)]));
    [leaving].into_iter().chain(entering).collect()
}

fn passing(prefix: &str, opened: &Opened) -> Vec<Rule> {
    let rule = |matches: Vec<Match>, action| Rule { matches, action };
    let inwards = || vec![from(prefix, false), to(prefix, true)];
    let wanted = [State::Known, State::Translated];
    let mut rules = wanted.map(|state| rule([inwards(), vec![Match::State(state)]].concat(), Action::Accept)).to_vec();
    rules.extend(ENGINES.map(|engine| rule(vec![from_link(engine), to(prefix, true)], Action::Accept)));
    rules.push(rule(inwards(), Action::Drop));
    // Such a packet would leave with a source address that is unknown outside.
    rules.push(rule(vec![from(prefix, true), to(prefix, false), Match::State(State::Invalid)], Action::Drop));
    rules.extend(opened.keys().map(|link| elsewhere(prefix, link)));
    rules
}

/// Keeps an interface that forwards for us from forwarding to anybody else.
fn elsewhere(prefix: &str, link: &str) -> Rule {
    let from = if link == six::ALL { from(prefix, false) } else { from_link(link) };
    Rule { matches: vec![from, to(prefix, false)], action: Action::Drop }
}

fn from(prefix: &str, holds: bool) -> Match {
    Match::From { prefix: prefix.to_owned(), holds }
}

fn from_link(link: &str) -> Match {
    Match::FromLink(link.to_owned())
}

fn to(prefix: &str, holds: bool) -> Match {
    Match::To { prefix: prefix.to_owned(), holds }
}

/// Disables forwarding from an interface, if that still exists.
fn close(link: &str) -> Result<(), Error> {
    let path = forwarding_path(link);
    if Path::new(&path).exists() { sysctl(&path, "0") } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_become_the_steps_that_the_kernel_knows() {
        let names = |rule: &Rule| rule.steps().into_iter().map(|(name, _)| name).collect::<Vec<_>>();
        for masquerade in outgoing("mc12", &LOCAL_PORTS) {
            assert_eq!(
                names(&masquerade),
                ["meta", "cmp", "meta", "cmp", "counter", "immediate", "immediate", "masq"],
                "{masquerade:?}"
            );
        }
        let rules = passing("mc12", &Opened::from([("eth0".to_owned(), OPENED)]));
        assert_eq!(names(&rules[0])[4..7], ["ct", "bitwise", "cmp"]);
        assert_eq!(names(&rules[2]), ["meta", "cmp", "meta", "cmp", "counter", "immediate"]);
    }
}
