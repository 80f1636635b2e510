//! TLS 1.3 between services. rustls performs the handshake and the key schedule; records are then protected in place,
//! as the kernel's TLS would do it, because rustls copies each record twice and allocates for it.

mod handshake;
mod handshake_limit;
mod keys;
pub mod record;

pub use handshake::{ClientHello, HandshakeError, Peer, Protocol, Session, connect, server_name};
pub use handshake_limit::HandshakeLimit;
pub use keys::{Identity, KeyStore, StoredKey};
