//! The service mesh over two nodes: a program reaches its upstream at an address of its own, what crosses the wire is
//! encrypted, and intentions decide who may connect.

use anyhow::{Context, Result, ensure};
use netns::scenarios::side_by_side;
use netns::{Cluster, ClusterOptions, wait_for};
use serde_json::Value;
use std::fs;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);
/// What the upstream answers; it must not be seen on the wire.
const SECRET: &str = "attack at dawn";
/// The first listens on 127.0.0.1 alone, as most programs in meshes do. The second sends everything back.
const SERVE: &str = r#"
mkdir -p /local/www; echo 'attack at dawn' > /local/www/index.html
/bin/busybox nc -ll -p 9002 -e /bin/cat &
/bin/busybox httpd -p 9003 -h /local/www
exec /bin/busybox httpd -f -p 127.0.0.1:9001 -h /local/www
"#;
/// Sends a line every tenth of a second over one connection, and keeps what comes back.
const TALK: &str = r#"
exec /bin/bash -c '
  exec 3<>/dev/tcp/127.0.0.1/7000
  (cat <&3; echo gone) > /local/echoed &
  while sleep 0.1; do date +%s%N >&3; done
'
"#;

/// Reaches the program through the mesh.
const CHECK: &str = r#"
check {
  type     = "http"
  path     = "/"
  expose   = true
  interval = "1s"
  timeout  = "1s"
}
"#;

/// Is reached without the mesh, by whom intentions allow.
const PLAIN: &str = r#"
service {
  name = "plain"
  port = "plain"
  meta = {
    "mesh.intentions" = "enforce"
  }
}
"#;

fn service(name: &str, port: u16, upstreams: &[(&str, u16)], check: &str) -> String {
    let upstream = |(name, port): &(&str, u16)| {
        format!("upstreams {{\ndestination_name = \"{name}\"\nlocal_bind_port = {port}\n}}\n")
    };
    let upstreams: String = upstreams.iter().map(upstream).collect();
    let proxy = format!("proxy {{\n{upstreams}}}\n");
    let connect = format!("connect {{\nsidecar_service {{\n{proxy}}}\n}}\n");
    format!("service {{\nname = \"{name}\"\nport = \"{port}\"\n{check}{connect}}}\n")
}

