//! Reads and writes the clients that each port admits.

use abi::{Source, UPLINK_ALLOWLISTS, UPLINK_FIREWALL, maps as name};
use aya::maps::MapData;
use aya::maps::lpm_trie::{Key, LpmTrie};
use port_access::Entries;

use crate::maps::{Maps, prefixes, removed, traffic::pinned};
use crate::{KernelError, datapath::pins::Pins, error::on_map};

type Trie = LpmTrie<MapData, Source, u32>;

pub(crate) fn read(pins: &Pins) -> Result<Entries, KernelError> {
    prefixes(name::FIREWALL, &pinned::<Trie>(pins, name::FIREWALL)?).map(Entries::found)
}

/// A port without an entry is closed, so the programs stop looking before the last entries go.
pub(crate) fn write(pins: &Pins, maps: &mut Maps, present: &Entries, wanted: &Entries) -> Result<(), KernelError> {
    let mut trie: Trie = pinned(pins, name::FIREWALL)?;
    let (writes, stale) = wanted.changes_from(present);
    for ((data, len), value) in writes {
        trie.insert(&Key::new(len.into(), data), &value, 0).map_err(on_map(name::FIREWALL))?;
    }
    maps.set_table_flag(UPLINK_FIREWALL, wanted.has_ports())?;
    maps.set_table_flag(UPLINK_ALLOWLISTS, wanted.has_instances())?;
    stale.into_iter().try_for_each(|(data, len)| removed(name::FIREWALL, trie.remove(&Key::new(len.into(), data))))
}
