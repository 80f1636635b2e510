//! Computes each instance's share of new flows from its weight, its slow start, its zone and its node.
//!
//! Without zones and slow starts the shares are just the weights, so that all nodes have identical
//! rings. With zones, only nodes in the same zone do, and with a preference for the own node, none.

use model::Balancing;
use route_tags::locality::{PreferredBy, local_shares};
use std::time::Duration;

/// An instance that receives new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub weight: u16,
    /// How long it has received new flows; `None` if that is not remembered.
    pub age: Option<Duration>,
    /// Whether it is in this node's zone.
    pub near: bool,
    pub preferred_by: Option<PreferredBy>,
}

/// Number of steps in which a new instance's share grows.
const STEPS: u128 = 10;

/// Weights for the ring, one per candidate.
pub fn shares(candidates: &[Candidate], balancing: &Balancing) -> Vec<u16> {
    let fair = fair_shares(candidates, balancing);

    // Nodes of other zones have other fair shares, so each zone's nodes trade only among themselves.
    let preferred =
        candidates.iter().map(|one| one.preferred_by.filter(|_| one.near || balancing.zone_spill.is_none()));
    let instances: Vec<_> = fair.iter().map(|share| *share as f64).zip(preferred).collect();
    match local_shares(&instances) {
        Some(local) => scaled(&local.iter().map(|share| (share * f64::from(u32::MAX)) as u128).collect::<Vec<_>>()),
        None => scaled(&fair),
    }
}

fn fair_shares(candidates: &[Candidate], balancing: &Balancing) -> Vec<u128> {
    let ramped: Vec<u128> = candidates.iter().map(|candidate| candidate.ramped_weight(balancing.slow_start)).collect();
    let total = |near: bool| -> u128 {
        candidates.iter().zip(&ramped).filter(|(candidate, _)| candidate.near == near).map(|(_, weight)| weight).sum()
    };
    let near = total(true);
    let far = total(false);

    // Zones matter only while both this zone and the others have some weight.
    let spill = balancing.zone_spill.filter(|_| near > 0 && far > 0).map(u128::from);
    let share = |(candidate, weight): (&Candidate, &u128)| match spill {
        None => *weight,
        // The total weight of near and far instances has the ratio of local to spilled flows.
        Some(spill) if candidate.near => weight * far * (100 - spill.min(100)),
        Some(spill) => weight * near * spill.min(100),
    };
    candidates.iter().zip(&ramped).map(share).collect()
}

/// Minimum number of slots of a full share for a smaller share to be distinguishable.
const SIGNIFICANT_SLOTS: f64 = 20.0;

/// Estimates the progress of slow starts that an earlier agent began. A candidate in slow start has fewer slots in the
/// current ring than others of its zone with the same weight.
pub fn ages_by_slots(candidates: &[Candidate], slots: &[usize], slow_start: Duration) -> Vec<Option<Duration>> {
    // In each zone, the candidate with the most slots for its weight is taken to have its full share.
    let per_weight = |(candidate, slots): (&Candidate, &usize)| *slots as f64 / f64::from(candidate.weight.max(1));
    let most_per_weight = |near: bool| {
        let of_zone = candidates.iter().zip(slots).filter(|(candidate, _)| candidate.near == near);
        of_zone.map(per_weight).fold(0.0, f64::max)
    };
    let far_max = most_per_weight(false);
    let near_max = most_per_weight(true);

    // This reverses `ramped_weight`, in which a new instance already has the first step.
    let age = |(candidate, slots): (&Candidate, &usize)| {
        let zone_max = if candidate.near { near_max } else { far_max };
        let full_share = zone_max * f64::from(candidate.weight);
        let steps = (*slots as f64 / full_share * STEPS as f64).round() as u32;
        let is_growing = candidate.age.is_none() && full_share >= SIGNIFICANT_SLOTS && u128::from(steps) < STEPS;
        is_growing.then(|| slow_start * steps.saturating_sub(1) / STEPS as u32)
    };
    candidates.iter().zip(slots).map(age).collect()
}

/// Time until the shares change by themselves; `None` if they do not.
pub fn next_step(candidates: &[Candidate], slow_start: Duration) -> Option<Duration> {
    let step = slow_start / STEPS as u32;
    let until = |candidate: &Candidate| {
        let age = candidate.age.filter(|age| *age < slow_start)?;
        let into = age.as_nanos().checked_rem(step.as_nanos())?;
        Some(step - Duration::from_nanos(u64::try_from(into).ok()?))
    };
    candidates.iter().filter(|candidate| candidate.weight > 0).filter_map(until).min()
}

impl Candidate {
    /// The weight multiplied by the number of slow start steps that have been reached.
    fn ramped_weight(&self, slow_start: Duration) -> u128 {
        let steps = match self.age {
            Some(age) if age < slow_start => (age.as_nanos() * STEPS / slow_start.as_nanos() + 1).min(STEPS),
            _ => STEPS,
        };
        // Without a slow start, keep the plain weights.
        if slow_start.is_zero() { u128::from(self.weight) } else { u128::from(self.weight) * steps }
    }
}

/// Reduces the shares to 16 bits, keeping their proportions as closely as possible.
fn scaled(shares: &[u128]) -> Vec<u16> {
    let divisor = shares.iter().copied().fold(0, gcd).max(1);
    let greatest = shares.iter().copied().max().unwrap_or(0) / divisor;
    let fit = |share: u128| match share / divisor {
        0 => 0,
        share if greatest <= u128::from(u16::MAX) => share as u16,
        // A small share must not be rounded to nothing.
        share => (share * u128::from(u16::MAX) / greatest).max(1) as u16,
    };
    shares.iter().map(|share| fit(*share)).collect()
}

