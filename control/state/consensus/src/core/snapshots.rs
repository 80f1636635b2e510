//! When this server takes a snapshot and compacts its log, and when a leader sends a snapshot again.

use raft::eraftpb::{Snapshot, SnapshotMetadata};
use raft::{ProgressState, SnapshotStatus};

use super::ready::AfterWrite;
use super::{Core, Effect, Position};
use crate::store::SnapshotWrite;

/// A snapshot that a follower has not acknowledged after this many election timeouts is sent again.
const TRANSFER_TIMEOUTS: u64 = 8;

impl Core {
    /// Completes an [`Effect::TakeSnapshot`]. `data` is the snapshot at `index`, or a placeholder for its file.
    pub fn snapshot_taken(&mut self, index: u64, data: Vec<u8>) {
        // A snapshot from the leader may have been installed meanwhile, and yet another one requested since.
        let Some(metadata) = self.snapshot_in_progress.take_if(|requested| requested.index == index) else { return };
        if index <= self.raw.store().snapshot_index() {
            return;
        }
        let snapshot = Snapshot { data, metadata: Some(metadata) };
        // Keeping at most half of the limit leaves room for new entries before the next snapshot is due.
        let trailing_bytes_max = self.config.log_bytes_max / 2;
        let base = self.raw.mut_store().compact(snapshot.clone(), self.config.trailing, trailing_bytes_max);
        let write = SnapshotWrite { snapshot, base, replaces_log: false };
        self.persist(Some(write), Vec::new(), AfterWrite::default());
    }

    pub(super) fn request_snapshot_if_due(&mut self) {
        if self.snapshot_in_progress.is_some() || !self.is_snapshot_due() {
            return;
        }
        let Position { index, term } = self.applied;
        self.snapshot_in_progress = Some(SnapshotMetadata { conf_state: Some(self.conf_state.clone()), index, term });
        self.effects.push(Effect::TakeSnapshot { at: self.applied });
    }

    /// A snapshot is due when the log is long, and after a membership change. Disk space is not considered here:
    /// `SnapshotFiles::write_when_space_allows` waits for it.
    fn is_snapshot_due(&self) -> bool {
        let log = self.raw.store();
        let new_entries = self.applied.index.saturating_sub(log.snapshot_index());
        if new_entries == 0 {
            return false;
        }
        let is_log_long = new_entries >= self.config.snapshot_every || log.bytes() > self.config.log_bytes_max;
        if is_log_long && !log.snapshot_can_wait() {
            return true;
        }
        // raft-rs does not restore a snapshot that does not list the restoring server, so a newly added server needs a
        // snapshot with the new membership.
        log.conf_state() != self.conf_state
    }

    /// Abandons transfers that have taken too long, so that their snapshots are sent again. raft-rs sends a follower
    /// nothing else until it learns the outcome, but the message may be lost or, if the disk hung, was never sent.
    pub(super) fn expire_snapshots_in_flight(&mut self) {
        let timeout = TRANSFER_TIMEOUTS * self.election_timeout();
        let known = std::mem::take(&mut self.snapshots_in_flight);
        let mut expired = Vec::new();
        for (peer, progress) in self.raw.raft.prs().iter() {
            if progress.state != ProgressState::Snapshot {
                continue;
            }
            let started_at = known.get(peer).copied().unwrap_or(self.now);
            self.snapshots_in_flight.insert(*peer, started_at);
            if self.now - started_at > timeout {
                expired.push(*peer);
            }
        }
        for peer in expired {
            self.abandon_snapshot_transfer(peer);
        }
    }

    pub(super) fn abandon_snapshot_transfer(&mut self, peer: u64) {
        self.snapshots_in_flight.remove(&peer);
        self.raw.report_snapshot(peer, SnapshotStatus::Failure);
    }
}
