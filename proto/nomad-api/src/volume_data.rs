//! The API for the data of host volumes: their use, claims, backups and moves.

use cluster_state::{MovePolicy, StickyClaim};
use cron_schedule::CronSchedule;
use model::{BackupPolicy, BackupRetention};
use serde::{Deserialize, Serialize};
use std::time::Duration;

api_struct! {
    /// Empty texts and timeouts of 0 stand for the defaults.
    VolumeBackupPolicy {
        store: String,
        schedule: String,
        time_zone: String,
        keep_last: u32,
        keep_hourly: u32,
        keep_daily: u32,
        keep_weekly: u32,
        keep_monthly: u32,
        pause: bool,
        /// Without either field, a backup pauses the writers unless it has `before`.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        never_pause: bool,
        pause_timeout: u64,
        before: Vec<String>,
        after: Vec<String>,
        task: String,
        command_timeout: u64,
        verify_percent: u32,
    }
}

api_struct! {
    VolumeMovePolicy { on_drain: bool, rate: u64, keep_old_copy: Option<u64> }
}

api_struct! {
    /// A dynamic or static host volume.
    VolumeStatus {
        /// This field and the next are empty for a static volume.
        #[serde(rename = "ID")]
        id: String,
        namespace: String,
        name: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        node_name: String,
        state: String,
        host_path: String,
        /// What the node says about the volume. If it cannot be asked, `NodeError` says why.
        condition: Option<VolumeCondition>,
        node_error: String,
        claims: Vec<VolumeClaim>,
        #[serde(rename = "Move")]
        current_move: Option<VolumeMoveStatus>,
        /// Why the latest move has not happened.
        move_failure: String,
        old_copies: Vec<VolumeOldCopy>,
        /// How the volume holds up its node's drain, as a sentence.
        drain_wait: String,
    }
}

api_struct! {
    VolumeCondition {
        name: String,
        /// `None` until the volume has been measured.
        used_bytes: Option<u64>,
        measured_at: u64,
        /// This field and the next two are about the file system that the volume is on.
        free_bytes: Option<u64>,
        total_bytes: u64,
        is_full: bool,
        backups: VolumeBackupState,
        /// The backup or restore that runs, after the latest few that have ended.
        operations: Vec<VolumeOperation>,
        /// Why new allocations wait for the volume, if they do.
        hold: String,
        /// How much a move has sent so far.
        moved_bytes: u64,
        /// What restores have replaced.
        replaced: Vec<VolumeOldCopy>,
    }
}

api_struct! {
    VolumeBackupState {
        schedule: String,
        /// When the schedule was set.
        scheduled_since: u64,
        next_at: u64,
        is_overdue: bool,
        last: Option<VolumeBackup>,
        /// Why the latest backup has failed, if it has.
        failure: String,
        failed_at: u64,
        /// How many backups were broken at the latest backup or verification.
        broken: u64,
    }
}

api_struct! {
    VolumeOperation {
        #[serde(rename = "ID")]
        id: String,
        /// `backup`, `restore` or `verification`.
        kind: String,
        bytes: u64,
        is_done: bool,
        error: String,
        /// The backup that was made, or that is restored.
        backup: Option<VolumeBackup>,
        paused_for: u64,
        /// What the user should know, as a sentence.
        notice: String,
        /// The allocations whose end a restore waits for.
        awaited_allocs: Vec<String>,
    }
}

api_struct! {
    VolumeBackup {
        #[serde(rename = "ID")]
        id: String,
        time: u64,
        consistency: Consistency,
        files: u64,
        bytes: u64,
        /// What the backup has added to the store, after compression.
        stored_bytes: u64,
        node_name: String,
        /// The ID of the dynamic volume, or that of a static volume's node.
        #[serde(rename = "SourceID")]
        source_id: String,
        store: String,
        /// The restic repository, below the store.
        repository: String,
        /// The room that a restore needs.
        disk_bytes: u64,
        /// Since when all of its data has been read back, or 0.
        verified_at: u64,
        /// Why it is broken. Empty for a good backup.
        problem: String,
    }
}

/// What has kept the files from changing while they were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    Paused,
    Commands,
    /// No task was writing to the volume.
    Unused,
    /// Nothing has. A database may not open the backup.
    #[default]
    None,
}

api_struct! {
    VolumeMoveStatus {
        #[serde(rename = "ToNodeID")]
        to_node_id: String,
        to_node_name: String,
        /// `copying`, `recovering`, `stopping` or `activating`.
        stage: String,
        cancel_reason: String,
    }
}

api_struct! {
    VolumeOldCopy {
        node_name: String,
        host_path: String,
        /// 0 until the new copy is in service.
        remove_at: u64,
        /// It may have data that the volume lacks, so it stays until that is deleted.
        is_kept: bool,
    }
}

api_struct! {
    /// Nomad's `TaskGroupHostVolumeClaim`, with the slot and the node.
    VolumeClaim {
        #[serde(rename = "ID")]
        id: String,
        namespace: String,
        #[serde(rename = "JobID")]
        job_id: String,
        task_group_name: String,
        slot: u32,
        #[serde(rename = "AllocID")]
        alloc_id: String,
        #[serde(rename = "VolumeID")]
        volume_id: String,
        volume_name: String,
        /// When the volume is backed up. Empty if it has no schedule.
        backup_schedule: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        node_name: String,
        create_index: u64,
        modify_index: u64,
    }
}

api_struct! {
    /// `Volume` is a name or an ID. `Node` chooses among the volumes of one name.
    VolumeBackupRequest { volume: String, node: String }
}

