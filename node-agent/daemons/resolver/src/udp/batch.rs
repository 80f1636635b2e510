//! Receives and sends datagrams in batches, with one system call for each batch. Responses of the same length for the
//! same client socket pass the network stack as one packet, which is split at its end (`UDP_SEGMENT`).
//!
//! Each response is sent from the address that its query was sent to. On a wildcard socket, the kernel would choose the
//! source address by route, and clients ignore responses from any other address than the one they queried: a container
//! that queries its host's address would get none.

use nix::errno::Errno;
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, MultiHeaders, RecvMsg, SockaddrStorage, recvmmsg, sendmmsg, sendmsg,
    setsockopt,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};

pub const BATCH_MAX: usize = 64;
/// Largest datagram that is accepted as a query.
const DATAGRAM_MAX: usize = 4_096;
/// Longest response that is sent as a segment. Segments cannot be fragmented, and [`BATCH_MAX`] of them have to fit into
/// 64 KiB.
const SEGMENT_MAX: usize = 1_000;
/// How long a batch waits for room in the socket's send buffer, before its remaining responses are dropped.
const SEND_TIMEOUT_MS: u8 = 10;

/// The addresses of a received datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoints {
    /// The destination address. `None` if the socket is bound to a single one.
    local: Option<IpAddr>,
    pub client: SocketAddr,
}

/// The datagrams of one socket that were received last.
pub struct Inbox {
    /// nix does not reset the lengths in these, so all datagrams must have the same address family and control messages.
    headers: MultiHeaders<SockaddrStorage>,
    buffer: Vec<u8>,
    received: Vec<Datagram>,
}

/// The responses of one socket that are still to be sent.
pub struct Outbox {
    buffer: Vec<u8>,
    queued: Vec<Datagram>,
    /// Those of `queued` that are not sent as segments.
    singles: Vec<Datagram>,
    clients: Vec<Option<SockaddrStorage>>,
    headers: MultiHeaders<SockaddrStorage>,
    segmented_header: MultiHeaders<SockaddrStorage>,
}

#[derive(Clone)]
struct Datagram {
    endpoints: Endpoints,
    /// Where it is in the buffer.
    bytes: Range<usize>,
}

/// Makes the kernel report the destination address, on a wildcard socket.
pub fn enable_packet_info(socket: &UdpSocket, bound: SocketAddr) -> io::Result<()> {
    match bound.ip() {
        address if !address.is_unspecified() => Ok(()),
        IpAddr::V4(_) => Ok(setsockopt(socket, Ipv4PacketInfo, &true)?),
        IpAddr::V6(_) => Ok(setsockopt(socket, Ipv6RecvPacketInfo, &true)?),
    }
}

pub fn send_one(socket: &UdpSocket, response: &[u8], Endpoints { client, local }: Endpoints) -> nix::Result<usize> {
    let parts = [IoSlice::new(response)];
    let client = SockaddrStorage::from(client);
    with_source(local, |controls| sendmsg(socket.as_raw_fd(), &parts, controls, MsgFlags::empty(), Some(&client)))
}

impl Inbox {
    pub fn new(bound: SocketAddr) -> Self {
        Self {
            headers: headers(bound),
            buffer: vec![0; BATCH_MAX * DATAGRAM_MAX],
            received: Vec::with_capacity(BATCH_MAX),
        }
    }

    /// Returns the number of datagrams. Does not wait for any.
    pub fn receive(&mut self, socket: &UdpSocket) -> nix::Result<usize> {
        self.received.clear();
        let mut slots = self.buffer.as_chunks_mut::<DATAGRAM_MAX>().0.iter_mut().map(|slot| slot.as_mut_slice());
        let mut parts: [_; BATCH_MAX] = std::array::from_fn(|_| [IoSliceMut::new(slots.next().unwrap_or_default())]);
        let messages = recvmmsg(socket.as_raw_fd(), &mut self.headers, &mut parts, MsgFlags::MSG_DONTWAIT, None)?;
        for (start, message) in (0..).step_by(DATAGRAM_MAX).zip(messages) {
            self.received.extend(
                endpoints(&message).map(|endpoints| Datagram { endpoints, bytes: start..start + message.bytes }),
            );
        }
        Ok(self.received.len())
    }

