//! An unchanged job is moved into the service mesh under load. The lab test and the demo both run these steps, and each
//! returns what it has seen.
//!
//! ```text
//! client ──► ingress of n1 ──► front (n2) ──► back (n1: one instance of version 1, one of version 2)
//! ```

use super::{Recording, TIMEOUT, Wiretap, get, requests, set_mode, wait_for_status, write_config};
use crate::app::{self, App};
use crate::instances::wait_for_backends;
use crate::traffic::http_load::Load;
use crate::{Cluster, Machine, wait_for};
use anyhow::{Context, Result, ensure};
use std::net::SocketAddr;

const BACK: App<'static> = App { service: Some("back"), node: Some("n1"), ..App::named("back") };
const GROUPS: [App<'static>; 3] = [
    App { calls: &["back"], tags: &["urlprefix-/"], node: Some("n2"), ..App::named("front") },
    App { name: "back-1", meta: &[("version", "1")], ..BACK },
    App { name: "back-2", meta: &[("version", "2")], ..BACK },
];

const DEFAULTS: &str = r#"
Kind     = "service-defaults"
Name     = "back"
Protocol = "http"
"#;
const RESOLVER: &str = r#"
Kind = "service-resolver"
Name = "back"
Subsets = {
  v1 = { Filter = "Service.Meta.version == 1" }
  v2 = { Filter = "Service.Meta.version == 2" }
}
"#;
const SPLITTER: &str = r#"
Kind = "service-splitter"
Name = "back"
Splits = [
  { Weight = 90, ServiceSubset = "v1" },
  { Weight = 10, ServiceSubset = "v2" },
]
"#;
const INTENTIONS: &str = r#"
Kind = "service-intentions"
Name = "back"
Sources = [{
  Name = "front"
  Permissions = [
    { Action = "deny", HTTP = { PathPrefix = "/admin" } },
    { Action = "allow", HTTP = { PathPrefix = "/" } },
  ]
}]
"#;

/// Requests per second.
const RATE: u32 = 50;
const REQUESTS_RECORDED: u64 = 50;
/// In the first line of every request and response.
const PLAIN_TEXT: &str = "HTTP/1.1";
const SPLIT_REQUESTS: usize = 1000;
/// Five standard deviations around a tenth of the requests.
const SPLIT_RANGE: std::ops::RangeInclusive<usize> = 52..=148;

pub struct Rollout<'a> {
    cluster: &'a Cluster,
    load: Load,
    /// The network of `front`.
    front: Machine,
    back: SocketAddr,
}

impl<'a> Rollout<'a> {
    /// Runs the job, and starts the load. The nodes need [`app::volume_settings`].
    pub fn start(cluster: &'a Cluster) -> Result<Self> {
        app::submit_together(cluster, "shop", &GROUPS)?;
        wait_for_backends(cluster, "front", 1).and_then(|()| wait_for_backends(cluster, "back", 2))?;
        let ingress = SocketAddr::new(cluster.nodes[0].address.parse()?, 9999);
        wait_for_status(&cluster.client, ingress, "/", 200)?;
        let front = app::instances(cluster, "front")?.pop().context("front has no instance")?.network;
        let load = Load::patient(4, &cluster.client, ingress, RATE)?;
        Ok(Self { cluster, load, front, back: app::vip(cluster, "back")? })
    }

    pub fn show_plain_text(&self) -> Result<String> {
        let recording = self.record("plain")?;
        ensure!(recording.count(PLAIN_TEXT) > 0, "the capture finds no plain text, although the mesh is off");
        Ok(describe(&recording))
    }

