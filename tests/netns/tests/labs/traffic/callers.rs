//! The kernel tells callers in a node's own network apart, and each call counts once.

use super::shop::{App, Shop, TIMEOUT};
use anyhow::{Context, Result, ensure};
use netns::wait_for;
use serde_json::Value;

/// A task in the host's network, without a service.
const AUDIT: &str = r#"job "audit" {
  group "audit" {
    task "app" {
      driver = "exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "curl -s --max-time 30 URL URL URL; exec sleep 3600"]
      }
      resources {
        cpu    = 20
        memory = 32
      }
    }
  }
}
"#;

/// The instance's health checks, one a second, are no calls.
pub fn jobs_and_processes_of_the_node_are_counted_exactly(shop: &Shop) -> Result<()> {
    let archive = App::named("archive");
    archive.submit(&shop.cluster)?;
    archive.wait_until_routed(&shop.cluster)?;
    let node = &shop.cluster.nodes[0];
    let routes: Value =
        serde_json::from_str(&shop.cluster.meshctl_on(&node.machine, &["route", "--json", "archive"])?)?;
    let url = format!("http://{}/", routes["services"][0]["vip"].as_str().context("archive has no virtual address")?);
    node.machine.sh(&format!("curl -sf --max-time 30 {url} {url}"))?;
    let file = shop.cluster.lab.dir().join("audit.nomad.hcl");
    std::fs::write(&file, AUDIT.replace("URL", &url))?;
    shop.meshctl(&["job", "run", "-detach", &file.display().to_string()])?;

    let summary = |scope: &str| shop.api(&format!("/v1/mesh/traffic/summary?window=5m&{scope}"));
    let calls = |metrics: &Value| ["Requests", "Connections", "Errors"].map(|name| metrics[name].as_u64());
    wait_for("the calls and the usage to be reported", TIMEOUT, || {
        for (scope, requests) in [("&caller=job:audit", 3), ("&caller=node", 2), ("", 5)] {
            let metrics = &summary(&format!("service=archive{scope}"))?["Traffic"];
            ensure!(calls(metrics) == [requests, 0, 0].map(Some), "service=archive{scope} has {metrics}");
            ensure!(metrics["P99Ms"].is_number() && metrics["BytesOut"] != 0, "service=archive{scope} has {metrics}");
        }
        Ok(summary("job=audit")?["Usage"]["MemoryBytes"].as_u64().filter(|bytes| *bytes > 0).map(drop))
    })
}
