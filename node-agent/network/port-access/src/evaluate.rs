//! Follows the first packets of all clients through a ruleset.
//!
//! A rule that cannot be evaluated may match or not, so its packets go both ways. A client is admitted only if none of its
//! ways ends in a denial.

use crate::clients::Clients;
use crate::marks::{Certainty, MarkedClients, Marks, reads_marks};
use crate::matching::{Destination, Matched, Packet};
use crate::ruleset::{Action, Byte, Element, Family, Hook, Rule, Ruleset, Stage, Table, Test};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;

// The bits of a connection's state, as nf_tables has them.
const INVALID: u32 = 1;
const NEW: u32 = 1 << 3;
const UNTRACKED: u32 = 1 << 6;
/// The priority at which connection tracking sees a packet in prerouting.
const TRACKING_PRIORITY: i32 = -200;
/// Chains that jump to each other along many paths could otherwise take exponential time.
const RULES_PER_PORT_MAX: usize = 1_000_000;
/// The kernel's own limit for nf_tables is 16.
const DEPTH_MAX: usize = 64;
/// The result for a set with more elements than this is kept from one port to the next.
const SMALL_SET_MAX: usize = 16;

/// What the firewall does with new connections to one address, by one protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdicts {
    /// By the first of the ports that have the verdict. There is one for port 0.
    from_port: BTreeMap<u16, Verdict>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// `None` for everybody.
    pub admitted: Option<Arc<Clients>>,
    /// Whether some clients are sent elsewhere, so that the port is in use.
    pub is_redirected: bool,
    pub caveat: Option<Caveat>,
}

/// A rule whose effect at a port differs from that in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caveat {
    pub table: String,
    pub chain: String,
    /// What could not be evaluated. `None` for a limit, which is not applied.
    pub unknown: Option<String>,
}

impl Ruleset {
    pub fn evaluate(&self, to: &Destination) -> Verdicts {
        let mut hooks: Vec<(&Table, &Hook)> = Vec::new();
        for table in self.tables.iter().filter(|table| table.sees(to)) {
            let sees = |hook: &&Hook| hook.stage != Stage::Ingress || hook.devices.contains(&to.interface);
            hooks.extend(table.hooks.iter().filter(sees).map(|hook| (table, hook)));
        }
        hooks.sort_by_key(|(_, hook)| (hook.stage, hook.priority));

        // One run decides for all ports up to the next one that some rule on its way tells apart.
        let mut from_port: BTreeMap<u16, Verdict> = BTreeMap::new();
        let mut large_sets = BTreeMap::new();
        let mut next = Some(0);
        while let Some(port) = next {
            let mut run = Run::new(to, port, &mut large_sets);
            let verdict = run.through(&hooks);
            next = run.packet.last_equal_port.checked_add(1);
            if from_port.values().next_back() != Some(&verdict) {
                from_port.insert(port, verdict);
            }
        }
        Verdicts { from_port }
    }
}

impl Table {
    fn sees(&self, to: &Destination) -> bool {
        self.family != if to.address.is_ipv4() { Family::Ipv6 } else { Family::Ipv4 }
    }
}

impl Verdicts {
    pub fn at(&self, port: u16) -> &Verdict {
        self.from_port.range(..=port).next_back().map(|(_, verdict)| verdict).expect("port 0 has a verdict")
    }

    pub fn by_range(&self) -> impl Iterator<Item = (RangeInclusive<u16>, &Verdict)> {
        let ends = self.from_port.keys().skip(1).map(|next| next - 1).chain([u16::MAX]);
        self.from_port.iter().zip(ends).map(|((first, verdict), last)| (*first..=last, verdict))
    }

    pub fn admits_everybody(&self) -> bool {
        self.from_port.values().all(|verdict| verdict.admitted.is_none())
    }

    /// Opens these ports to everybody.
    pub fn exempt(&mut self, ports: impl IntoIterator<Item = u16>) {
        for port in ports {
            let before = self.at(port).clone();
            let open = Verdict { admitted: None, caveat: None, ..before.clone() };
            if let Some(next) = port.checked_add(1) {
                self.from_port.entry(next).or_insert(before);
            }
            self.from_port.insert(port, open);
        }
        let mut previous = None;
        self.from_port.retain(|_, verdict| previous.replace(verdict.clone()).as_ref() != Some(verdict));
    }
}

impl Verdict {
    pub fn is_closed(&self) -> bool {
        self.admitted.as_ref().is_some_and(|admitted| admitted.is_empty())
    }
}

