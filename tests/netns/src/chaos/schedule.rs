//! Chooses the operations of each round, so that every pair of them soon has overlapped.

use super::operation::Operation;
use rand::RngExt;
use rand::seq::SliceRandom;
use std::collections::BTreeSet;

const OPERATIONS_PER_ROUND: usize = 4;
/// Every so many rounds have nothing that may cause an outage, so that one would be a violation.
const CALM_ROUND_INTERVAL: usize = 3;

#[derive(Default)]
pub(super) struct Schedule {
    rounds: usize,
    /// The smaller operation is first.
    pairs: BTreeSet<(Operation, Operation)>,
}

impl Schedule {
    pub fn next_round(&mut self, random: &mut impl RngExt) -> Vec<Operation> {
        let is_calm = self.rounds.is_multiple_of(CALM_ROUND_INTERVAL);
        self.rounds += 1;
        let mut candidates = Operation::ALL.to_vec();
        candidates.retain(|operation| !(is_calm && operation.may_cause_outage()));
        candidates.shuffle(random);

        let mut chosen: Vec<Operation> = Vec::new();
        while chosen.len() < OPERATIONS_PER_ROUND {
            let gain =
                |operation: &Operation| (self.new_pairs(*operation, &chosen), self.new_pairs(*operation, &candidates));
            let Some(best) = candidates.iter().copied().max_by_key(gain) else { break };
            candidates.retain(|operation| *operation != best);
            self.pairs.extend(chosen.iter().map(|other| pair(best, *other)));
            chosen.push(best);
        }
        chosen.shuffle(random);
        chosen
    }

    pub fn coverage(&self) -> String {
        format!("{} rounds overlapped {} of {} pairs of operations", self.rounds, self.pairs.len(), all_pairs())
    }

    fn new_pairs(&self, operation: Operation, others: &[Operation]) -> usize {
        others.iter().filter(|other| **other != operation && !self.pairs.contains(&pair(operation, **other))).count()
    }
}

fn pair(a: Operation, b: Operation) -> (Operation, Operation) {
    (a.min(b), a.max(b))
}

fn all_pairs() -> usize {
    Operation::ALL.len() * (Operation::ALL.len() - 1) / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn every_pair_overlaps_within_a_hundred_rounds() {
        for seed in 0..20 {
            let mut random = rand_xoshiro::Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut schedule = Schedule::default();
            for _ in 0..100 {
                assert_eq!(schedule.next_round(&mut random).len(), OPERATIONS_PER_ROUND);
            }
            assert_eq!(schedule.pairs.len(), all_pairs(), "seed {seed}");
        }
    }
}
