//! The leader's machine and a node fail at the same moment, as when a rack loses its power. The other nodes
//! must detect the lost node without a server, and report it to the next leader.

use super::{LONGEST_MAX, TIMEOUT};
use anyhow::{Context, Result, ensure};
use netns::{Cluster, ClusterOptions, instances, wait_for};
use std::time::{Duration, Instant};

const NODES: usize = 3;
const SERVICE: &str = "rack";
/// Time limit: an election, plus what a cluster with a leader needs to detect a lost node.
const LEAVE_MAX: Duration = LONGEST_MAX.saturating_add(Duration::from_secs(2));

/// Returns how long another node's load balancer sent connections to the lost node, and whether that was
/// within the limit.
pub(super) fn lose_rack() -> Result<(String, bool)> {
    let mut cluster = Cluster::create("rack", ClusterOptions { servers: 3, nodes: NODES })?;
    cluster.start_servers()?;
    cluster.start_agents()?;
    let running = instances::run(&cluster, SERVICE, &job(), NODES)?;
    instances::wait_for_backends(&cluster, SERVICE, NODES)?;
    let lost = running.first().context("nothing runs")?.node;
    let witness = (0..NODES).find(|node| *node != lost).context("there is one node")?;
    let leader = cluster.leader()?;
    cluster.disconnect(&cluster.servers[leader].machine)?;
    cluster.disconnect(&cluster.nodes[lost].machine)?;
    let cut = Instant::now();
    wait_for("its instance to leave the maps", TIMEOUT, || {
        Ok((instances::active_backends(&cluster, witness, SERVICE)? < NODES).then_some(()))
    })?;
    let left = cut.elapsed();
    let others = instances::active_backends(&cluster, witness, SERVICE)?;
    ensure!(others == NODES - 1, "{} instances that everybody reaches left with it", NODES - 1 - others);
    cluster.lab.passed();
    let missed = if left > LEAVE_MAX { ", missed" } else { "" };
    Ok((format!("left the load balancers after {left:.1?} (target {LEAVE_MAX:.1?}{missed})"), left <= LEAVE_MAX))
}

fn job() -> String {
    format!(
        r#"
job "{SERVICE}" {{
  group "g" {{
    count = {NODES}
    constraint {{
      operator = "distinct_hosts"
      value    = "true"
    }}
    network {{
      mode = "bridge"
      port "echo" {{ to = 7000 }}
    }}
    service {{
      name = "{SERVICE}"
      port = "echo"
    }}
    task "t" {{
      driver = "exec"
      config {{
        command = "/bin/busybox"
        args    = ["sleep", "100000"]
      }}
      resources {{
        cpu    = 20
        memory = 16
      }}
    }}
  }}
}}
"#
    )
}
