//! Messages of the netlink families that rtnetlink does not cover: nf_tables and generic netlink.

use rtnetlink::packet_core::{Emitable, NetlinkBuffer, NetlinkHeader, NlaBuffer, NlasIterator};
use rtnetlink::sys::{Socket, SocketAddr};
use std::io;

pub const ERROR: u16 = 2;
const DONE: u16 = 3;

// linux/netlink.h
pub const REQUEST: u16 = 1;
pub const ACK: u16 = 4;
pub const DUMP: u16 = 0x300;
pub const CREATE: u16 = 0x400;
pub const APPEND: u16 = 0x800;
const NESTED: u16 = 0x8000;

const HEADER: usize = 16;
/// `struct nfgenmsg`, or `struct genlmsghdr`, whose command is in the place of the family.
pub const FAMILY_HEADER: usize = 4;

/// A sequence of encoded attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    pub fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let length = (4 + value.len()) as u16;
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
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

/// Decodes a sequence of attributes. A malformed sequence has none.
pub fn attributes_in(bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<'_>> {
    NlasIterator::new(bytes).into_iter().flatten()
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
    let socket = connect(protocol)?;
    socket.send(request, 0)?;
    let mut is_found = false;
    let mut is_done = false;
    while !is_done && !is_found {
        let (datagram, _) = socket.recv_from_full()?;
        each_message(&datagram, |kind, payload| {
            match kind {
                DONE => is_done = true,
                ERROR => is_done = check_ack(payload).map(|()| true)?,
                kind if kind == wanted && !is_found => is_found = visit(payload),
                _ => {}
            }
            Ok(())
        })?;
    }
    Ok(is_found)
}

pub fn connect(protocol: i32) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

pub fn message(kind: u16, flags: u16, sequence: u32, family: u8, resource: u16, attributes: &Attributes) -> Vec<u8> {
    let length = HEADER + FAMILY_HEADER + attributes.0.len();
    let mut header = NetlinkHeader::default();
    (header.length, header.message_type, header.flags) = (length as u32, kind, flags);
    header.sequence_number = sequence;
    let mut bytes = Vec::with_capacity(length);
    header.emit(&mut bytes).expect("a header has a fixed size");
    let [high, low] = resource.to_be_bytes();
    bytes.extend([family, 0, high, low]);
    bytes.extend(&attributes.0);
    bytes
}

pub fn each_message(datagram: &[u8], mut visit: impl FnMut(u16, &[u8]) -> io::Result<()>) -> io::Result<()> {
    each_numbered_message(datagram, |kind, _, payload| visit(kind, payload))
}

/// Visits the type, the sequence number and the payload of each message.
pub fn each_numbered_message(
    mut datagram: &[u8],
    mut visit: impl FnMut(u16, u32, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    while datagram.len() >= HEADER {
        let message = NetlinkBuffer::new(datagram).map_err(io::Error::other)?;
        visit(message.message_type(), message.sequence_number(), message.payload())?;
        let length = (message.length() as usize).next_multiple_of(4);
        datagram = datagram.get(length..).unwrap_or_default();
    }
    Ok(())
}

/// Parses an error response. `struct nlmsgerr` begins with the negative error number, or 0 for an
/// acknowledgement.
pub fn check_ack(payload: &[u8]) -> io::Result<()> {
    match payload.first_chunk().map(|bytes| i32::from_ne_bytes(*bytes)) {
        Some(0) => Ok(()),
        Some(number) => Err(io::Error::from_raw_os_error(-number)),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
