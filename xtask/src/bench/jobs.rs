//! The allocations between which benchmarks send requests.

use super::web::{self, WEB_PORT};
use anyhow::{Context, Result};
use netns::instances::wait_for_backends;
use netns::{Cluster, Machine, app};
use std::net::SocketAddr;

fn service(name: &str) -> String {
    format!("service {{\n name = {name:?}\n port = \"http\"\n meta {{ vip_port = \"80\" }}\n}}\n")
}

/// Returns the service's virtual address.
pub fn run_web_server(cluster: &Cluster, name: &str, node: &str) -> Result<SocketAddr> {
    app::submit_text(cluster, name, &web::job(name, "", &service(name)).replace("\"n2\"", &format!("{node:?}")))?;
    wait_for_backends(cluster, name, 1)?;
    app::vip(cluster, name)
}

/// Runs idle allocations on a node, each with a service of its own, and returns their networks.
pub fn run_callers(cluster: &Cluster, job: &str, node: &str, count: usize) -> Result<Vec<Machine>> {
    let names: Vec<String> = (0..count).map(|number| format!("{job}-{number}")).collect();
    let group = |name: &String| {
        let service = service(name);
        format!(
            r#"group "{name}" {{
  constraint {{
    attribute = "${{node.unique.name}}"
    value     = "{node}"
  }}
  network {{
    mode = "bridge"
    port "http" {{ to = {WEB_PORT} }}
  }}
  ephemeral_disk {{ size = 110 }}
  {service}
  task "idle" {{
    driver = "exec"
    config {{
      command = "/bin/sleep"
      args    = ["3600"]
    }}
    resources {{
      cpu    = 10
      memory = 16
    }}
  }}
}}
"#
        )
    };
    app::submit_text(cluster, job, &format!("job {job:?} {{\n{}}}\n", names.iter().map(group).collect::<String>()))?;
    let network = |name: &String| {
        wait_for_backends(cluster, name, 1)?;
        Ok(app::instances(cluster, name)?.pop().context("the service has no instance")?.network)
    };
    names.iter().map(network).collect()
}
