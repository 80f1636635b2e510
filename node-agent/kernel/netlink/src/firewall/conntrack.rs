//! Reads and removes entries of the kernel's connection tracking (linux/netfilter/nfnetlink_conntrack.h).

use super::NFPROTO_IPV4;
use super::rules::SOURCE_TRANSLATED;
use crate::message::{ACK, Attributes, DUMP, FAMILY_HEADER, REQUEST, attributes_in, dump, has_any, message};
use nix::libc::NETLINK_NETFILTER;
use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

// Message types, with the subsystem in the high byte.
const NEW: u16 = 1 << 8;
const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;

// Attributes of an entry, of its tuple, and of the tuple's parts.
const ORIGINAL_TUPLE: u16 = 1;
const STATUS: u16 = 3;
const FILTER: u16 = 25;
const FILTER_ORIGINAL: u16 = 1;
const ADDRESSES: u16 = 1;
const PROTOCOL: u16 = 2;
const SOURCE_ADDRESS: u16 = 1;
const DESTINATION_ADDRESS: u16 = 2;
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;

/// The filter's flag for comparing the protocol's number.
const BY_PROTOCOL: u32 = 1 << 3;
const UDP: u8 = 17;

/// Whether the source of any tracked connection is translated.
pub(super) fn has_masqueraded() -> io::Result<bool> {
    let filter = Attributes::default().number(STATUS, SOURCE_TRANSLATED);
    has_any(NETLINK_NETFILTER, &message(GET, REQUEST | DUMP, 1, 0, 0, &filter), NEW, |payload| {
        // Older kernels ignore the filter.
        let status = payload.get(FAMILY_HEADER..).and_then(|attributes| attribute(attributes, STATUS)?.try_into().ok());
        status.is_some_and(|status| u32::from_be_bytes(status) & SOURCE_TRANSLATED != 0)
    })
}

/// Removes the UDP flows with these original destinations, in the calling thread's network namespace.
pub(super) fn remove_udp_flows(destinations: &BTreeSet<SocketAddrV4>) -> io::Result<()> {
    let udp = || Attributes::default().bytes(PROTOCOL_NUMBER, &[UDP]);
    let filter = Attributes::default()
        .nested(ORIGINAL_TUPLE, Attributes::default().nested(PROTOCOL, udp()))
        .nested(FILTER, Attributes::default().bytes(FILTER_ORIGINAL, &BY_PROTOCOL.to_ne_bytes()));
    let request = message(GET, REQUEST | DUMP, 1, NFPROTO_IPV4, 0, &filter);
    let matching = |payload: &[u8]| udp_flow(payload).filter(|(_, destination)| destinations.contains(destination));

    for (source, destination) in dump(NETLINK_NETFILTER, &request, NEW, matching)? {
        let addresses = Attributes::default()
            .bytes(SOURCE_ADDRESS, &source.ip().octets())
            .bytes(DESTINATION_ADDRESS, &destination.ip().octets());
        let ports = udp()
            .bytes(SOURCE_PORT, &source.port().to_be_bytes())
            .bytes(DESTINATION_PORT, &destination.port().to_be_bytes());
        let tuple = Attributes::default().nested(ADDRESSES, addresses).nested(PROTOCOL, ports);
        let request =
            message(DELETE, REQUEST | ACK, 1, NFPROTO_IPV4, 0, &Attributes::default().nested(ORIGINAL_TUPLE, tuple));
        match dump(NETLINK_NETFILTER, &request, NEW, |_| None::<()>) {
            // It has expired meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => drop(removed?),
        }
    }
    Ok(())
}

/// The original source and destination of an entry for UDP.
fn udp_flow(payload: &[u8]) -> Option<(SocketAddrV4, SocketAddrV4)> {
    let tuple = attribute(payload.get(FAMILY_HEADER..)?, ORIGINAL_TUPLE)?;
    let addresses = attribute(&tuple, ADDRESSES)?;
    let protocol =
        attribute(&tuple, PROTOCOL).filter(|protocol| attribute(protocol, PROTOCOL_NUMBER) == Some(vec![UDP]))?;
    let end = |address: u16, port: u16| {
        let address: [u8; 4] = attribute(&addresses, address)?.try_into().ok()?;
        Some(SocketAddrV4::new(
            Ipv4Addr::from(address),
            u16::from_be_bytes(attribute(&protocol, port)?.try_into().ok()?),
        ))
    };
    end(SOURCE_ADDRESS, SOURCE_PORT).zip(end(DESTINATION_ADDRESS, DESTINATION_PORT))
}

fn attribute(attributes: &[u8], kind: u16) -> Option<Vec<u8>> {
    let mut all = attributes_in(attributes);
    all.find(|attribute| attribute.kind_bare() == kind).map(|attribute| attribute.value().to_vec())
}
