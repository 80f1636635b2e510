//! The entries of the kernel's map, whose layout [`abi::firewall`] describes.

use crate::clients::{Clients, prefixes_of};
use crate::evaluate::Verdicts;
use abi::firewall::{
    ADDRESS_BITS, ALLOW, DENY, INSTANCE, LIST_BITS, NODES, instance_key, list_key, port_key, protocol_of,
};
use abi::{Be16, Be32, Ip6, Source, VipKey};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;

/// A key's data and its prefix length.
pub type EntryKey = (Source, u8);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entries {
    pub values: BTreeMap<EntryKey, u32>,
    lists: BTreeMap<u32, Clients>,
}

impl Entries {
    /// What the map holds. Nothing can be added to these.
    pub fn found(values: BTreeMap<EntryKey, u32>) -> Self {
        Self { values, lists: BTreeMap::new() }
    }

    /// Adds the ports of the node's address that has this key in the maps.
    pub fn add_ports(&mut self, address: IpAddr, key: Be32, protocol: u8, verdicts: &Verdicts) {
        let start =
            |port| port_key(&VipKey { addr: key, port: Be16::new(port), proto: protocol, pad: 0 }, address.is_ipv6());
        let mut numbered = BTreeMap::new();
        let mut ranges = Vec::new();
        for (ports, verdict) in verdicts.by_range() {
            let value = match &verdict.admitted {
                None => ALLOW,
                Some(admitted) if admitted.is_empty() => DENY,
                Some(admitted) => *numbered.entry(admitted).or_insert_with(|| self.add_list(admitted)),
            };
            ranges.push((ports, value));
        }

        // Port 0 stands for the firewall's default, and the other verdicts are exceptions from it.
        let default = ranges[0].1;
        self.values.insert((source(start(0), 0), ADDRESS_BITS), default);
        for (ports, value) in ranges.into_iter().filter(|(_, value)| *value != default) {
            self.add_range(start, ports, value);
        }
    }

    /// Restricts ports of an instance to these clients and the nodes.
    pub fn add_instance(&mut self, key: Be32, ports: RangeInclusive<u16>, admitted: Option<&Clients>) {
        let value = admitted.map_or(ALLOW, |admitted| self.add_list(admitted));
        self.add_range(|port| instance_key(key, Be16::new(port)), ports, value);
    }

    pub fn set_nodes(&mut self, addresses: &Clients) {
        self.add_clients(NODES, addresses);
    }

    pub fn has_ports(&self) -> bool {
        self.values.keys().any(|(key, _)| ![0, INSTANCE].contains(&protocol_of(key.frontend)))
    }

    pub fn has_instances(&self) -> bool {
        self.values.keys().any(|(key, _)| protocol_of(key.frontend) == INSTANCE)
    }

    /// What to write, and then what to remove, so that each connection meanwhile gets its old verdict or its new one: lists
    /// exist for as long as a port refers to them, and exceptions come before their defaults.
    pub fn changes_from(&self, present: &Self) -> (Vec<(EntryKey, u32)>, Vec<EntryKey>) {
        let is_list = |(key, _): &EntryKey| protocol_of(key.frontend) == 0;
        let changed = self.values.iter().filter(|(key, value)| present.values.get(key) != Some(value));
        let mut writes: Vec<(EntryKey, u32)> = changed.map(|(key, value)| (*key, *value)).collect();
        writes.sort_by_key(|(key, _)| (!is_list(key), Reverse(key.1)));
        let mut stale: Vec<EntryKey> =
            present.values.keys().filter(|key| !self.values.contains_key(key)).copied().collect();
        stale.sort_by_key(|key| (is_list(key), key.1));
        (writes, stale)
    }

    fn add_range(&mut self, start: impl Fn(u16) -> u64, ports: RangeInclusive<u16>, value: u32) {
        for (first, len) in prefixes_of((*ports.start()).into(), (*ports.end()).into()) {
            let port_bits = len - (u128::BITS - u16::BITS) as u8;
            self.values.insert((source(start(first as u16), 0), ADDRESS_BITS + port_bits), value);
        }
    }

    /// A list's number follows from its content, so the next agent finds it in place and a changed one is written beside it.
    fn add_list(&mut self, clients: &Clients) -> u32 {
        let mut hash = crc32fast::Hasher::new();
        for (first, len) in clients.prefixes() {
            hash.update(&first.to_be_bytes());
            hash.update(&[len]);
        }
        let mut number = hash.finalize();
        while number <= NODES || self.lists.get(&number).is_some_and(|other| other != clients) {
            number = number.wrapping_add(1);
        }
        if self.lists.insert(number, clients.clone()).is_none() {
            self.add_clients(number, clients);
        }
        number
    }

    /// Lists the admitted clients or the others, whichever takes fewer entries.
    fn add_clients(&mut self, number: u32, admitted: &Clients) {
        let others = admitted.complement();
        let lists_others = number != NODES && others.prefixes().count() < admitted.prefixes().count();
        if lists_others {
            self.values.insert((source(list_key(number), 0), LIST_BITS), ALLOW);
        }
        let (listed, value) = if lists_others { (&others, DENY) } else { (admitted, ALLOW) };
        for (first, len) in listed.prefixes() {
            self.values.insert((source(list_key(number), first), LIST_BITS + len), value);
        }
    }
}

fn source(start: u64, client: u128) -> Source {
    Source { frontend: start, addr: Ip6::from(Ipv6Addr::from_bits(client)) }
}
