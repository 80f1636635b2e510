//! The prober of a node: sends each target one probe per round and counts the rounds without an answer.

use model::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Consecutive rounds without an answer after which a target counts as unreachable.
const MISSES_MAX: u32 = 3;

/// What this node knows about its targets. A target that has never answered is in neither set,
/// because it may not support probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub answering: BTreeSet<NodeId>,
    pub unreachable: BTreeSet<NodeId>,
    /// This node is about to take its own link down for a moment.
    pub expects_link_gap: bool,
}

/// A probe to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    pub target: NodeId,
    /// Repeated in the answer, so that late or forged answers are recognized.
    pub nonce: u64,
}

#[derive(Clone, Debug)]
pub struct Prober {
    interval: Duration,
    last_round: Option<Duration>,
    last_nonce: u64,
    targets: BTreeMap<NodeId, Target>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Target {
    pending_nonce: Option<u64>,
    misses: u32,
    has_answered: bool,
}

impl Prober {
    /// Creates a prober that sends one round per `interval`. `seed` must differ between starts.
    pub fn new(interval: Duration, seed: u64) -> Prober {
        Prober { interval, last_round: None, last_nonce: seed, targets: BTreeMap::new() }
    }

    /// Replaces the set of targets. Targets that stay keep their state.
    pub fn set_targets(&mut self, wanted: &[NodeId]) {
        self.targets.retain(|id, _| wanted.contains(id));
        for id in wanted {
            self.targets.entry(*id).or_default();
        }
    }

    /// Ends the last round and starts the next. If this process was suspended during the last round
    /// it could not receive answers, so that round does not count.
    pub fn round(&mut self, now: Duration) -> Vec<Probe> {
        let was_suspended = self.last_round.is_some_and(|last| now.saturating_sub(last) > self.interval * 2);
        self.last_round = Some(now);
        let mut nonce = self.last_nonce;
        let mut probes = Vec::with_capacity(self.targets.len());
        for (id, target) in &mut self.targets {
            if target.pending_nonce.is_some() && !was_suspended {
                target.misses = target.misses.saturating_add(1);
            }
            nonce = nonce.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
            target.pending_nonce = Some(nonce);
            probes.push(Probe { target: *id, nonce });
        }
        self.last_nonce = nonce;
        probes
    }

    /// Processes an answer with this nonce.
    pub fn on_answer(&mut self, nonce: u64) {
        if let Some(target) = self.targets.values_mut().find(|target| target.pending_nonce == Some(nonce)) {
            *target = Target { pending_nonce: None, misses: 0, has_answered: true };
        }
    }

    pub fn report(&self) -> Report {
        let known = || self.targets.iter().filter(|(_, target)| target.has_answered);
        let select = |unreachable: bool| {
            known().filter(|(_, target)| (target.misses >= MISSES_MAX) == unreachable).map(|(id, _)| *id).collect()
        };
        Report { answering: select(false), unreachable: select(true), expects_link_gap: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(350);

    fn id(number: u128) -> NodeId {
        NodeId::from_random(number)
    }

    /// Runs rounds at the given times; the target answers those marked `true`.
    fn after(rounds: &[(u64, bool)]) -> Report {
        let mut prober = Prober::new(INTERVAL, 1);
        prober.set_targets(&[id(1)]);
        for (at_ms, answers) in rounds {
            for probe in prober.round(Duration::from_millis(*at_ms)) {
                if *answers {
                    prober.on_answer(probe.nonce);
                }
            }
        }
        prober.report()
    }

    #[test]
    fn three_rounds_without_an_answer_are_enough_and_one_answer_ends_it() {
        let lost = |report: Report| !report.unreachable.is_empty();
        let silent: Vec<(u64, bool)> = (0..5).map(|n| (n * 350, n == 0)).collect();
        assert!(!lost(after(&silent[..4])));
        assert!(lost(after(&silent)));
        assert!(!lost(after(&[&silent[..], &[(1750, true)]].concat())));
        assert!(silent[4].0 <= 1600, "in time for two seconds in all");
    }

    #[test]
    fn a_target_that_never_answered_is_not_reported() {
        let never: Vec<(u64, bool)> = (0..9).map(|n| (n * 350, false)).collect();
        assert_eq!(after(&never), Report::default());
    }

    #[test]
    fn a_round_missed_while_suspended_does_not_count() {
        let held_up: Vec<(u64, bool)> = (0..9).map(|n| (n * 3000, n == 0)).collect();
        assert!(after(&held_up).unreachable.is_empty());
    }

    #[test]
    fn late_or_forged_answers_are_ignored() {
        let mut prober = Prober::new(INTERVAL, 1);
        prober.set_targets(&[id(1), id(2)]);
        let first = prober.round(Duration::ZERO);
        assert_ne!(first[0].nonce, first[1].nonce);
        prober.round(INTERVAL);
        prober.on_answer(first[0].nonce);
        prober.on_answer(12345);
        assert_eq!(prober.report(), Report::default());
        prober.set_targets(&[]);
        assert!(prober.round(INTERVAL * 2).is_empty());
    }
}