fn gcd(a: u128, b: u128) -> u128 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn candidate(weight: u16, near: bool) -> Candidate {
        Candidate { weight, age: None, near, preferred_by: None }
    }

    fn zoned(spill: u8) -> Balancing {
        Balancing { zone_spill: Some(spill), ..Balancing::default() }
    }

    #[test]
    fn a_zone_keeps_its_flows_except_for_spillover() {
        let candidates = [candidate(1, true), candidate(1, true), candidate(1, false)];
        assert_eq!(shares(&candidates, &Balancing::default()), [1, 1, 1]);
        assert_eq!(shares(&candidates, &zoned(0)), [1, 1, 0]);
        assert_eq!(shares(&candidates, &zoned(20)), [2, 2, 1], "one fifth leaves");
        assert_eq!(shares(&candidates[2..], &zoned(0)), [1], "no local instance: everything spills");
        let idle = [candidate(0, true), candidate(3, false)];
        assert_eq!(shares(&idle, &zoned(0)), [0, 1], "weight 0 gets no flows");
    }

    #[test]
    fn a_new_instance_begins_with_a_tenth() {
        let slow = Balancing { slow_start: Duration::from_secs(10), ..Balancing::default() };
        let at = |seconds: u64| {
            let new = Candidate { age: Some(Duration::from_secs(seconds)), ..candidate(2, false) };
            (shares(&[candidate(2, false), new], &slow), next_step(&[new], slow.slow_start))
        };
        assert_eq!(at(0), (vec![10, 1], Some(Duration::from_secs(1))));
        assert_eq!(at(4).0, [2, 1]);
        assert_eq!(at(10), (vec![1, 1], None));
    }

    /// An instance's node, weight and age in seconds. Odd and even nodes are two zones.
    type Placement = (u64, u16, Option<u64>);

    fn seen_from(node: u64, placements: &[Placement]) -> Vec<Candidate> {
        let candidates = placements.iter().map(|&(on, weight, age)| Candidate {
            weight,
            age: age.map(Duration::from_secs),
            near: on % 2 == node % 2,
            preferred_by: Some(if on == node { PreferredBy::ThisNode } else { PreferredBy::OtherNode(on) }),
        });
        candidates.collect()
    }

    /// Each member's part of the slots of a real ring.
    fn ring_shares(weights: &[u16]) -> Vec<f64> {
        let members: Vec<_> = (0..).zip(weights).map(|(key, &weight)| crate::maglev::Member { key, weight }).collect();
        let size = abi::slab_size(abi::slab_class_for(weights.iter().filter(|weight| **weight > 0).count() as u32));
        let mut shares = vec![0.0; weights.len()];
        for member in crate::maglev::ring(&members, size) {
            shares[member as usize] += 1.0 / f64::from(size);
        }
        shares
    }

    proptest! {
        #[test]
        fn preferring_nodes_overload_no_instance_and_keep_all_that_they_can(
            placements in prop::collection::vec((0..12_u64, 1..6_u16, prop::option::weighted(0.2, 0..10_u64)), 1..30),
            zone_spill in prop::option::of(0..50_u8),
        ) {
            let balancing = Balancing { zone_spill, slow_start: Duration::from_secs(10), ..Balancing::default() };
            let nodes: std::collections::BTreeSet<u64> = placements.iter().map(|placement| placement.0).collect();
            let mut received = vec![0.0; placements.len()];
            let mut due = vec![0.0; placements.len()];
            for &node in &nodes {
                let candidates = seen_from(node, &placements);
                let fair = fair_shares(&candidates, &balancing);
                let fair: Vec<f64> = fair.iter().map(|share| *share as f64 / fair.iter().sum::<u128>() as f64).collect();
                let sent = ring_shares(&shares(&candidates, &balancing));
                for index in 0..placements.len() {
                    received[index] += sent[index];
                    due[index] += fair[index];
                }

                // To keep more, the node would have to give its instances more than they are due.
                let own = |shares: &[f64]| -> f64 {
                    placements.iter().zip(shares).filter(|(placement, _)| placement.0 == node).map(|(_, share)| share).sum()
                };
                let trading = nodes.iter().filter(|other| zone_spill.is_none() || *other % 2 == node % 2).count();
                let most = (own(&fair) * trading as f64).min(1.0);
                prop_assert!(own(&sent) > most - 0.02, "node {node} keeps {} of {most}", own(&sent));
            }
            for (received, due) in received.iter().zip(&due) {
                prop_assert!(*received <= 1.1 * due, "{received} of {due}");
            }

            let without_instances = seen_from(12, &placements);
            prop_assert_eq!(shares(&without_instances, &balancing), scaled(&fair_shares(&without_instances, &balancing)));
        }

        #[test]
        fn shares_follow_weights_and_the_spill_is_kept(
            inputs in prop::collection::vec((1..200_u16, any::<bool>()), 1..12),
            spill in 1..100_u8,
        ) {
            let candidates: Vec<Candidate> = inputs.iter().map(|(weight, near)| candidate(*weight, *near)).collect();
            let shares = shares(&candidates, &zoned(spill));
            prop_assert!(shares.iter().all(|share| *share > 0));
            let sum = |near: bool| -> f64 {
                candidates.iter().zip(&shares).filter(|(c, _)| c.near == near).map(|(_, share)| f64::from(*share)).sum()
            };
            if inputs.iter().any(|(_, near)| *near) && inputs.iter().any(|(_, near)| !near) {
                let spilt = sum(false) / (sum(true) + sum(false));
                prop_assert!((spilt - f64::from(spill) / 100.0).abs() < 0.01, "{spilt}");
            }
        }
    }
}
