//! The parts of the HTTP API that servers and agents share: errors, tokens, compression, and forwarding of
//! requests to a node.
//!
//! ```text
//! client ── HTTP ──> server ── forward ──> bytes ══ gRPC stream that the agent opened ══ bytes ──> answer ── agent's router
//! ```
//!
//! Only a node's agent knows its tasks, files and metrics, so it answers requests for them, whichever server
//! receives them. Files, followed logs and terminals are ordinary HTTP all the way, and a slow reader does
//! not slow down others.

mod body;
mod clients;
mod early_response;
mod encoding;
mod exposition;
mod filter;
mod forward;
mod guard;
pub mod host;
mod listen;
mod member;
pub mod monitor;
mod offload;
mod pace;
mod refusal;
mod root;
mod secure;
mod slashes;
mod stream;
mod syntax;
mod token;
mod until;

pub use body::read_body;
pub use clients::{CONNECTIONS_PER_CLIENT_MAX, ClientCounts, Clients};
pub use exposition::{Page, Sample, samples};
pub use filter::{Filter, FilterError};
pub use forward::{WAIT_MAX, answer, forward};
pub use guard::{check_host, refuse_foreign_pages};
pub use listen::{Endpoints, Listener};
pub use member::consul_member;
pub use offload::Offload;
pub use refusal::HttpError;
pub use root::{RootKey, root_key};
pub use secure::{Exposed, Secured, Tls, TlsFiles};
pub use stream::bytes;
pub use syntax::{parse_bool, parse_duration};
pub use token::{OPEN_ON_NODES, show_token, take_token};
pub use until::Until;
