//! Why a connection has not reached an instance.

use crate::gateway::protocol::Site;
use crate::tls::HandshakeError;
use crate::tunnel::Answer;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("this node has no certificate for the service yet")]
    NoCertificate,
    #[error("no healthy instance in the service mesh")]
    NoInstance,
    #[error("the node of {0} takes no tunnels, and the service is strict; upgrade that node")]
    NoTunnel(SocketAddr),
    #[error("failed to connect to {address}: {source}")]
    Connect { address: SocketAddr, source: io::Error },
    #[error("the TLS handshake with {address} failed: {source}")]
    Handshake { address: SocketAddr, source: HandshakeError },
    #[error("wrong identity at {address}: expected `{expected}`, found `{found}`")]
    WrongIdentity { address: SocketAddr, expected: Arc<str>, found: Arc<str> },
    #[error("failed to open a connection through {address}: {source}")]
    Open { address: SocketAddr, source: io::Error },
    #[error("the connection to {address} was refused: {answer}")]
    Refused { address: SocketAddr, answer: Answer },
    #[error("failed to reach {site}: {reason}")]
    NoGateway { site: Site, reason: String },
    #[error("the connection to {site} was refused: {answer}")]
    RefusedAt { site: Site, answer: Answer },
}

impl DialError {
    /// Whether intentions deny the connection, as they would at any other instance.
    pub fn is_denied(&self) -> bool {
        self.answer() == Answer::Denied
    }

    /// Whether the instance's node has not answered at all.
    pub fn is_timeout(&self) -> bool {
        match self {
            Self::Connect { source, .. }
            | Self::Open { source, .. }
            | Self::Handshake { source: HandshakeError::Io(source), .. } => source.kind() == io::ErrorKind::TimedOut,
            _ => false,
        }
    }

    /// The answer with which a gateway passes this error back to the previous hop.
    pub fn answer(&self) -> Answer {
        match self {
            Self::Refused { answer, .. } | Self::RefusedAt { answer, .. } => *answer,
            Self::NoInstance => Answer::NoInstance,
            _ => Answer::NoRoute,
        }
    }

    /// Whether the failure lies with the gateway that was tried, so that another gateway may succeed.
    pub fn is_gateway_fault(&self) -> bool {
        matches!(self.answer(), Answer::NoRoute | Answer::NotReady | Answer::Expired)
    }

    /// Whether one of the two nodes is not set up for a tunnel, as opposed to refusing this one.
    pub(super) fn is_not_ready(&self) -> bool {
        match self {
            Self::NoCertificate | Self::Refused { answer: Answer::NotReady, .. } => true,
            Self::Connect { source, .. } => source.kind() == io::ErrorKind::ConnectionRefused,
            Self::Handshake { source, .. } => source.is_declined(),
            _ => false,
        }
    }
}
