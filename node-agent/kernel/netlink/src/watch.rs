//! The kernel's notifications about the node's network. Only their headers are read, because a routing daemon may cause
//! thousands each second.

use crate::Network;
use crate::error::Error;
use crate::message::messages_in;
use nix::errno::Errno;
use nix::libc::NETLINK_ROUTE;
use rtnetlink::packet_core::NetlinkBuffer;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};
use std::collections::BTreeSet;
use std::io;

// linux/rtnetlink.h
/// Links, neighbours and traffic control; addresses, routes and interfaces' parameters of both families.
const GROUPS: [u32; 9] = [1, 3, 4, 5, 9, 7, 11, 24, 25];
const ADDRESS_GROUPS: [u32; 2] = [5, 9];
const NEW_LINK: u16 = 16;
const DEL_LINK: u16 = 17;
const NEW_ADDRESS: u16 = 20;
const DEL_ADDRESS: u16 = 21;
const NEW_ROUTE: u16 = 24;
const DEL_ROUTE: u16 = 25;
const NEW_NEIGHBOUR: u16 = 28;
const DEL_NEIGHBOUR: u16 = 29;
const DEL_QDISC: u16 = 37;
const DEL_FILTER: u16 = 45;
const NEW_NETCONF: u16 = 80;
/// The protocol numbers of routing daemons, whose routes replace none of ours: gated, Zebra, BIRD, and FRR's from BGP on.
const DAEMON_PROTOCOLS: [u8; 8] = [8, 11, 12, 186, 187, 188, 189, 192];
/// linux/pkt_sched.h
const CLSACT_PARENT: u32 = 0xffff_fff1;

const DATAGRAM_BYTES_MAX: usize = 16 << 10;
/// A flood of notifications must not keep the reader from its other work.
const READS_MAX: usize = 4096;

pub struct Watch {
    socket: TokioSocket,
    own_port: u32,
}

/// What has changed since the last report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub links: bool,
    pub addresses: bool,
    /// Another program has added or removed a route.
    pub routes: bool,
    /// A link or a route has changed, or an address was removed. The kernel removes routes silently along with those.
    pub may_have_damaged: bool,
    pub sysctls: bool,
    /// The interfaces on which a neighbour has changed.
    pub neighbours: BTreeSet<u32>,
    /// The interfaces that have lost a filter, with its priority; 0 for all their filters.
    pub removed_filters: BTreeSet<(u32, u16)>,
    /// Notifications were lost, so neighbours may have changed on any interface.
    pub is_incomplete: bool,
}

impl Network {
    /// Starts watching for changes. Must be called in the node's network namespace.
    pub fn watch(&self) -> Result<Watch, Error> {
        Watch::open(&GROUPS, self.port)
    }
}

impl Watch {
    /// Watches only the addresses of the calling thread's network namespace.
    pub fn of_addresses() -> Result<Self, Error> {
        Self::open(&ADDRESS_GROUPS, 0)
    }

    fn open(groups: &[u32], own_port: u32) -> Result<Self, Error> {
        let socket = TokioSocket::new(NETLINK_ROUTE).map_err(Error::Open)?;
        socket.socket_ref().bind_auto().map_err(Error::Open)?;
        for group in groups {
            socket.socket_ref().add_membership(*group).map_err(Error::Open)?;
        }
        Ok(Self { socket, own_port })
    }

    /// Waits for a change, and combines all pending ones. Can be canceled.
    pub async fn changed(&mut self) -> io::Result<Changes> {
        loop {
            let mut changes = Changes::default();
            let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
            let received = self.socket.recv(&mut datagram).await;
            changes.record_datagram(received.map(|length| &datagram[..length]), self.own_port)?;
            self.add_pending(&mut changes)?;
            if changes != Changes::default() {
                return Ok(changes);
            }
        }
    }

    /// The changes that are pending, without waiting for one.
    pub fn take(&mut self) -> io::Result<Changes> {
        let mut changes = Changes::default();
        self.add_pending(&mut changes).map(|()| changes)
    }

    fn add_pending(&mut self, changes: &mut Changes) -> io::Result<()> {
        let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
        for _ in 0..READS_MAX {
            match self.socket.socket_ref().recv(&mut datagram, 0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                received => changes.record_datagram(received.map(|length| &datagram[..length]), self.own_port)?,
            }
        }
        Ok(())
    }
}

impl Changes {
    pub fn everything() -> Self {
        Self {
            links: true,
            addresses: true,
            routes: true,
            may_have_damaged: true,
            sysctls: true,
            is_incomplete: true,
            ..Self::default()
        }
    }

    fn record_datagram(&mut self, received: io::Result<&[u8]>, own_port: u32) -> io::Result<()> {
        let is_complete = match received {
            // Our own routes are no damage, and the search for that reads the routes to all nodes.
            Ok(datagram) if is_route_change_by(datagram, own_port) => true,
            Ok(datagram) => messages_in(datagram)
                .all(|message| message.map(|message| self.record(message.message_type(), message.payload())).is_ok()),
            Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => false,
            Err(error) => return Err(error),
        };
        if !is_complete {
            *self = Self { removed_filters: std::mem::take(&mut self.removed_filters), ..Self::everything() };
        }
        Ok(())
    }

    fn record(&mut self, kind: u16, payload: &[u8]) {
        // `struct ndmsg` and `struct tcmsg` have the interface at offset 4. The latter has its parent at 12, and a filter's
        // priority in the upper half of the next word.
        let word = |offset: usize| Some(u32::from_ne_bytes(*payload.get(offset..)?.first_chunk()?));
        match kind {
            NEW_LINK | DEL_LINK => {
                self.links = true;
                self.may_have_damaged = true;
            }
            NEW_ADDRESS | DEL_ADDRESS => {
                self.addresses = true;
                self.may_have_damaged |= kind == DEL_ADDRESS;
            }
            NEW_ROUTE | DEL_ROUTE => {
                self.routes = true;
                self.may_have_damaged |= !payload.get(5).is_some_and(|protocol| DAEMON_PROTOCOLS.contains(protocol));
            }
            NEW_NEIGHBOUR | DEL_NEIGHBOUR => self.neighbours.extend(word(4)),
            NEW_NETCONF => self.sysctls = true,
            DEL_QDISC if word(12) == Some(CLSACT_PARENT) => self.removed_filters.extend(word(4).zip(Some(0))),
            DEL_FILTER => self.removed_filters.extend(word(4).zip(word(16).map(|info| (info >> 16) as u16))),
            _ => {}
        }
    }
}

/// Whether the datagram is a single notification of a route that the socket with this port has added or removed.
fn is_route_change_by(datagram: &[u8], port: u32) -> bool {
    NetlinkBuffer::new(datagram).is_ok_and(|message| {
        matches!(message.message_type(), NEW_ROUTE | DEL_ROUTE)
            && message.port_number() == port
            && message.length() as usize == datagram.len()
    })
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Watch")
    }
}
