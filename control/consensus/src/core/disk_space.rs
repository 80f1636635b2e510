//! What a group does when disks fill up.
//!
//! A disk counts as full a little before nothing can be written any more. Followers report that in their responses to
//! heartbeats. A leader with a full disk transfers leadership if a majority has space. If none has, it keeps leading
//! and refuses commands, so no write hangs in any log and reads go on. None of this bears on safety.
//!
//! The report is the field `reject`, which raft-rs leaves unused in these responses.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::api::ProposeError;

#[derive(Default)]
pub(super) struct DiskSpace {
    is_full: bool,
    /// Whether each member's disk is full, as it has reported since this server leads.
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

    pub(super) fn note_disk_report(&mut self, message: &Message) {
        if message.msg_type() == MessageType::MsgHeartbeatResponse && self.raw.raft.prs().get(message.from).is_some() {
            self.disk_space.reports.insert(message.from, message.reject);
        }
    }

    /// Whether a leader may append commands.
    pub(super) fn check_disk_space(&self) -> Result<(), ProposeError> {
        if self.lacks_quorum_with_space() {
            Err(ProposeError::DiskFull)
        } else if self.disk_space.is_full {
            Err(ProposeError::NotLeader { leader: None })
        } else {
            Ok(())
        }
    }

    pub(super) fn transfer_if_disk_is_full(&mut self) {
        if !self.is_leader() {
            self.disk_space.reports.clear();
            self.disk_space.followed_until = self.now;
        } else if self.disk_space.is_full && self.raw.raft.lead_transferee.is_none() && !self.lacks_quorum_with_space()
        {
            let with_space = self.disk_space.reports.iter().filter(|(_, is_full)| !**is_full);
            let with_space: Vec<u64> = with_space.map(|(id, _)| *id).collect();
            self.transfer_to_best_of(|id| with_space.contains(&id));
        }
    }

    /// Whether full disks are a reason why no majority of the voters can store a command.
    fn lacks_quorum_with_space(&self) -> bool {
        let DiskSpace { is_full, reports, followed_until } = &self.disk_space;
        let is_full = |id: &u64| if *id == self.config.id { *is_full } else { reports.get(id) == Some(&true) };
        // A new leader has not heard from all voters yet.
        let is_new = self.now - followed_until <= self.config.election_ticks as u64;
        let is_silent = |id: &u64| !is_new && !self.is_active(*id);
        let voters = &self.conf_state.voters;
        voters.iter().any(is_full)
            && voters.iter().filter(|id| !is_full(id) && !is_silent(id)).count() <= voters.len() / 2
    }
}
