//! The ingress when things are missing: routes, its ports, its process, another node, or the servers. And its
//! certificates.

mod acme;
mod certificates;
mod vault;

use anyhow::{Context, Result, ensure};
use netns::{Cluster, ClusterOptions, pids_with_argument, wait_for};
use serde_json::Value;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// One instance on each node, at `/NODE` and at port 80. `/cgi-bin/endless` begins a response and never ends it.
const WEB: &str = r##"
job "web" {
  type = "system"
  group "web" {
    network {
      mode = "bridge"
      port "http" { to = 8080 }
    }
    service {
      name = "web"
      port = "http"
      tags = ["urlprefix-/${node.unique.name} strip=/${node.unique.name}"]
    }
    service {
      name = "port-only"
      port = "http"
      tags = ["urlprefix-:80 proto=tcp"]
    }
    task "httpd" {
      driver = "exec"
      config {
        command = "/bin/busybox"
        args    = ["httpd", "-f", "-p", "8080", "-h", "/local"]
      }
      template {
        destination = "local/index.html"
        data        = "web"
      }
      template {
        destination = "local/cgi-bin/endless"
        perms       = "0755"
        data        = "#!/bin/busybox sh\nprintf 'Status: 200 OK\\r\\n\\r\\nbegun'; exec /bin/busybox sleep 1000\n"
      }
      resources {
        cpu    = 20
        memory = 16
      }
    }
  }
}
"##;

#[test]
#[ignore = "needs lab"]
fn the_ingress_outlasts_its_process_other_nodes_and_the_servers() -> Result<()> {
    let mut cluster = Cluster::create("ingress", ClusterOptions { servers: 1, nodes: 2 })?;
    let fabio = cluster.nodes[1].machine.enter(|| TcpListener::bind("0.0.0.0:9998"))?;
    let fabio = fabio.join().ok().flatten().context("the listener's thread panicked")??;
    cluster.start_servers()?;
    cluster.start_agents()?;
    wait_for("the port in use to be reported", TIMEOUT, || {
        Ok(route(&cluster, 1)?["notices"].to_string().contains("9998 is in use").then_some(()))
    })?;
    drop(fabio);
    answers(&cluster, 0, "9998/health", "OK")?;
    ensure!(get(&cluster, 0, "9999/").is_err(), "the port for HTTP is open without a route");

    let file = cluster.lab.dir().join("web.nomad.hcl");
    std::fs::write(&file, WEB)?;
    cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()])?;
    for (node, path, text) in [(0, "9999/n1/", "web"), (0, "9999/n2/", "web"), (1, "9998/health/port-only", "OK")] {
        answers(&cluster, node, path, text)?;
    }
    let supplied = certificates::variables_reach_all_nodes(&cluster).context("certificates")?;
    the_ingress_is_protected_from_tasks(&cluster).context("cgroups")?;
    a_kernel_port_stays_healthy_while_the_ingress_is_stopped(&cluster).context("a stopped ingress")?;
    kill_ingress(&cluster)?;
    answers(&cluster, 0, "9999/n2/", "web")?;
    a_response_from_a_lost_node_ends(&cluster).context("a lost node")?;
    a_node_restarts_without_a_server(&mut cluster).context("no server")?;
    certificates::get_securely(&cluster, 0, "shop.lab.test", &supplied.cert).context("the saved certificate")?;
    answers(&cluster, 0, "9999/nowhere", "<h1>Lost</h1>")?;
    cluster.lab.passed();
    Ok(())
}

fn a_response_from_a_lost_node_ends(cluster: &Cluster) -> Result<()> {
    let ingress = SocketAddr::new(cluster.nodes[0].address.parse()?, 9999);
    let opened = cluster.client.enter(move || TcpStream::connect_timeout(&ingress, TIMEOUT))?;
    let mut stream = opened.join().ok().flatten().context("the client ended early")??;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET /n2/cgi-bin/endless HTTP/1.1\r\nHost: h\r\n\r\n")?;
    let mut status = [0; 12];
    stream.read_exact(&mut status)?;
    ensure!(&status == b"HTTP/1.1 200", "{}", String::from_utf8_lossy(&status));
    cluster.disconnect(&cluster.nodes[1].machine)?;
    let ended = stream.read_to_end(&mut Vec::new());
    ensure!(!ended.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "the ingress is still waiting");
    Ok(())
}