api_struct! {
    /// `Backup` is an ID or a prefix of it; by default the newest.
    VolumeVerifyRequest { volume: String, node: String, backup: String, all: bool }
}

api_struct! {
    VolumeRestoreRequest {
        /// The volume whose backup to restore. It may be gone.
        volume: String,
        from_node: String,
        store: String,
        /// The backup's ID or a prefix of it; by default the newest.
        backup: String,
        /// The name of the volume to fill, which is created if it does not exist. By default that of `Volume`.
        to: String,
        node: String,
        /// Replaces the volume's data, and stops the allocations that use it.
        force: bool,
    }
}

api_struct! {
    /// An operation that has begun. `/v1/volumes/status` shows how it goes on.
    VolumeOperationStarted {
        name: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        node_name: String,
        operation: VolumeOperation,
    }
}

api_struct! {
    /// Without `Node`, the servers choose one. Without `Rate`, the volume's own applies.
    VolumeMoveRequest { node: String, rate: Option<u64> }
}

api_struct! {
    VolumeRecoverRequest {
        /// The new node. Without it, the servers choose one.
        node: String,
        /// IDs or prefixes of backups. A volume for which none is named gets its newest good one.
        backups: Vec<String>,
        /// Another volume, whose backups this one is recovered from.
        from: String,
        dry_run: bool,
    }
}

api_struct! {
    VolumeRecovery {
        node_name: String,
        /// Empty if the recovery has begun earlier.
        volumes: Vec<RecoveredVolume>,
        /// The services that need the volumes.
        jobs: Vec<String>,
    }
}

api_struct! {
    /// `Skipped` counts the broken backups that may be newer.
    RecoveredVolume { name: String, backup: VolumeBackup, skipped: u64 }
}

impl Consistency {
    pub const ALL: [Self; 4] = [Self::Paused, Self::Commands, Self::Unused, Self::None];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Paused => "paused",
            Self::Commands => "commands",
            Self::Unused => "unused",
            Self::None => "none",
        }
    }
}

impl VolumeBackupPolicy {
    pub fn to_model(&self) -> BackupPolicy {
        let default = BackupPolicy::default();
        let text = |text: &String, default| if text.is_empty() { default } else { text.clone() };
        let duration = |nanos, default| if nanos == 0 { default } else { Duration::from_nanos(nanos) };
        BackupPolicy {
            store: text(&self.store, default.store),
            schedule: self.schedule.clone(),
            time_zone: text(&self.time_zone, default.time_zone),
            keep: BackupRetention {
                last: self.keep_last,
                hourly: self.keep_hourly,
                daily: self.keep_daily,
                weekly: self.keep_weekly,
                monthly: self.keep_monthly,
            },
            pause: (self.pause || self.never_pause).then_some(self.pause),
            pause_timeout: duration(self.pause_timeout, default.pause_timeout),
            before: self.before.clone(),
            after: self.after.clone(),
            task: self.task.clone(),
            command_timeout: duration(self.command_timeout, default.command_timeout),
            verify_percent: self.verify_percent,
        }
    }

    /// Why the schedule is invalid, if it is.
    pub(crate) fn schedule_problem(&self) -> Option<String> {
        CronSchedule::of_backups(&self.to_model()).err().map(|error| error.to_string())
    }
}

impl From<&BackupPolicy> for VolumeBackupPolicy {
    fn from(policy: &BackupPolicy) -> Self {
        Self {
            store: policy.store.clone(),
            schedule: policy.schedule.clone(),
            time_zone: policy.time_zone.clone(),
            keep_last: policy.keep.last,
            keep_hourly: policy.keep.hourly,
            keep_daily: policy.keep.daily,
            keep_weekly: policy.keep.weekly,
            keep_monthly: policy.keep.monthly,
            pause: policy.pause == Some(true),
            never_pause: policy.pause == Some(false),
            pause_timeout: nanos(policy.pause_timeout),
            before: policy.before.clone(),
            after: policy.after.clone(),
            task: policy.task.clone(),
            command_timeout: nanos(policy.command_timeout),
            verify_percent: policy.verify_percent,
        }
    }
}

impl VolumeMovePolicy {
    pub fn to_model(&self) -> MovePolicy {
        let keep_old_copy = self.keep_old_copy.map_or(MovePolicy::default().keep_old_copy, Duration::from_nanos);
        MovePolicy { on_drain: self.on_drain, rate: self.rate, keep_old_copy }
    }

    /// `None` for the defaults.
    pub fn of(policy: MovePolicy) -> Option<Self> {
        let keep_old_copy = Some(nanos(policy.keep_old_copy));
        (policy != MovePolicy::default()).then_some(Self {
            on_drain: policy.on_drain,
            rate: policy.rate,
            keep_old_copy,
        })
    }
}

impl From<&StickyClaim> for VolumeClaim {
    fn from(claim: &StickyClaim) -> Self {
        Self {
            id: claim.id.to_string(),
            namespace: claim.job_id.namespace().to_owned(),
            job_id: claim.job_id.name().to_owned(),
            task_group_name: claim.group.clone(),
            slot: claim.slot,
            alloc_id: claim.alloc_id.to_string(),
            volume_id: claim.volume_id.map(|id| id.to_string()).unwrap_or_default(),
            volume_name: claim.volume.clone(),
            backup_schedule: String::new(),
            node_id: claim.node_id.to_string(),
            node_name: claim.node_name.clone(),
            create_index: claim.created_at_index.0,
            modify_index: claim.created_at_index.0,
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
