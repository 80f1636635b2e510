//! Sends each response from the address that its query was sent to. On a wildcard socket, the kernel would choose the
//! source address by route, and clients ignore responses from any other address than the one they queried: a container
//! that queries its host's address would get none.

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The addresses of a received datagram.
#[derive(Clone, Copy, Debug)]
pub struct Endpoints {
    pub client: SocketAddr,
    /// The destination address. `None` if the socket is bound to a single one.
    local: Option<IpAddr>,
}

/// Makes the kernel report the destination address, on a wildcard socket.
pub fn enable_packet_info(socket: &std::net::UdpSocket) -> io::Result<()> {
    match socket.local_addr()?.ip() {
        address if !address.is_unspecified() => Ok(()),
        IpAddr::V4(_) => Ok(setsockopt(socket, Ipv4PacketInfo, &true)?),
        IpAddr::V6(_) => Ok(setsockopt(socket, Ipv6RecvPacketInfo, &true)?),
    }
}

pub async fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Endpoints)> {
    socket.async_io(Interest::READABLE, || try_receive(socket, buffer)).await
}

pub async fn send(socket: &UdpSocket, response: &[u8], endpoints: Endpoints) -> io::Result<()> {
    socket.async_io(Interest::WRITABLE, || try_send(socket, response, endpoints)).await
}

fn try_receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Endpoints)> {
    let mut space = nix::cmsg_space!(in6_pktinfo);
    let mut parts = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut space[..]), MsgFlags::empty())?;
    let local = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(IpAddr::from(Ipv4Addr::from(info.ipi_spec_dst.s_addr.to_ne_bytes())))
        }
        // For clients with IPv4, it is a mapped address, which is also the form that `sendmsg` takes.
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(Ipv6Addr::from(info.ipi6_addr.s6_addr))),
        _ => None,
    });
    let client = message.address.as_ref().and_then(socket_addr).ok_or(io::ErrorKind::InvalidData)?;
    Ok((message.bytes, Endpoints { client, local }))
}

fn socket_addr(address: &SockaddrStorage) -> Option<SocketAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| SocketAddr::from(*address));
    ipv4.or_else(|| address.as_sockaddr_in6().map(|address| SocketAddr::from(*address)))
}

fn try_send(socket: &UdpSocket, response: &[u8], Endpoints { client, local }: Endpoints) -> io::Result<()> {
    let client = SockaddrStorage::from(client);
    let send = |controls: &[ControlMessage<'_>]| {
        sendmsg(socket.as_raw_fd(), &[IoSlice::new(response)], controls, MsgFlags::empty(), Some(&client))
    };
    let sent = match local {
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
    };
    Ok(sent.map(drop)?)
}
