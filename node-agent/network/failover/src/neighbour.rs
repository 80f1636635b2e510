//! ARP (RFC 5227) and neighbour discovery (RFC 4861): frames that ask who has an address, and that announce a move.

use crate::Mac;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub const ETHER_TYPE_ARP: u16 = 0x0806;
const ETHER_TYPE_IPV6: u16 = 0x86dd;
pub(crate) const BROADCAST: Mac = [0xff; 6];
const ETHERNET_BYTES: usize = 14;
/// Ethernet and IPv4, with their address lengths.
const ARP_FORMAT: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_REPLY: [u8; 2] = [0, 2];

const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The flag that makes receivers replace the MAC address that they have cached.
const OVERRIDE: u8 = 0x20;
/// The type of the option with the target's MAC address, and its length in units of eight bytes.
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);

/// What a node sends about an address. The more urgent one compares less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frame {
    Announcement,
    Query,
    /// The announcement as an ARP reply, because some routers learn from nothing else.
    Reply,
}

impl Frame {
    pub fn encode(self, own: Mac, address: IpAddr) -> Vec<u8> {
        match (self, address) {
            (Self::Query, _) => query(own, address),
            (Self::Reply, IpAddr::V4(address)) => {
                let header = ethernet(BROADCAST, own, ETHER_TYPE_ARP);
                // Linux takes a reply for gratuitous only if both MAC addresses are equal.
                [&header[..], &ARP_FORMAT, &ARP_REPLY, &own, &address.octets(), &own, &address.octets()].concat()
            }
            (Self::Announcement | Self::Reply, _) => announcement(own, address),
        }
    }
}

/// Asks whether any machine has the address. It changes nobody's cache.
fn query(own: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => request(BROADCAST, own, Ipv4Addr::UNSPECIFIED, address),
        IpAddr::V6(address) => {
            let group = Ipv6Addr::from_bits(SOLICITED_NODES.to_bits() | address.to_bits() & 0xff_ffff);
            let message = [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &address.octets()].concat();
            icmpv6(own, Ipv6Addr::UNSPECIFIED, group, message)
        }
    }
}

/// An ordinary ARP request, whose reply updates the cache of the sender's kernel.
pub fn request(to: Mac, own: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let header = ethernet(to, own, ETHER_TYPE_ARP);
    [&header[..], &ARP_FORMAT, &ARP_REQUEST, &own, &sender.octets(), &Mac::default(), &target.octets()].concat()
}

/// Tells all machines that the address is at this MAC address now.
pub fn announcement(own: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => request(BROADCAST, own, address, address),
        IpAddr::V6(address) => {
            let header = [ADVERTISEMENT, 0, 0, 0, OVERRIDE, 0, 0, 0];
            icmpv6(own, address, ALL_NODES, [&header[..], &address.octets(), &TARGET_MAC_OPTION, &own].concat())
        }
    }
}

/// The address that the sender of an ARP frame says it has, and its MAC address.
pub fn arp_sender(frame: &[u8]) -> Option<(IpAddr, Mac)> {
    let after_operation = frame.get(ETHERNET_BYTES..)?.strip_prefix(&ARP_FORMAT)?.get(ARP_REQUEST.len()..)?;
    let (mac, rest) = after_operation.split_first_chunk()?;
    Some((IpAddr::from(*rest.first_chunk::<4>()?), *mac))
}

/// The address that a client looks for with an ARP request. A query has no sender, and an announcement is its own target.
pub fn arp_target(frame: &[u8]) -> Option<IpAddr> {
    let addresses = frame.get(ETHERNET_BYTES..)?.strip_prefix(&ARP_FORMAT)?.strip_prefix(&ARP_REQUEST)?;
    let sender: &[u8; 4] = addresses.get(6..)?.first_chunk()?;
    let target: &[u8; 4] = addresses.get(16..)?.first_chunk()?;
    (*sender != [0; 4] && sender != target).then(|| IpAddr::from(*target))
}

/// Like [`arp_sender`] for an ICMPv6 message, if it is a neighbour advertisement with a MAC address.
pub fn advertised(message: &[u8]) -> Option<(IpAddr, Mac)> {
    let ([kind, ..], rest) = message.split_first_chunk::<8>()?;
    let (target, options) = rest.split_first_chunk::<16>().filter(|_| *kind == ADVERTISEMENT)?;
    let mac = options.as_chunks::<8>().0.iter().find_map(|option| option.strip_prefix(&TARGET_MAC_OPTION))?;
    Some((IpAddr::from(*target), mac.try_into().ok()?))
}

pub(crate) fn ethernet(to: Mac, from: Mac, ether_type: u16) -> Vec<u8> {
    [&to[..], &from, &ether_type.to_be_bytes()].concat()
}

/// A frame to a multicast group. Fills in the message's checksum.
fn icmpv6(own: Mac, source: Ipv6Addr, group: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    const HOP_LIMIT: u8 = 255;
    let [length_high, length_low] = (message.len() as u16).to_be_bytes();
    let addresses = [source.octets(), group.octets()].concat();
    let checksum = checksum(&[&addresses[..], &[length_high, length_low, 0, ICMPV6], &message].concat());
    message[2..4].copy_from_slice(&checksum.to_be_bytes());

    let [.., a, b, c, d] = group.octets();
    let header = ethernet([0x33, 0x33, a, b, c, d], own, ETHER_TYPE_IPV6);
    [&header[..], &[0x60, 0, 0, 0, length_high, length_low, ICMPV6, HOP_LIMIT], &addresses, &message].concat()
}

fn checksum(bytes: &[u8]) -> u16 {
    let mut sum: u32 =
        bytes.as_chunks::<2>().0.iter().map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}
