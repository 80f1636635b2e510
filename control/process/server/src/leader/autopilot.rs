//! Autopilot: decides which servers are healthy, which learner becomes a voter, and which dead server is removed. This
//! module only makes the decisions; [`super::raft_membership`] carries them out.

use cluster_state::Autopilot;
use consensus::PeerState;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::pb::ServerHealth;

/// With fewer voters than this, a learner becomes a voter without a trial period, because the
/// cluster cannot tolerate a failure yet.
const BOOTSTRAP_VOTERS: usize = 3;

/// The membership changes to make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Actions {
    pub promote: Vec<u64>,
    pub remove: Option<u64>,
}

/// Since when each server has been healthy, or silent. A new leader starts without this history.
#[derive(Clone, Debug, Default)]
pub(crate) struct HealthTracker {
    healthy_since: BTreeMap<u64, Duration>,
    silent_since: BTreeMap<u64, Duration>,
}

impl HealthTracker {
    pub fn evaluate(
        &mut self,
        now: Duration,
        own: u64,
        peers: &[PeerState],
        settings: &Autopilot,
    ) -> (Vec<ServerHealth>, Actions) {
        // A peer's lag is measured against the leader's own last index.
        let last = peers.iter().find(|peer| peer.id == own).map_or(0, |peer| peer.matched);
        for peer in peers {
            let healthy = is_healthy(peer, own, last, settings);
            track_since(&mut self.healthy_since, peer.id, now, healthy);
            track_since(&mut self.silent_since, peer.id, now, !peer.is_active && peer.id != own);
        }

        // Forget the servers that have left Raft.
        for since in [&mut self.healthy_since, &mut self.silent_since] {
            since.retain(|id, _| peers.iter().any(|peer| peer.id == *id));
        }

        let health = peers.iter().map(|peer| self.health(now, own, last, peer)).collect();
        (health, Actions { promote: self.promotions(now, peers, settings), remove: self.removal(now, peers, settings) })
    }

    fn health(&self, now: Duration, own: u64, last: u64, peer: &PeerState) -> ServerHealth {
        let for_how_long =
            |since: &BTreeMap<u64, Duration>| since.get(&peer.id).map(|since| now.saturating_sub(*since));
        let stable = for_how_long(&self.healthy_since);
        let silent = for_how_long(&self.silent_since);
        ServerHealth {
            id: peer.id,
            is_voter: peer.is_voter,
            is_leader: peer.id == own,
            is_healthy: stable.is_some(),
            behind: last.saturating_sub(peer.matched),
            // Since this server last had contact with it or, if it never had, since this server became leader.
            last_contact_ms: millis(peer.silent.or(silent)),
            stable_ms: millis(stable),
            last_index: peer.matched,
            last_term: peer.last_term,
        }
    }

    fn promotions(&self, now: Duration, peers: &[PeerState], settings: &Autopilot) -> Vec<u64> {
        let voters = peers.iter().filter(|peer| peer.is_voter).count();
        let is_forming = voters < BOOTSTRAP_VOTERS;
        let delay = Duration::from_millis(if is_forming { 0 } else { settings.stabilization_ms });
        let mut promoted = Vec::new();
        for peer in peers.iter().filter(|peer| !peer.is_voter) {
            let is_stable = self.healthy_since.get(&peer.id).is_some_and(|since| now.saturating_sub(*since) >= delay);
            // While the cluster is being formed, any responding server may vote as soon as it has the log.
            if is_stable || (is_forming && peer.is_active) {
                promoted.push(peer.id);
            }
        }
        promoted
    }

    /// The dead server to remove, if any. Only one at a time, and only if most of the remaining
    /// voters are alive.
    fn removal(&self, now: Duration, peers: &[PeerState], settings: &Autopilot) -> Option<u64> {
        if !settings.cleanup_dead_servers {
            return None;
        }
        let delay = Duration::from_millis(settings.dead_server_after_ms);
        for peer in peers {
            let is_dead = self.silent_since.get(&peer.id).is_some_and(|since| now.saturating_sub(*since) >= delay);
            if is_dead && self.is_removable(peer, peers, settings) {
                return Some(peer.id);
            }
        }
        None
    }

    fn is_removable(&self, dead: &PeerState, peers: &[PeerState], settings: &Autopilot) -> bool {
        let left: Vec<&PeerState> = peers.iter().filter(|peer| peer.is_voter && peer.id != dead.id).collect();
        // The leader itself is never recorded as silent, so it counts as alive.
        let alive = left.iter().filter(|peer| peer.is_active || !self.silent_since.contains_key(&peer.id)).count();
        alive > left.len() / 2 && (!dead.is_voter || left.len() >= settings.quorum_min as usize)
    }
}