impl fmt::Display for Caveat {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { table, chain, unknown } = self;
        match unknown {
            Some(unknown) => write!(
                formatter,
                "chain {chain} of table {table} has a rule with {unknown}, which meshctl cannot evaluate, so whoever it might \
                 deny is denied; accept the port before that rule"
            ),
            None => write!(formatter, "the limit in chain {chain} of table {table} does not apply here"),
        }
    }
}

/// The way of the packets for one port.
struct Run<'a> {
    packet: Packet<'a>,
    marked: MarkedClients,
    /// Results by the address of a set's elements and by operand.
    large_sets: &'a mut BTreeMap<(usize, Vec<Byte>), Rc<Matched>>,
    denied: Clients,
    is_redirected: bool,
    is_untracked: bool,
    unknown: Option<Caveat>,
    limit: Option<Caveat>,
    rules_left: usize,
}

/// The packets in a chain.
struct Passage<'t> {
    table: &'t Table,
    chain: &'t str,
    depth: usize,
    /// Those that reach the next rule.
    left: Clients,
    returned: Clients,
}

/// The clients that pass a rule's tests.
struct Hit<'r> {
    clients: Clients,
    reservations: Reservations<'r>,
    /// Whether they do so while they stay below its limits.
    passes_limits: bool,
}

/// What is special about a rule's match.
#[derive(Clone, Copy, Default)]
struct Reservations<'r> {
    unknown: Option<&'r str>,
    has_limit: bool,
}

impl<'a> Run<'a> {
    fn new(to: &'a Destination, port: u16, large_sets: &'a mut BTreeMap<(usize, Vec<Byte>), Rc<Matched>>) -> Self {
        Self {
            packet: Packet { to, port, last_equal_port: u16::MAX, connection_state: INVALID, marks: Marks::NONE },
            marked: MarkedClients::new(Clients::all_like(to.address)),
            large_sets,
            denied: Clients::default(),
            is_redirected: false,
            is_untracked: false,
            unknown: None,
            limit: None,
            rules_left: RULES_PER_PORT_MAX,
        }
    }

    fn through(&mut self, hooks: &[(&Table, &Hook)]) -> Verdict {
        let all = Clients::all_like(self.packet.to.address);
        for (table, hook) in hooks {
            if (hook.stage, hook.priority) > (Stage::Prerouting, TRACKING_PRIORITY) && !self.is_untracked {
                self.packet.connection_state = NEW;
            }
            let undecided = self.chain(table, &hook.chain, all.without(&self.denied), 0);
            if hook.drops {
                self.denied = self.denied.union(&undecided);
            }
        }
        let is_restricted = !self.denied.is_empty();
        Verdict {
            admitted: is_restricted.then(|| Arc::new(all.without(&self.denied))),
            is_redirected: self.is_redirected,
            caveat: self.unknown.take().filter(|_| is_restricted).or(self.limit.take()),
        }
    }

    /// Returns the clients that leave the chain without a verdict.
    fn chain(&mut self, table: &Table, chain: &str, arriving: Clients, depth: usize) -> Clients {
        let mut passage = Passage { table, chain, depth, left: arriving, returned: Clients::default() };
        for rule in table.chains.get(chain).into_iter().flatten() {
            if passage.left.is_empty() {
                break;
            }
            if self.rules_left == 0 || depth > DEPTH_MAX {
                let reservations = Reservations { unknown: Some("too many jumps"), has_limit: false };
                let all = std::mem::take(&mut passage.left);
                self.act(&mut passage, &Action::Deny, all, reservations);
                self.packet.last_equal_port = u16::MAX;
                break;
            }
            self.rules_left -= 1;
            self.rule(&mut passage, rule);
        }
        passage.returned.union(&passage.left)
    }

    fn rule(&mut self, passage: &mut Passage<'_>, rule: &Rule) {
        // All tests read the marks from before the rule.
        let has_effect = rule.action != Action::Continue || rule.untracks;
        let hit = if has_effect { self.hit(&passage.left, &rule.tests) } else { None };
        if let Some(change) = &rule.marks
            && let Some(marked) = self.hit(&passage.left, &rule.tests[..change.after_tests])
            && marked.passes_limits
        {
            let certainty = if marked.reservations.unknown.is_some() { Certainty::Possible } else { Certainty::Sure };
            self.marked.change(&mut self.packet, change, &marked.clients, certainty);
        }

        let Some(Hit { clients, reservations, passes_limits }) = hit else { return };
        if passes_limits {
            if rule.untracks {
                self.is_untracked = true;
                self.packet.connection_state = UNTRACKED;
            }
            self.act(passage, &rule.action, clients, reservations);
        } else if rule.action != Action::Continue {
            self.limit.get_or_insert_with(|| passage.caveat(None));
        }
    }

