//! Messages of the netlink families that rtnetlink does not cover: nf_tables and generic netlink.

pub use netlink_message::{ACK, APPEND, CREATE, DUMP, ERROR, REQUEST, attributes_in, check_ack, messages_in};
use netlink_message::{NESTED, Socket, attribute, exchange_until, numbered_message};
use std::io;
use std::ops::ControlFlow;

/// `struct nfgenmsg`, or `struct genlmsghdr`, whose command is in the place of the family.
pub const FAMILY_HEADER: usize = 4;

/// A sequence of encoded attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    pub fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.extend(attribute(kind, value));
        self
    }

    pub fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub fn nested(self, kind: u16, inner: Self) -> Self {
        self.bytes(kind | NESTED, &inner.0)
    }
}

/// Sends a request for a dump or an acknowledgement, and returns all response messages of one type.
pub fn dump<T>(protocol: i32, request: &[u8], wanted: u16, read: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let mut found = Vec::new();
    has_any(protocol, request, wanted, |payload| {
        found.extend(read(payload));
        false
    })?;
    Ok(found)
}

/// As [`dump`], but reads only until `visit` returns true, and returns whether it has.
pub fn has_any(protocol: i32, request: &[u8], wanted: u16, mut visit: impl FnMut(&[u8]) -> bool) -> io::Result<bool> {
    let found = exchange_until(&Socket::new(protocol)?, request, |kind, payload| {
        if kind == wanted && visit(payload) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(found.is_some())
}

pub fn message(kind: u16, flags: u16, sequence: u32, family: u8, resource: u16, attributes: &Attributes) -> Vec<u8> {
    numbered_message(kind, flags, sequence, &[&[family, 0], &resource.to_be_bytes(), &attributes.0])
}
