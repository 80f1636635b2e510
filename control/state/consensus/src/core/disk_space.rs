//! What a group does when disks fill up.
//!
//! A disk counts as full a little before nothing can be written any more. Followers report that in their responses to
//! heartbeats. A leader with a full disk transfers leadership if a majority has space. If none has, it keeps leading
//! and refuses commands, so no write hangs in any log and reads go on. None of this bears on safety.
//!
//! A follower reports a full disk in the field `reject`, which raft-rs leaves unused in these responses.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::api::ProposeError;

#[derive(Default)]
pub(super) struct DiskSpace {
    /// Whether this server's own disk is full.
    is_full: bool,
    /// Whether each member's disk is full, as far as it has reported that to this server as the leader.
    reports: BTreeMap<u64, bool>,
    /// The last tick at which this server did not lead.
    followed_until: u64,
}

impl Core {
    /// Reports whether this server's disk is too full for further commands.
    pub fn set_disk_full(&mut self, is_full: bool) {
        self.disk_space.is_full = is_full;
    }

    pub(super) fn add_disk_report(&self, message: &mut Message) {
        if message.msg_type() == MessageType::MsgHeartbeatResponse {
            message.reject = self.disk_space.is_full;
        }
    }

    pub(super) fn record_disk_report(&mut self, message: &Message) {
        if message.msg_type() == MessageType::MsgHeartbeatResponse && self.is_member(message.from) {
            self.disk_space.reports.insert(message.from, message.reject);
        }
    }

    /// Fails if full disks keep this leader from appending commands.
    pub(super) fn check_disk_space(&self) -> Result<(), ProposeError> {
        if self.lacks_quorum_with_space() {
            Err(ProposeError::DiskFull)
        } else if self.disk_space.is_full {
            // Leadership is about to move to a server with space, where the caller can try again.
            Err(ProposeError::NotLeader { leader: None })
        } else {
            Ok(())
        }
    }

    pub(super) fn transfer_if_disk_is_full(&mut self) {
        if !self.is_leader() {
            // Only a leader gets reports, so those of an earlier term would be stale in the next one.
            self.disk_space.reports.clear();
            self.disk_space.followed_until = self.now;
            return;
        }
        if !self.disk_space.is_full || self.is_transferring_leadership() || self.lacks_quorum_with_space() {
            return;
        }
        if let Some(successor) = self.best_successor(|id| self.disk_space.reports.get(&id) == Some(&false)) {
            self.transfer_leader(successor);
        }
    }

    /// Whether full disks are a reason why no majority of the voters can store a command.
    fn lacks_quorum_with_space(&self) -> bool {
        let voters = &self.conf_state.voters;
        if !voters.iter().any(|id| self.has_full_disk(*id)) {
            return false;
        }
        // A new leader has not heard from all voters yet, and assumes that they are reachable.
        let is_new_leader = self.now - self.disk_space.followed_until <= self.election_timeout();
        let writable = voters.iter().filter(|id| !self.has_full_disk(**id) && (is_new_leader || self.is_active(**id)));
        writable.count() <= voters.len() / 2
    }

    fn has_full_disk(&self, id: u64) -> bool {
        if id == self.config.id { self.disk_space.is_full } else { self.disk_space.reports.get(&id) == Some(&true) }
    }
}
