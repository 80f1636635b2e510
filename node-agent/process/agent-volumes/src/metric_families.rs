//! The metrics of the node's host volumes.

use metrics::Family;
use nomad_api::{Consistency, VolumeCondition};

pub struct VolumeMetrics {
    /// Empty for a static volume.
    pub namespace: String,
    pub condition: VolumeCondition,
}

pub fn metric_families(node: &str, volumes: &[VolumeMetrics]) -> Vec<Family> {
    let gauge = |name: &str, help, value: fn(&VolumeCondition) -> Option<f64>| {
        let series = volumes.iter().filter_map(|VolumeMetrics { namespace, condition }| {
            let labels =
                vec![("node", node.to_owned()), ("namespace", namespace.clone()), ("volume", condition.name.clone())];
            Some((labels, value(condition)?))
        });
        Family::gauge(format!("meshctl_volume_{name}"), help).series(series)
    };
    vec![
        gauge("used_bytes", "The space that the volume's files take.", |one| Some(one.used_bytes? as f64)),
        gauge("disk_free_bytes", "The space left on the volume's disk.", |one| Some(one.free_bytes? as f64)),
        gauge("disk_size_bytes", "The size of the volume's disk.", |one| {
            one.free_bytes.map(|_| one.total_bytes as f64)
        }),
        gauge("backup_timestamp_seconds", "The time of the volume's latest backup.", |one| {
            Some((one.backups.last.as_ref()?.time / 1_000_000_000) as f64)
        }),
        gauge("backup_consistent", "0 if that backup was copied while tasks were writing.", |one| {
            Some(f64::from(one.backups.last.as_ref()?.consistency != Consistency::None))
        }),
        gauge("backup_failed", "1 if the latest attempt at a backup has failed.", |one| {
            Some(f64::from(!one.backups.failure.is_empty()))
        }),
        gauge("backups_broken", "How many of the volume's backups are known to be broken.", |one| {
            Some(one.backups.broken as f64)
        }),
        gauge("backup_overdue", "1 if a scheduled backup is overdue.", |one| Some(f64::from(one.backups.is_overdue))),
    ]
}
