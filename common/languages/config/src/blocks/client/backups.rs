//! `client { backup_store "NAME" {} }`, and the `backup` block of a static host volume.

use crate::blocks::snapshots::SnapshotDestination;
use cron_schedule::CronSchedule;
use document::{Reader, Section};
use model::{BackupPolicy, BackupRetention, validation};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Where backups of volumes are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupStore {
    pub destination: SnapshotDestination,
    pub password_file: PathBuf,
    /// This field and the following ones are only for S3. Without them, the machine's AWS settings apply.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub credentials_file: Option<PathBuf>,
}

pub(super) fn backup_stores(client: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<String, BackupStore> {
    let mut stores = BTreeMap::new();
    for (name, mut section) in reader.labelled(client, "backup_store") {
        let at = section.at;
        if let Err(reason) = validation::storage_name(&name) {
            reader.problem(at, format!("the name of a backup_store: {reason}"), None);
        }
        for key in ["destination", "password_file"].into_iter().filter(|key| !section.has(key)) {
            reader.problem(at, format!("backup_store \"{name}\" requires `{key}`"), None);
        }

        let hint = Some("for example \"s3://bucket/prefix\" or \"/mnt/backups\"".to_owned());
        let what = "a bucket or an absolute path";
        let destination = reader.parsed(&mut section, "destination", what, hint, SnapshotDestination::parse);
        let password_file = reader.path(&mut section, "password_file");
        let endpoint =
            reader.parsed(&mut section, "endpoint", "a URL that begins with https:// or http://", None, |text| {
                (text.starts_with("https://") || text.starts_with("http://")).then(|| text.to_owned())
            });
        let region = reader.text(&mut section, "region");
        let credentials_file = reader.path(&mut section, "credentials_file");
        reader.finish(section, &[]);

        let has_s3_keys = endpoint.is_some() || region.is_some() || credentials_file.is_some();
        if has_s3_keys && matches!(destination, Some(SnapshotDestination::Directory(_))) {
            let text = "`endpoint`, `region` and `credentials_file` apply only to a destination in S3";
            reader.problem(at, text, Some("remove them".to_owned()));
        }
        if let Some((destination, password_file)) = destination.zip(password_file) {
            stores.insert(name, BackupStore { destination, password_file, endpoint, region, credentials_file });
        }
    }
    stores
}

pub(super) fn backup_policy(volume: &mut Section, reader: &mut Reader<'_>) -> Option<BackupPolicy> {
    let mut section = reader.section(volume, "backup")?;
    let at = section.at;
    let default = BackupPolicy::default();
    let mut count = |key| reader.number(&mut section, key, 0, u32::MAX).unwrap_or(0);
    let policy = BackupPolicy {
        keep: BackupRetention {
            last: count("keep_last"),
            hourly: count("keep_hourly"),
            daily: count("keep_daily"),
            weekly: count("keep_weekly"),
            monthly: count("keep_monthly"),
        },
        store: reader.text(&mut section, "store").unwrap_or(default.store),
        schedule: reader.text(&mut section, "schedule").unwrap_or_default(),
        time_zone: reader.text(&mut section, "time_zone").unwrap_or(default.time_zone),
        pause: reader.flag(&mut section, "pause"),
        pause_timeout: reader.duration(&mut section, "pause_timeout").unwrap_or(default.pause_timeout),
        before: reader.strings(&mut section, "before").unwrap_or_default(),
        after: reader.strings(&mut section, "after").unwrap_or_default(),
        task: reader.text(&mut section, "task").unwrap_or_default(),
        command_timeout: reader.duration(&mut section, "command_timeout").unwrap_or(default.command_timeout),
        verify_percent: reader.number(&mut section, "verify_percent", 0, 100).unwrap_or(0),
    };
    reader.finish(section, &[]);
    if let Err(reason) = policy.validate() {
        reader.problem(at, reason.to_string(), None);
    } else if let Err(reason) = CronSchedule::of_backups(&policy) {
        reader.problem(at, reason.to_string(), None);
    }
    Some(policy)
}
