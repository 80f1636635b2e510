//! Makes TLS connections to gateways, and explains why that fails.

use crate::gateway::protocol::Site;
use crate::net::{Netns, within};
use crate::outbound::DialError;
use crate::tls::record::RecordError;
use crate::tls::{self, HandshakeError, Identity, Protocol, Session};
use rustls::{AlertDescription, CertificateError};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Leaves time to repeat a SYN twice.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

const CLOCKS: &str = "compare the clocks of both sides, and check that both gateways reach their servers";
const AUTHORITIES: &str = "one side lacks the other's current CA; check their link with `meshctl region list`";

/// What a connection between two gateways is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Heartbeat,
    /// A tunnel in which the side that has connected sends calls.
    Forward,
    /// A tunnel in which the side that has accepted sends calls. This is how a gateway behind NAT is reached.
    Reverse,
}

impl Role {
    pub const ALL: [Self; 3] = [Self::Heartbeat, Self::Forward, Self::Reverse];

    /// Tells the listener whose CAs to check the client against, and what follows the handshake.
    pub fn server_name(self, client: &Site) -> String {
        let role = match self {
            Self::Heartbeat => "heartbeat",
            Self::Forward => "forward",
            Self::Reverse => "reverse",
        };
        tls::server_name(&match client {
            Site::Region(name) => format!("{role} region {name}"),
            Site::Network(name) => format!("{role} network {name}"),
        })
    }
}

/// Connects to a gateway whose identity `is_expected` accepts.
pub async fn dial(
    host: &Netns,
    address: SocketAddr,
    own: &Identity,
    server_name: String,
    is_expected: impl Fn(&str) -> bool,
) -> Result<(TcpStream, Session), DialError> {
    let connected = within(CONNECT_TIMEOUT, host.connect(address)).await;
    let mut socket = connected.map_err(|source| DialError::Connect { address, source })?;
    let handshake = timeout(HANDSHAKE_TIMEOUT, tls::connect(&mut socket, own, Some(server_name), &[Protocol::Tunnel]));
    let session = match handshake.await {
        Ok(Ok(session)) => session,
        Ok(Err(source)) => return Err(DialError::Handshake { address, source }),
        Err(elapsed) => return Err(DialError::Handshake { address, source: io::Error::from(elapsed).into() }),
    };
    if session.protocol != Protocol::Tunnel || !is_expected(&session.peer.identity) {
        return Err(DialError::WrongIdentity { address, expected: "a gateway".into(), found: session.peer.identity });
    }
    Ok((socket, session))
}

/// The error, with what to do about it.
pub fn explain(error: &DialError) -> String {
    let advice = match error {
        DialError::Connect { .. } => Some("check that the gateway runs, and that firewalls admit its port"),
        DialError::Handshake { source, .. } if source.is_declined() => {
            Some("it does not know this side yet, or its servers' `federation.gateways` does not allow it")
        }
        DialError::Handshake { source: HandshakeError::Tls(rustls::Error::InvalidCertificate(reason)), .. } => {
            use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
            let is_time = matches!(reason, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. });
            Some(if is_time { CLOCKS } else { AUTHORITIES })
        }
        // A client learns only after the handshake that its certificate was refused.
        DialError::Open { source, .. } => match source.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(RecordError::Alert(AlertDescription::CertificateExpired)) => Some(CLOCKS),
            Some(RecordError::Alert(AlertDescription::BadRecordMac | AlertDescription::UnexpectedMessage)) => None,
            Some(RecordError::Alert(_)) => Some(AUTHORITIES),
            _ => None,
        },
        _ => None,
    };
    advice.map_or_else(|| error.to_string(), |advice| format!("{error}; {advice}"))
}
