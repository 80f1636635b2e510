//! Encoding of entries in the replicated log.

use crate::convert::{ConvertError, FieldContext, ToModel, ToPb};
use crate::pb;
use cluster_state::{Envelope, FEATURE_LEVEL};
use model::Timestamp;
use prost::Message;
use thiserror::Error;

/// Why bytes cannot be decoded as a command.
#[derive(Debug, Error)]
pub enum DecodeError {
    /// A server that finds this in the committed log must halt: skipping the command would make its state differ
    /// from the others'.
    #[error(
        "the command requires feature level {feature_level}, which this version does not support; upgrade this server"
    )]
    UnknownCommand { feature_level: u32 },
    #[error("the command is not valid protobuf; the log may be corrupt")]
    Malformed(#[source] prost::DecodeError),
    #[error("failed to decode the command: {0}")]
    Convert(#[from] ConvertError),
}

pub fn encode(envelope: &Envelope) -> Vec<u8> {
    let message = pb::Envelope {
        proposed_at: envelope.proposed_at.0,
        feature_level: envelope.feature_level,
        command: Some(envelope.command.to_pb()),
    };
    message.encode_to_vec()
}

pub fn decode(bytes: &[u8]) -> Result<Envelope, DecodeError> {
    let message = pb::Envelope::decode(bytes).map_err(DecodeError::Malformed)?;
    let feature_level = message.feature_level;
    // Even a known command may have fields of a newer level that this version would silently drop.
    if feature_level > FEATURE_LEVEL {
        return Err(DecodeError::UnknownCommand { feature_level });
    }
    let command = message.command.ok_or(DecodeError::UnknownCommand { feature_level })?;
    let proposed_at = Timestamp(message.proposed_at);
    Ok(Envelope { proposed_at, feature_level, command: command.to_model().at("command")? })
}