    pub fn switch_to_strict(&self) -> Result<String> {
        let switched = set_mode(self.cluster, None, "strict")?;
        // The ingress ends them between two requests, and the command does not wait for that.
        let front = app::instance(self.cluster, "front")?.address;
        wait_for("the ingress's connections from before the switch to end", TIMEOUT, || {
            let open = self.cluster.nodes[0].machine.sh(&format!("ss -Htn state established dst {front}"))?;
            ensure!(open.is_empty(), "{open}");
            Ok(Some(()))
        })?;
        let recording = self.record("strict")?;
        ensure!(recording.count(PLAIN_TEXT) == 0, "{}", describe(&recording));
        ensure!(recording.bytes() as u64 > REQUESTS_RECORDED * 500, "too little: {}", describe(&recording));
        Ok(format!("{switched}{}\n{}", describe(&recording), self.check_load()?))
    }

    pub fn split(&self) -> Result<String> {
        [DEFAULTS, RESOLVER, SPLITTER].iter().try_for_each(|entry| write_config(self.cluster, entry).map(drop))?;
        let allocs = super::api(self.cluster, "/v1/job/shop/allocations")?;
        let is_second = |alloc: &&serde_json::Value| alloc["TaskGroup"] == "back-2";
        let second = allocs.as_array().into_iter().flatten().find(is_second).and_then(|alloc| alloc["ID"].as_str());
        let second = second.context("version 2 has no allocation")?;
        let answered_by_second = |count| -> Result<usize> {
            let responses = requests(&self.front, self.back, "GET", "/", count)?;
            ensure!(responses.iter().all(|response| response.status == 200), "a request has failed");
            Ok(responses.iter().filter(|response| response.body.starts_with(second)).count())
        };
        // Without the splitter, version 2 gets all, half or none.
        wait_for("the split to apply", TIMEOUT, || Ok((1..25).contains(&answered_by_second(100)?).then_some(())))?;
        let share = answered_by_second(SPLIT_REQUESTS)?;
        let seen = format!("version 2 answered {share} of {SPLIT_REQUESTS} requests on one connection");
        ensure!(SPLIT_RANGE.contains(&share), "{seen}");
        Ok(format!("{seen}\n{}", self.check_load()?))
    }

    pub fn deny_a_path(&self) -> Result<String> {
        write_config(self.cluster, INTENTIONS)?;
        wait_for_status(&self.front, self.back, "/admin", 403)?;
        let direct = app::instances(self.cluster, "back")?.into_iter().map(|instance| instance.address);
        for address in direct.chain([self.back]) {
            for (path, status) in [("/orders", 200), ("/admin/users", 403), ("/orders/../admin", 403)] {
                let found = get(&self.front, address, path)?.status;
                ensure!(found == status, "{address}{path} has status {found} instead of {status}");
            }
        }
        Ok(format!(
            "/orders is allowed and /admin denied, also at the instances' own addresses\n{}",
            self.check_load()?
        ))
    }

    pub fn switch_off(&self) -> Result<String> {
        for kind in ["service-intentions", "service-splitter", "service-resolver", "service-defaults"] {
            self.cluster.meshctl(&["config", "delete", "-kind", kind, "-name", "back"])?;
        }
        let switched = set_mode(self.cluster, None, "off")?;
        Ok(switched + &self.check_load()?)
    }

    fn record(&self, name: &str) -> Result<Recording> {
        let wiretap = Wiretap::start(self.cluster, name)?;
        self.load.wait_for(REQUESTS_RECORDED, TIMEOUT)?;
        wiretap.stop()
    }

    /// Checks that no request has failed since the last check.
    fn check_load(&self) -> Result<String> {
        self.load.wait_for(REQUESTS_RECORDED, TIMEOUT)?;
        let counts = self.load.take();
        let seen = format!("{} requests, {} failures", counts.requests, counts.failures);
        ensure!(counts.failures == 0, "{seen}; the first: {}", counts.first_error.unwrap_or_default());
        Ok(seen)
    }
}

fn describe(recording: &Recording) -> String {
    format!(
        "{} bytes between the nodes, with {} readable HTTP messages",
        recording.bytes(),
        recording.count(PLAIN_TEXT)
    )
}