    /// `None` if no client passes the tests.
    fn hit<'r>(&mut self, arriving: &Clients, tests: &'r [Test]) -> Option<Hit<'r>> {
        // The tests are evaluated before any set is intersected, because most rules are for other ports.
        let mut reservations = Reservations::default();
        let mut passes_limits = true;
        let mut conditions = Vec::new();
        for test in tests {
            match test {
                Test::Constant(true) => {}
                Test::Constant(false) => return None,
                Test::Limit(passes) => {
                    reservations.has_limit = true;
                    passes_limits &= passes;
                }
                Test::Unknown(name) => reservations.unknown = Some(name),
                Test::Listed { .. } => reservations.unknown = Some("a list that is not of plain addresses"),
                Test::Within { operand, elements, is_inverted } => {
                    let matched = self.matches(operand, elements);
                    if matched.clients.is_empty() && !is_inverted {
                        return None;
                    }
                    reservations.unknown = reservations.unknown.or(matched.doubt);
                    if matched.doubt.is_none() || !is_inverted {
                        conditions.push((matched, *is_inverted));
                    }
                }
            }
        }
        let mut hit = arriving.clone();
        for (matched, is_inverted) in conditions {
            hit = if is_inverted { hit.without(&matched.clients) } else { hit.intersection(&matched.clients) };
        }
        (!hit.is_empty()).then_some(Hit { clients: hit, reservations, passes_limits })
    }

    fn matches(&mut self, operand: &[Byte], elements: &[Element]) -> Rc<Matched> {
        if reads_marks(operand) {
            return Rc::new(self.marked.matches(&mut self.packet, operand, elements));
        }
        if elements.len() <= SMALL_SET_MAX || !Packet::is_fixed(operand) {
            return Rc::new(self.packet.matches(operand, elements));
        }
        let known = self.large_sets.entry((elements.as_ptr().addr(), operand.to_vec()));
        Rc::clone(known.or_insert_with(|| Rc::new(self.packet.matches(operand, elements))))
    }

    fn act(&mut self, passage: &mut Passage<'_>, action: &Action, hit: Clients, reservations: Reservations<'_>) {
        if hit.is_empty() || *action == Action::Continue {
            return;
        }
        if let Action::Dispatch(operand, elements) = action {
            return self.dispatch(passage, operand, elements, hit, reservations);
        }
        match reservations.unknown {
            Some(name) => drop(self.unknown.get_or_insert_with(|| passage.caveat(Some(name)))),
            None => passage.left = passage.left.without(&hit),
        }
        // A limit before a jump or a denial usually limits a log or a reply, and the rest is dropped.
        if reservations.has_limit && matches!(action, Action::Accept | Action::Return) {
            self.limit.get_or_insert_with(|| passage.caveat(None));
        }
        match action {
            Action::Accept | Action::Continue | Action::Dispatch(..) => {}
            Action::Deny => self.denied = self.denied.union(&hit),
            Action::Redirect => self.is_redirected = true,
            Action::Return => passage.returned = passage.returned.union(&hit),
            Action::Jump(target) => {
                passage.left = passage.left.union(&self.chain(passage.table, target, hit, passage.depth + 1));
            }
            Action::Goto(target) => {
                passage.returned = passage.returned.union(&self.chain(passage.table, target, hit, passage.depth + 1));
            }
        }
    }

    /// Neighbouring elements with the same action are matched together. Earlier ones take precedence.
    fn dispatch(
        &mut self,
        passage: &mut Passage<'_>,
        operand: &[Byte],
        elements: &[Element],
        mut unmatched: Clients,
        reservations: Reservations<'_>,
    ) {
        for alike in elements.chunk_by(|one, next| one.action == next.action) {
            let matched = self.matches(operand, alike);
            if matched.clients.is_empty() {
                continue;
            }
            let hit = unmatched.intersection(&matched.clients);
            if matched.doubt.is_none() {
                unmatched = unmatched.without(&hit);
            }
            let unknown = reservations.unknown.or(matched.doubt);
            self.act(passage, &alike[0].action, hit, Reservations { unknown, ..reservations });
        }
    }
}

impl Passage<'_> {
    fn caveat(&self, unknown: Option<&str>) -> Caveat {
        Caveat { table: self.table.name.clone(), chain: self.chain.to_owned(), unknown: unknown.map(str::to_owned) }
    }
}
