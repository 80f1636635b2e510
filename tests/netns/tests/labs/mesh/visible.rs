//! What operators see while they secure a service: marks, suggested intentions, audit counts and traces.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App, Instance};
use netns::mesh::{TIMEOUT, get, set_mode, wait_for_status};
use netns::{Cluster, wait_for};
use serde_json::Value;
use std::net::SocketAddr;

const DB: &str = "seen-db";
/// On another node than [`DB`].
const FAR: &str = "seen-far";
const NEAR: &str = "seen-near";
const REQUESTS: u64 = 20;

struct Scene<'a> {
    cluster: &'a Cluster,
    vip: SocketAddr,
    far: Instance,
    near: Instance,
}

pub fn a_service_moves_to_default_deny_without_a_failure(cluster: &Cluster) -> Result<()> {
    let apps = [(DB, "n2"), (FAR, "n1"), (NEAR, "n2")].map(|(name, node)| App { node: Some(node), ..App::named(name) });
    app::submit_together(cluster, "seen", &apps)?;
    apps.iter().try_for_each(|app| app.wait_until_routed(cluster))?;
    let only = |service| app::instances(cluster, service)?.pop().context("no instance");
    let scene = Scene { cluster, vip: app::vip(cluster, DB)?, far: only(FAR)?, near: only(NEAR)? };

    scene.call_and_wait_for(["plain", "same_node"], REQUESTS)?;
    let plain = cluster.meshctl(&["route", "plain", DB])?;
    ensure!(plain.contains("seen-far -> seen-db  plain") && !plain.contains(NEAR), "{plain}");

    cluster.meshctl(&["mesh", "audit", "-service", DB, "-denials", "suspend", "on"])?;
    cluster.meshctl(&["intention", "create", "-deny", "*", DB])?;
    set_mode(cluster, Some(DB), "strict")?;
    scene.call_and_wait_for(["mixed", "same_node"], 2 * REQUESTS)?;
    scene.follow_the_suggestions()?;

    cluster.meshctl(&["mesh", "audit", "-service", DB, "off"])?;
    scene.wait_for_trace("n2", NEAR, "allowed by intention seen-near => seen-db")?;
    scene.wait_for_trace("n1", FAR, "with mTLS; allowed")?;
    scene.call_and_wait_for(["mixed", "same_node"], 3 * REQUESTS)?;
    wait_for("the plain calls to leave the window", TIMEOUT, || {
        wait_for_status(&scene.far.network, scene.vip, "/", 200)?;
        Ok((scene.edge(FAR, "10s")?["Encryption"] == "mtls").then_some(()))
    })?;

    cluster.meshctl(&["intention", "delete", NEAR, DB])?;
    scene.wait_for_trace("n2", NEAR, "denied by intention * => seen-db")?;
    wait_for("a caller without an intention to be refused", TIMEOUT, || {
        Ok(get(&scene.near.network, scene.vip, "/").err().map(drop))
    })
}

impl Scene<'_> {
    fn json(&self, arguments: &[&str]) -> Result<Value> {
        Ok(serde_json::from_str(&self.cluster.meshctl(arguments)?)?)
    }

    fn edge(&self, caller: &str, window: &str) -> Result<Value> {
        let path = format!("/v1/mesh/traffic/summary?service={DB}&caller=service:{caller}&window={window}");
        Ok(self.json(&["operator", "api", &path])?["Traffic"].take())
    }

    /// Every request must succeed, and count exactly once.
    fn call_and_wait_for(&self, marks: [&str; 2], total: u64) -> Result<()> {
        for caller in [&self.far, &self.near] {
            for _ in 0..REQUESTS {
                let status = get(&caller.network, self.vip, "/")?.status;
                ensure!(status == 200, "status {status}");
            }
        }
        [FAR, NEAR].into_iter().zip(marks).try_for_each(|(caller, mark)| {
            wait_for(&format!("{total} {mark} requests of {caller}"), TIMEOUT, || {
                let edge = self.edge(caller, "10m")?;
                ensure!(edge["Requests"] == total && edge["Errors"] == 0 && edge["Encryption"] == mark, "{edge}");
                // A connection that is answered just after a reading also counts as such: at most one for each reading.
                ensure!(edge["Connections"].as_u64() < Some(REQUESTS / 2), "{edge}");
                Ok(Some(()))
            })
        })
    }

    fn follow_the_suggestions(&self) -> Result<()> {
        wait_for("audit mode's counts", TIMEOUT, || {
            let found = self.json(&["intention", "suggest", "-json", DB])?;
            let counts = [0, 1].map(|at| found["Missing"][at]["WouldDeny"].as_u64());
            ensure!(counts == [Some(REQUESTS); 2], "{found}");
            Ok(Some(()))
        })?;
        let script = self.cluster.meshctl(&["intention", "suggest", DB])?;
        for command in script.lines().filter(|line| !line.starts_with('#')) {
            self.cluster.meshctl(&command.split(' ').skip(1).collect::<Vec<_>>())?;
        }
        let found = self.json(&["intention", "suggest", "-json", DB])?;
        ensure!(found["Covered"] == 2 && found["Missing"][0].is_null(), "{script}\n{found}");
        Ok(())
    }

    fn wait_for_trace(&self, node: &str, from: &str, expected: &str) -> Result<()> {
        wait_for(&format!("a trace with `{expected}`"), TIMEOUT, || {
            let trace = self.cluster.meshctl(&["route", "trace", "-node", node, "-from", from, DB])?;
            ensure!(trace.contains(expected), "{trace}");
            Ok(Some(()))
        })
    }
}
