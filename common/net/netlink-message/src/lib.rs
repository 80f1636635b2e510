//! Blocking netlink(7) requests with untyped attributes, for nf_tables, sock_diag and others that rtnetlink lacks.

use netlink_core::{DefaultNla, Emitable, NetlinkBuffer, NetlinkHeader, Nla, NlasIterator};
pub use netlink_core::{
    NLA_F_NESTED as NESTED, NLM_F_ACK as ACK, NLM_F_APPEND as APPEND, NLM_F_CREATE as CREATE, NLM_F_DUMP as DUMP,
    NLM_F_REQUEST as REQUEST, NlaBuffer,
};
pub use netlink_sys::Socket;
use std::io;
use std::ops::ControlFlow;

pub const HEADER: usize = NetlinkHeader::LEN;
/// The types of messages that end a response.
pub const ERROR: u16 = 2;
const DONE: u16 = 3;
/// The kernel makes no part of a dump longer.
const DATAGRAM_BYTES_MAX: usize = 1 << 16;

/// Encodes a message whose payload is the concatenation of `body`.
pub fn message(kind: u16, flags: u16, body: &[&[u8]]) -> Vec<u8> {
    numbered_message(kind, flags, 0, body)
}

pub fn numbered_message(kind: u16, flags: u16, sequence: u32, body: &[&[u8]]) -> Vec<u8> {
    let body = body.concat();
    let mut header = NetlinkHeader::default();
    header.length = (HEADER + body.len()) as u32;
    header.message_type = kind;
    header.flags = flags;
    header.sequence_number = sequence;
    let mut bytes = Vec::new();
    header.emit(&mut bytes).expect("a header has a fixed size");
    [bytes, body].concat()
}

/// Encodes an attribute, whose value must be shorter than 64 KiB.
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Nla::emit(&DefaultNla::new(kind, value.to_vec()), &mut bytes).expect("no request has such a long value");
    bytes
}

/// Decodes a sequence of attributes. A malformed sequence has none.
pub fn attributes_in(bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<'_>> {
    NlasIterator::new(bytes).into_iter().flatten()
}

/// The value of the first attribute of this type.
pub fn find(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes_in(attributes).find(|attribute| attribute.kind_bare() == kind).map(|attribute| attribute.value())
}

/// Decodes the messages of a datagram. One that was cut off is the last, and an error.
pub fn messages_in(mut rest: &[u8]) -> impl Iterator<Item = io::Result<NetlinkBuffer<&[u8]>>> {
    std::iter::from_fn(move || {
        let message = (!rest.is_empty()).then(|| NetlinkBuffer::new(rest))?;
        let length = message.as_ref().map_or(rest.len(), |message| message.length() as usize);
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message.map_err(io::Error::other))
    })
}

/// Sends a request for a dump or an acknowledgement, and visits the type and payload of each message of the response.
/// If `visit` breaks, the rest stays in the socket.
pub fn exchange_until<T>(
    socket: &Socket,
    request: &[u8],
    mut visit: impl FnMut(u16, &[u8]) -> ControlFlow<T>,
) -> io::Result<Option<T>> {
    socket.send(request, 0)?;
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer, 0)?;
        for message in messages_in(&buffer[..length]) {
            let message = message?;
            if matches!(message.message_type(), DONE | ERROR) {
                return check_ack(message.payload()).map(|()| None);
            }
            if let ControlFlow::Break(result) = visit(message.message_type(), message.payload()) {
                return Ok(Some(result));
            }
        }
    }
}

/// Like [`exchange_until`], for all payloads of the response.
pub fn exchange(socket: &Socket, request: &[u8], mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let visit_all = |_, payload: &[u8]| {
        visit(payload);
        ControlFlow::<()>::Continue(())
    };
    exchange_until(socket, request, visit_all).map(drop)
}

/// Reads the payload of an error or of the end of a dump. It begins with the negative error number, or 0 for success.
pub fn check_ack(payload: &[u8]) -> io::Result<()> {
    match payload.first_chunk().map(|bytes| i32::from_ne_bytes(*bytes)) {
        Some(0) => Ok(()),
        Some(number) => Err(io::Error::from_raw_os_error(-number)),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
