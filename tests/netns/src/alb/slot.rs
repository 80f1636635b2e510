//! The events that concern a slot: its shortcut opening and closing, and routes that come, move and go.

use super::{TIMEOUT, Trial, job};
use crate::http::Connection;
use crate::{Cluster, app, wait_for};
use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::time::Duration;

/// The balancer's idle timeout is short, because several waits are as long.
pub const AGENT_SETTINGS: &str = r#"
ingress {
  trusted_proxies = ["10.77.0.100/32"]
  slots {
    ports                 = "9990,9991"
    balancer_idle_timeout = "2s"
  }
}
"#;

impl Trial {
    /// Lets the balancer catch up, and waits until the kernels of all nodes with instances serve its connections.
    pub(super) fn await_shortcut(&mut self) -> Result<()> {
        wait_for("the route to take the kernel's way", TIMEOUT, || {
            let way = way(&self.cluster)?;
            ensure!(way["Kernel"] == true, "its way is {way}");
            Ok(Some(()))
        })?;
        let instances = app::instances(&self.cluster, job::NAME)?;
        wait_for("the balancer's connections to end at the instances", TIMEOUT, || {
            // The leader may still have to remove the exception for a route that has gone.
            self.balancer.follow_tags(&self.cluster)?;
            let counts = instances.iter().map(|one| one.network.sh("ss -Htn state established dst 10.77.0.100"));
            Ok(counts.collect::<Result<Vec<_>>>()?.iter().all(|sockets| !sockets.trim().is_empty()).then_some(()))
        })
    }

    pub(super) fn check_slot_metrics(&mut self) -> Result<()> {
        wait_for("the kernel's count of requests", TIMEOUT, || {
            let traffic = &way(&self.cluster)?["SlotTraffic"];
            ensure!(traffic["Requests"].as_u64() > Some(0), "the slot's traffic is {traffic}");
            Ok(Some(()))
        })
    }

    pub(super) fn make_mesh_strict(&mut self) -> Result<()> {
        self.cluster.meshctl(&["mesh", "mode", "strict"])?;
        // New instances make the balancer open new connections.
        self.roll_out()
    }

    /// Another service takes a path, and the balancer has not been told.
    pub(super) fn add_route(&mut self) -> Result<()> {
        self.run_other("/other")?;
        self.check_other_gets("/other/x")?;
        self.await_shortcut()?;
        self.check_other_gets("/other/x")
    }

    pub(super) fn move_route(&mut self) -> Result<()> {
        self.run_other("/moved")?;
        self.check_other_gets("/moved")?;
        self.await_shortcut()
    }

    pub(super) fn remove_route(&mut self) -> Result<()> {
        self.cluster.meshctl(&["job", "stop", "-purge", "other"])?;
        self.await_shortcut()
    }

    /// A node whose agent is frozen passes the check of the old rules for some seconds, and must not draw all requests.
    pub(super) fn miss_a_change(&mut self) -> Result<()> {
        let node = self.cluster.nodes.iter().find(|node| has_instance(&self.cluster, &node.name).unwrap_or(false));
        let agent = node.and_then(|node| node.agent.as_ref()).context("no node has an instance")?;
        let url = format!("http://{}/late?[1-30]", super::Balancer::address(super::Path::Slot));
        agent.signal(Signal::SIGSTOP)?;
        let command = "route add late /late https://late.test$path opts \"redirect=301\"";
        self.cluster.meshctl(&["kv", "put", "fabio/config/late", command])?;
        std::thread::sleep(Duration::from_secs(3));
        let statuses = self.balancer.machine.run(&["curl", "-sS", "-w", "\\n%{http_code}\\n", &url]);
        agent.signal(Signal::SIGCONT)?;
        let statuses = statuses?;
        ensure!(statuses.lines().any(|line| line == "301"), "all requests went the old way:\n{statuses}");
        self.cluster.meshctl(&["kv", "delete", "fabio/config/late"])?;
        self.await_shortcut()
    }

