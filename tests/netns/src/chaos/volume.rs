//! The database's volume is on one node, whatever happens to its moves, and its backups have what was acknowledged.

use super::clients::{self, AcknowledgedWrite};
use super::workload::VOLUME_NAME;
use super::{Chaos, MACHINES};
use crate::Cluster;
use crate::mesh::api;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::fs;
use std::time::{Duration, UNIX_EPOCH};

/// The nodes whose disks say that they have the volume, if there are several.
pub(super) fn double_holders(cluster: &Cluster) -> Option<Vec<String>> {
    // One look at three disks may span a handover.
    let first = holders(cluster);
    (first.len() > 1 && holders(cluster) == first).then_some(first)
}

fn holders(cluster: &Cluster) -> Vec<String> {
    let has_record = |node: &usize| {
        let mut files =
            fs::read_dir(cluster.agent_dir(*node).join("host_volume_state")).into_iter().flatten().flatten();
        files.any(|file| file.path().extension().is_some_and(|extension| extension == "json"))
    };
    (0..MACHINES).filter(has_record).map(|node| cluster.nodes[node].name.clone()).collect()
}

impl Chaos {
    /// No move or backup is left over, and the servers know where the volume is.
    pub(super) fn check_volume(&self) -> Result<()> {
        let found = api(&self.cluster, &format!("/v1/volumes/status?volume={VOLUME_NAME}"))?;
        let volume = &found[0];
        ensure!(found[1].is_null() && volume["State"] == "ready" && volume["Move"].is_null(), "the volume is {found}");
        let holders = holders(&self.cluster);
        ensure!(
            Value::from(holders.clone()) == Value::from(vec![volume["NodeName"].clone()]),
            "{holders:?} have {volume}"
        );
        let operations = volume["Condition"]["Operations"].as_array();
        ensure!(operations.into_iter().flatten().all(|one| one["IsDone"] == true), "a backup is running: {volume}");
        Ok(())
    }

    /// Replaces the database with its newest backup.
    pub(super) fn check_newest_backup(&self, writes: &[AcknowledgedWrite]) -> Result<String> {
        let backups: Vec<Value> =
            serde_json::from_str(&self.cluster.meshctl(&["volume", "backups", "-json", VOLUME_NAME])?)?;
        let nanos = backups.iter().filter_map(|backup| backup["Time"].as_u64()).max().context("there is no backup")?;
        let earlier = writes.partition_point(|write| write.at < UNIX_EPOCH + Duration::from_nanos(nanos));
        self.cluster.meshctl(&["volume", "restore", "-force", VOLUME_NAME])?;
        clients::expect_stored(&self.cluster, &writes[..earlier]).context("the newest backup is incomplete")?;
        Ok(format!("the newest of {} backups has all {earlier} writes that came before it", backups.len()))
    }
}
