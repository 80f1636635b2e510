//! The overlay's IPv6 addresses.
//!
//! Every IPv4 address of the overlay has a mapped IPv6 address: the cluster's 96-bit prefix followed by the IPv4
//! address. So IPv6 needs no address assignment, storage or lookups of its own.

use ipnet::Ipv6Net;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The 96-bit prefix of a cluster's mapped IPv6 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MappedIpv6Prefix([u8; 12]);

impl MappedIpv6Prefix {
    const LENGTH: u8 = 96;

    /// A unique local prefix (RFC 4193). Its 40 random bits are derived from the cluster's certificate, which is
    /// as random as its key.
    pub fn of_cluster(certificate: &[u8]) -> Self {
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        let hash = certificate.iter().fold(0xcbf2_9ce4_8422_2325, step);
        let [a, b, c, d, e, ..] = (hash ^ hash >> 40).to_le_bytes();
        Self([0xfd, a, b, c, d, e, 0, 0, 0, 0, 0, 0])
    }

    pub fn from_bytes(bytes: [u8; 12]) -> Self {
        Self(bytes)
    }

    pub fn bytes(self) -> [u8; 12] {
        self.0
    }

    /// The network that contains all mapped addresses.
    pub fn network(self) -> Ipv6Net {
        Ipv6Net::new_assert(self.map(Ipv4Addr::UNSPECIFIED), Self::LENGTH)
    }

    pub fn map(self, address: Ipv4Addr) -> Ipv6Addr {
        let mut octets = [0; 16];
        octets[..12].copy_from_slice(&self.0);
        octets[12..].copy_from_slice(&address.octets());
        octets.into()
    }

    /// The mapped address of an IPv4 address. `None` for IPv6 addresses.
    pub fn map_ip(self, address: IpAddr) -> Option<Ipv6Addr> {
        match address {
            IpAddr::V4(address) => Some(self.map(address)),
            IpAddr::V6(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapped_address_embeds_the_ipv4_address() {
        let prefix = MappedIpv6Prefix::from_bytes([0xfd, 0x12, 0x34, 0x56, 0x78, 0x9a, 0, 0, 0, 0, 0, 0]);
        let mapped = prefix.map(Ipv4Addr::new(10, 43, 0, 1));
        assert_eq!(mapped.to_string(), "fd12:3456:789a::a2b:1");
        assert!(prefix.network().contains(&mapped));
        assert_eq!(prefix.network().to_string(), "fd12:3456:789a::/96");
    }

    #[test]
    fn clusters_differ_and_a_cluster_keeps_its_prefix() {
        let one = MappedIpv6Prefix::of_cluster(b"one");
        let two = MappedIpv6Prefix::of_cluster(b"two");
        assert_ne!(one, two);
        assert_eq!(one, MappedIpv6Prefix::of_cluster(b"one"));
        assert_eq!(one.bytes()[0], 0xfd);
    }
}
