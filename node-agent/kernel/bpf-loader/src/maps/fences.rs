//! Reads and writes the [`Fences`].

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use abi::{Be16, Be32, VipKey, maps as name};
use aya::Pod;
use aya::maps::{HashMap, MapData};
use dataplane::Fences;

use crate::maps::{removed, traffic::pinned};
use crate::{KernelError, datapath::pins::Pins, error::on_map};

pub(crate) fn read(pins: &Pins) -> Result<Fences, KernelError> {
    let mut fences = Fences::default();
    for (word, generation) in entries::<u64>(pins, name::RETIRED_PORTS)? {
        let VipKey { addr, port, .. } = VipKey::from_word(word);
        fences.retired.insert(SocketAddrV4::new(addr.into(), port.get()), generation);
    }
    for (source, generation) in entries::<Be32>(pins, name::STALE_NODES)? {
        fences.stale.insert(source.into(), generation);
    }
    fences.stale.remove(&Ipv4Addr::UNSPECIFIED);
    Ok(fences)
}

/// The maps stay empty while no node is stale.
pub(crate) fn write(pins: &Pins, fences: &Fences) -> Result<(), KernelError> {
    let mut retired = BTreeMap::new();
    let mut stale = BTreeMap::new();
    if !fences.stale.is_empty() {
        for (at, generation) in &fences.retired {
            let key = VipKey { addr: (*at.ip()).into(), port: Be16::new(at.port()), proto: 0, pad: 0 };
            retired.insert(key.word(), *generation);
        }
        stale.extend(fences.stale.iter().map(|(source, generation)| (Be32::from(*source), *generation)));
        stale.insert(Be32::default(), u64::MAX);
    }
    replace(pins, name::STALE_NODES, &stale)?;
    replace(pins, name::RETIRED_PORTS, &retired)
}

fn entries<K: Pod + Ord>(pins: &Pins, name: &'static str) -> Result<BTreeMap<K, u64>, KernelError> {
    let map: HashMap<MapData, K, u64> = pinned(pins, name)?;
    map.iter().collect::<Result<_, _>>().map_err(on_map(name))
}

fn replace<K: Pod + Ord>(pins: &Pins, name: &'static str, wanted: &BTreeMap<K, u64>) -> Result<(), KernelError> {
    let found = entries::<K>(pins, name)?;
    let mut map: HashMap<MapData, K, u64> = pinned(pins, name)?;
    for key in found.keys().filter(|key| !wanted.contains_key(key)) {
        removed(name, map.remove(key))?;
    }
    for (key, generation) in wanted.iter().filter(|(key, generation)| found.get(key) != Some(generation)) {
        map.insert(key, generation, 0).map_err(on_map(name))?;
    }
    Ok(())
}
