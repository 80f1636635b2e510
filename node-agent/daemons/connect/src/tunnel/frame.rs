//! The frames of a tunnel. Each is one TLS record, whose last byte is the frame's kind.
//!
//! ```text
//! client: Open ─────────> Data … Fin or Reset, then the next Open
//! server:       Answer ─> Data … Fin or Reset
//! ```
//!
//! A `Reset` may follow a `Fin`, and is ignored if the receiver is done with that connection. On the way
//! through gateways, `Forward` takes the place of `Open`. A tunnel that begins with a `Signal` carries nothing else.

use crate::tls::record::RecordError;
use std::net::{IpAddr, SocketAddr};

pub const DATA: u8 = 0;
const OPEN: u8 = 1;
const ANSWER: u8 = 2;
const FIN: u8 = 3;
const RESET: u8 = 4;
const FORWARD: u8 = 5;
const PING: u8 = 6;
const PONG: u8 = 7;
const WANT: u8 = 8;
const RENEW: u8 = 9;

/// The largest content of a [`Frame::Forward`].
pub const FORWARD_BYTES_MAX: usize = 4096;
/// The largest of the other frames that are not data: an `Open` with two IPv6 addresses.
pub const CONTROL_BYTES_MAX: usize = 2 * (1 + 16 + 2) + 2;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    Open(Open),
    /// A [`crate::gateway::Forward`].
    Forward(Vec<u8>),
    Signal(Signal),
    Answer(Answer),
    /// The sender has no more data for this connection.
    Fin,
    /// The sender's end of the connection has failed.
    Reset,
}

/// The frames of a heartbeat connection to a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// With the last round-trip time that the sender has measured.
    Ping {
        stamp: u32,
        round_trip_us: u32,
    },
    Pong {
        stamp: u32,
    },
    /// Asks for reverse tunnels.
    Want {
        tunnels: u32,
    },
    /// Asks for a new heartbeat connection, because the certificate or the trusted CAs have changed.
    Renew,
}

/// Begins a connection. Receivers ignore bytes after the fields that they know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Open {
    /// The instance. `None` at a listener that has only one.
    pub target: Option<SocketAddr>,
    /// The caller, if it is an allocation with an address of its own.
    pub source: Option<SocketAddr>,
    /// Whether the caller's original destination is an IPv6 address.
    pub is_ipv6: bool,
    /// Whether the caller's node knows the service as HTTP, which it may learn before the instance's node does.
    pub is_http: bool,
}

/// The server's answer to an `Open` or a `Forward`. The first three values are also the status byte of
/// [`crate::tls::Protocol::Single`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Answer {
    #[error("the instance has accepted the connection")]
    Accepted = 0,
    #[error("denied by intentions")]
    Denied = 1,
    #[error("its proxy failed to connect to its local service")]
    Unreachable = 2,
    #[error("its node does not know the instance, or has no intentions yet")]
    NotReady = 3,
    #[error("its node has another service at that address")]
    WrongTarget = 4,
    #[error("this node's certificate has expired; check its clock, and that it reaches the servers")]
    Expired = 5,
    #[error("the caller's address belongs to another node")]
    ForgedSource = 6,
    #[error("no local gateway reaches one of its gateways; see `meshctl region list`")]
    NoRoute = 7,
    #[error("the service is not exported to this region")]
    NotExported = 8,
    #[error("it has no healthy instance")]
    NoInstance = 9,
}

impl Answer {
    pub fn from_byte(byte: u8) -> Self {
        match byte {
            0 => Self::Accepted,
            1 => Self::Denied,
            3 => Self::NotReady,
            4 => Self::WrongTarget,
            5 => Self::Expired,
            6 => Self::ForgedSource,
            7 => Self::NoRoute,
            8 => Self::NotExported,
            9 => Self::NoInstance,
            // This is 2, or a reason that only a later release knows.
            _ => Self::Unreachable,
        }
    }
}

impl Frame {
    /// Writes the frame to the start of `space`, and returns its length.
    pub fn encode(&self, space: &mut [u8]) -> usize {
        let mut length = 0;
        let mut put = |bytes: &[u8]| {
            space[length..][..bytes.len()].copy_from_slice(bytes);
            length += bytes.len();
        };
        match *self {
            Self::Open(Open { target, source, is_ipv6, is_http }) => {
                put(&[u8::from(is_ipv6) | u8::from(is_http) << 1]);
                put_address(target, &mut put);
                put_address(source, &mut put);
                put(&[OPEN]);
            }
            Self::Forward(ref json) => {
                put(json);
                put(&[FORWARD]);
            }
            Self::Signal(Signal::Ping { stamp, round_trip_us }) => {
                put(&stamp.to_be_bytes());
                put(&round_trip_us.to_be_bytes());
                put(&[PING]);
            }
            Self::Signal(Signal::Pong { stamp }) => {
                put(&stamp.to_be_bytes());
                put(&[PONG]);
            }
            Self::Signal(Signal::Want { tunnels }) => {
                put(&tunnels.to_be_bytes());
                put(&[WANT]);
            }
            Self::Signal(Signal::Renew) => put(&[RENEW]),
            Self::Answer(answer) => put(&[answer as u8, ANSWER]),
            Self::Fin => put(&[FIN]),
            Self::Reset => put(&[RESET]),
        }
        length
    }