    /// An option closes the shortcut, but takes no request from the service. So one in progress has to finish.
    pub(super) fn add_option(&mut self) -> Result<()> {
        let balancer = super::Balancer::address(super::Path::Slot);
        let post = move || Connection::open(balancer, TIMEOUT)?.request("POST", "/work/4000", "");
        let slow = (0..3).map(|_| self.balancer.machine.enter(post)).collect::<Result<Vec<_>>>()?;
        self.job.canaries = 0;
        self.job.further_tag = "urlprefix-/v1 strip=/v1";
        self.deploy()?;
        for request in slow {
            let response = request.join().ok().flatten().context("the request's thread panicked")??;
            ensure!(response.status == 200, "a slow request has got {}", response.status);
        }
        Ok(())
    }

    /// No request may pass a new guard on a connection that is open already. Requests may fail, so the load is stopped.
    pub(super) fn check_guard(mut self) -> Result<()> {
        drop(self.posts);
        let node = self.cluster.nodes.iter().find(|node| has_instance(&self.cluster, &node.name).unwrap_or(false));
        let port = way(&self.cluster)?["Slot"].as_u64().context("the route has no slot")?;
        let slot: std::net::SocketAddr =
            format!("{}:{port}", node.context("no node has an instance")?.address).parse()?;
        let open = || self.balancer.machine.enter(move || Connection::open(slot, TIMEOUT));
        let mut connection = open()?.join().ok().flatten().context("the connection's thread panicked")??;
        let headers = connection.request("GET", "/headers", "")?.body;
        ensure!(!headers.contains("x-real-ip"), "the request has passed the ingress: {headers}");
        let of_stranger = self.cluster.client.sh(&format!("curl -fsS -m 10 {slot}/headers"))?;
        ensure!(of_stranger.contains("x-real-ip"), "another client has got past the ingress: {of_stranger}");

        self.job.further_tag = "urlprefix-/headers deny=ip:0.0.0.0/0";
        self.job.submit(&self.cluster)?;
        wait_for("the guard", TIMEOUT, || {
            let mut connection = open()?.join().ok().flatten().context("the connection's thread panicked")??;
            Ok((connection.request("GET", "/headers", "")?.status == 403).then_some(()))
        })?;
        let late = connection.request("GET", "/headers", "");
        ensure!(late.is_err(), "an open connection has passed the guard: {}", late?.body);
        self.cluster.lab.passed();
        Ok(())
    }

    fn run_other(&self, path: &str) -> Result<()> {
        let driver = app::container_driver("graceful");
        let text = format!(
            r#"job "other" {{
  update {{ min_healthy_time = "1s" }}
  group "web" {{
    network {{
      port "http" {{ to = 8080 }}
    }}
    service {{
      name = "other"
      port = "http"
      tags = ["urlprefix-{path}"]
    }}
    task "app" {{
      {driver}
    }}
  }}
}}"#
        );
        let file = self.cluster.lab.dir().join("other.nomad.hcl");
        std::fs::write(&file, text)?;
        self.cluster.meshctl(&["job", "run", &file.to_string_lossy()]).map(drop)
    }

    fn check_other_gets(&self, path: &str) -> Result<()> {
        let other = app::instance(&self.cluster, "other")?.alloc_id;
        let url = format!("http://{}{path}?[1-30]", super::Balancer::address(super::Path::Slot));
        let answers = self.balancer.machine.run(&["curl", "-sS", "-w", "\\n", &url])?;
        ensure!(answers.lines().filter(|line| line.starts_with(&other)).count() == 30, "{path} went to\n{answers}");
        Ok(())
    }
}

fn has_instance(cluster: &Cluster, node: &str) -> Result<bool> {
    Ok(job::live_allocations(cluster)?.iter().any(|alloc| alloc["NodeName"] == node))
}

fn way(cluster: &Cluster) -> Result<Value> {
    let routes = job::api(cluster, &format!("/v1/mesh/cluster/routes?service={}&route=/", job::NAME))?;
    Ok(routes["Routes"][0]["Way"].clone())
}
