//! Tests a worker between real clients and instances.

mod bad_input;
mod client_certificates;
mod differential;
mod embed;
mod filters;
mod harness;
mod http1;
mod http2;
mod shared_host;
mod streaming;
mod telemetry;
mod tls;