    pub fn datagrams(&self) -> impl Iterator<Item = (&[u8], Endpoints)> {
        self.received.iter().map(|one| (&self.buffer[one.bytes.clone()], one.endpoints))
    }
}

impl Outbox {
    pub fn new(bound: SocketAddr) -> Self {
        let space = match bound.ip() {
            address if !address.is_unspecified() => nix::cmsg_space!(u16),
            IpAddr::V4(_) => nix::cmsg_space!(in_pktinfo, u16),
            IpAddr::V6(_) => nix::cmsg_space!(in6_pktinfo, u16),
        };
        Self {
            buffer: Vec::new(),
            queued: Vec::new(),
            singles: Vec::new(),
            clients: Vec::new(),
            headers: headers(bound),
            segmented_header: MultiHeaders::preallocate(1, Some(space)),
        }
    }

    pub fn push(&mut self, to: Endpoints, response: &[u8]) {
        self.push_with(to, |buffer| {
            buffer.extend_from_slice(response);
            true
        });
    }

    /// Queues the response that `write` appends to the buffer, if it returns true.
    pub fn push_with(&mut self, to: Endpoints, write: impl FnOnce(&mut Vec<u8>) -> bool) -> bool {
        let start = self.buffer.len();
        let is_written = write(&mut self.buffer);
        if is_written {
            self.queued.push(Datagram { endpoints: to, bytes: start..self.buffer.len() });
        }
        is_written
    }

    pub fn send(&mut self, socket: &UdpSocket) {
        let key = |one: &Datagram| (one.endpoints, one.bytes.len());
        self.queued.sort_unstable_by_key(key);
        for alike in self.queued.chunk_by(|one, next| key(one) == key(next)) {
            // Some network devices cannot split packets.
            let is_sent = alike.len() > 1
                && alike[0].bytes.len() <= SEGMENT_MAX
                && send_segments(socket, &mut self.segmented_header, &self.buffer, alike).is_ok();
            if !is_sent {
                self.singles.extend_from_slice(alike);
            }
        }
        self.clients.extend(self.singles.iter().map(|one| Some(one.endpoints.client.into())));
        self.send_singles(socket);
        self.buffer.clear();
        self.queued.clear();
        self.singles.clear();
        self.clients.clear();
    }

    /// A response that the kernel refuses does not keep the others from their clients.
    fn send_singles(&mut self, socket: &UdpSocket) {
        let mut next = 0;
        let mut has_waited = false;
        while next < self.singles.len() {
            match self.send_from(next, socket) {
                Ok(sent) => next += sent.max(1),
                Err(Errno::EAGAIN) if !has_waited => {
                    has_waited = true;
                    let _ = poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)], SEND_TIMEOUT_MS);
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to send a DNS response");
                    next += 1;
                }
            }
        }
    }

    /// Sends the response at `first`, and those after it with the same source. Returns how many were sent.
    fn send_from(&mut self, first: usize, socket: &UdpSocket) -> nix::Result<usize> {
        let source = self.singles[first].endpoints.local;
        let run = self.singles[first..].iter().take_while(|one| one.endpoints.local == source);
        let mut parts = [[IoSlice::new(&[])]; BATCH_MAX];
        let mut count = 0;
        for (part, one) in parts.iter_mut().zip(run) {
            (*part, count) = ([IoSlice::new(&self.buffer[one.bytes.clone()])], count + 1);
        }
        let fd = socket.as_raw_fd();
        let clients = &self.clients[first..];
        with_source(source, |controls| {
            sendmmsg(fd, &mut self.headers, &parts[..count], clients, controls, MsgFlags::MSG_DONTWAIT)
                .map(Iterator::count)
        })
    }
}

/// Sends datagrams that have the same endpoints and length. Unlike `sendmsg`, nix's `sendmmsg` does not allocate.
fn send_segments(
    socket: &UdpSocket,
    header: &mut MultiHeaders<SockaddrStorage>,
    buffer: &[u8],
    datagrams: &[Datagram],
) -> nix::Result<()> {
    let Endpoints { client, local } = datagrams[0].endpoints;
    let length = datagrams[0].bytes.len() as u16;
    let mut parts = [IoSlice::new(&[]); BATCH_MAX];
    for (part, one) in parts.iter_mut().zip(datagrams) {
        *part = IoSlice::new(&buffer[one.bytes.clone()]);
    }
    let message = [&parts[..datagrams.len()]];
    let client = [Some(client.into())];
    with_source(local, |source| {
        let segments = ControlMessage::UdpGsoSegments(&length);
        let controls = [segments, source.first().copied().unwrap_or(segments)];
        let controls = &controls[..=source.len()];
        sendmmsg(socket.as_raw_fd(), header, &message, client, controls, MsgFlags::MSG_DONTWAIT).map(drop)
    })
}

