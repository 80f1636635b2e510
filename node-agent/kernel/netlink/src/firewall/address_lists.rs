//! Reads the lists of addresses that iptables' rules refer to: ipsets, and those of `-m recent`.

use super::listing::{find, number, text};
use crate::error::Error;
use crate::message::{Attributes, DUMP, FAMILY_HEADER, REQUEST, attributes_in, dump, message};
use ipnet::IpNet;
use nix::libc::NETLINK_NETFILTER;
use port_access::Ruleset;
use port_access::ruleset::AddressList;
use std::net::IpAddr;
use std::{fs, io};

// linux/netfilter/ipset/ip_set.h
const LIST: u16 = 6 << 8 | 7;
const PROTOCOL: u16 = 1;
const VERSION: u8 = 7;
const SET_NAME: u16 = 2;
const TYPE_NAME: u16 = 3;
const FLAGS: u16 = 6;
const DATA: u16 = 7;
const MEMBERS: u16 = 8;
const INDEX: u16 = 11;
const IN_NETWORK_ORDER: u16 = 1 << 14;
const ONLY_HEADERS: u32 = 1 << 2;
// Within `DATA`:
const ADDRESS: u16 = 1;
const PREFIX_LEN: u16 = 3;
const MEMBER_FLAGS: u16 = 8;
const BITMASK: u16 = 12;
const NETMASK: u16 = 20;
const NO_MATCH: u32 = 1 << 2;

/// The types of ipset whose members are addresses or ranges alone.
const PLAIN_TYPES: [&str; 3] = ["bitmap:ip", "hash:ip", "hash:net"];

/// Replaces the references to lists with their present members, in the calling thread's network namespace.
pub fn read_address_lists(ruleset: &mut Ruleset) -> Result<(), Error> {
    let read = |list: &AddressList| match list {
        AddressList::IpSet(index) => ipset(*index),
        AddressList::Recent { name, .. } => recent(name).map(Some),
    };
    ruleset.resolve_lists(read).map_err(Error::firewall("read a list of addresses of the node's firewall"))
}

fn recent(name: &str) -> io::Result<Vec<IpNet>> {
    let listed = fs::read_to_string(format!("/proc/thread-self/net/xt_recent/{name}"))?;
    let address = |line: &str| line.strip_prefix("src=")?.split(' ').next()?.parse::<IpAddr>().ok();
    Ok(listed.lines().filter_map(address).map(IpNet::from).collect())
}

/// `None` if the set is of another type, masks its addresses, or has exceptions.
fn ipset(index: u16) -> io::Result<Option<Vec<IpNet>>> {
    let name_if_plain = |attributes: &[u8]| {
        let is_masked = [BITMASK, NETMASK].into_iter().any(|mask| find(attributes, &[DATA, mask]).is_some());
        let is_plain = PLAIN_TYPES.contains(&text(find(attributes, &[TYPE_NAME])?).as_str()) && !is_masked;
        let is_wanted = is_plain && find(attributes, &[INDEX])? == index.to_be_bytes();
        find(attributes, &[SET_NAME]).filter(|_| is_wanted).map(text)
    };
    let headers = Attributes::default().number(FLAGS | IN_NETWORK_ORDER, ONLY_HEADERS);
    let Some(name) = list(headers, name_if_plain)?.pop() else { return Ok(None) };

    let members = list(Attributes::default().text(SET_NAME, &name), |attributes| {
        Some(attributes_in(find(attributes, &[MEMBERS])?).map(|one| member(one.value())).collect::<Vec<_>>())
    })?;
    Ok(members.into_iter().flatten().collect())
}

fn member(attributes: &[u8]) -> Option<IpNet> {
    let bytes = attributes_in(find(attributes, &[ADDRESS])?).next()?.value().to_vec();
    let address =
        <[u8; 4]>::try_from(&*bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(&*bytes).map(IpAddr::from)).ok()?;
    if number(attributes, MEMBER_FLAGS).unwrap_or_default() & NO_MATCH != 0 {
        return None;
    }
    match find(attributes, &[PREFIX_LEN]) {
        Some(len) => IpNet::new(address, *len.first()?).ok(),
        None => Some(address.into()),
    }
}

fn list<T>(attributes: Attributes, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let request = message(LIST, REQUEST | DUMP, 1, 0, 0, &attributes.bytes(PROTOCOL, &[VERSION]));
    dump(NETLINK_NETFILTER, &request, LIST, |payload| parse(payload.get(FAMILY_HEADER..)?))
}
