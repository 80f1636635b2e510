//! Lists and resets the TCP connections that an instance has accepted (sock_diag(7)).

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4},
    path::Path,
    time::Duration,
};

use abi::PROTO_TCP;

use netlink_message::{DUMP, REQUEST, find, message};

use crate::{
    InterfaceError,
    netdev::in_netns,
    sock_diag::{AF_INET, AF_INET6, DIAG_MSG_LEN, SOCK_DIAG_BY_FAMILY, SOCKID_LEN, destroy, exchange, open_sock_diag},
};

/// `INET_DIAG_INFO`: the attribute with `struct tcp_info`.
const INFO: u16 = 2;
// TCP states (linux/tcp_states.h).
const ESTABLISHED: u8 = 1;
const FIN_WAIT1: u8 = 4;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const CLOSING: u8 = 11;
/// The states in which a socket may have data to send.
const SENDING_STATES: u32 = 1 << ESTABLISHED | 1 << FIN_WAIT1 | 1 << CLOSE_WAIT | 1 << LAST_ACK | 1 << CLOSING;
/// Offset of `idiag_wqueue` in `struct inet_diag_msg`.
const SEND_QUEUE_AT: usize = 60;
// Offsets in `struct tcp_info` and in `struct inet_diag_sockid`.
const LAST_DATA_SENT_AT: usize = 44;
const LAST_DATA_RECEIVED_AT: usize = 52;
const LOCAL_ADDRESS_AT: usize = 4;
const REMOTE_ADDRESS_AT: usize = 20;
const COOKIE_AT: usize = 40;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptedSocket {
    pub client: SocketAddr,
    /// Identifies the socket for as long as the machine runs.
    pub cookie: u64,
    /// Time since the instance last sent data, and since it last received some.
    pub last_sent: Duration,
    pub last_received: Duration,
    /// Neither end has closed the connection.
    pub is_established: bool,
    /// Bytes that the instance has written, and the client has not acknowledged.
    pub undelivered: u32,
    family: u8,
    identity: [u8; SOCKID_LEN],
}

impl AcceptedSocket {
    pub fn idle(&self) -> Duration {
        self.last_sent.min(self.last_received)
    }

    /// Whether both ends have the same address, and so are in one network namespace.
    pub fn is_from_own_address(&self) -> bool {
        chunk::<16>(&self.identity, LOCAL_ADDRESS_AT) == chunk(&self.identity, REMOTE_ADDRESS_AT)
    }
}

/// The connections on which an instance may still send, at its IPv4 address or the overlay's IPv6 address that ends
/// with it. The unspecified address stands for all. The kernel searches its table of all sockets on the machine, which
/// takes a millisecond or more.
pub fn accepted_sockets(netns: &Path, instance: SocketAddrV4) -> Result<Vec<AcceptedSocket>, InterfaceError> {
    let list = || -> io::Result<Vec<AcceptedSocket>> {
        let diag = open_sock_diag()?;
        let mut found = Vec::new();
        let mut sockid = [0; SOCKID_LEN];
        sockid[..2].copy_from_slice(&instance.port().to_be_bytes());
        for family in [AF_INET, AF_INET6] {
            let kind = [family, PROTO_TCP, 1 << (INFO - 1), 0];
            let request =
                message(SOCK_DIAG_BY_FAMILY, REQUEST | DUMP, &[&kind, &SENDING_STATES.to_ne_bytes(), &sockid]);
            exchange(&diag, &request, |socket| found.extend(read(socket, instance)))?;
        }
        Ok(found)
    };
    in_netns(netns, list)?.map_err(InterfaceError::Sockets)
}

/// Resets connections, and returns how many of them still existed.
pub fn reset_sockets(netns: &Path, sockets: &[AcceptedSocket]) -> Result<u64, InterfaceError> {
    let reset = || -> io::Result<u64> {
        let diag = open_sock_diag()?;
        sockets.iter().map(|socket| destroy(&diag, [socket.family, PROTO_TCP], &socket.identity).map(u64::from)).sum()
    };
    if sockets.is_empty() { Ok(0) } else { in_netns(netns, reset)?.map_err(InterfaceError::Sockets) }
}

/// Reads an `inet_diag_msg` with its attributes. `None` if the socket is not the instance's.
pub(super) fn read(socket: &[u8], instance: SocketAddrV4) -> Option<AcceptedSocket> {
    let family: u8 = *socket.first()?;
    let identity: [u8; SOCKID_LEN] = chunk(socket, 4)?;
    let address = |at| match family {
        AF_INET => chunk::<4>(&identity, at).map(IpAddr::from),
        _ => chunk::<16>(&identity, at).map(|bytes| IpAddr::from(bytes).to_canonical()),
    };
    let local = match address(LOCAL_ADDRESS_AT)? {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => Ipv4Addr::from_bits(address.to_bits() as u32),
    };
    let is_at_address = instance.ip().is_unspecified() || local == *instance.ip();
    if !is_at_address || u16::from_be_bytes(chunk(&identity, 0)?) != instance.port() {
        return None;
    }
    let info = find(socket.get(DIAG_MSG_LEN..)?, INFO)?;
    let time = |at| chunk(info, at).map(|ms| Duration::from_millis(u32::from_ne_bytes(ms).into()));
    let state = *socket.get(1)?;
    // The queue of a socket that the instance has closed includes its FIN.
    let has_fin = ![ESTABLISHED, CLOSE_WAIT].contains(&state);
    Some(AcceptedSocket {
        client: SocketAddr::new(address(REMOTE_ADDRESS_AT)?, u16::from_be_bytes(chunk(&identity, 2)?)),
        cookie: u64::from_ne_bytes(chunk(&identity, COOKIE_AT)?),
        last_sent: time(LAST_DATA_SENT_AT)?,
        last_received: time(LAST_DATA_RECEIVED_AT)?,
        is_established: state == ESTABLISHED,
        undelivered: u32::from_ne_bytes(chunk(socket, SEND_QUEUE_AT)?).saturating_sub(has_fin.into()),
        family,
        identity,
    })
}

fn chunk<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}
