//! Reads the handshakes with instances that have not completed; see [`Attempt`].

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;

use abi::{Attempt, maps as name};
use aya::maps::MapData;

use crate::{KernelError, datapath::pins::Pins, error::on_map, maps::mmap::Mapped};

/// Independent of the data path and its thread.
pub struct AttemptTable(Mapped<u64>);

impl AttemptTable {
    pub(crate) fn open(pins: &Pins) -> Result<Self, KernelError> {
        let map = MapData::from_pin(pins.map(name::ATTEMPTS)).map_err(on_map(name::ATTEMPTS))?;
        Mapped::new(name::ATTEMPTS, map.fd(), name::ATTEMPTS_MAX).map(Self)
    }

    /// Removes and returns the addresses that have completed no handshake since before the last call, each with the number
    /// of SYNs that were forwarded to it. It makes no system call.
    pub fn take_failed(&mut self) -> BTreeMap<SocketAddr, u64> {
        let mut failed = BTreeMap::new();
        for slot in self.0.words() {
            let attempt = Attempt(slot.load(Relaxed));
            if attempt.0 == 0 {
                continue;
            }
            if attempt == attempt.marked() {
                slot.store(0, Relaxed);
                failed.insert((Ipv4Addr::from(attempt.addr()), attempt.port().get()).into(), attempt.packets());
            } else {
                // This fails if a program has written the slot meanwhile, and the next call looks again.
                let _ = slot.compare_exchange(attempt.0, attempt.marked().0, Relaxed, Relaxed);
            }
        }
        failed
    }
}