fn a_node_restarts_without_a_server(cluster: &mut Cluster) -> Result<()> {
    cluster.servers[0].process.take().context("no server runs")?.kill()?;
    wait_for("the routes to be saved", TIMEOUT, || {
        let saved = std::fs::read(cluster.agent_dir(0).join("routing.cache"))?;
        Ok(String::from_utf8_lossy(&saved).contains("urlprefix-/n1").then_some(()))
    })?;
    cluster.nodes[0].agent.take().context("the agent is not running")?.kill()?;
    kill_ingress(cluster)?;
    cluster.start_agent(0, None)?;
    answers(cluster, 0, "9999/n1/", "web")?;
    answers(cluster, 0, "9998/health/web", "OK")?;
    let report = route(cluster, 0)?;
    let mut services = report["services"].as_array().into_iter().flatten();
    let service = services.find(|service| service["name"] == "port-only").with_context(|| report.to_string())?;
    let has_edge = service["frontends"].as_array().into_iter().flatten().any(|frontend| frontend["port"] == 80);
    // The kernel may still have the lost node's instance, too.
    let has_own = service["backends"].as_array().into_iter().flatten().any(|backend| backend["node"] == "n1");
    ensure!(has_edge && has_own, "{report}");
    ensure!(report["notices"].to_string().contains("no server"), "{report}");
    Ok(())
}

fn the_ingress_is_protected_from_tasks(cluster: &Cluster) -> Result<()> {
    let pid = ingress_pid(cluster)?;
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let name = cgroups.lines().find_map(|line| line.strip_prefix("0::/")).context("no cgroup of version 2")?;
    let weight = |path: String| std::fs::read_to_string(path).unwrap_or_default();
    let v1 = weight(format!("/sys/fs/cgroup/cpu/{name}/cpu.shares"));
    let v2 = weight(format!("/sys/fs/cgroup/{name}/cpu.weight"));
    ensure!(!name.contains('/') && (v1.trim() == "20480" || v2.trim() == "2000"), "{name}: {v1} {v2}");
    Ok(())
}

fn a_kernel_port_stays_healthy_while_the_ingress_is_stopped(cluster: &Cluster) -> Result<()> {
    let pid = ingress_pid(cluster)?;
    netns::sh(&format!("kill -STOP {pid}"))?;
    let port = answers(cluster, 0, "9998/health/port-only", "OK");
    let node =
        cluster.client.run(&["curl", "-sS", "-m", "30", &format!("http://{}:9998/health", cluster.nodes[0].address)]);
    port?;
    let node = node?;
    ensure!(node.contains("the ingress process is not responding"), "{node}");
    // The agent replaces it.
    answers(cluster, 0, "9998/health", "OK")
}

/// The first node's ingress process.
fn ingress_pid(cluster: &Cluster) -> Result<u32> {
    // One that has been replaced may still be exiting.
    Ok(wait_for("a single ingress", TIMEOUT, || Ok(<[u32; 1]>::try_from(ingress_pids(cluster)?).ok()))?[0])
}

fn ingress_pids(cluster: &Cluster) -> Result<Vec<u32>> {
    pids_with_argument(&cluster.agent_dir(0).join("ingress").to_string_lossy())
}

/// Kills the first node's ingress, and waits until it is gone.
fn kill_ingress(cluster: &Cluster) -> Result<()> {
    let pid = ingress_pid(cluster)?;
    netns::sh(&format!("kill -KILL {pid}"))?;
    wait_for("the ingress to exit", TIMEOUT, || Ok((!ingress_pids(cluster)?.contains(&pid)).then_some(())))
}

fn get(cluster: &Cluster, node: usize, port_and_path: &str) -> Result<String> {
    cluster.client.run(&["curl", "-sS", "-m", "5", &format!("http://{}:{port_and_path}", cluster.nodes[node].address)])
}

fn answers(cluster: &Cluster, node: usize, port_and_path: &str, text: &str) -> Result<()> {
    wait_for(&format!("`{text}` from {port_and_path}"), TIMEOUT, || {
        let body = get(cluster, node, port_and_path)?;
        ensure!(body.trim() == text, "{body}");
        Ok(Some(()))
    })
}

fn route(cluster: &Cluster, node: usize) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.meshctl_on(&cluster.nodes[node].machine, &["route", "--json"])?)?)
}
