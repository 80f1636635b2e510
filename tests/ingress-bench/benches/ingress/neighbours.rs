//! How a node and other work on the same machine affect each other.

use crate::load::{Load, Protocol};
use crate::origin::SMALL;
use crate::proxy::Contender;
use crate::settings::Settings;
use crate::testbed::Testbed;
use crate::throughput::{KEEP_ALIVE, SECONDS};
use anyhow::{Context, Result};
use bench_report::node::{Node, require, retry};
use bench_report::{Row, Series, alternate};
use serde_json::Value;

const BYSTANDER_TARGET: f64 = 0.97;
const PRESSURE_TARGET: f64 = 0.85;
const SPINNING_TASKS: usize = 8;

/// The rate of nginx on loopback, which does not use meshctl: beside a node with one allocation, and with no node. An
/// allocation in mode `bridge` has to be masqueraded.
pub fn bystander(testbed: &Testbed, settings: &Settings) -> Result<[Row; 2]> {
    let direct = Contender::Direct.start(testbed, settings, SMALL)?;
    let samples = alternate(settings.rounds, &[Some("host"), Some("bridge"), None], |network| {
        let node = network.map(|_| Node::start(&settings.binary, &testbed.path("node"), "")).transpose()?;
        if let (Some(node), Some(network)) = (&node, network) {
            run_job(testbed, node, network, 1, "sleep 3600")?;
        }
        KEEP_ALIVE.sample(testbed, &direct, settings.seconds.unwrap_or(SECONDS))
    })?;
    Ok([("host", &samples[0]), ("bridge", &samples[1])].map(|(network, beside)| {
        let name = format!("nginx on loopback, beside an allocation in mode {network}");
        let row = Row::rate(name, "requests/s", Series::new("with a node", beside));
        row.baseline(Series::new("without a node", &samples[2])).target_ratio(BYSTANDER_TARGET)
    }))
}

/// The rate of the ingress while tasks spin on its core, and without them.
pub fn pressure(testbed: &Testbed, settings: &Settings) -> Result<Row> {
    let proxy = Contender::Meshctl.start(testbed, settings, SMALL)?;
    let node = proxy.node.as_ref().context("the ingress has no node")?;
    let samples = alternate(settings.rounds, &[SPINNING_TASKS, 0], |count| {
        run_job(testbed, node, "host", *count, "while :; do :; done")?;
        let sample = Load::new(Protocol::Http1, 16, SMALL).sample(testbed, &proxy, settings.seconds.unwrap_or(SECONDS));
        // A tie would be decided by CPU time, which does not show whether the ingress gets enough of it.
        sample.map(|sample| sample.value)
    })?;
    let busy = Series::values("busy node", samples[0].clone());
    let row = Row::rate("the ingress while eight tasks spin on its core", "requests/s", busy);
    Ok(row.baseline(Series::values("idle node", samples[1].clone())).target_ratio(PRESSURE_TARGET))
}

/// Has exactly this many tasks run a shell script. They inherit the agent's core.
fn run_job(testbed: &Testbed, node: &Node, network: &str, count: usize, script: &str) -> Result<()> {
    let job = format!(
        r#"job "work" {{
  group "g" {{
    count = {count}
    network {{ mode = "{network}" }}
    task "t" {{
      driver = "raw_exec"
      config {{
        command = "/bin/sh"
        args    = ["-c", "{script}"]
      }}
      resources {{
        cpu    = 200
        memory = 32
      }}
    }}
  }}
}}
"#
    );
    node.run(&["job", "run", "-detach", &testbed.write("work.nomad.hcl", job)?.to_string_lossy()])?;
    Ok(retry("the tasks", || {
        let allocations: Vec<Value> =
            serde_json::from_str(&node.run(&["operator", "api", "/v1/job/work/allocations"])?)?;
        require(allocations.iter().filter(|one| one["ClientStatus"] == "running").count() == count)
    })?)
}
