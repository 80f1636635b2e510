//! Sends syslog messages (RFC 5424) by UDP (RFC 5426), TCP (RFC 6587), TLS (RFC 5425) or a local socket.
//!
//! [`Message::encode`] is pure, and [`Sender`] makes one attempt. Queues and retries are the caller's.

mod message;
mod sender;

pub use message::{Message, Severity};
pub use sender::{Error, Sender, TlsFiles, Transport};
