//! Follows the TCP connections that end in a network namespace, by the multicast groups of sock_diag(7).
//!
//! While any such subscription exists, the kernel frees every TCP socket of the machine through a work queue.

use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4},
    os::fd::AsRawFd,
    path::Path,
};

use netlink_message::{HEADER, Socket};
use nix::{
    errno::Errno,
    sys::socket::{MsgFlags, NetlinkAddr, bind, recv},
};

use super::accepted::{AcceptedSocket, read};
use crate::{InterfaceError, netdev::in_netns, sock_diag::open_sock_diag};

/// `SKNLGRP_INET_TCP_DESTROY` and `SKNLGRP_INET6_TCP_DESTROY`, as a mask.
const TCP_GROUPS: u32 = 1 << 0 | 1 << 2;
/// More than the socket's buffer holds.
const READS_MAX: usize = 4096;

/// It keeps the namespace from being freed.
#[derive(Debug)]
pub struct ClosedSockets(Socket);

impl ClosedSockets {
    pub fn subscribe(netns: &Path) -> Result<Self, InterfaceError> {
        let subscribe = || -> io::Result<Self> {
            let diag = open_sock_diag()?;
            bind(diag.as_raw_fd(), &NetlinkAddr::new(0, TCP_GROUPS))?;
            Ok(Self(diag))
        };
        in_netns(netns, subscribe)?.map_err(InterfaceError::Sockets)
    }

    /// The connections to these ports that have ended since the last call. On a busy namespace, some are missing.
    pub fn take(&self, ports: &[u16]) -> Vec<AcceptedSocket> {
        let mut closed = Vec::new();
        let mut message = [0; 2048];
        for _ in 0..READS_MAX {
            let length = match recv(self.0.as_raw_fd(), &mut message, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => length,
                Err(Errno::ENOBUFS) => continue,
                Err(_) => break,
            };
            let socket = message.get(HEADER..length).unwrap_or_default();
            let found = ports.iter().find_map(|port| read(socket, SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, *port)));
            // A listener has no client.
            closed.extend(found.filter(|socket| socket.client.port() != 0));
        }
        closed
    }
}
