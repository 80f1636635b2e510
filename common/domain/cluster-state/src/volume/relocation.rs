//! Moves of dynamic host volumes between nodes. `docs/design/volumes.md` explains why exactly one copy is the volume.

use model::validation::invalid;
use model::{HostVolumeId, NodeId, Timestamp, ValidationError};
use std::time::Duration;

/// The `move` block of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MovePolicy {
    pub on_drain: bool,
    /// Bytes per second while the writers run; 0 for no limit.
    pub rate: u64,
    pub keep_old_copy: Duration,
}

/// What the catalog knows about the moves of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Relocation {
    /// Identifies the copy that is the volume. It is 0 for the first one, and higher after each move.
    pub generation: u64,
    pub current: Option<VolumeMove>,
    /// Why the latest move has not happened.
    pub failure: Option<MoveFailure>,
    pub old_copies: Vec<OldCopy>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeMove {
    /// The generation of the new copy. It is the time at which the move began, so it is not used twice even if the servers
    /// return to an earlier state. Volumes that move together share it.
    pub generation: u64,
    pub to: NodeId,
    pub stage: MoveStage,
    pub rate: u64,
    /// The move ends with the drain that has caused it.
    pub is_for_drain: bool,
    /// Why the move is to be given up, once the old node has confirmed that it still has the volume.
    pub cancel_reason: Option<String>,
    /// A recovery is a move that takes the data from a backup, and does without the old node.
    pub backup: Option<BackupRef>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRef {
    pub store: String,
    pub repository: String,
    pub id: String,
}

/// One of the volumes that move together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveMember {
    pub id: HostVolumeId,
    pub backup: Option<BackupRef>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveStage {
    /// The writers run.
    Copying,
    /// The allocations that use the volume stop, and the rest is copied. No new one gets the volume.
    Stopping,
    /// The old node has given up the volume, and the new one has yet to hear of it.
    Activating,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveFailure {
    pub to: NodeId,
    pub at: Timestamp,
    pub reason: String,
}

/// A directory that was the volume, or was to become it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldCopy {
    pub node_id: NodeId,
    pub generation: u64,
    /// Empty for the copy of a failed move.
    pub path: String,
    /// [`Timestamp::NEVER`] until the new copy is in service.
    pub remove_at: Timestamp,
}

/// All but the first two name the generation of their move, and are refused for any other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveStep {
    Begin {
        to: NodeId,
        rate: u64,
        is_for_drain: bool,
    },
    BeginTogether {
        to: NodeId,
        rate: u64,
        is_for_drain: bool,
        members: Vec<MoveMember>,
    },
    StopUsers {
        generation: u64,
    },
    Cancel {
        generation: u64,
        reason: String,
    },
    /// The old node has confirmed that it has not given up the volume, and will not.
    Abandon {
        generation: u64,
    },
    /// The old node has given up the volume. That holds even if the catalog does not know of the move.
    Switch {
        generation: u64,
        to: NodeId,
    },
    /// The new node has taken the volume, and has it at this path.
    Complete {
        generation: u64,
        path: String,
    },
    /// An old copy has been removed.
    ForgetCopy {
        generation: u64,
    },
}

impl Default for MovePolicy {
    fn default() -> Self {
        Self { on_drain: false, rate: 0, keep_old_copy: Duration::from_secs(24 * 3600) }
    }
}

impl MovePolicy {
    /// At a lower rate, the connection would look dead between two blocks.
    const RATE_MIN: u64 = 100_000;

    pub fn validate(&self) -> Result<(), ValidationError> {
        if (1..Self::RATE_MIN).contains(&self.rate) {
            return invalid("the rate of a move is in bytes per second, and must be at least 100KB");
        }
        Ok(())
    }
}

impl OldCopy {
    /// The `remove_at` of a copy that a recovery has given up. It may have newer data than the backup.
    pub const KEPT: Timestamp = Timestamp(i64::MAX as u64);
}

impl MoveStage {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Stopping => "stopping",
            Self::Activating => "activating",
        }
    }
}
