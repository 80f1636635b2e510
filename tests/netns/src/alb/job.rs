//! The job behind the load balancer, and what the cluster says about it.

use super::{Direct, Exit, Scenario, TIMEOUT};
use crate::{Cluster, app, wait_for};
use anyhow::{Context, Result};
use serde_json::Value;
use std::net::SocketAddr;

pub const NAME: &str = "shop";

/// A version of the job.
pub struct Job {
    pub scenario: Scenario,
    pub count: usize,
    pub release: u32,
    pub canaries: usize,
    /// Empty for none.
    pub further_tag: &'static str,
}

impl Job {
    pub fn submit(&self, cluster: &Cluster) -> Result<()> {
        let file = cluster.lab.dir().join("shop.nomad.hcl");
        std::fs::write(&file, self.text())?;
        cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()]).map(drop)
    }

    /// Waits for the canaries to be healthy, and promotes them.
    pub fn promote(&self, cluster: &Cluster) -> Result<()> {
        let promote = || cluster.meshctl(&["job", "promote", "-detach", NAME]).map(Some);
        wait_for("the promotion of healthy canaries", TIMEOUT, promote).map(drop)
    }

    /// Waits until only this version's instances run, and every node sends requests to them.
    pub fn wait_until_deployed(&self, cluster: &Cluster) -> Result<()> {
        let version = api(cluster, &format!("/v1/job/{NAME}"))?["Version"].clone();
        wait_for("the job's allocations to be replaced", TIMEOUT, || {
            let live = live_allocations(cluster)?;
            let is_wanted = |alloc: &Value| {
                alloc["JobVersion"] == version && alloc["DesiredStatus"] == "run" && alloc["ClientStatus"] == "running"
            };
            Ok((live.len() == self.count && live.iter().all(is_wanted)).then_some(()))
        })?;
        wait_for_routes(cluster, self.count)
    }

    fn text(&self) -> String {
        let Job { scenario, count, release, canaries, further_tag } = self;
        let port = match scenario.direct {
            Direct::DeclaredPort => "urlprefix-:80 proto=tcp app_protocol=http",
            Direct::UndeclaredPort => "urlprefix-:80 proto=tcp",
            Direct::Slot => "",
        };
        let tags: Vec<&str> = [port, "urlprefix-/", further_tag].into_iter().filter(|tag| !tag.is_empty()).collect();
        let meta = if scenario.prefers_node { r#""mesh.node" = "prefer""# } else { "" };
        let (exit, shutdown_delay) = match scenario.exit {
            Exit::Graceful => ("graceful", "0s"),
            Exit::Abrupt => ("abrupt", "2s"),
        };
        let driver = app::container_driver(exit);
        format!(
            r#"
job "{NAME}" {{
  group "web" {{
    count = {count}
    spread {{
      attribute = "${{node.unique.name}}"
    }}
    update {{
      max_parallel     = 2
      canary           = {canaries}
      min_healthy_time = "1s"
    }}
    migrate {{
      min_healthy_time = "1s"
    }}
    network {{
      port "http" {{ to = 8080 }}
    }}
    service {{
      name = "{NAME}"
      port = "http"
      tags = {tags:?}
      meta = {{ {meta} }}
      check {{
        type     = "http"
        path     = "/health"
        interval = "1s"
        timeout  = "10s"
      }}
    }}
    task "app" {{
      {driver}
      shutdown_delay = "{shutdown_delay}"
      kill_signal    = "SIGTERM"
      env {{
        RELEASE = "{release}"
      }}
      resources {{
        cpu    = 100
        memory = 128
      }}
    }}
  }}
}}
"#
        )
    }
}

/// Waits until the kernel and the ingress of every node send new requests to `count` instances.
pub fn wait_for_routes(cluster: &Cluster, count: usize) -> Result<()> {
    for node in &cluster.nodes {
        wait_for(&format!("{} to route to {count} instances", node.name), TIMEOUT, || {
            let routes: Vec<Value> = serde_json::from_str(&node.machine.sh("curl -sf 127.0.0.1:9998/api/routes")?)?;
            let routed = routes
                .iter()
                .filter(|route| route["dst"] != "" && route["service"] == NAME && route["path"] == "/")
                .count();
            // A node that prefers its own instances has no share for the others.
            let report: Value = serde_json::from_str(&cluster.meshctl_on(&node.machine, &["route", "--json", NAME])?)?;
            let backends = report["services"][0]["backends"].as_array().into_iter().flatten();
            let active = backends.filter(|backend| backend["state"] == "active").count();
            Ok((routed == count && active == count).then_some(()))
        })?;
    }
    Ok(())
}

/// The job's allocations that have not ended.
pub fn live_allocations(cluster: &Cluster) -> Result<Vec<Value>> {
    let mut allocs: Vec<Value> = serde_json::from_value(api(cluster, &format!("/v1/job/{NAME}/allocations"))?)?;
    allocs.retain(|alloc| alloc["ClientStatus"] == "running" || alloc["ClientStatus"] == "pending");
    Ok(allocs)
}

pub fn address_of(cluster: &Cluster, alloc_id: &str) -> Result<SocketAddr> {
    let instances: Vec<Value> = serde_json::from_value(api(cluster, &format!("/v1/service/{NAME}"))?)?;
    let instance = instances.iter().find(|one| one["AllocID"] == alloc_id).context("the instance is not registered")?;
    Ok(format!("{}:{}", instance["Address"].as_str().unwrap_or_default(), instance["Port"]).parse()?)
}

pub fn api(cluster: &Cluster, path: &str) -> Result<Value> {
    serde_json::from_str(&cluster.meshctl(&["operator", "api", path])?)
        .with_context(|| format!("invalid JSON at {path}"))
}
