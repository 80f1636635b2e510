//! The protobuf encoding of everything that meshctl's processes send to each other or store.
//!
//! ```text
//! pb (generated) <-> convert <-> model
//! command, outcome, snapshot    Raft log entries, their results and snapshots, to and from bytes
//! session, chunks               messages between an agent and a server, and their splitting into chunks
//! traffic                       nodes' traffic reports, and the metrics that servers copy from each other
//! ```
//!
//! Decoding is strict: a missing required field, an unknown enum value or a number out of range is an error
//! with the path to it ([`ConvertError`]), never a default. Only this crate and the gRPC handlers use the
//! generated types.

#[expect(clippy::allow_attributes, clippy::allow_attributes_without_reason, reason = "the generator writes them")]
#[expect(clippy::large_enum_variant, reason = "a message is converted and dropped right after it is decoded")]
pub mod pb {
    //! Generated from `proto/meshctl`.
    tonic::include_proto!("meshctl.v1");
}

#[expect(clippy::allow_attributes, clippy::allow_attributes_without_reason, reason = "the generator writes them")]
pub mod csi {
    //! The CSI protocol between agents and storage plugins, generated from `proto/csi`.
    tonic::include_proto!("csi.v1");
}

pub mod allocation;
pub mod chunks;
mod codec;
pub mod command;
mod convert;
pub mod digest;
pub mod exports;
pub mod outcome;
pub mod replication;
pub mod session;
pub mod snapshot;
pub mod traffic;

pub use codec::RpcMessage;
pub use convert::{ConvertError, ConvertErrorKind};

/// The schema as an encoded `FileDescriptorSet`, for tests that go through all fields.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The header in which a server tells an agent where its session comes from. That reveals NAT between them.
pub const SOURCE_ADDRESS_HEADER: &str = "meshctl-source-address";

#[cfg(test)]
mod tests;
