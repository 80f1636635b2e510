//! The membership of the group: which changes a leader may propose, and what happens when one is committed.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::Storage;
use raft::eraftpb::{ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};

use super::{Core, Payload, Position};
use crate::api::{ChangeError, MembershipChange, PeerState};

/// A learner that lacks more entries than this is not promoted.
const PROMOTION_LAG_MAX: u64 = 256;

impl Core {
    /// Proposes membership changes that take effect together (joint consensus): until the change is
    /// complete, decisions need a majority both of the voters before it and of those after it.
    pub fn change(&mut self, changes: &[MembershipChange]) -> Result<Position, ChangeError> {
        let change = ConfChangeV2 { changes: self.check_changes(changes)?, ..ConfChangeV2::default() };
        self.raw.propose_conf_change(Vec::new(), change).map_err(|_| ChangeError::Busy)?;
        Ok(Position { index: self.last_index(), term: self.raw.raft.term })
    }

    /// Whether [`Core::change`] would propose these changes now.
    pub fn may_change(&self, changes: &[MembershipChange]) -> Result<(), ChangeError> {
        self.check_changes(changes).map(drop)
    }

    /// All members, including this server. `tick` is the length of a tick.
    pub fn peers(&self, tick: Duration) -> Vec<PeerState> {
        let members = sorted_union(&voters(&self.conf_state), &learners(&self.conf_state));
        members.into_iter().map(|id| self.peer_state(id, tick)).collect()
    }

    fn peer_state(&self, id: u64, tick: Duration) -> PeerState {
        let matched = if id == self.config.id { self.last_index() } else { self.matched_index(id) };
        PeerState {
            id,
            is_voter: self.conf_state.voters.contains(&id),
            matched,
            last_term: self.raw.store().term(matched).unwrap_or_default(),
            is_active: self.is_active(id),
            silent: self.ticks_since_contact(id).map(|ticks| tick * u32::try_from(ticks).unwrap_or(u32::MAX)),
        }
    }

    /// Whether a change has been proposed but not applied, or a joint change has not been completed.
    pub(super) fn is_membership_changing(&self) -> bool {
        self.raw.raft.has_pending_conf() || !self.conf_state.voters_outgoing.is_empty()
    }

    /// Returns the changes in the form of raft-rs, if they may be proposed now.
    fn check_changes(&self, changes: &[MembershipChange]) -> Result<Vec<ConfChangeSingle>, ChangeError> {
        if !self.is_leader() {
            return Err(ChangeError::NotLeader { leader: self.leader() });
        }
        if self.is_membership_changing() {
            return Err(ChangeError::Busy);
        }
        let servers: BTreeSet<u64> = changes.iter().map(MembershipChange::server).collect();
        if servers.is_empty() || servers.len() < changes.len() {
            return Err(ChangeError::Refused { reason: "a change must name at least one server, and each only once" });
        }
        let singles = changes.iter().map(|change| self.check_change(*change)).collect::<Result<_, _>>()?;
        self.check_majority(changes)?;
        Ok(singles)
    }

    fn check_change(&self, change: MembershipChange) -> Result<ConfChangeSingle, ChangeError> {
        let (change_type, node_id) = match change {
            MembershipChange::AddLearner(id) => (self.check_add(id)?, id),
            MembershipChange::Promote(id) => (self.check_promote(id)?, id),
            MembershipChange::Remove(id) => (self.check_remove(id)?, id),
        };
        Ok(ConfChangeSingle { change_type: change_type as i32, node_id })
    }

    fn check_add(&self, id: u64) -> Result<ConfChangeType, ChangeError> {
        if id == 0 {
            return Err(ChangeError::Refused { reason: "0 is not a valid server id" });
        }
        if self.is_member(id) {
            return Err(ChangeError::Refused { reason: "the server is already a member" });
        }
        Ok(ConfChangeType::AddLearnerNode)
    }

    fn check_promote(&self, id: u64) -> Result<ConfChangeType, ChangeError> {
        if !self.is_member(id) || !self.conf_state.learners.contains(&id) {
            return Err(ChangeError::Refused { reason: "only a learner can be promoted" });
        }
        let matched = self.matched_index(id);
        let behind = self.last_index().saturating_sub(matched);
        if matched == 0 || behind > PROMOTION_LAG_MAX {
            return Err(ChangeError::NotCaughtUp { id, behind });
        }
        Ok(ConfChangeType::AddNode)
    }

