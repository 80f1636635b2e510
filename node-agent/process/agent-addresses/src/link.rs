//! The sockets with which a node takes part in the election on its uplink.

use agent_core::cluster::probes;
use agent_core::datapath::TUNNEL_PORT;
use agent_core::util::random::random_bits;
use failover::advert::{self, Sender};
use failover::{Claim, Mac, NodeAddress, neighbour};
use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

/// Per socket and tick. A flood on the segment then overflows the socket, and cannot occupy the agent.
const READS_MAX: usize = 4096;
const FRAME_BYTES_MAX: usize = 1514;

pub enum Received {
    Advert(Sender, Vec<Claim>),
    Neighbour(IpAddr, Mac),
    /// A client looks for this address.
    Asked(IpAddr),
    ProbeAnswer(NodeAddress),
}

/// None of the sockets blocks. They are read at every tick.
pub struct Link {
    pub ifindex: u32,
    pub mac: Mac,
    adverts: Socket,
    arp: Socket,
    /// `None` on a kernel without IPv6.
    icmpv6: Option<Socket>,
    probes: UdpSocket,
    nonce: u64,
}

impl Link {
    pub fn open(uplink: &netlink::Uplink, own: NodeAddress) -> io::Result<Self> {
        let of_uplink = nix::ifaddrs::getifaddrs()?.filter(|found| found.interface_name == uplink.name);
        let mut addresses = of_uplink.filter_map(|found| found.address?.as_link_addr().copied());
        let address = addresses.next().ok_or(io::ErrorKind::NotFound)?;
        let probes = UdpSocket::bind((own, 0))?;
        probes.set_nonblocking(true)?;
        Ok(Self {
            ifindex: uplink.ifindex,
            mac: uplink.mac.ok_or_else(|| io::Error::other("a layer-3 device cannot hold the addresses of pools"))?,
            adverts: packet_socket(&address, advert::ETHER_TYPE)?,
            arp: packet_socket(&address, neighbour::ETHER_TYPE_ARP)?,
            icmpv6: netlink::has_ipv6().then(|| icmpv6_socket(&uplink.name)).transpose()?,
            probes,
            nonce: random_bits()? as u64,
        })
    }

    /// Whether the interface is up and has a carrier.
    pub fn is_running(name: &str) -> bool {
        let mut all = nix::ifaddrs::getifaddrs().into_iter().flatten();
        all.any(|found| {
            found.interface_name == name && found.flags.contains(nix::net::if_::InterfaceFlags::IFF_RUNNING)
        })
    }

    /// The IPv4 broadcast addresses of the interface's segments.
    pub fn broadcast_addresses(name: &str) -> Vec<IpAddr> {
        let of_link = nix::ifaddrs::getifaddrs().into_iter().flatten().filter(|found| found.interface_name == name);
        let broadcast = |found: nix::ifaddrs::InterfaceAddress| {
            let host_bits = !found.netmask?.as_sockaddr_in()?.ip();
            // A /31 and a /32 have none.
            (host_bits.to_bits() > 1).then_some(IpAddr::V4(found.address?.as_sockaddr_in()?.ip() | host_bits))
        };
        of_link.filter_map(broadcast).collect()
    }

    /// Sends a whole Ethernet frame. Everything is repeated, so a failure only counts as a loss.
    pub fn send(&self, frame: &[u8]) {
        if let Err(error) = self.adverts.send(frame) {
            tracing::debug!(%error, "failed to send a frame about an address");
        }
    }

    /// Asks a node's kernel for a sign of life.
    pub fn probe(&self, node: NodeAddress) {
        if let Err(error) = self.probes.send_to(&probes::datagram(self.nonce), (node, TUNNEL_PORT)) {
            tracing::debug!(%node, %error, "failed to probe the holder of an address");
        }
    }

    pub fn receive(&self) -> Vec<Received> {
        let mut received = Vec::new();
        let other = |(address, mac)| (mac != self.mac).then_some(Received::Neighbour(address, mac));
        read_all(&self.adverts, |frame| {
            received.extend(advert::decode(frame).map(|(sender, claims)| Received::Advert(sender, claims)));
        });
        read_all(&self.arp, |frame| {
            received.extend(neighbour::arp_sender(frame).and_then(other));
            received.extend(neighbour::arp_target(frame).map(Received::Asked));
        });
        if let Some(socket) = &self.icmpv6 {
            read_all(socket, |message| received.extend(neighbour::advertised(message).and_then(other)));
        }

        let mut datagram = [0; FRAME_BYTES_MAX];
        for _ in 0..READS_MAX {
            let Ok((length, SocketAddr::V4(from))) = self.probes.recv_from(&mut datagram) else { break };
            if probes::parse_answer(&datagram[..length]) == Some(self.nonce) {
                received.push(Received::ProbeAnswer(*from.ip()));
            }
        }
        received
    }
}

fn read_all(mut socket: &Socket, mut visit: impl FnMut(&[u8])) {
    let mut buffer = [0; FRAME_BYTES_MAX];
    for _ in 0..READS_MAX {
        let Ok(length) = socket.read(&mut buffer) else { return };
        visit(&buffer[..length]);
    }
}

fn packet_socket(interface: &LinkAddr, ether_type: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(i32::from(ether_type.to_be()).into()))?;
    // The address names no protocol, so the socket keeps its own.
    bind(socket.as_raw_fd(), interface)?;
    Ok(socket)
}

fn icmpv6_socket(interface: &str) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.bind_device(Some(interface.as_bytes()))?;
    Ok(socket)
}
