//! TODO

pub(crate) mod early_response;
pub(crate) mod forward;
pub(crate) mod grpc_stream;
