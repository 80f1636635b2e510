//! Splits messages to agents that are too large to be sent at once. A stream keeps a buffer of the size of its largest
//! message for as long as it lives, and a leader has thousands of streams. A single message has a maximum size, too,
//! while a node may run any number of large jobs. Routing is also compressed, because every agent gets it.

use crate::convert::ConvertError;
use crate::pb;
use crate::pb::server_message::Message;
use crate::session::{AgentMessage, ServerMessage};
use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};
use model::Generation;
use prost::Message as _;
use std::io::{self, Read};

/// The default size of an HTTP/2 frame (RFC 9113, section 4.2).
const CHUNK_BYTES: usize = 16 << 10;
/// Maximum size of a whole message: enough for millions of instances.
const MESSAGE_BYTES_MAX: usize = 512 << 20;

/// Smaller routing is sent as it is, and not acknowledged.
const COMPRESSED_BYTES_MIN: usize = 4 << 10;

/// Compresses the routing that leads to `generation`, unless it is small.
pub fn compress(message: pb::ServerMessage, generation: Generation) -> pb::ServerMessage {
    if message.encoded_len() < COMPRESSED_BYTES_MIN {
        return message;
    }
    let mut deflated = Vec::new();
    match DeflateEncoder::new(&*message.encode_to_vec(), Compression::default()).read_to_end(&mut deflated) {
        Ok(_) => {
            let compressed = pb::CompressedRouting { generation: generation.0, deflated: deflated.into() };
            pb::ServerMessage { message: Some(Message::CompressedRouting(compressed)) }
        }
        // Reading from memory does not fail, and the message is valid as it is.
        Err(_) => message,
    }
}

/// The size of routing, compressed or not; `None` if it is small.
pub fn bulk_bytes(message: &pb::ServerMessage) -> Option<usize> {
    let bytes = message.encoded_len();
    (bytes >= COMPRESSED_BYTES_MIN || is_compressed(message)).then_some(bytes)
}

/// Whether the agent acknowledges this message.
pub fn is_compressed(message: &pb::ServerMessage) -> bool {
    matches!(message.message, Some(Message::CompressedRouting(_)))
}

/// Prepares a message for [`split`]. Routing is encoded already.
pub fn pack(message: pb::ServerMessage) -> pb::ServerMessage {
    if message.encoded_len() > CHUNK_BYTES {
        pb::ServerMessage { message: Some(Message::Large(message.encode_to_vec().into())) }
    } else {
        message
    }
}

/// Splits a message into one to send now and, if it was too large, the rest to split next. Other messages may be sent
/// in between, but no other chunked message of the same kind.
pub fn split(mut message: pb::ServerMessage) -> (pb::ServerMessage, Option<pb::ServerMessage>) {
    let chunk = match &mut message.message {
        Some(Message::Routing(bytes) | Message::RoutingDelta(bytes)) if bytes.len() > CHUNK_BYTES => {
            Message::RoutingChunk(bytes.split_to(CHUNK_BYTES))
        }
        Some(Message::CompressedRouting(routing)) if routing.deflated.len() > CHUNK_BYTES => {
            Message::RoutingChunk(routing.deflated.split_to(CHUNK_BYTES))
        }
        Some(Message::Large(bytes)) if bytes.len() > CHUNK_BYTES => Message::LargeChunk(bytes.split_to(CHUNK_BYTES)),
        _ => return (message, None),
    };
    (pb::ServerMessage { message: Some(chunk) }, Some(message))
}

/// The chunks received so far.
#[derive(Debug, Default)]
pub struct Reassembler {
    routing: Vec<u8>,
    large: Vec<u8>,
    owes_acknowledgement: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum ChunkError {
    #[error(transparent)]
    Convert(#[from] ConvertError),
    #[error("failed to decode a server message: {0}")]
    Malformed(#[from] prost::DecodeError),
    #[error("failed to decompress a server message: {0}")]
    Corrupt(#[from] io::Error),
    #[error("a server message exceeds the limit of {} MiB", MESSAGE_BYTES_MAX >> 20)]
    TooLarge,
}

impl Reassembler {
    /// Adds a message. `None` while chunks are still missing.
    pub fn push(&mut self, mut message: pb::ServerMessage) -> Result<Option<ServerMessage>, ChunkError> {
        match &mut message.message {
            Some(Message::RoutingChunk(chunk)) => return append(&mut self.routing, chunk).map(|()| None),
            Some(Message::LargeChunk(chunk)) => return append(&mut self.large, chunk).map(|()| None),
            Some(Message::Routing(last) | Message::RoutingDelta(last)) if !self.routing.is_empty() => {
                self.routing.extend_from_slice(last);
                *last = std::mem::take(&mut self.routing).into();
            }
            Some(Message::CompressedRouting(last)) => {
                append(&mut self.routing, &last.deflated)?;
                message = decompress(&std::mem::take(&mut self.routing))?;
                self.owes_acknowledgement = true;
            }
            Some(Message::Large(last)) => {
                append(&mut self.large, last)?;
                message = pb::ServerMessage::decode(&*std::mem::take(&mut self.large))?;
            }
            _ => {}
        }
        Ok(Some(message.try_into()?))
    }

    /// What to answer to the last message, if anything.
    pub fn take_acknowledgement(&mut self) -> Option<AgentMessage> {
        std::mem::take(&mut self.owes_acknowledgement).then_some(AgentMessage::RoutingReceived)
    }
}

fn decompress(deflated: &[u8]) -> Result<pb::ServerMessage, ChunkError> {
    let mut encoded = Vec::new();
    DeflateDecoder::new(deflated).take(MESSAGE_BYTES_MAX as u64 + 1).read_to_end(&mut encoded)?;
    if encoded.len() > MESSAGE_BYTES_MAX {
        return Err(ChunkError::TooLarge);
    }
    Ok(pb::ServerMessage::decode(prost::bytes::Bytes::from(encoded))?)
}

fn append(buffer: &mut Vec<u8>, chunk: &[u8]) -> Result<(), ChunkError> {
    if buffer.len() + chunk.len() > MESSAGE_BYTES_MAX {
        return Err(ChunkError::TooLarge);
    }
    buffer.extend_from_slice(chunk);
    Ok(())
}
