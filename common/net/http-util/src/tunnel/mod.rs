//! HTTP over any byte stream, and byte streams over gRPC calls: how a request gets from a server to a node and back.

pub(crate) mod early_response;
pub(crate) mod forward;
pub(crate) mod grpc_stream;
