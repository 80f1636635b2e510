//! What the HTTP APIs of servers and agents share: the listener, tokens, errors, `?filter`, compression, and forwarding
//! of requests to a node.
//!
//! ```text
//! client ── HTTP ──> server ── forward ──> bytes ══ gRPC stream that the agent opened ══ bytes ──> agent's router
//! ```
//!
//! Only a node's agent knows its tasks, files and metrics, so it handles requests for them, whichever server receives
//! them. Files, followed logs and terminals are ordinary HTTP all the way, and a slow reader does not slow down others.

mod auth;
mod body_copy;
mod error;
mod go_syntax;
pub mod host;
mod json_body;
pub mod monitor;
mod offload;
pub mod profile;
mod server;
mod source;
mod tunnel;

pub use auth::local_peer;
pub use auth::origin::{check_host, reject_cross_origin};
pub use auth::revocation::Revocation;
pub use auth::root_key::{RootKey, root_key};
pub use auth::token::{OPEN_AGENT_ROUTES, set_token, take_token};
pub use bexpr::{Filter, FilterError};
pub use body_copy::BodyCopy;
pub use error::{HttpError, RefusalReason};
pub use go_syntax::{parse_bool, parse_duration};
pub use json_body::{encode_json, read_body};
pub use offload::Offload;
pub use server::compression::{accepts_gzip, gunzip, gzip_if_long};
pub use server::connection_info::{Endpoints, InsecureRemote};
pub use server::connections::{CONNECTIONS_PER_CLIENT_MAX, ConnectionLimiter, ConnectionStats};
pub use server::listener::{ListenError, Listener, covers};
pub use server::options::ListenerOptions;
pub use server::tls::{InsecureListenerError, Tls, TlsConnection, TlsFiles};
pub use server::unix_socket::{UnixPeer, UnixSocket};
pub use source::Source;
pub use tunnel::forward::{WAIT_MAX, forward, serve_connection};
pub use tunnel::grpc_stream::byte_stream;
