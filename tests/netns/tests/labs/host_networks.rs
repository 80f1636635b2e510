//! Host networks: a node with a second address on its uplink and another interface, whose allocations have ports at
//! each of them.

use anyhow::{Result, ensure};
use netns::{Cluster, ClusterOptions, Machine, wait_for};
use serde_json::Value;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);
const OWN: &str = "10.77.0.11";
const PUBLIC: &str = "10.77.0.99";
const SIDE: &str = "10.79.0.1";

const SETTINGS: &str = r#"
client {
  host_network "public" {
    cidr           = "10.77.0.99/32"
    reserved_ports = "22"
  }
  host_network "side" {
    interface = "side"
  }
}
"#;

/// A job with a web server that answers with the job's name. Its check has to pass before the job counts as running.
fn job(name: &str, mode: &str, ports: &str, listen: &str) -> String {
    format!(
        r#"
job "{name}" {{
  group "g" {{
    update {{
      min_healthy_time = "1s"
    }}
    network {{
      mode = "{mode}"
      {ports}
    }}
    service {{
      name         = "{name}"
      port         = "public"
      address_mode = "host"
      check {{
        type         = "http"
        path         = "/"
        address_mode = "host"
        interval     = "1s"
        timeout      = "1s"
      }}
    }}
    task "web" {{
      driver = "exec"
      config {{
        command = "/bin/busybox"
        args    = ["sh", "-c", "echo {name} > /local/index.html; exec /bin/busybox httpd -f -p {listen} -h /local"]
      }}
      resources {{
        cpu    = 50
        memory = 32
      }}
    }}
  }}
}}
"#
    )
}

fn run(cluster: &Cluster, name: &str, text: &str) -> Result<String> {
    let file = cluster.lab.dir().join(format!("{name}.nomad.hcl"));
    std::fs::write(&file, text)?;
    cluster.meshctl(&["job", "run", &file.to_string_lossy()])
}

fn get(from: &Machine, at: &str) -> Result<String> {
    Ok(from.run(&["curl", "-sSf", "-m", "2", &format!("http://{at}/")])?.trim().to_owned())
}

fn serves(from: &Machine, name: &str, at: &str) -> Result<()> {
    wait_for(&format!("{name} at {at}"), TIMEOUT, || Ok((get(from, at)? == name).then_some(())))
}

fn is_closed(from: &Machine, at: &str) -> Result<()> {
    ensure!(get(from, at).is_err(), "{at} leads somewhere");
    Ok(())
}

/// The address at which the service is registered.
fn registered(cluster: &Cluster, service: &str) -> Result<String> {
    let found: Value =
        serde_json::from_str(&cluster.meshctl(&["operator", "api", &format!("/v1/service/{service}")])?)?;
    Ok(format!("{}:{}", found[0]["Address"].as_str().unwrap_or_default(), found[0]["Port"]))
}

#[test]
#[ignore = "needs lab"]
fn a_port_is_at_the_address_of_its_host_network_alone() -> Result<()> {
    let mut cluster = Cluster::create("hosts", ClusterOptions { servers: 1, nodes: 1 })?;
    let neighbour = cluster.behind(0, "neighbour", "10.79.0")?;
    let node = cluster.nodes[0].machine.clone();
    node.sh(&format!("ip addr add {PUBLIC}/24 dev eth0"))?;
    let settings = cluster.lab.dir().join("networks.hcl");
    std::fs::write(&settings, SETTINGS)?;
    cluster.agent_flags = vec!["--config".to_owned(), settings.display().to_string()];
    cluster.start_servers()?;
    cluster.start_agents()?;
    let client = cluster.client.clone();

    let port = |label: &str, number: u16, network: &str| {
        format!("port \"{label}\" {{\nstatic = {number}\nto = 80\nhost_network = \"{network}\"\n}}\n")
    };
    let ports = port("public", 8080, "public") + &port("own", 8080, "default") + &port("side", 8080, "side");
    run(&cluster, "first", &job("first", "bridge", &ports, "80"))?;
    let other = port("public", 8081, "public") + &port("own", 8082, "default") + &port("side", 8083, "side");
    run(&cluster, "second", &job("second", "bridge", &other, "80"))?;
    for address in [OWN, PUBLIC] {
        serves(&client, "first", &format!("{address}:8080"))?;
    }
    for from in [&neighbour, &node] {
        serves(from, "first", &format!("{SIDE}:8080"))?;
    }
    serves(&client, "second", &format!("{PUBLIC}:8081"))?;
    serves(&client, "second", &format!("{OWN}:8082"))?;
    serves(&neighbour, "second", &format!("{SIDE}:8083"))?;
    for port in [format!("{OWN}:8081"), format!("{PUBLIC}:8082"), format!("{OWN}:8083"), format!("{PUBLIC}:8083")] {
        is_closed(&client, &port)?;
    }
    is_closed(&neighbour, &format!("{SIDE}:8082"))?;
    ensure!(registered(&cluster, "second")? == format!("{PUBLIC}:8081"));

    let port = "port \"public\" {\nstatic = 8090\nhost_network = \"public\"\n}";
    run(&cluster, "hosted", &job("hosted", "host", port, "$NOMAD_ADDR_public"))?;
    serves(&client, "hosted", &format!("{PUBLIC}:8090"))?;
    is_closed(&client, &format!("{OWN}:8090"))?;
    ensure!(registered(&cluster, "hosted")? == format!("{PUBLIC}:8090"));

    let missing = job("lost", "bridge", "port \"public\" {\nhost_network = \"vpn\"\n}", "80");
    let file = cluster.lab.dir().join("lost.nomad.hcl");
    std::fs::write(&file, missing)?;
    let plan = cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()])?;
    let status = wait_for("a reason", TIMEOUT, || {
        let status = cluster.meshctl(&["job", "status", "lost"])?;
        Ok(status.contains("missing host network \"vpn\" for port \"public\"").then_some(()))
    });
    status.map_err(|error| error.context(plan))?;

    // Restarted agents find the ports again, and addresses that come later are followed.
    cluster.nodes[0].agent.take().expect("it runs").kill()?;
    serves(&client, "second", &format!("{PUBLIC}:8081"))?;
    cluster.start_agent(0, None)?;
    serves(&neighbour, "second", &format!("{SIDE}:8083"))?;
    serves(&client, "second", &format!("{PUBLIC}:8081"))?;
    let shown = cluster.meshctl(&["node", "status", "-verbose", "n1"])?;
    ensure!(shown.lines().any(|line| line.starts_with("public ") && line.contains(PUBLIC)), "{shown}");
    cluster.lab.passed();
    Ok(())
}