/// Headers with room for exactly the control message that a socket at this address uses.
fn headers(bound: SocketAddr) -> MultiHeaders<SockaddrStorage> {
    let space = if bound.is_ipv4() { nix::cmsg_space!(in_pktinfo) } else { nix::cmsg_space!(in6_pktinfo) };
    MultiHeaders::preallocate(BATCH_MAX, bound.ip().is_unspecified().then_some(space))
}

fn endpoints(message: &RecvMsg<'_, '_, SockaddrStorage>) -> Option<Endpoints> {
    let local = message.cmsgs().ok()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(IpAddr::from(Ipv4Addr::from(info.ipi_spec_dst.s_addr.to_ne_bytes())))
        }
        // For clients with IPv4, it is a mapped address, which is also the form that `sendmsg` takes.
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(Ipv6Addr::from(info.ipi6_addr.s6_addr))),
        _ => None,
    });
    let address = message.address.as_ref()?;
    let ipv4 = address.as_sockaddr_in().map(|address| SocketAddr::from(*address));
    let client = ipv4.or_else(|| address.as_sockaddr_in6().map(|address| SocketAddr::from(*address)))?;
    Some(Endpoints { client, local })
}

/// Calls `send` with the control messages that set this source address.
fn with_source<T>(source: Option<IpAddr>, send: impl FnOnce(&[ControlMessage<'_>]) -> T) -> T {
    match source {
        None => send(&[]),
        Some(IpAddr::V4(address)) => {
            let ipi_spec_dst = in_addr { s_addr: u32::from_ne_bytes(address.octets()) };
            let info = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst, ipi_addr: in_addr { s_addr: 0 } };
            send(&[ControlMessage::Ipv4PacketInfo(&info)])
        }
        Some(IpAddr::V6(address)) => {
            let info = in6_pktinfo { ipi6_addr: in6_addr { s6_addr: address.octets() }, ipi6_ifindex: 0 };
            send(&[ControlMessage::Ipv6PacketInfo(&info)])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::socket::sockopt::UdpGroSegment;
    use std::time::Duration;

    #[test]
    fn equal_responses_are_sent_as_one_packet_and_arrive_one_by_one() {
        for bound in ["127.0.0.2:0", "0.0.0.0:0", "[::]:0"] {
            let server = UdpSocket::bind(bound).expect("binds");
            let bound = server.local_addr().expect("an address");
            enable_packet_info(&server, bound).expect("enables");
            let [plain, unsplit] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").expect("binds"));
            setsockopt(&unsplit, UdpGroSegment, &true).expect("enables");
            for client in [&plain, &unsplit] {
                client.set_read_timeout(Some(Duration::from_secs(5))).expect("sets");
                client.connect(("127.0.0.2", bound.port())).expect("connects");
                for query in ["aa", "b", "aa", "aa"] {
                    client.send(query.as_bytes()).expect("sends");
                }
            }
            let mut inbox = Inbox::new(bound);
            let mut outbox = Outbox::new(bound);
            while outbox.queued.len() < 8 {
                poll(&mut [PollFd::new(server.as_fd(), PollFlags::POLLIN)], 5_000_u16).expect("waits");
                inbox.receive(&server).expect("receives");
                inbox.datagrams().for_each(|(query, endpoints)| outbox.push(endpoints, query));
            }
            outbox.send(&server);
            for (client, expect) in [(plain, &["aa", "aa", "aa", "b"][..]), (unsplit, &["aaaaaa", "b"])] {
                for response in expect {
                    let mut buffer = [0; 16];
                    let length = client.recv(&mut buffer).expect("receives");
                    assert_eq!(&buffer[..length], response.as_bytes(), "{bound}");
                }
            }
        }
    }
}