    pub fn decode(frame: &[u8]) -> Result<Self, RecordError> {
        match frame {
            [flags, fields @ .., OPEN] => {
                let mut rest = fields;
                let target = take_address(&mut rest)?;
                let source = take_address(&mut rest)?;
                Ok(Self::Open(Open { target, source, is_ipv6: flags & 1 != 0, is_http: flags & 2 != 0 }))
            }
            [answer, .., ANSWER] => Ok(Self::Answer(Answer::from_byte(*answer))),
            [json @ .., FORWARD] if json.len() <= FORWARD_BYTES_MAX => Ok(Self::Forward(json.to_vec())),
            [fields @ .., kind @ (PING | PONG | WANT | RENEW)] => {
                let mut rest = fields;
                Ok(Self::Signal(match *kind {
                    PING => Signal::Ping { stamp: take_u32(&mut rest)?, round_trip_us: take_u32(&mut rest)? },
                    PONG => Signal::Pong { stamp: take_u32(&mut rest)? },
                    WANT => Signal::Want { tunnels: take_u32(&mut rest)? },
                    _ => Signal::Renew,
                }))
            }
            [FIN] => Ok(Self::Fin),
            [RESET] => Ok(Self::Reset),
            _ => Err(RecordError::Invalid),
        }
    }
}

/// Writes the IP version (0 for no address), the address and the port.
fn put_address(address: Option<SocketAddr>, put: &mut impl FnMut(&[u8])) {
    let Some(address) = address else { return put(&[0]) };
    put(&[if address.is_ipv4() { 4 } else { 6 }]);
    match address.ip() {
        IpAddr::V4(ip) => put(&ip.octets()),
        IpAddr::V6(ip) => put(&ip.octets()),
    }
    put(&address.port().to_be_bytes());
}

fn take_address(rest: &mut &[u8]) -> Result<Option<SocketAddr>, RecordError> {
    let ip = match take(rest)? {
        [0] => return Ok(None),
        [4] => IpAddr::from(take::<4>(rest)?),
        [6] => IpAddr::from(take::<16>(rest)?),
        _ => return Err(RecordError::Invalid),
    };
    Ok(Some(SocketAddr::new(ip, u16::from_be_bytes(take(rest)?))))
}

fn take_u32(rest: &mut &[u8]) -> Result<u32, RecordError> {
    take(rest).map(u32::from_be_bytes)
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], RecordError> {
    let (taken, left) = rest.split_first_chunk().ok_or(RecordError::Invalid)?;
    *rest = left;
    Ok(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(frame: &Frame) -> Vec<u8> {
        let mut space = [0; CONTROL_BYTES_MAX];
        let length = frame.encode(&mut space);
        space[..length].to_vec()
    }

    #[test]
    fn frames_round_trip() {
        let v4 = "10.64.0.2:80".parse().ok();
        let v6 = "[fd00::1]:65535".parse().ok();
        let opens = [(None, None, false, false), (v4, v6, false, true), (v6, v6, true, false)];
        let opens =
            opens.map(|(target, source, is_ipv6, is_http)| Frame::Open(Open { target, source, is_ipv6, is_http }));
        let answers = (0..=9).map(|byte| Frame::Answer(Answer::from_byte(byte)));
        let signals =
            [Signal::Ping { stamp: 1, round_trip_us: 2 }, Signal::Pong { stamp: 3 }, Signal::Want { tunnels: 4 }];
        let others = [Frame::Signal(Signal::Renew), Frame::Forward(b"{}".to_vec()), Frame::Fin, Frame::Reset];
        for frame in opens.into_iter().chain(answers).chain(signals.map(Frame::Signal)).chain(others) {
            assert_eq!(Frame::decode(&encoded(&frame)).ok(), Some(frame));
        }
    }

    #[test]
    fn a_later_release_may_add_fields_and_reasons_but_not_omit_any() {
        let open = Frame::Open(Open { target: "10.64.0.2:80".parse().ok(), ..Open::default() });
        let bytes = encoded(&open);
        assert_eq!(bytes, [0, 4, 10, 64, 0, 2, 0, 80, 0, OPEN]);
        let fields = &bytes[..bytes.len() - 1];
        assert_eq!(Frame::decode(&[fields, b"more", &[OPEN]].concat()).ok(), Some(open));
        assert_eq!(Frame::decode(&[200, ANSWER]).ok(), Some(Frame::Answer(Answer::Unreachable)));
        for length in 0..fields.len() {
            assert!(Frame::decode(&[&fields[..length], &[OPEN]].concat()).is_err(), "{length}");
        }
        assert!(Frame::decode(&[]).is_err() && Frame::decode(&[99]).is_err());
    }
}
