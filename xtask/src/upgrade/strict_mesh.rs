//! With `--strict-mesh`: an allocation calls a service through the mesh during the whole upgrade and rollback, and the
//! service stays closed to clients outside the mesh.

use super::{describe, workload};
use anyhow::{Context, Result, ensure};
use netns::traffic::http_load::Load;
use netns::{Cluster, app, mesh};

/// Requests per second.
const RATE: u32 = 50;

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
