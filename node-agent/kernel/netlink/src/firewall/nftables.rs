//! Encodes nf_tables messages (linux/netfilter/nf_tables.h, nfnetlink.h): atomic batches, and the list of
//! chains. Independent of the purpose of the rules.

use crate::message::{
    ACK, APPEND, Attributes, CREATE, DUMP, ERROR, FAMILY_HEADER, REQUEST, attributes_in, check_ack, dump, message,
    messages_in,
};
use nix::libc::NETLINK_NETFILTER;
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::packet_core::NlaBuffer;
use std::io;

// Message types, with the subsystem in the high byte.
const SUBSYSTEM: u16 = 10;
const NEW_TABLE: u16 = SUBSYSTEM << 8;
const GET_TABLE: u16 = SUBSYSTEM << 8 | 1;
const DEL_TABLE: u16 = SUBSYSTEM << 8 | 2;
const NEW_CHAIN: u16 = SUBSYSTEM << 8 | 3;
const GET_CHAIN: u16 = SUBSYSTEM << 8 | 4;
const DEL_CHAIN: u16 = SUBSYSTEM << 8 | 5;
const NEW_RULE: u16 = SUBSYSTEM << 8 | 6;
const GET_RULE: u16 = SUBSYSTEM << 8 | 7;
const DEL_RULE: u16 = SUBSYSTEM << 8 | 8;
const NEW_SET: u16 = SUBSYSTEM << 8 | 9;
const GET_SET: u16 = SUBSYSTEM << 8 | 10;
const NEW_ELEMENTS: u16 = SUBSYSTEM << 8 | 12;
const GET_ELEMENTS: u16 = SUBSYSTEM << 8 | 13;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;

// Attributes of tables, chains and rules.
const NAME_OF_TABLE: u16 = 1;
const CHAIN_TABLE: u16 = 1;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const CHAIN_POLICY: u16 = 5;
const CHAIN_TYPE: u16 = 7;
const HOOK_NUMBER: u16 = 1;
const HOOK_PRIORITY: u16 = 2;
const HOOK_DEVICE: u16 = 3;
const HOOK_DEVICES: u16 = 4;
const SET_TABLE: u16 = 1;
const SET_NAME: u16 = 2;
const RULE_TABLE: u16 = 1;
const RULE_CHAIN: u16 = 2;
const RULE_HANDLE: u16 = 3;
const RULE_EXPRESSIONS: u16 = 4;
const RULE_COMPAT: u16 = 5;
const RULE_POSITION: u16 = 6;
const RULE_USER_DATA: u16 = 7;
const COMPAT_PROTOCOL: u16 = 1;
const COMPAT_FLAGS: u16 = 2;
const LIST_ELEMENT: u16 = 1;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
pub const DATA_VALUE: u16 = 1;

/// An expression of a rule: the kernel's name for it and its parameters.
pub type Expression = (&'static str, Attributes);

/// Where a base chain is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hook {
    pub number: u32,
    pub priority: i32,
    /// `filter` or `nat`.
    pub kind: &'static str,
}

/// Hook numbers, the same for IPv4 and IPv6.
pub const PREROUTING: u32 = 0;
pub const INPUT: u32 = 1;
pub const FORWARD: u32 = 2;
pub const OUTPUT: u32 = 3;
pub const POSTROUTING: u32 = 4;

/// The sequence numbers of our changes, which their notifications repeat. Other programs count from zero or from the time.
pub const OWN_SEQUENCES: std::ops::RangeInclusive<u32> = 0xd6c0_0000..=0xd6cf_ffff;

/// Changes that the kernel applies atomically.
#[derive(Debug)]
pub struct Batch {
    /// Address family of the tables, as in linux/netfilter.h.
    family: u8,
    bytes: Vec<u8>,
    sequence: u32,
}

impl Batch {
    pub fn begin(family: u8) -> Self {
        let mut batch = Self { family, bytes: Vec::new(), sequence: *OWN_SEQUENCES.start() };
        batch.push(BATCH_BEGIN, REQUEST, 0, SUBSYSTEM, Attributes::default());
        batch
    }

    pub fn add_table(&mut self, table: &str) {
        self.change(NEW_TABLE, CREATE, Attributes::default().text(NAME_OF_TABLE, table));
    }

