//! Who belongs to the group: which changes of it a leader may propose, and what a committed one does.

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

    /// All members, including this server. A tick is this long.
    pub fn peers(&self, tick: Duration) -> Vec<PeerState> {
        let members = sorted(&[voters(&self.conf_state), learners(&self.conf_state)].concat());
        let matched = |id| match self.raw.raft.prs().get(id) {
            _ if id == self.config.id => self.last_index(),
            progress => progress.map_or(0, |progress| progress.matched),
        };
        let state = |id: u64| PeerState {
            id,
            is_voter: self.conf_state.voters.contains(&id),
            matched: matched(id),
            last_term: self.raw.store().term(matched(id)).unwrap_or_default(),
            is_active: self.is_active(id),
            silent: if id == self.config.id {
                Some(Duration::ZERO)
            } else {
                self.last_contact
                    .get(&id)
                    .map(|last_contact| tick * u32::try_from(self.now - last_contact).unwrap_or(u32::MAX))
            },
        };
        members.into_iter().map(state).collect()
    }

    fn check_changes(&self, changes: &[MembershipChange]) -> Result<Vec<ConfChangeSingle>, ChangeError> {
        if !self.is_leader() {
            return Err(ChangeError::NotLeader { leader: self.leader() });
        }
        if self.raw.raft.has_pending_conf() || !self.conf_state.voters_outgoing.is_empty() {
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
        if self.raw.raft.prs().get(id).is_some() {
            return Err(ChangeError::Refused { reason: "the server is already a member" });
        }
        Ok(ConfChangeType::AddLearnerNode)
    }

    fn check_promote(&self, id: u64) -> Result<ConfChangeType, ChangeError> {
        let progress = self.raw.raft.prs().get(id).filter(|_| self.conf_state.learners.contains(&id));
        let matched = progress.ok_or(ChangeError::Refused { reason: "only a learner can be promoted" })?.matched;
        let behind = self.last_index().saturating_sub(matched);
        if matched == 0 || behind > PROMOTION_LAG_MAX {
            return Err(ChangeError::NotCaughtUp { id, behind });
        }
        Ok(ConfChangeType::AddNode)
    }

    fn check_remove(&self, id: u64) -> Result<ConfChangeType, ChangeError> {
        if self.raw.raft.prs().get(id).is_none() {
            return Err(ChangeError::Refused { reason: "the server is not a member" });
        }
        if id == self.config.id {
            return Err(ChangeError::Refused { reason: "the leader cannot remove itself; transfer leadership first" });
        }
        Ok(ConfChangeType::RemoveNode)
    }

    /// Rejects the removal of a voter if too few of the remaining voters are reachable to form a majority.
    fn check_majority(&self, changes: &[MembershipChange]) -> Result<(), ChangeError> {
        let mut after: BTreeSet<u64> = self.conf_state.voters.iter().copied().collect();
        let mut loses_one = false;
        for change in changes {
            match change {
                MembershipChange::Promote(id) => drop(after.insert(*id)),
                MembershipChange::Remove(id) => loses_one |= after.remove(id),
                MembershipChange::AddLearner(_) => {}
            }
        }
        if loses_one && after.iter().filter(|voter| self.is_active(**voter)).count() <= after.len() / 2 {
            return Err(ChangeError::Refused {
                reason: "too few of the other voters are reachable to form a quorum; bring one of them back first",
            });
        }
        Ok(())
    }

    pub(super) fn is_active(&self, id: u64) -> bool {
        let timeout = 2 * self.config.election_ticks as u64;
        id == self.config.id
            || self.last_contact.get(&id).is_some_and(|last_contact| self.now - last_contact <= timeout)
    }

    pub(super) fn change_membership(&mut self, index: u64, change: Option<ConfChangeV2>) -> Payload {
        let Some(change) = change else {
            return self.halt(format!("failed to decode the membership change at log entry {index}"));
        };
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
        if self.is_leader() && self.raw.raft.prs().get(self.config.id).is_none() {
            self.transfer_to_best_voter();
            self.raw.raft.become_follower(self.term(), 0);
        }
    }
}

pub(super) fn raft_v2(change: ConfChange) -> ConfChangeV2 {
    let single = ConfChangeSingle { change_type: change.change_type, node_id: change.node_id };
    ConfChangeV2 { changes: vec![single], ..ConfChangeV2::default() }
}

/// The membership changes that are applied as one step.
#[cfg(not(debug_assertions))]
fn in_steps(change: ConfChangeV2) -> [ConfChangeV2; 1] {
    [change]
}

/// May contain a deliberate bug for the simulator to find: each change is applied on its own instead of by joint
/// consensus, so that majorities before and after need not share a server.
#[cfg(debug_assertions)]
fn in_steps(change: ConfChangeV2) -> Vec<ConfChangeV2> {
    let alone = |single| ConfChangeV2 { changes: vec![single], ..ConfChangeV2::default() };
    if crate::mutation::SKIPS_JOINT_QUORUM.get() {
        change.changes.into_iter().map(alone).collect()
    } else {
        vec![change]
    }
}

pub(super) fn voters(state: &ConfState) -> Vec<u64> {
    sorted(&[&state.voters[..], &state.voters_outgoing[..]].concat())
}

pub(super) fn is_voter(state: &ConfState, id: u64) -> bool {
    state.voters.contains(&id) || state.voters_outgoing.contains(&id)
}

pub(super) fn learners(state: &ConfState) -> Vec<u64> {
    let voters = voters(state);
    let ids = [&state.learners[..], &state.learners_next[..]].concat();
    sorted(&ids).into_iter().filter(|id| !voters.contains(id)).collect()
}

fn sorted(ids: &[u64]) -> Vec<u64> {
    let ids: BTreeSet<u64> = ids.iter().copied().collect();
    ids.into_iter().collect()
}
