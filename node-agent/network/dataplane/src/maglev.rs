//! Weighted Maglev rings, which map hash slots to backends.
//!
//! All nodes must compute the same ring from the same backends: otherwise a packet that enters through
//! another node would reach another backend. So a ring depends only on the backends' keys and weights,
//! not on their order, the local node or the previous ring.

/// A backend in a ring. The key must be the same on all nodes (address and port), so it is never a
/// local id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    pub key: u64,
    pub weight: u16,
}

/// Computes a ring of `size` slots, which must be prime. Every slot contains an index into `members`.
/// Empty if no member has weight or the size is 0.
///
/// The members take turns in the order of their keys. At its turn, each takes the next free slot of its
/// own permutation. Members with less than the largest weight skip a proportional number of turns.
pub fn ring(members: &[Member], size: u32) -> Vec<u32> {
    if size == 0 {
        return Vec::new();
    }
    let mut walkers = walkers(members, u64::from(size));
    let Some(weight_max) = walkers.iter().map(|walker| walker.weight).max() else { return Vec::new() };
    let mut slots = vec![FREE; size as usize];
    let mut left = size;
    while left > 0 {
        for walker in &mut walkers {
            if left > 0 && walker.earns_turn(weight_max) {
                walker.take(&mut slots);
                left -= 1;
            }
        }
    }
    slots
}

const FREE: u32 = u32::MAX;

/// A member's position in its permutation of the slots.
struct Walker {
    member: u32,
    key: u64,
    weight: u64,
    credit: u64,
    position: u64,
    skip: u64,
}

fn walkers(members: &[Member], size: u64) -> Vec<Walker> {
    let mut walkers: Vec<Walker> = members
        .iter()
        .zip(0..)
        .filter(|(member, _)| member.weight > 0)
        .map(|(member, index)| Walker::new(member, index, size))
        .collect();
    walkers.sort_by_key(|walker| (walker.key, walker.weight, walker.member));
    walkers
}

impl Walker {
    fn new(member: &Member, index: u32, size: u64) -> Self {
        let skip = mix(member.key ^ SKIP_SEED) % (size - 1).max(1) + 1;
        let position = mix(member.key ^ OFFSET_SEED) % size;
        Self { member: index, key: member.key, weight: u64::from(member.weight), credit: 0, position, skip }
    }

    fn earns_turn(&mut self, weight_max: u64) -> bool {
        self.credit += self.weight;
        let earned = self.credit >= weight_max;
        if earned {
            self.credit -= weight_max;
        }
        earned
    }

    /// Takes the next free slot. One must exist; a prime size guarantees that the permutation reaches it.
    fn take(&mut self, slots: &mut [u32]) {
        while slots[self.position as usize] != FREE {
            self.advance(slots.len() as u64);
        }
        slots[self.position as usize] = self.member;
        self.advance(slots.len() as u64);
    }

    fn advance(&mut self, size: u64) {
        self.position += self.skip;
        if self.position >= size {
            self.position -= size;
        }
    }
}

const OFFSET_SEED: u64 = 0x9e37_79b9_7f4a_7c15;
const SKIP_SEED: u64 = 0xc2b2_ae3d_27d4_eb4f;

/// Hashes a backend's address and port to 64 bits, identically on every node.
pub fn member_key(bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(mix(bytes.len() as u64), |hash, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(hash ^ u64::from_le_bytes(word))
    })
}