    pub fn remove_table(&mut self, table: &str) {
        self.change(DEL_TABLE, 0, Attributes::default().text(NAME_OF_TABLE, table));
    }

    /// Adds a chain. Without a hook it never processes packets.
    pub fn add_chain(&mut self, table: &str, name: &str, hook: Option<Hook>) {
        let mut chain = Attributes::default().text(CHAIN_TABLE, table).text(CHAIN_NAME, name);
        if let Some(Hook { number, priority, kind }) = hook {
            let position =
                Attributes::default().number(HOOK_NUMBER, number).number(HOOK_PRIORITY, priority.cast_unsigned());
            chain = chain.nested(CHAIN_HOOK, position).text(CHAIN_TYPE, kind);
        }
        self.change(NEW_CHAIN, CREATE, chain);
    }

    pub fn remove_chain(&mut self, table: &str, name: &str) {
        self.change(DEL_CHAIN, 0, Attributes::default().text(CHAIN_TABLE, table).text(CHAIN_NAME, name));
    }

    /// Appends a rule to a chain. The kernel answers only if it refuses the rule: the acknowledgements of some
    /// hundred rules would overflow the socket's buffer.
    pub fn add_rule(&mut self, table: &str, chain: &str, expressions: Vec<Expression>) {
        let rule = rule(table, chain).nested(RULE_EXPRESSIONS, elements(expressions));
        self.push(NEW_RULE, REQUEST | CREATE | APPEND, self.family, 0, rule);
    }

    /// Inserts a rule after the one with this handle, or else at the beginning, with a comment that identifies it.
    /// `protocol` is the one that its iptables extensions need.
    pub fn insert_rule(
        &mut self,
        chain: &Chain,
        after: Option<u64>,
        expressions: Vec<Expression>,
        protocol: Option<u8>,
        comment: &str,
    ) {
        let mut rule = rule(&chain.table, &chain.name)
            .nested(RULE_EXPRESSIONS, elements(expressions))
            .bytes(RULE_USER_DATA, &user_data(comment));
        if let Some(protocol) = protocol {
            let compat = Attributes::default().number(COMPAT_PROTOCOL, protocol.into()).number(COMPAT_FLAGS, 0);
            rule = rule.nested(RULE_COMPAT, compat);
        }
        match after {
            Some(handle) => self.change(NEW_RULE, CREATE | APPEND, rule.bytes(RULE_POSITION, &handle.to_be_bytes())),
            None => self.change(NEW_RULE, CREATE, rule),
        }
    }

    pub fn remove_rule(&mut self, table: &str, chain: &str, handle: u64) {
        self.change(DEL_RULE, 0, rule(table, chain).bytes(RULE_HANDLE, &handle.to_be_bytes()));
    }

