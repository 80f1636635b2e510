//! Sizes the maps that grow with the cluster. They start small. Before a write that would not fit, the programs are loaded
//! again with larger maps, which takes a second or two and loses no packet. Maps never shrink while they are pinned.

use abi::maps;
use dataplane::{MapDelta, Write};

/// The maps whose size depends on what is written, each with its declared size and its largest.
const GROWING: [(&str, u32, u32); 4] = [
    (maps::RING_SLOTS, maps::RING_SLOT_PAIRS, maps::RING_SLOTS_MAX / 2),
    (maps::BACKENDS, maps::BACKENDS_MAX, maps::BACKENDS_MAX),
    (maps::BACKEND_COUNTERS, maps::BACKEND_COUNTERS_MAX, maps::BACKEND_COUNTERS_MAX),
    (maps::SNAT_CLIENTS, maps::SNAT_CLIENTS_MAX, maps::SNAT_CLIENTS_MAX),
];
/// A map starts with its declared size, halved this often.
const HALVINGS_MAX: i32 = 5;

/// The entries that writes need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    /// In the order of [`GROWING`].
    entries: [u32; GROWING.len()],
    /// Whether a service has session affinity.
    pub has_affinity: bool,
}

/// How often each map's declared size is halved, in the order of [`GROWING`]. Negative for a map that has outgrown it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Halvings([i32; GROWING.len()]);

impl Demand {
    pub fn of(delta: &MapDelta) -> Self {
        let mut slot_pairs = 0;
        let mut backends = 0;
        let mut snat_clients = 0;
        let mut has_affinity = false;
        for write in &delta.writes {
            match write {
                Write::SetSlots { base, slots } => {
                    slot_pairs = slot_pairs.max(base.saturating_add(slots.len() as u32).div_ceil(2));
                }
                Write::SetBackend(id, _) => backends = backends.max(id.saturating_add(1)),
                // Only backends with an IPv6 address need an entry there for each flow.
                Write::SetExternalIpv6(..) => snat_clients = maps::SNAT_CLIENTS_MAX,
                Write::SetPolicy(_, policy) => has_affinity |= policy.affinity != 0,
                _ => {}
            }
        }
        Self { entries: [slot_pairs, backends, backends, snat_clients], has_affinity }
    }
}

impl Halvings {
    /// The sizes for this demand. `existing` returns the size of a pinned map, or zero.
    pub fn fit(demand: Demand, existing: impl Fn(&'static str) -> u32) -> Self {
        Self(std::array::from_fn(|index| {
            let (name, declared, largest) = GROWING[index];
            let needed = demand.entries[index];
            let current = existing(name).max(halved(declared, HALVINGS_MAX));
            // Leave as much room again, so that a growing cluster causes few loads. But exceed the declared size only if
            // that is necessary: such maps are large, and older releases do not know them.
            let with_room = needed.saturating_mul(2).min(declared).max(needed);
            let wanted = if needed > current { with_room } else { current };
            let mut halvings = HALVINGS_MAX;
            while halved(declared, halvings) < wanted.min(largest) {
                halvings -= 1;
            }
            halvings
        }))
    }

    /// Whether no map has to grow for this demand.
    pub fn suffice_for(self, demand: Demand) -> bool {
        let possible = GROWING.into_iter().zip(demand.entries).map(|((.., largest), needed)| needed.min(largest));
        self.sizes().zip(possible).all(|((_, size), needed)| needed <= size)
    }

    pub fn of_map(self, name: &str) -> i32 {
        GROWING.iter().position(|(growing, ..)| *growing == name).map_or(0, |index| self.0[index])
    }

    pub fn sizes(self) -> impl Iterator<Item = (&'static str, u32)> {
        GROWING.into_iter().zip(self.0).map(|((name, declared, _), halvings)| (name, halved(declared, halvings)))
    }
}

fn halved(size: u32, halvings: i32) -> u32 {
    if halvings < 0 { size << -halvings } else { size >> halvings }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backends(highest_id: u32, existing: u32) -> u32 {
        let demand = Demand::of(&MapDelta { writes: vec![Write::SetBackend(highest_id, abi::Backend::default())] });
        let halvings = Halvings::fit(demand, |name| if name == maps::BACKENDS { existing } else { 0 });
        assert!(halvings.suffice_for(demand));
        maps::BACKENDS_MAX >> halvings.of_map(maps::BACKENDS)
    }

    #[test]
    fn maps_start_small_grow_with_room_to_spare_and_never_shrink() {
        assert_eq!([backends(1, 0), backends(4_095, 4_096)], [4_096; 2]);
        assert_eq!(backends(4_096, 4_096), 16_384);
        assert_eq!(backends(1, 65_536), 65_536);
        assert_eq!(backends(u32::MAX, 0), maps::BACKENDS_MAX);
    }
}
