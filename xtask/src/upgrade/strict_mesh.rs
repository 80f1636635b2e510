//! With `--strict-mesh`: an allocation calls a service through the mesh during the whole upgrade and rollback, and the
//! service stays closed to clients outside the mesh.

use super::{TIMEOUT, describe, workload};
use anyhow::{Context, Result, ensure};
use netns::traffic::http_load::Load;
use netns::{Cluster, app, mesh, wait_for};
use std::thread::sleep;
use std::time::Duration;

/// Requests per second.
const RATE: u32 = 50;
/// Long enough for requests to reach every instance many times.
const OBSERVATION: Duration = Duration::from_secs(3);

pub(super) struct StrictMesh {
    load: Load,
    /// The URL of a web server's host port.
    host_port: String,
}

impl StrictMesh {
    pub fn enable(cluster: &Cluster) -> Result<Self> {
        let caller = app::instances(cluster, "web")?.pop().context("web has no instance")?;
        let alloc = workload::api(cluster, &format!("/v1/allocation/{}", caller.alloc_id))?;
        let node = cluster.nodes.iter().find(|node| alloc["NodeName"] == *node.name).context("an unknown node")?;
        let port = alloc["AllocatedResources"]["Shared"]["Ports"][0]["Value"].as_u64().context("no host port")?;
        let host_port = format!("http://{}:{port}/", node.address);
        ensure!(is_open(cluster, &host_port), "{host_port} is closed, although the mesh is off");

        mesh::set_mode(cluster, None, "strict")?;
        let vip = app::vip(cluster, "web")?;
        mesh::wait_for_status(&caller.network, vip, "/", 200)?;
        Ok(Self { load: Load::start(&caller.network, vip, RATE)?, host_port })
    }

    /// A restored cluster of 0.3.0 or earlier has a new certificate authority, and does not trust the old one. So calls fail
    /// between nodes that have joined it and nodes that have not. Afterwards, [`Self::check`] must find no failure.
    pub fn await_recovery(&self) -> Result<String> {
        let meanwhile = describe(&self.load.take());
        wait_for("calls through the mesh to succeed", TIMEOUT, || {
            sleep(OBSERVATION);
            Ok((self.load.take().failures == 0).then_some(()))
        })?;
        sleep(OBSERVATION);
        Ok(format!("while the nodes moved over: {meanwhile}"))
    }

    /// Checks the requests since the last call.
    pub fn check(&self, cluster: &Cluster) -> Result<String> {
        ensure!(!is_open(cluster, &self.host_port), "a client outside the mesh has reached {}", self.host_port);
        let counts = self.load.take();
        ensure!(counts.requests > 0, "no request has passed through the mesh");
        ensure!(counts.failures == 0, "{}; the first: {:?}", describe(&counts), counts.first_error);
        Ok(describe(&counts))
    }
}

fn is_open(cluster: &Cluster, url: &str) -> bool {
    cluster.client.run(&["curl", "-sf", "--max-time", "2", url]).is_ok()
}
