//! Finds the paths to other nodes that carry no tunnel packets, or only small ones.
//!
//! A peer's kernel program sends a probe back at its full length, so one probe tests both directions. Peers take turns
//! with two probes, the smallest and the largest that the tunnel sends. One that misses the largest becomes a suspect,
//! and is probed in every round until the result is stable.

use model::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The length of the IP packet of a probe without padding.
pub const PACKET_BYTES_MIN: u32 = 48;
/// How many peers get their turn in one round.
const PEERS_PER_ROUND: usize = 8;
/// A fault of this node's own link makes every peer a suspect, and a few of them tell the story.
const SUSPECTS_MAX: usize = 4;
/// Rounds in a row with the same result, after which a smaller packet size is believed.
const ROUNDS_FOR_SIZE: u32 = 3;
/// The same for complete silence. A peer that has died is silent too, until the servers say so.
const ROUNDS_FOR_SILENCE: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathFault {
    /// No probe is answered.
    Blocked,
    /// Packets of more than `passes` bytes are lost, although both nodes have an MTU of at least `expected`.
    SmallerMtu { passes: u32, expected: u32 },
}

#[derive(Debug, Default)]
pub struct PathSurvey {
    /// The largest packet that should reach each peer.
    peers: BTreeMap<NodeId, u32>,
    last_in_turn: Option<NodeId>,
    suspects: BTreeMap<NodeId, Suspect>,
}

#[derive(Debug, Default)]
struct Suspect {
    /// The largest probe that was answered in the last round.
    largest: Option<u32>,
    /// In how many rounds in a row that was the result.
    rounds: u32,
    fault: Option<PathFault>,
}

impl Suspect {
    fn is_stable(&self) -> bool {
        self.rounds >= if self.largest.is_some() { ROUNDS_FOR_SIZE } else { ROUNDS_FOR_SILENCE }
    }
}

impl PathSurvey {
    /// Replaces the peers, each with the largest packet that should reach it.
    pub fn set_peers(&mut self, peers: BTreeMap<NodeId, u32>) {
        self.suspects.retain(|id, _| peers.get(id) == self.peers.get(id));
        self.peers = peers;
    }

    /// The packet sizes to send to each peer in this round.
    pub fn next_round(&mut self) -> BTreeMap<NodeId, BTreeSet<u32>> {
        let last = self.last_in_turn;
        let later = self.peers.keys().filter(|id| Some(**id) > last);
        let earlier = self.peers.keys().filter(|id| Some(**id) <= last);
        let in_turn: Vec<NodeId> = later.chain(earlier).take(PEERS_PER_ROUND).copied().collect();
        self.last_in_turn = in_turn.last().copied();

        let sizes = |id: &NodeId| {
            let largest = self.suspects.get(id).and_then(|suspect| suspect.largest);
            (*id, probe_sizes(largest, self.peers[id]))
        };
        in_turn.iter().chain(self.suspects.keys()).map(sizes).collect()
    }

    /// Records the largest probe of the round that a peer has answered.
    pub fn record(&mut self, peer: NodeId, largest: Option<u32>) {
        let Some(&expected) = self.peers.get(&peer) else { return };
        if largest >= Some(expected) {
            return self.clear(peer);
        }
        if self.suspects.len() >= SUSPECTS_MAX && !self.suspects.contains_key(&peer) {
            return;
        }
        let suspect = self.suspects.entry(peer).or_default();
        suspect.rounds = if suspect.largest == largest { suspect.rounds.saturating_add(1) } else { 1 };
        suspect.largest = largest;
        if suspect.is_stable() {
            suspect.fault =
                Some(largest.map_or(PathFault::Blocked, |passes| PathFault::SmallerMtu { passes, expected }));
        }
    }

    /// Forgets what is known of the path to a peer.
    pub fn clear(&mut self, peer: NodeId) {
        self.suspects.remove(&peer);
    }

    /// Whether a suspect's last result has no verdict yet, so that the next round should follow at once.
    pub fn is_searching(&self) -> bool {
        self.suspects.values().any(|suspect| !suspect.is_stable())
    }

    /// The peers that nothing reaches. If all suspects are such, and there is no room for more, that is taken to be all.
    pub fn blocked_peers(&self) -> BTreeSet<NodeId> {
        let blocked = self.faults().filter(|(_, fault)| *fault == PathFault::Blocked).map(|(peer, _)| peer);
        let blocked: BTreeSet<NodeId> = blocked.collect();
        if blocked.len() == SUSPECTS_MAX { self.peers.keys().copied().collect() } else { blocked }
    }

    pub fn faults(&self) -> impl Iterator<Item = (NodeId, PathFault)> {
        self.suspects.iter().filter_map(|(id, suspect)| Some((*id, suspect.fault?)))
    }
}

/// The smallest and the largest size, and steps that double from the size that has passed. Each round then at least
/// halves the distance to the true limit.
fn probe_sizes(passed: Option<u32>, expected: u32) -> BTreeSet<u32> {
    let steps = [0].into_iter().chain((0..16).map(|power| 1 << power));
    let between = passed.into_iter().flat_map(|passed| steps.clone().map(move |step| passed + step));
    between.filter(|size| *size < expected).chain([PACKET_BYTES_MIN, expected]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u128) -> NodeId {
        NodeId::from_random(number)
    }

    fn survey(peers: u128, mtu: u32) -> PathSurvey {
        let mut survey = PathSurvey::default();
        survey.set_peers((0..peers).map(|number| (id(number), mtu)).collect());
        survey
    }

    fn run(survey: &mut PathSurvey, rounds: u32, passes: impl Fn(NodeId, u32) -> bool) -> Vec<(NodeId, PathFault)> {
        for _ in 0..rounds {
            for (peer, sizes) in survey.next_round() {
                survey.record(peer, sizes.into_iter().filter(|size| passes(peer, *size)).max());
            }
        }
        survey.faults().collect()
    }

    #[test]
    fn every_limit_is_found_exactly_and_forgotten_when_it_ends() {
        for limit in (PACKET_BYTES_MIN..9001).step_by(7) {
            let mut survey = survey(1, 9001);
            let fault = PathFault::SmallerMtu { passes: limit, expected: 9001 };
            assert_eq!(run(&mut survey, 17, |_, size| size <= limit), [(id(0), fault)]);
            assert!(!survey.is_searching());
            assert_eq!(run(&mut survey, 1, |_, _| true), []);
        }
    }

    #[test]
    fn a_fault_that_changes_is_examined_at_once() {
        let mut survey = survey(1, 1500);
        run(&mut survey, 17, |_, size| size <= 1400);
        run(&mut survey, 1, |_, _| false);
        assert!(survey.is_searching());
    }

    #[test]
    fn one_blocked_peer_among_many_is_found_in_its_turn() {
        let mut survey = survey(100, 1500);
        assert_eq!(survey.next_round().values().map(BTreeSet::len).sum::<usize>(), 2 * PEERS_PER_ROUND);
        assert_eq!(run(&mut survey, 25, |peer, _| peer != id(3)), [(id(3), PathFault::Blocked)]);
    }

    #[test]
    fn a_short_outage_and_a_peer_that_has_left_are_no_faults() {
        let mut survey = survey(2, 1500);
        assert_eq!(run(&mut survey, ROUNDS_FOR_SILENCE - 1, |_, _| false), []);
        assert_eq!(run(&mut survey, 1, |peer, _| peer == id(0)), [(id(1), PathFault::Blocked)]);
        survey.set_peers([(id(0), 1500)].into());
        assert_eq!(survey.faults().count(), 0);
    }
}
