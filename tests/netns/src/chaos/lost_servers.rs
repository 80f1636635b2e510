//! Replaces all servers with new ones, as docs/operate/backup.md describes it.

use super::operation::Operation;
use super::recovery::RECOVERY_TIMEOUT;
use super::{Chaos, MACHINES, meshctl, workload};
use crate::{Process, wait_for};
use anyhow::{Result, ensure};
use std::fs;

impl Chaos {
    /// `round` is what else has happened since the round began.
    pub(super) fn recover_onto_new_servers(&mut self, round: &[Operation]) -> Result<()> {
        self.create_new_cluster()?;
        for node in 0..MACHINES {
            let token = wait_for("a join token", RECOVERY_TIMEOUT, || self.cluster.token("agent").map(Some))?;
            self.cluster.nodes[node].agent.take().map_or(Ok(()), Process::kill)?;
            self.cluster.start_agent(node, Some(&token))?;
            self.pause(0..4000);
        }
        wait_for("the nodes to join", RECOVERY_TIMEOUT, || {
            let missing = meshctl(&self.cluster, &["operator", "nodes"])?;
            ensure!(missing.starts_with("All "), "{missing}");
            Ok(Some(()))
        })?;

        // The revert of a broken version is lost with its deployment, and batch work is never accepted in bulk.
        let held = meshctl(&self.cluster, &["operator", "recovered-jobs"])?;
        if held.contains("web") {
            let restarted = meshctl(&self.cluster, &["job", "restart", "-detach", "web"]);
            ensure!(restarted.is_err(), "a job that is not accepted cannot restart");
        }
        self.command(&["operator", "recovered-jobs", "-accept"])?;
        self.revision += 1;
        if round.contains(&Operation::BrokenUpdate) {
            workload::submit(&self.cluster, "web", self.revision)?;
        }
        if held.contains("report") {
            workload::submit(&self.cluster, "report", self.revision)?;
        }
        Ok(())
    }

    fn create_new_cluster(&mut self) -> Result<()> {
        self.cluster.restore_first_server(&self.snapshot_file())?;
        self.are_servers_lost = false;
        (1..MACHINES).try_for_each(|index| self.cluster.join_server(index, &[]))
    }
}

impl crate::Cluster {
    /// Empties the directories of all servers, which must have ended, and starts a new cluster from a snapshot.
    pub fn restore_first_server(&mut self, snapshot: &str) -> Result<()> {
        let seal_key = self.lab.dir().join("seal.key");
        fs::copy(self.server_dir(0).join("seal.key"), &seal_key)?;
        for index in 0..self.servers.len() {
            let directory = self.server_dir(index).display().to_string();
            self.client.run(&["find", &directory, "-mindepth", "1", "-delete"])?;
        }

        let restore = ["restore", "-snapshot", snapshot, "-the-others-are-lost", "-seal-key"];
        let mut restore = restore.map(str::to_owned).to_vec();
        restore.push(seal_key.display().to_string());
        self.start_server(0, &restore)?;
        if let Some(mut process) = self.servers[0].process.take() {
            let status = wait_for("the restore", RECOVERY_TIMEOUT, || process.ended())?;
            ensure!(status.success(), "the restore failed: {}", process.log().lines().last().unwrap_or_default());
        }
        self.resume_server(0)?;
        wait_for("a leader", RECOVERY_TIMEOUT, || self.token("server").map(Some))?;
        Ok(())
    }
}
