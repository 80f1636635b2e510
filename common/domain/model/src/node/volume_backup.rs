//! How a host volume is backed up, and the node attributes that say which stores a node can use.

use crate::validation::{self, ValidationError, invalid};
use std::time::Duration;

/// The store of policies that name none, and of volumes without a policy.
pub const DEFAULT_STORE: &str = "default";
/// Agents that can back up, restore and move volumes have this attribute.
pub const VOLUME_DATA_ATTRIBUTE: &str = "volumes.data_version";
/// Its value. Servers of 0.5.0 look for 2 or more. Version 3 knows the owners of stores.
pub const VOLUME_DATA_VERSION: u32 = 3;
/// Followed by the name of a backup store in which the node has found an owner. The value is the store's location.
pub const KNOWN_STORE_PREFIX: &str = "unique.volumes.known_store.";

/// Twenty backups read the whole store once.
const VERIFY_PERCENT: u32 = 5;
const TEXT_BYTES_MAX: usize = 16 << 10;
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// The `backup` block of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPolicy {
    /// The name of a `backup_store` in the nodes' configuration.
    pub store: String,
    /// A cron expression. Without one, backups are made only on request.
    pub schedule: String,
    pub time_zone: String,
    pub keep: BackupRetention,
    /// Whether to freeze the tasks that write to the volume for a last pass; see [`Self::pauses`].
    pub pause: Option<bool>,
    pub pause_timeout: Duration,
    /// Programs with their arguments, which run in each allocation that writes to the volume. Empty for none.
    pub before: Vec<String>,
    pub after: Vec<String>,
    /// The task in which they run. If it is empty, that is the first one that writes to the volume.
    pub task: String,
    pub command_timeout: Duration,
    /// The share of the stored data that is read back after each backup; 0 for the default.
    pub verify_percent: u32,
}

/// The newest backups, and the last one of each of the newest hours, days, weeks and months. If all are 0, all are kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupRetention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
}

impl Default for BackupPolicy {
    fn default() -> Self {
        Self {
            store: DEFAULT_STORE.to_owned(),
            schedule: String::new(),
            time_zone: "UTC".to_owned(),
            keep: BackupRetention::default(),
            pause: None,
            pause_timeout: Duration::from_secs(30),
            before: Vec::new(),
            after: Vec::new(),
            task: String::new(),
            command_timeout: Duration::from_secs(300),
            verify_percent: 0,
        }
    }
}

impl BackupPolicy {
    /// By default a backup is of one moment, unless `before` sees to its consistency.
    pub fn pauses(&self) -> bool {
        self.pause.unwrap_or(self.before.is_empty())
    }

    pub fn verified_percent(&self) -> u32 {
        if self.verify_percent == 0 { VERIFY_PERCENT } else { self.verify_percent }
    }

    pub fn has_commands(&self) -> bool {
        !self.before.is_empty() || !self.after.is_empty()
    }

    /// Checks everything but the schedule and its time zone, which `cron-schedule` does.
    pub fn validate(&self) -> Result<(), ValidationError> {
        validation::storage_name(&self.store)
            .map_err(|reason| ValidationError::new(format!("backup.store: {reason}")))?;
        let texts = self.before.iter().chain(&self.after).chain([&self.schedule, &self.time_zone, &self.task]);
        if texts.map(|text| text.len() + 1).sum::<usize>() > TEXT_BYTES_MAX {
            return invalid(format!("backup: the block exceeds the limit of {TEXT_BYTES_MAX} bytes"));
        }
        if [&self.before, &self.after].iter().any(|command| command.first().is_some_and(String::is_empty)) {
            return invalid(
                "backup: `before` and `after` must begin with a program, such as [\"redis-cli\", \"save\"]",
            );
        }
        if self.verify_percent > 100 {
            return invalid("backup: `verify_percent` must be at most 100");
        }
        if !self.task.is_empty() && !self.has_commands() {
            return invalid("backup: `task` says where `before` and `after` run; set one of them, or remove it");
        }
        if [self.pause_timeout, self.command_timeout].iter().any(|limit| limit.is_zero() || *limit > TIMEOUT_MAX) {
            return invalid("backup: `pause_timeout` and `command_timeout` must be more than 0, and at most 24h");
        }
        Ok(())
    }
}

/// The node attribute that has the location of a backup store.
pub fn store_attribute(store: &str) -> String {
    format!("volumes.backup_store.{store}")
}

/// The node attribute that has the backup schedule of a static volume.
pub fn schedule_attribute(volume: &str) -> String {
    format!("unique.volumes.schedule.{volume}")
}

impl crate::Node {
    /// Whether it has ever found an owner in the store of this name at this location.
    pub fn knows_store(&self, name: &str, destination: &str) -> bool {
        self.attributes.get(&format!("{KNOWN_STORE_PREFIX}{name}")).is_some_and(|known| known == destination)
    }

    pub fn knows_store_owners(&self) -> bool {
        self.attributes.get(VOLUME_DATA_ATTRIBUTE).and_then(|version| version.parse().ok()) >= Some(VOLUME_DATA_VERSION)
    }
}
