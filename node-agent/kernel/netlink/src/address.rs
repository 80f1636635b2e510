//! Reads address messages, and tells the kinds of addresses apart.

use crate::error::Error;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use std::net::{IpAddr, Ipv4Addr};

/// The metric by which pool addresses are recognized. It has no effect, because they have no prefix route.
pub(crate) const ADDRESS_METRIC: u32 = 0x6d63;

pub(crate) fn is_from_pool(address: &AddressMessage) -> bool {
    address.attributes.contains(&AddressAttribute::RoutePriority(ADDRESS_METRIC))
}

/// The interface's own address. If it was set with a peer's, as for a point-to-point link, `Address` is the peer's.
pub(crate) fn address_of(message: &AddressMessage) -> Option<IpAddr> {
    let found = message.attributes.iter().filter_map(|attribute| match attribute {
        AddressAttribute::Local(address) => Some((true, *address)),
        AddressAttribute::Address(address) => Some((false, *address)),
        _ => None,
    });
    found.max_by_key(|(is_local, _)| *is_local).map(|(_, address)| address)
}

pub(crate) fn v4(address: IpAddr) -> Result<Ipv4Addr, Error> {
    match address {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(_) => Err(Error::Ipv6Unsupported(address)),
    }
}
