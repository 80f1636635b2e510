//! gRPC probes: `grpc.health.v1.Health/Check` of `grpc/doc/health-checking.md`. The two messages are
//! defined here, because a generated client would be larger than both.

use super::ProbeResult;
use super::connect::connect;
use super::error::ProbeError;
use http_client::Io;
use model::CheckTls;
use std::io;
use std::net::SocketAddr;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;
use usertext::one_line;

/// Largest response that is read; a valid one contains a single number.
const RESPONSE_BYTES_MAX: usize = 1024;
const SERVING: i32 = 1;

#[derive(Clone, PartialEq, prost::Message)]
pub struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    pub service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct HealthCheckResponse {
    /// 0 unknown, 1 serving, 2 not serving, 3 unknown service (only for watches).
    #[prost(int32, tag = "1")]
    pub status: i32,
}

pub async fn check(target: SocketAddr, service: &str, tls: Option<&CheckTls>) -> Result<ProbeResult, ProbeError> {
    let transport = |error| ProbeError::GrpcTransport { target, error };
    let endpoint = Endpoint::from_shared(format!("http://{target}")).map_err(transport)?;
    let tls = tls.cloned();
    let channel = pki::Connector::new(move || open(target, tls.clone())).connect(endpoint).await.map_err(transport)?;
    let mut client = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    client.ready().await.map_err(transport)?;
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let codec = ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let request = Request::new(HealthCheckRequest { service: service.to_owned() });
    match client.unary(request, path, codec).await {
        Ok(response) => Ok(evaluate(target, service, response.into_inner().status)),
        Err(status) if status.code() == Code::NotFound => {
            Err(ProbeError::GrpcServiceNotFound { target, service: service.to_owned() })
        }
        Err(status) => Err(ProbeError::Grpc { target, status }),
    }
}

fn evaluate(target: SocketAddr, service: &str, status: i32) -> ProbeResult {
    let state = match status {
        SERVING => return ProbeResult::passing(format!("gRPC {target}: service `{service}` is serving")),
        2 => "not serving",
        3 => "unknown to the server",
        _ => "in an unknown state",
    };
    ProbeResult::critical(format!("gRPC {target}: service `{service}` is {state}"))
}

async fn open(target: SocketAddr, tls: Option<CheckTls>) -> io::Result<Box<dyn Io>> {
    // Flattened, because only the innermost cause of a transport error is shown.
    connect(target, tls.as_ref(), Some(b"h2")).await.map_err(|error| io::Error::other(one_line(&error)))
}
