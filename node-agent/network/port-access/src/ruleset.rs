//! The rules that an arriving packet passes on its way to a program of the node. Those of nf_tables and of
//! iptables-legacy have the same form here.

use ipnet::IpNet;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

/// The maximum segment size that a client is taken to announce.
pub const USUAL_MSS: u16 = 1460;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    pub tables: Vec<Table>,
    /// Whether it has addresses that come and go without a notification: by a timeout, by a rule, or in an [`AddressList`].
    pub is_volatile: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    pub name: String,
    pub family: Family,
    pub hooks: Vec<Hook>,
    pub chains: BTreeMap<String, Vec<Rule>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Ipv4,
    Ipv6,
    Both,
}

/// Where a chain begins to see packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hook {
    pub stage: Stage,
    pub priority: i32,
    pub chain: String,
    /// The interfaces of [`Stage::Ingress`].
    pub devices: Vec<String>,
    /// Whether packets that reach the chain's end are dropped.
    pub drops: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Ingress,
    Prerouting,
    Input,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    pub tests: Vec<Test>,
    pub action: Action,
    pub marks: Option<MarkChange>,
    /// Whether it exempts the packet from connection tracking.
    pub untracks: bool,
}

/// The marks that a rule gives a packet and its connection. Each is the exclusive or of its operands, which read the earlier marks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MarkChange {
    /// How many of the rule's tests a packet has to pass for that.
    pub after_tests: usize,
    pub packet: Vec<Operand>,
    pub connection: Vec<Operand>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    #[default]
    Continue,
    Accept,
    /// Drops or rejects.
    Deny,
    /// Gives the packet another destination.
    Redirect,
    Return,
    Jump(String),
    Goto(String),
    /// A verdict map. Its elements have the actions.
    Dispatch(Operand, Arc<[Element]>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    Within {
        operand: Operand,
        elements: Arc<[Element]>,
        is_inverted: bool,
    },
    /// Whether an address is in a list that [`Ruleset::resolve_lists`] has not read.
    Listed {
        operand: Operand,
        list: AddressList,
        is_inverted: bool,
    },
    Constant(bool),
    /// A limit on rates or connections, with its result for a client that stays below it.
    Limit(bool),
    /// The name of something that cannot be evaluated.
    Unknown(String),
}

/// A list that iptables keeps outside its tables.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressList {
    /// By its index.
    IpSet(u16),
    /// A list of `-m recent`. `is_timed`: the rule matches only the members that were seen lately, which is not known here.
    Recent { name: String, is_timed: bool },
}

/// An inclusive range of values. Each part of the operand is compared with its own bytes of the bounds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    pub low: Vec<u8>,
    pub high: Vec<u8>,
    pub action: Action,
}

pub type Operand = Vec<Byte>;

/// One byte of an operand: that of its place, masked, and then combined with `xor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Byte {
    pub field: Field,
    pub offset: u32,
    pub mask: u8,
    pub xor: u8,
}

/// What a rule can read. Numbers are in the byte order that nf_tables uses for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    NetworkHeader,
    TransportHeader,
    /// A number in linux/netfilter.h.
    Family,
    EtherType,
    Protocol,
    InterfaceName,
    InterfaceIndex,
    Mark,
    ConnectionMark,
    ConnectionState,
    /// Only zeroes. With [`Byte::xor`], it gives any constant.
    Zero,
    /// The name of something that cannot be evaluated.
    Unknown(&'static str),
}

impl Ruleset {
    /// Replaces each [`Test::Listed`] with a test for the list's members. `read` returns `None` for a list that it cannot express.
    pub fn resolve_lists<E>(&mut self, read: impl Fn(&AddressList) -> Result<Option<Vec<IpNet>>, E>) -> Result<(), E> {
        let mut known = BTreeMap::new();
        for rule in self.tables.iter_mut().flat_map(|table| table.chains.values_mut().flatten()) {
            let mut has_timed_list = false;
            for test in &mut rule.tests {
                let Test::Listed { operand, list, is_inverted } = test else { continue };
                self.is_volatile = true;
                let elements = match known.entry((list.clone(), operand.len())) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        entry.insert(read(list)?.map(|members| elements_of(members, operand.len())))
                    }
                };
                // Whoever is in a timed list may match, so its inverse says nothing about them.
                let is_timed = matches!(list, AddressList::Recent { is_timed: true, .. });
                if let Some(elements) = elements.clone().filter(|_| !(is_timed && *is_inverted)) {
                    has_timed_list |= is_timed;
                    *test = Test::Within { operand: operand.clone(), elements, is_inverted: *is_inverted };
                }
            }
            rule.tests.extend(has_timed_list.then(|| Test::Unknown("`-m recent --seconds`".to_owned())));
        }
        Ok(())
    }
}

/// The members whose addresses have this many bytes, in order.
fn elements_of(mut members: Vec<IpNet>, len: usize) -> Arc<[Element]> {
    let bytes = |address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    members.sort_unstable();
    let ranges = members.into_iter().map(|member| Element::new(&bytes(member.network()), &bytes(member.broadcast())));
    ranges.filter(|range| range.low.len() == len).collect()
}

impl Field {
    pub fn bytes(self, offset: u32, len: u32) -> Operand {
        (offset..offset.saturating_add(len)).map(|offset| Byte { field: self, offset, mask: u8::MAX, xor: 0 }).collect()
    }
}

pub fn constant(value: &[u8]) -> Operand {
    value.iter().map(|byte| Byte { field: Field::Zero, offset: 0, mask: 0, xor: *byte }).collect()
}

/// Applies `mask` and then `xor`, as far as they go.
pub fn masked(mut operand: Operand, mask: &[u8], xor: &[u8]) -> Operand {
    for (byte, mask) in operand.iter_mut().zip(mask) {
        byte.mask &= mask;
        byte.xor &= mask;
    }
    for (byte, xor) in operand.iter_mut().zip(xor) {
        byte.xor ^= xor;
    }
    operand
}

impl Element {
    pub fn new(low: &[u8], high: &[u8]) -> Self {
        Self { low: low.to_vec(), high: high.to_vec(), action: Action::Continue }
    }
}

impl Test {
    pub fn between(operand: Operand, low: &[u8], high: &[u8], is_inverted: bool) -> Self {
        Self::Within { operand, elements: [Element::new(low, high)].into(), is_inverted }
    }

    pub fn equals(operand: Operand, value: &[u8], is_inverted: bool) -> Self {
        Self::between(operand, value, value, is_inverted)
    }
}

impl Rule {
    /// The marks that the rule sets, for a statement at its present end to change.
    pub fn change_marks(&mut self) -> &mut MarkChange {
        self.marks.get_or_insert_with(|| MarkChange {
            after_tests: self.tests.len(),
            packet: vec![Field::Mark.bytes(0, 4)],
            connection: vec![Field::ConnectionMark.bytes(0, 4)],
        })
    }

    /// Makes this a rule that hands its packets to something that may drop them.
    pub fn may_deny(&mut self, name: &str) {
        self.tests.push(Test::Unknown(name.to_owned()));
        self.action = Action::Deny;
    }
}
