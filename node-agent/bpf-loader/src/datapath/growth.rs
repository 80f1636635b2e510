//! Sizes the maps that grow with the cluster. They start small. Before a write that would not fit, the programs are loaded
//! again with larger maps, which takes a second or two and loses no packet. Maps never shrink while they are pinned.

use abi::maps;
use dataplane::{MapDelta, Write};

/// The maps whose size depends on what is written, each with its largest size.
const GROWING: [(&str, u32); 4] = [
    (maps::RING_SLOTS, maps::RING_SLOT_PAIRS),
    (maps::BACKENDS, maps::BACKENDS_MAX),
    (maps::BACKEND_COUNTERS, maps::BACKEND_COUNTERS_MAX),
    (maps::SNAT_CLIENTS, maps::SNAT_CLIENTS_MAX),
];
/// A map starts with its largest size, halved this often.
const HALVINGS_MAX: u32 = 5;

/// The entries that writes need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    /// In the order of [`GROWING`].
    entries: [u32; GROWING.len()],
    /// Whether a service has session affinity.
    pub has_affinity: bool,
}

/// How often each map's largest size is halved, in the order of [`GROWING`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Halvings([u32; GROWING.len()]);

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
                // Only backends with an IPv6 address have entries there.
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
            let (name, largest) = GROWING[index];
            let needed = demand.entries[index];
            let current = existing(name).max(largest >> HALVINGS_MAX);
            // Leave as much room again, so that a growing cluster causes few loads.
            let wanted = if needed > current { needed.saturating_mul(2) } else { current };
            (0..=HALVINGS_MAX).rev().find(|halvings| largest >> halvings >= wanted).unwrap_or(0)
        }))
    }

    /// Whether no map has to grow for this demand.
    pub fn suffice_for(self, demand: Demand) -> bool {
        self.sizes()
            .zip(demand.entries)
            .zip(self.0)
            .all(|(((_, size), needed), halvings)| needed <= size || halvings == 0)
    }

    pub fn of_map(self, name: &str) -> u32 {
        GROWING.iter().position(|(growing, _)| *growing == name).map_or(0, |index| self.0[index])
    }

    pub fn sizes(self) -> impl Iterator<Item = (&'static str, u32)> {
        GROWING.into_iter().zip(self.0).map(|((name, largest), halvings)| (name, largest >> halvings))
    }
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