/// A 64-bit bijection in which every input bit changes about half of the output bits (the SplitMix64
/// finalizer).
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(OFFSET_SEED);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn members(count: u32) -> Vec<Member> {
        (0..count).map(|i| Member { key: member_key(&(0x0a40_0002 + i).to_be_bytes()), weight: 1 }).collect()
    }

    fn counts(ring: &[u32], members: usize) -> Vec<usize> {
        let mut counts = vec![0; members];
        ring.iter().for_each(|slot| counts[*slot as usize] += 1);
        counts
    }

    /// Proportion of changed slots among those that did not belong to the removed member.
    fn needless_moves(members: &[Member], removed: usize, size: u32) -> f64 {
        let before = ring(members, size);
        let mut rest = members.to_vec();
        rest.remove(removed);
        let after = ring(&rest, size);
        let moved = before.iter().zip(&after).filter(|(old, new)| {
            let old = **old as usize;
            old != removed && members[old].key != rest[**new as usize].key
        });
        moved.count() as f64 / before.len() as f64
    }

    #[test]
    fn no_backends_or_no_weights_make_an_empty_ring() {
        assert!(ring(&[], 251).is_empty());
        assert!(ring(&[Member { key: 1, weight: 0 }, Member { key: 2, weight: 0 }], 1_021).is_empty());
    }

    #[test]
    fn one_backend_owns_every_slot() {
        assert!(ring(&members(1), 251).iter().all(|slot| *slot == 0));
    }

    #[test]
    fn equal_weights_get_equal_shares() {
        for count in [2, 3, 10, 40, 100, 500] {
            let ring = ring(&members(count), abi::slab_size(abi::slab_class_for(count)));
            let mean = ring.len() as f64 / f64::from(count);
            for owned in counts(&ring, count as usize) {
                assert!((owned as f64 / mean - 1.0).abs() < 0.05 + 1.0 / mean, "{owned} of a mean of {mean} ({count})");
            }
        }
    }

    /// Compares with Katran. Averages over 20 removals: 0.28 % at N = 10 and 0.55 % at N = 100 for M =
    /// 65,537; 0.58 % and 1.37 % for M = 16,381. A single removal may differ more: up to 0.78 % at N = 10,
    /// M = 16,381.
    #[test]
    fn removing_one_backend_moves_few_other_slots() {
        for (size, count, bound) in
            [(65_537, 10, 0.004), (65_537, 100, 0.006), (16_381, 100, 0.015), (16_381, 10, 0.008)]
        {
            let members = members(count);
            let moves: f64 = (0..10).map(|i| needless_moves(&members, i * count as usize / 10, size)).sum();
            assert!(moves / 10.0 < bound, "N = {count}, M = {size}: {}", moves / 10.0);
        }
    }

    fn arbitrary_members() -> impl Strategy<Value = Vec<Member>> {
        prop::collection::vec((any::<u64>(), 0..200_u16).prop_map(|(key, weight)| Member { key, weight }), 0..24)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_order_of_the_input_does_not_matter(members in arbitrary_members(), turn in 0..24_usize) {
            let mut turned = members.clone();
            if !turned.is_empty() {
                turned.rotate_left(turn % members.len());
            }
            let by_key = |list: &[Member]| ring(list, 251).iter().map(|slot| list[*slot as usize]).collect::<Vec<_>>();
            prop_assert_eq!(by_key(&members), by_key(&turned));
        }

        #[test]
        fn shares_follow_weights(weights in prop::collection::vec(1..100_u16, 1..12)) {
            let members: Vec<Member> = weights
                .iter()
                .zip(0_u64..)
                .map(|(weight, i)| Member { key: member_key(&i.to_le_bytes()), weight: *weight })
                .collect();
            let ring = ring(&members, 16_381);
            let total: f64 = weights.iter().map(|weight| f64::from(*weight)).sum();
            for (owned, weight) in counts(&ring, members.len()).into_iter().zip(&weights) {
                let fair = ring.len() as f64 * f64::from(*weight) / total;
                // The last round may end early, so a member may be one slot short.
                prop_assert!((owned as f64 - fair).abs() <= 2.0 + fair * 0.01, "{} of {}", owned, fair);
            }
        }

        #[test]
        fn removing_any_member_moves_few_other_slots(
            keys in prop::collection::btree_set(any::<u64>(), 2..60),
            removed: prop::sample::Index,
        ) {
            let members: Vec<Member> = keys.into_iter().map(|key| Member { key, weight: 1 }).collect();
            let moves = needless_moves(&members, removed.index(members.len()), 16_381);
            prop_assert!(moves < 0.03, "{moves}");
        }

        #[test]
        fn members_without_weight_get_nothing_and_no_slot_stays_free(members in arbitrary_members()) {
            let ring = ring(&members, 251);
            prop_assert_eq!(ring.is_empty(), members.iter().all(|member| member.weight == 0));
            for slot in ring {
                prop_assert!(members[slot as usize].weight > 0);
            }
        }
    }
}
