//! The HTTP/1.1 client of the CLI, health checks, Vault, artifacts and the cloud APIs: a thin layer over hyper.
//!
//! ```text
//!  connect ──────► handshake ──► exchange ──► read_body
//!  TCP, proxy      TLS           one request
//!  └──────── open ───────┘
//!  └──────────────── send ──────────────┘          blocking::Client: the same for code without a runtime
//! ```
//!
//! Without a [`Pool`], each request has a connection of its own. The asynchronous functions do not follow redirects, because
//! their callers differ in which credentials another host may get.

pub mod blocking;
mod error;
mod pool;
mod proxy;
mod request;
#[cfg(test)]
mod tests;
mod transport;
mod url;

pub use error::Error;
pub use hyper::body::Incoming;
pub use hyper::{Method, Request, Response, StatusCode, Uri, header};
pub use pool::Pool;
pub use proxy::{Proxies, basic_authorization};
pub use request::{exchange, read_body, send, send_with_timeout, send_with_tls};
pub use rustls::pki_types::ServerName;
pub use transport::{Io, RESPONSE_TIMEOUT, Tls, connect, handshake, open};

/// The value of `User-Agent`.
pub const USER_AGENT: &str = concat!("meshctl/", env!("CARGO_PKG_VERSION"));