fn job(name: &str, node: &str, services: &str, script: &str) -> String {
    format!(
        r#"
job "{name}" {{
  constraint {{
    attribute = "${{node.unique.name}}"
    value     = "{node}"
  }}
  group "g" {{
    update {{
      min_healthy_time = "1s"
    }}
    network {{
      mode = "bridge"
      port "plain" {{
        to = 9003
      }}
    }}
    {services}
    task "t" {{
      driver = "exec"
      config {{
        command = "/bin/busybox"
        args    = ["sh", "/local/run"]
      }}
      template {{
        destination = "local/run"
        data        = <<SCRIPT
{script}
SCRIPT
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

fn run(cluster: &Cluster, name: &str, text: &str) -> Result<()> {
    let file = cluster.lab.dir().join(format!("{name}.nomad.hcl"));
    fs::write(&file, text)?;
    cluster.meshctl(&["job", "run", &file.to_string_lossy()]).map(drop)
}

/// Runs a script in the job's allocation.
fn within(cluster: &Cluster, job: &str, script: &str) -> Result<String> {
    let output = cluster.meshctl(&["alloc", "exec", "-job", job, "/bin/busybox", "sh", "-c", script])?;
    Ok(output.trim().to_owned())
}

/// What the job's allocation gets from its upstream; empty if it is refused.
fn fetched(cluster: &Cluster, job: &str) -> Result<String> {
    within(cluster, job, "curl -s -m 3 http://127.0.0.1:5432/ || true")
}

fn fetches(cluster: &Cluster, job: &str, expected: &str) -> Result<()> {
    wait_for(&format!("{job} to get {expected:?}"), TIMEOUT, || Ok((fetched(cluster, job)? == expected).then_some(())))
}

/// The address of a service's allocation.
fn address(cluster: &Cluster, service: &str) -> Result<String> {
    let found = cluster.meshctl(&["operator", "api", &format!("/v1/service/{service}")])?;
    let found: Value = serde_json::from_str(&found)?;
    Ok(found[0]["Address"].as_str().context("it has an address")?.to_owned())
}

#[test]
#[ignore = "needs lab"]
fn services_reach_their_upstreams_encrypted_and_as_intentions_allow() -> Result<()> {
    let mut cluster = Cluster::create("connect", ClusterOptions { servers: 1, nodes: 2 })?;
    cluster.start_servers()?;
    cluster.start_agents()?;
    let wire = cluster.lab.dir().join("wire.pcap");
    let capture = ["tcpdump", "-U", "-i", "br0", "-Z", "root", "-w", &wire.to_string_lossy()];
    let capture = cluster.lab.spawn(&cluster.router, "tcpdump-wire", &capture)?;
    cluster.meshctl(&["intention", "create", "talk", "*"])?;
    let services = service("db", 9001, &[], CHECK) + &service("echo", 9002, &[], "") + PLAIN;
    run(&cluster, "db", &job("db", "n2", &services, SERVE))?;
    let idle = "exec sleep 100000";
    let callers = [("web", ("db", 5432), idle), ("other", ("db", 5432), idle), ("talk", ("echo", 7000), TALK)];
    side_by_side(&callers, |&(name, upstream, script)| {
        run(&cluster, name, &job(name, "n1", &service(name, 8080, &[upstream], ""), script))
    })?;

    // Access control is on, so nothing is allowed that no intention allows.
    ensure!(fetched(&cluster, "web")?.is_empty(), "it was let in without an intention");
    cluster.meshctl(&["intention", "create", "web", "db"])?;
    fetches(&cluster, "web", SECRET)?;
    ensure!(fetched(&cluster, "other")?.is_empty(), "another service was let in");
    ensure!(within(&cluster, "web", "echo $NOMAD_UPSTREAM_ADDR_db")? == "127.0.0.1:5432");

    // Without a service's certificate nobody learns anything, and on the wire nothing can be read.
    let at = format!("{}:21000", address(&cluster, "db")?);
    let node = cluster.nodes[0].machine.clone();
    ensure!(node.run(&["curl", "-s", "-m", "3", &format!("http://{at}/")]).is_err(), "it answers in the clear");
    ensure!(node.run(&["curl", "-sk", "-m", "3", &format!("https://{at}/")]).is_err(), "it lets in anybody");
    drop(capture);
    let captured = fs::read(&wire)?;
    ensure!(captured.len() > 10_000, "the capture has {} bytes", captured.len());
    ensure!(!captured.windows(SECRET.len()).any(|part| part == SECRET.as_bytes()), "it was sent in the clear");

    // Intentions also hold for a service without the mesh.
    cluster.meshctl(&["intention", "create", "web", "plain"])?;
    let plainly = |job: &str| within(&cluster, job, "curl -s -m 3 http://plain.cluster:9003/ || true");
    wait_for("web to reach a service without the mesh", TIMEOUT, || Ok((plainly("web")? == SECRET).then_some(())))?;
    ensure!(plainly("other")?.is_empty(), "another service was let in without the mesh");

    // Connections outlive both agents, which find the mesh as they left it.
    let dir = cluster.lab.dir().to_string_lossy().into_owned();
    let file = node.run(&["find", &dir, "-name", "echoed"])?;
    let grows = || {
        let lines = || -> Result<usize> { Ok(fs::read_to_string(file.trim())?.lines().count()) };
        let before = lines()?;
        wait_for("more to come back over the old connection", TIMEOUT, || Ok((lines()? > before + 3).then_some(())))
    };
    grows()?;
    for node in &mut cluster.nodes[..2] {
        node.agent.take().context("it runs")?.kill()?;
    }
    grows()?;
    for index in 0..2 {
        cluster.start_agent(index, None)?;
    }
    fetches(&cluster, "web", SECRET)?;
    grows()?;
    ensure!(!fs::read_to_string(file.trim())?.contains("gone"), "the old connection has ended");

    // An agent starts another mesh in place of one that died, with new certificates.
    let process = format!("meshctl connect {}", cluster.lab.dir().join("n1-agent/connect").display());
    node.run(&["pkill", "-KILL", "-f", &process])?;
    fetches(&cluster, "web", SECRET)?;

    // An intention takes effect at the next connection.
    cluster.meshctl(&["intention", "create", "-deny", "-replace", "web", "db"])?;
    fetches(&cluster, "web", "")?;
    ensure!(cluster.meshctl(&["intention", "check", "web", "db"]).is_err(), "it is said to be allowed");
    cluster.lab.passed();
    Ok(())
}