    /// Applies the changes in the calling thread's network namespace.
    pub fn commit(mut self) -> io::Result<()> {
        self.push(BATCH_END, REQUEST, 0, SUBSYSTEM, Attributes::default());
        let socket = netlink_message::Socket::new(NETLINK_NETFILTER)?;
        // The kernel accepts only what fits into the socket's buffer, by default some hundred rules. If that
        // cannot be enlarged, sending a longer batch fails.
        let _ = setsockopt(&socket, sockopt::SndBufForce, &self.bytes.len());
        socket.send(&self.bytes, 0)?;
        // The kernel has responded to all messages when sending returns.
        socket.set_nonblocking(true)?;
        let mut answered = false;
        loop {
            match socket.recv_from_full() {
                Ok((datagram, _)) => {
                    answered = true;
                    for message in messages_in(&datagram) {
                        let message = message?;
                        if message.message_type() == ERROR {
                            check_ack(message.payload())?;
                        }
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && answered => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    fn change(&mut self, kind: u16, flags: u16, attributes: Attributes) {
        self.push(kind, REQUEST | ACK | flags, self.family, 0, attributes);
    }

    fn push(&mut self, kind: u16, flags: u16, family: u8, resource: u16, attributes: Attributes) {
        self.sequence += 1;
        self.bytes.extend(message(kind, flags, self.sequence, family, resource, &attributes));
    }
}

fn rule(table: &str, chain: &str) -> Attributes {
    Attributes::default().text(RULE_TABLE, table).text(RULE_CHAIN, chain)
}

fn elements(expressions: Vec<Expression>) -> Attributes {
    expressions.into_iter().fold(Attributes::default(), |elements, (name, parameters)| {
        let expression = Attributes::default().text(EXPRESSION_NAME, name).nested(EXPRESSION_DATA, parameters);
        elements.nested(LIST_ELEMENT, expression)
    })
}

/// Encodes a comment like `nft` and `iptables`: type 0, length, and a zero-terminated text.
fn user_data(comment: &str) -> Vec<u8> {
    let length = u8::try_from(comment.len() + 1).expect("our comments are short");
    [&[0, length], comment.as_bytes(), &[0]].concat()
}

/// A chain as the kernel lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// Address family of the table, as in linux/netfilter.h.
    pub family: u8,
    pub table: String,
    pub name: String,
    /// Number of the hook; `None` if this is not a base chain.
    pub hook: Option<u32>,
    pub priority: i32,
    /// The interfaces of a hook that belongs to some.
    pub devices: Vec<String>,
    /// Whether packets that reach the end of the chain are dropped.
    pub drops: bool,
}

/// Lists all chains in the calling thread's network namespace.
pub fn chains() -> io::Result<Vec<Chain>> {
    dump(NETLINK_NETFILTER, &message(GET_CHAIN, REQUEST | DUMP, 1, 0, 0, &Attributes::default()), NEW_CHAIN, chain)
}

/// Lists the rules of a chain in their order. `parse` gets the attributes of each.
pub fn rules<T>(of: &Chain, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let request = message(GET_RULE, REQUEST | DUMP, 1, of.family, 0, &rule(&of.table, &of.name));
    dump(NETLINK_NETFILTER, &request, NEW_RULE, |payload| parse(payload.get(FAMILY_HEADER..)?))
}

/// Lists all tables. `parse` gets the family and the attributes of each.
pub fn tables<T>(parse: impl Fn(u8, &[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let request = message(GET_TABLE, REQUEST | DUMP, 1, 0, 0, &Attributes::default());
    dump(NETLINK_NETFILTER, &request, NEW_TABLE, |payload| parse(*payload.first()?, payload.get(FAMILY_HEADER..)?))
}

/// Reads the description of a set.
pub fn set<T>(family: u8, table: &str, name: &str, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<T> {
    let request = message(GET_SET, REQUEST | ACK, 1, family, 0, &set_named(table, name));
    let mut found = dump(NETLINK_NETFILTER, &request, NEW_SET, |payload| parse(payload.get(FAMILY_HEADER..)?))?;
    found.pop().ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Lists the elements of a set. `parse` gets the attributes of each message, which has many.
pub fn set_elements<T>(family: u8, table: &str, name: &str, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let request = message(GET_ELEMENTS, REQUEST | DUMP, 1, family, 0, &set_named(table, name));
    dump(NETLINK_NETFILTER, &request, NEW_ELEMENTS, |payload| parse(payload.get(FAMILY_HEADER..)?))
}

fn set_named(table: &str, name: &str) -> Attributes {
    Attributes::default().text(SET_TABLE, table).text(SET_NAME, name)
}

fn chain(payload: &[u8]) -> Option<Chain> {
    let (header, attributes) = payload.split_at_checked(FAMILY_HEADER)?;
    let mut chain = Chain { family: header[0], ..Chain::default() };
    for attribute in attributes_in(attributes) {
        match attribute.kind_bare() {
            CHAIN_TABLE => chain.table = text(&attribute),
            CHAIN_NAME => chain.name = text(&attribute),
            CHAIN_POLICY => chain.drops = number(attribute.value()) == Some(0),
            CHAIN_HOOK => {
                for inner in attributes_in(attribute.value()) {
                    match inner.kind_bare() {
                        HOOK_NUMBER => chain.hook = number(inner.value()),
                        HOOK_PRIORITY => chain.priority = number(inner.value())?.cast_signed(),
                        HOOK_DEVICE => chain.devices.push(text(&inner)),
                        HOOK_DEVICES => chain.devices.extend(attributes_in(inner.value()).map(|name| text(&name))),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    Some(chain)
}

fn text(attribute: &NlaBuffer<'_>) -> String {
    String::from_utf8_lossy(attribute.value()).trim_end_matches('\0').to_owned()
}

fn number(value: &[u8]) -> Option<u32> {
    value.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}
