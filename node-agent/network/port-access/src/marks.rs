//! Follows the marks that rules give to the packets of some clients, and to their connections.

use crate::Clients;
use crate::matching::{Matched, Packet};
use crate::ruleset::{Byte, Element, Field, MarkChange};
use std::collections::BTreeMap;

/// Rules could double the number of groups again and again. Beyond this one, further marks are unknown.
const GROUPS_MAX: usize = 64;

/// `None` if it is unknown.
pub(crate) type Mark = Option<[u8; 4]>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Marks {
    pub packet: Mark,
    pub connection: Mark,
}

/// All clients, grouped by their marks.
pub(crate) struct MarkedClients(BTreeMap<Marks, Clients>);

/// Whether the clients are sure to pass a rule's tests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Certainty {
    Sure,
    Possible,
}

impl Marks {
    pub const NONE: Self = Self { packet: Some([0; 4]), connection: Some([0; 4]) };
}

pub(crate) fn reads_marks(operand: &[Byte]) -> bool {
    operand.iter().any(|byte| matches!(byte.field, Field::Mark | Field::ConnectionMark))
}

impl MarkedClients {
    pub fn new(all: Clients) -> Self {
        Self([(Marks::NONE, all)].into())
    }

    pub fn matches(&self, packet: &mut Packet<'_>, operand: &[Byte], elements: &[Element]) -> Matched {
        let mut all = Matched::default();
        for (marks, clients) in &self.0 {
            packet.marks = *marks;
            let matched = packet.matches(operand, elements);
            all.clients = all.clients.union(&matched.clients.intersection(clients));
            all.doubt = all.doubt.or(matched.doubt);
        }
        all
    }

    pub fn change(&mut self, packet: &mut Packet<'_>, change: &MarkChange, hit: &Clients, certainty: Certainty) {
        let is_exact = certainty == Certainty::Sure && self.0.len() < GROUPS_MAX;
        let settle = |before: Mark, after: Mark| after.filter(|_| is_exact || after == before);
        for (before, clients) in std::mem::take(&mut self.0) {
            packet.marks = before;
            let after = Marks {
                packet: settle(before.packet, packet.mark(&change.packet)),
                connection: settle(before.connection, packet.mark(&change.connection)),
            };
            self.add(before, &clients.without(hit));
            self.add(after, &clients.intersection(hit));
        }
    }

    fn add(&mut self, marks: Marks, clients: &Clients) {
        if !clients.is_empty() {
            let group = self.0.entry(marks).or_default();
            *group = group.union(clients);
        }
    }
}
