//! The addresses that an allocation may reach for a while, because the resolver has answered them for a listed name.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use abi::{
    EgressKey,
    egress::{GRANTS, GRANTS_MAX},
};
use aya::maps::{HashMap, Map, MapData};
use dataplane::egress::key;

use crate::{KernelError, error::on_map, sys};

/// How many grants a full table loses at least, so that it is not read again for every answer.
const EVICTED_MIN: usize = GRANTS_MAX / 8;

/// One allocation's grants. Port zero stands for all ports and protocols.
pub struct EgressGrants {
    source: Ipv4Addr,
    expiries: HashMap<MapData, EgressKey, u32>,
}

impl EgressGrants {
    /// `source` is the allocation's address.
    pub fn open(pin: &Path, source: Ipv4Addr) -> Result<Self, KernelError> {
        let expiries = MapData::from_pin(pin).and_then(|map| Map::HashMap(map).try_into());
        Ok(Self { source, expiries: expiries.map_err(on_map(GRANTS))? })
    }

    /// Allows new flows to the address for this long, unless it is allowed for longer. A full table loses the grants that
    /// end first.
    pub fn grant(&mut self, to: SocketAddr, seconds: u32) -> Result<(), KernelError> {
        let key = key(self.source, to);
        let expiry = sys::seconds().saturating_add(seconds);
        if self.expiries.get(&key, 0).is_ok_and(|known| known >= expiry)
            || self.expiries.insert(&key, &expiry, 0).is_ok()
        {
            return Ok(());
        }
        self.evict();
        self.expiries.insert(&key, &expiry, 0).map_err(on_map(GRANTS))
    }

    /// For how many seconds new flows to the address are still allowed.
    pub fn seconds_left(&self, to: SocketAddr) -> Option<u32> {
        let key = key(self.source, to);
        let expiry = [key, key.any_port()].iter().filter_map(|key| self.expiries.get(key, 0).ok()).max()?;
        expiry.checked_sub(sys::seconds()).filter(|left| *left > 0)
    }

    fn evict(&mut self) {
        // The kernel starts again at the first key if another thread removes the current one.
        let all = self.expiries.iter().take(2 * GRANTS_MAX).flatten();
        let mut all: Vec<(u32, EgressKey)> = all.map(|(key, expiry)| (expiry, key)).collect();
        all.sort_unstable();
        let now = sys::seconds();
        let expired = all.partition_point(|(expiry, _)| *expiry <= now);
        for (_, key) in all.iter().take(expired.max(EVICTED_MIN)) {
            // Fails only if it is gone already.
            let _ = self.expiries.remove(key);
        }
    }
}