fn track_since(since: &mut BTreeMap<u64, Duration>, id: u64, now: Duration, holds: bool) {
    if holds {
        since.entry(id).or_insert(now);
    } else {
        since.remove(&id);
    }
}

fn millis(duration: Option<Duration>) -> u64 {
    duration.map_or(0, |duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

fn is_healthy(peer: &PeerState, own: u64, last: u64, settings: &Autopilot) -> bool {
    let in_contact = peer.silent.is_some() && millis(peer.silent) <= settings.last_contact_ms_max;
    peer.id == own || (in_contact && last.saturating_sub(peer.matched) <= settings.trailing_logs_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member that was silent for this many twentieths of a second.
    fn peer(id: u64, is_voter: bool, silent: u64) -> PeerState {
        let is_active = silent < 20;
        let silent = Some(Duration::from_millis(50 * silent));
        PeerState { id, is_voter, matched: 100, last_term: 1, is_active, silent }
    }

    fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    #[test]
    fn a_learner_votes_once_it_was_healthy_for_a_while() {
        let mut tracker = HealthTracker::default();
        let settings = Autopilot::default();
        let voters = [peer(1, true, 0), peer(2, true, 2), peer(3, true, 2)];
        let mut promotions = |at, learner: PeerState| {
            let peers = [&voters[..], &[learner]].concat();
            tracker.evaluate(secs(at), 1, &peers, &settings).1.promote
        };
        assert!(promotions(0, peer(4, false, 2)).is_empty());
        assert!(promotions(9, peer(4, false, 2)).is_empty());
        assert!(promotions(10, peer(4, false, 9)).is_empty(), "late, so stabilization restarts");
        assert!(promotions(11, peer(4, false, 2)).is_empty());
        assert!(promotions(20, peer(4, false, 2)).is_empty());
        assert_eq!(promotions(21, peer(4, false, 2)), [4]);
    }

    #[test]
    fn last_contact_of_an_unseen_server_counts_from_the_election() {
        let mut tracker = HealthTracker::default();
        let settings = Autopilot::default();
        let peers = [peer(1, true, 0), PeerState { silent: None, ..peer(2, true, 99) }];
        let mut silent = |at| tracker.evaluate(secs(at), 1, &peers, &settings).0[1].last_contact_ms;
        assert_eq!([silent(5), silent(8)], [0, 3000]);
    }

    #[test]
    fn a_new_cluster_promotes_without_stabilization() {
        let peers = [peer(1, true, 0), peer(2, false, 2)];
        assert_eq!(HealthTracker::default().evaluate(secs(0), 1, &peers, &Autopilot::default()).1.promote, [2]);
    }

    #[test]
    fn dead_servers_are_removed_if_a_quorum_remains() {
        let settings = Autopilot { dead_server_after_ms: 3000, ..Autopilot::default() };
        let removed = |peers: &[PeerState], settings: &Autopilot| {
            let mut tracker = HealthTracker::default();
            tracker.evaluate(secs(0), 1, peers, settings);
            assert_eq!(tracker.evaluate(secs(2), 1, peers, settings).1.remove, None);
            tracker.evaluate(secs(3), 1, peers, settings).1.remove
        };
        let three = [peer(1, true, 0), peer(2, true, 2), peer(3, true, 99)];
        assert_eq!(removed(&three, &settings), Some(3));
        assert_eq!(removed(&three, &Autopilot { cleanup_dead_servers: false, ..settings.clone() }), None);
        assert_eq!(removed(&three, &Autopilot { quorum_min: 3, ..settings.clone() }), None);
        let two_of_three = [peer(1, true, 0), peer(2, true, 99), peer(3, true, 99)];
        assert_eq!(removed(&two_of_three, &settings), None, "one of two that are left is no majority");
        let five = [peer(1, true, 0), peer(2, true, 2), peer(3, true, 2), peer(4, true, 99), peer(5, true, 99)];
        assert_eq!(removed(&five, &settings), Some(4));
        let with_learner = [&three[..], &[peer(4, false, 99)]].concat();
        assert_eq!(removed(&with_learner, &Autopilot { quorum_min: 3, ..settings }), Some(4), "the voter has to stay");
    }
}