    fn check_remove(&self, id: u64) -> Result<ConfChangeType, ChangeError> {
        if !self.is_member(id) {
            return Err(ChangeError::Refused { reason: "the server is not a member" });
        }
        if id == self.config.id {
            return Err(ChangeError::Refused { reason: "the leader cannot remove itself; transfer leadership first" });
        }
        Ok(ConfChangeType::RemoveNode)
    }

    /// Rejects the removal of a voter if too few of the remaining voters are reachable to form a majority.
    fn check_majority(&self, changes: &[MembershipChange]) -> Result<(), ChangeError> {
        let mut voters_after: BTreeSet<u64> = self.conf_state.voters.iter().copied().collect();
        let mut removes_voter = false;
        for change in changes {
            match change {
                MembershipChange::Promote(id) => {
                    voters_after.insert(*id);
                }
                MembershipChange::Remove(id) => removes_voter |= voters_after.remove(id),
                MembershipChange::AddLearner(_) => {}
            }
        }
        let reachable = voters_after.iter().filter(|voter| self.is_active(**voter)).count();
        if removes_voter && reachable <= voters_after.len() / 2 {
            return Err(ChangeError::Refused {
                reason: "too few of the other voters are reachable to form a quorum; bring one of them back first",
            });
        }
        Ok(())
    }

    /// Whether a member was heard from within two election timeouts.
    pub(super) fn is_active(&self, id: u64) -> bool {
        self.ticks_since_contact(id).is_some_and(|ticks| ticks <= 2 * self.election_timeout())
    }

    /// `None` if the member has not been heard from since this server started.
    fn ticks_since_contact(&self, id: u64) -> Option<u64> {
        if id == self.config.id {
            return Some(0);
        }
        self.last_contact.get(&id).map(|last_contact| self.now - last_contact)
    }

    /// Applies a committed membership change.
    pub(super) fn apply_membership_change(&mut self, change: ConfChangeV2) -> Payload {
        // Whether a change is possible depends only on the membership before it, so all servers
        // reject the same ones.
        for step in in_steps(change) {
            if let Ok(conf_state) = self.raw.apply_conf_change(&step) {
                self.conf_state = conf_state;
            }
        }
        self.step_down_if_removed();
        Payload::Membership
    }

    /// Steps down if this leader is no longer a member. A server can be elected while its removal
    /// is in progress; raft-rs would let it keep leading, reject every command, and panic when
    /// older entries are committed.
    fn step_down_if_removed(&mut self) {
        if self.is_leader() && !self.is_member(self.config.id) {
            self.transfer_to_best_voter();
            self.raw.raft.become_follower(self.term(), 0);
        }
    }
}

/// Converts a change of a single server to the form that joint changes have.
pub(super) fn to_conf_change_v2(change: ConfChange) -> ConfChangeV2 {
    let single = ConfChangeSingle { change_type: change.change_type, node_id: change.node_id };
    ConfChangeV2 { changes: vec![single], ..ConfChangeV2::default() }
}

/// A change is applied as a whole, unless the simulator has switched on a deliberate bug. Then each part is applied on
/// its own instead of by joint consensus, so that the majorities before and after need not share a server.
fn in_steps(change: ConfChangeV2) -> Vec<ConfChangeV2> {
    let is_mutated = cfg!(debug_assertions) && crate::mutation::SKIPS_JOINT_QUORUM.get();
    if !is_mutated {
        return vec![change];
    }
    let parts = change.changes.into_iter();
    parts.map(|part| ConfChangeV2 { changes: vec![part], ..ConfChangeV2::default() }).collect()
}

/// All servers whose votes count. During a joint change, these are the voters before and after it.
pub(super) fn voters(conf_state: &ConfState) -> Vec<u64> {
    sorted_union(&conf_state.voters, &conf_state.voters_outgoing)
}

pub(super) fn is_voter(conf_state: &ConfState, id: u64) -> bool {
    conf_state.voters.contains(&id) || conf_state.voters_outgoing.contains(&id)
}

/// All members whose votes do not count.
pub(super) fn learners(conf_state: &ConfState) -> Vec<u64> {
    let mut learners = sorted_union(&conf_state.learners, &conf_state.learners_next);
    learners.retain(|id| !is_voter(conf_state, *id));
    learners
}

fn sorted_union(first: &[u64], second: &[u64]) -> Vec<u64> {
    let mut ids = [first, second].concat();
    ids.sort_unstable();
    ids.dedup();
    ids
}
