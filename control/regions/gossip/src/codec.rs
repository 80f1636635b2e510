//! The bytes of SWIM's datagrams. Servers of different releases exchange them, so the format must not change.
//!
//! ```text
//! datagram = header [ count:u16 member* ]
//! header   = source:id incarnation:u16 destination:id kind:u8 [ probe:u8 [ other:id ] ]
//! member   = id incarnation:u16 state:u8
//! id       = region:name server:name generation:u64       name = length:u8 bytes
//! ```

use crate::identity::{Id, ServerName};
use crate::{Violation, is_name};
use bytes::{Buf, BufMut, TryGetError};
use foca::{Header, Member, Message, State};
use std::sync::Arc;

/// A datagram as a whole, so that its members can be filtered before foca reads them.
pub(crate) struct Datagram {
    pub header: Header<Id>,
    pub members: Vec<Member<Id>>,
}

pub(crate) struct Codec;

#[derive(Debug, thiserror::Error)]
#[error("the datagram is malformed or full")]
pub(crate) struct CodecError;

impl Datagram {
    pub fn decode(mut bytes: &[u8]) -> Result<Self, CodecError> {
        let header = get_header(&mut bytes)?;
        let count = if bytes.is_empty() { 0 } else { bytes.try_get_u16()? };
        let members = (0..count).map(|_| get_member(&mut bytes)).collect::<Result<_, _>>()?;
        if bytes.is_empty() { Ok(Self { header, members }) } else { Err(CodecError) }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = header_bytes(&self.header);
        if !self.members.is_empty() {
            bytes.put_u16(u16::try_from(self.members.len()).unwrap_or(u16::MAX));
            bytes.extend(self.members.iter().flat_map(member_bytes));
        }
        bytes
    }
}

impl foca::Codec<Id> for Codec {
    type Error = CodecError;

    fn encode_header(&mut self, header: &Header<Id>, buffer: impl BufMut) -> Result<(), CodecError> {
        put_all(&header_bytes(header), buffer)
    }

    fn decode_header(&mut self, mut buffer: impl Buf) -> Result<Header<Id>, CodecError> {
        get_header(&mut buffer)
    }

    fn encode_member(&mut self, member: &Member<Id>, buffer: impl BufMut) -> Result<(), CodecError> {
        put_all(&member_bytes(member), buffer)
    }

    fn decode_member(&mut self, mut buffer: impl Buf) -> Result<Member<Id>, CodecError> {
        get_member(&mut buffer)
    }
}

fn put_all(bytes: &[u8], mut buffer: impl BufMut) -> Result<(), CodecError> {
    if buffer.remaining_mut() < bytes.len() {
        return Err(CodecError);
    }
    buffer.put_slice(bytes);
    Ok(())
}

fn header_bytes(header: &Header<Id>) -> Vec<u8> {
    let (kind, probe, other) = match &header.message {
        Message::Ping(probe) => (0, Some(probe), None),
        Message::Ack(probe) => (1, Some(probe), None),
        Message::PingReq { target, probe_number } => (2, Some(probe_number), Some(target)),
        Message::IndirectPing { origin, probe_number } => (3, Some(probe_number), Some(origin)),
        Message::IndirectAck { target, probe_number } => (4, Some(probe_number), Some(target)),
        Message::ForwardedAck { origin, probe_number } => (5, Some(probe_number), Some(origin)),
        Message::Announce => (6, None, None),
        Message::Feed => (7, None, None),
        Message::Gossip => (8, None, None),
        Message::Broadcast => (9, None, None),
        Message::TurnUndead => (10, None, None),
    };
    let mut bytes = Vec::new();
    put_id(&header.src, &mut bytes);
    bytes.put_u16(header.src_incarnation);
    put_id(&header.dst, &mut bytes);
    bytes.push(kind);
    bytes.extend(probe);
    if let Some(other) = other {
        put_id(other, &mut bytes);
    }
    bytes
}

fn get_header(buffer: &mut impl Buf) -> Result<Header<Id>, CodecError> {
    let src = get_id(buffer)?;
    let src_incarnation = buffer.try_get_u16()?;
    let dst = get_id(buffer)?;
    let message = match buffer.try_get_u8()? {
        0 => Message::Ping(buffer.try_get_u8()?),
        1 => Message::Ack(buffer.try_get_u8()?),
        2 => Message::PingReq { probe_number: buffer.try_get_u8()?, target: get_id(buffer)? },
        3 => Message::IndirectPing { probe_number: buffer.try_get_u8()?, origin: get_id(buffer)? },
        4 => Message::IndirectAck { probe_number: buffer.try_get_u8()?, target: get_id(buffer)? },
        5 => Message::ForwardedAck { probe_number: buffer.try_get_u8()?, origin: get_id(buffer)? },
        6 => Message::Announce,
        7 => Message::Feed,
        8 => Message::Gossip,
        9 => Message::Broadcast,
        10 => Message::TurnUndead,
        _ => return Err(CodecError),
    };
    Ok(Header { src, src_incarnation, dst, message })
}

fn member_bytes(member: &Member<Id>) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_id(member.id(), &mut bytes);
    bytes.put_u16(member.incarnation());
    bytes.push(match member.state() {
        State::Alive => 0,
        State::Suspect => 1,
        State::Down => 2,
    });
    bytes
}

fn get_member(buffer: &mut impl Buf) -> Result<Member<Id>, CodecError> {
    let id = get_id(buffer)?;
    let incarnation = buffer.try_get_u16()?;
    let state = match buffer.try_get_u8()? {
        0 => State::Alive,
        1 => State::Suspect,
        2 => State::Down,
        _ => return Err(CodecError),
    };
    Ok(Member::new(id, incarnation, state))
}

fn put_id(id: &Id, bytes: &mut Vec<u8>) {
    for name in [&id.name.region, &id.name.server] {
        bytes.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
        bytes.extend(name.as_bytes());
    }
    bytes.put_u64(id.generation);
}

fn get_id(buffer: &mut impl Buf) -> Result<Id, CodecError> {
    let name = ServerName { region: get_name(buffer)?, server: get_name(buffer)? };
    Ok(Id { name: Arc::new(name), generation: buffer.try_get_u64()? })
}

fn get_name(buffer: &mut impl Buf) -> Result<String, CodecError> {
    let mut name = vec![0; buffer.try_get_u8()?.into()];
    buffer.try_copy_to_slice(&mut name)?;
    String::from_utf8(name).ok().filter(|name| is_name(name)).ok_or(CodecError)
}

impl From<TryGetError> for CodecError {
    fn from(_: TryGetError) -> Self {
        Self
    }
}

impl From<CodecError> for Violation {
    fn from(_: CodecError) -> Self {
        Self::Malformed("datagram")
    }
}
