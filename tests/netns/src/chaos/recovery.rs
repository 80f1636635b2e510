//! Guarantee 4: everything comes back by itself.

use super::{CERTIFICATE_VALIDITY, Chaos, MACHINES, clients, meshctl, meshctl_on, workload};
use crate::mesh::api;
use crate::wait_for;
use anyhow::{Context, Result, bail, ensure};
use std::thread::sleep;
use std::time::Duration;

pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a node may take to serve strict services again after its mesh proxy has died.
const MESH_TIMEOUT: Duration = Duration::from_secs(20);
/// Each attempt starts several processes, which must not starve the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(700);

impl Chaos {
    /// Like [`Self::wait_for_recovery`], but a failure is a violation.
    pub(super) fn recover(&mut self) -> Result<()> {
        let recovered = self.wait_for_recovery();
        match &recovered {
            Ok(()) => self.note("recovered"),
            Err(error) => self.violation(4, &format!("{error:#}")),
        }
        recovered
    }

    pub(super) fn wait_for_recovery(&mut self) -> Result<()> {
        wait_for("everything to come back", RECOVERY_TIMEOUT, || {
            sleep(POLL_INTERVAL);
            self.check_processes()?;
            self.check_cluster()?;
            self.check_volume()?;
            for job in workload::JOBS {
                self.check_job(job)?;
            }
            clients::check_services(&self.cluster, &workload::key(&self.cluster)?).map(Some)
        })
    }

    fn check_processes(&mut self) -> Result<()> {
        let servers = self.cluster.servers.iter_mut().map(|server| &mut server.process);
        for process in servers.chain(self.cluster.nodes.iter_mut().map(|node| &mut node.agent)).flatten() {
            if let Some(status) = process.ended()? {
                bail!("{} has ended ({status}): {}", process.name(), process.log().lines().last().unwrap_or_default());
            }
        }
        Ok(())
    }

    fn check_cluster(&self) -> Result<()> {
        for server in &self.cluster.servers {
            let nodes = meshctl_on(&server.machine, &["node", "status"])?;
            ensure!(nodes.matches(" ready").count() == MACHINES, "not all nodes are ready:\n{nodes}");
        }
        ensure!(self.cluster.voters()? == MACHINES, "a server does not vote");
        self.retire_old_ca()
    }

    /// Nobody is away, so the old CA can go, and the next rotation can begin. Only the leader takes the command.
    fn retire_old_ca(&self) -> Result<()> {
        let mut refusals = Vec::new();
        for server in &self.cluster.servers {
            match meshctl_on(&server.machine, &["operator", "ca", "retire"]).map_err(|error| format!("{error:#}")) {
                Err(refusal) if !refusal.contains("no CA rotation is in progress") => refusals.push(refusal),
                _ => return Ok(()),
            }
        }
        bail!("failed to retire the old CA: {}", refusals.join("; "))
    }

    fn check_job(&mut self, job: &str) -> Result<()> {
        // As in Nomad, a deployment whose new allocation has died waits for an operator.
        if api(&self.cluster, &format!("/v1/job/{job}/deployment"))?["Status"] == "failed" {
            self.note(&format!("  the deployment of {job} has failed; submitting another version"));
            self.revision += 1;
            workload::submit(&self.cluster, job, self.revision)?;
        }
        let status = meshctl(&self.cluster, &["job", "status", job])?;
        let state = status.lines().find(|line| line.starts_with("State")).context("no state")?;
        ensure!(state.contains("Healthy"), "{job} is not healthy:\n{status}");
        Ok(())
    }

    /// The second time, the node's agent has been restarted too, and knows only what the proxy has told it.
    pub(super) fn lose_mesh_proxies_without_servers(&mut self) -> Result<()> {
        self.note("the servers go away, and the mesh proxies die");
        (0..MACHINES).try_for_each(|index| self.kill_server(index))?;
        (0..MACHINES).try_for_each(|node| self.kill_daemon(node, "connect"))?;
        if self.mesh_recovers() {
            self.note("the agent of n1 restarts, and its mesh proxy dies again");
            self.cluster.nodes[0].agent.take().map_or(Ok(()), crate::Process::kill)?;
            self.cluster.start_agent(0, None)?;
            let machine = &self.cluster.nodes[0].machine;
            wait_for("the agent to answer", crate::cluster::START_TIMEOUT, || {
                meshctl_on(machine, &["route"]).map(Some)
            })?;
            sleep(Duration::from_secs(2));
            self.kill_daemon(0, "connect")?;
            self.mesh_recovers();
        }
        self.resume_servers()?;
        self.recover()
    }

    fn mesh_recovers(&mut self) -> bool {
        sleep(Duration::from_millis(200));
        let recovered =
            wait_for("calls through the mesh", MESH_TIMEOUT, || clients::check_mesh(&self.cluster).map(Some));
        if let Err(error) = &recovered {
            self.violation(4, &format!("strict services stay down without servers: {error:#}"));
        }
        recovered.is_ok()
    }

    pub(super) fn stay_away_until_certificates_expire(&mut self) -> Result<()> {
        self.note("the CA is replaced, and the servers stay away until all certificates have expired");
        self.command(&["operator", "ca", "rotate"])?;
        self.recover()?;
        (0..MACHINES).try_for_each(|index| self.kill_server(index))?;
        sleep(CERTIFICATE_VALIDITY + Duration::from_secs(2));
        self.resume_servers()?;
        self.recover()
    }
}
