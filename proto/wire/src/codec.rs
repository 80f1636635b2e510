//! Encodes and decodes the messages of RPCs in this crate, for all others.
//!
//! prost's methods are generic over their buffer. Each crate that calls them compiles the code of the message and of
//! everything in it again, which for a session's messages is most of the schema. [`RpcMessage`] is not generic.

use prost::DecodeError;
use prost::bytes::{Buf, BufMut};
use std::marker::PhantomData;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The request or the reply of an RPC.
pub trait RpcMessage: Sized + Send + 'static {
    fn to_bytes(&self) -> Vec<u8>;

    fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError>;
}

macro_rules! rpc_message {
    ($message:ty) => {
        impl RpcMessage for $message {
            #[inline(never)]
            fn to_bytes(&self) -> Vec<u8> {
                prost::Message::encode_to_vec(self)
            }

            #[inline(never)]
            fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
                prost::Message::decode(bytes)
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/rpc_messages.rs"));

/// The codec of the generated clients and servers.
pub(crate) struct RpcCodec<Sent, Received>(PhantomData<(Sent, Received)>);

impl<Sent, Received> Default for RpcCodec<Sent, Received> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<Sent: RpcMessage, Received: RpcMessage> Codec for RpcCodec<Sent, Received> {
    type Encode = Sent;
    type Decode = Received;
    type Encoder = MessageCodec<Sent>;
    type Decoder = MessageCodec<Received>;

    fn encoder(&mut self) -> Self::Encoder {
        MessageCodec(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        MessageCodec(PhantomData)
    }
}

/// One direction of an RPC.
pub(crate) struct MessageCodec<M>(PhantomData<M>);

impl<M: RpcMessage> Encoder for MessageCodec<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, message: M, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message.to_bytes());
        Ok(())
    }
}

impl<M: RpcMessage> Decoder for MessageCodec<M> {
    type Item = M;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        // Despite its name, this only splits tonic's buffer.
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        // gRPC prescribes INTERNAL for a message that does not parse.
        M::from_bytes(&bytes).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
