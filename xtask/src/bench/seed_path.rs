//! Requests from a load balancer's place to an unchanged docker job on three of six nodes.
//!
//! ```text
//!   client ─┬─ slot of n1, n2, n3 ───────────────────── the node's container
//!           ├─ ingress of n4, n5, n6 ── n1, n2 or n3 ── its container
//!           ├─ HAProxy ── one of three hosts, DNAT ──── its container; with a strict mesh, by mutual TLS to a HAProxy there
//!           └─ the three hosts, routed ──────────────── their containers
//! ```
//!
//! All ways have three clients and three web servers, and share this machine's CPUs.

use super::haproxy;
use super::lab::{PACKAGES, add_container, translate};
use super::web::{self, WEB_CONFIG, WEB_PORT};
use anyhow::{Context, Result};
use bench_report::{Report, Row, Sample, Series, alternate};
use netns::{Cluster, ClusterOptions, Process, wait_for};
use serde_json::{Value, json};
use std::time::Duration;
use test_images::{Image, Layer};

const ROUNDS: usize = 9;
const TIMEOUT: Duration = Duration::from_secs(120);
const PROXY: &str = "10.77.0.40";
const SLOT_PORT: u16 = 9980;
const SIDECAR_PORT: u16 = 8443;
const LOADS: [(&str, &str); 2] = [("1 KB", "/kilobyte"), ("64 KB", "/large")];

const AGENT_SETTINGS: &str = r#"
client {
  containers { runtime = "built-in" }
}
ingress {
  trusted_proxies = ["10.78.0.0/24"]
  slots {
    ports                 = "9980"
    balancer_idle_timeout = "2s"
  }
}
"#;

const JOB: &str = r#"
job "web" {
  group "web" {
    count = 3
    constraint {
      attribute = "${node.unique.name}"
      operator  = "regexp"
      value     = "n[123]"
    }
    constraint { distinct_hosts = true }
    network {
      port "http" { to = 8080 }
    }
    service {
      name = "web"
      port = "http"
      tags = ["urlprefix-/"]
    }
    task "nginx" {
      driver = "docker"
      config {
        image = "web:1"
        ports = ["http"]
      }
      resources {
        cpu    = 1024
        memory = 64
      }
    }
  }
}
"#;

pub fn run(report: &mut Report) -> Result<()> {
    crate::setup::ensure_installed(&PACKAGES)?;
    let mut cluster = start_cluster()?;
    let _peers = start_peers(&cluster)?;
    let of_nodes = |first: usize, port: u16| [0, 1, 2].map(|n| format!("{}:{port}", cluster.nodes[first + n].address));
    for (mesh, proxy_port) in [("off", 81), ("strict", 82)] {
        cluster.meshctl(&["mesh", "mode", mesh])?;
        let ways = [
            ("slot", of_nodes(0, SLOT_PORT)),
            ("ingress of another node", of_nodes(3, 9999)),
            ("HAProxy", [0; 3].map(|_| format!("{PROXY}:{proxy_port}"))),
            ("routing", [1, 2, 3].map(|number| format!("{}:{WEB_PORT}", container_address(number)))),
        ];
        for target in ways.iter().flat_map(|(_, targets)| targets) {
            wait_for(target, TIMEOUT, || cluster.client.sh(&format!("curl -fsS -m 2 {target}/")).map(Some))?;
        }

        for (size, path) in LOADS {
            let samples = alternate(ROUNDS, &ways, |(_, targets)| load(&cluster, targets, path))?;
            let [slot, ingress, proxy, routing] = [0, 1, 2, 3].map(|way| Series::new(ways[way].0, &samples[way]));
            let added = |series: &Series| Some(series.cpu_us()? - routing.cpu_us()?);
            let name = format!("{size}, mesh {mesh}");
            let cpu = Row::cost(format!("{name}: added CPU time"), "µs", Series::values("slot", added(&slot)));
            let cpu = cpu.baseline(Series::values("HAProxy", added(&proxy)));
            let rate = Row::rate(name, "requests/s", slot).baseline(proxy).reference(ingress).reference(routing);
            report.add(rate.target_ratio(1.4));
            report.add(cpu.target_ratio(0.25));
        }
    }
    cluster.lab.passed();
    Ok(())
}

fn web_config(large_file: &str) -> String {
    WEB_CONFIG.replace("LARGE_FILE", large_file).replace("KILOBYTE", &"x".repeat(1000))
}

fn start_cluster() -> Result<Cluster> {
    let mut cluster = Cluster::create("seed", ClusterOptions { servers: 1, nodes: 6 })?;
    let write = |name: &str, content: &[u8]| {
        let file = cluster.lab.dir().join(name);
        std::fs::write(&file, content).map(|()| file.display().to_string())
    };
    let files = Layer::default().program("/usr/sbin/nginx").copy("/etc/passwd").copy("/etc/group").dir("tmp", 0o1777);
    let files = files.file("nginx.conf", 0o644, web_config("/large")).file("large", 0o644, [0; 64 << 10]);
    let image = Image::new(json!({ "Cmd": ["/usr/sbin/nginx", "-e", "stderr", "-c", "/nginx.conf"] })).layer(files);
    let archive = write("web.tar", &image.archive("web:1"))?;
    let job = write("web.nomad.hcl", JOB.as_bytes())?;
    let settings = write("slots.hcl", AGENT_SETTINGS.as_bytes())?;

    cluster.agent_flags.extend(["--config".to_owned(), settings]);
    cluster.stop_captures();
    cluster.start_servers()?;
    cluster.start_agents()?;
    wait_for("the image", TIMEOUT, || cluster.meshctl(&["image", "push", "-archive", &archive, "web:1"]).map(Some))?;
    cluster.meshctl(&["job", "run", &job])?;
    wait_for("the route to take the kernel's way", TIMEOUT, || {
        let routes: Value = serde_json::from_str(&cluster.meshctl(&["route", "-json", "web"])?)?;
        Ok((routes["Routes"][0]["Way"]["Kernel"] == true).then_some(()))
    })?;
    Ok(cluster)
}

fn container_address(number: u8) -> String {
    format!("10.79.{number}.2")
}

/// Three hosts that publish a container's ports as Docker does, and HAProxy in fabio's place.
fn start_peers(cluster: &Cluster) -> Result<Vec<Process>> {
    let lab = &cluster.lab;
    let large = lab.dir().join("large");
    std::fs::write(&large, [0; 64 << 10])?;
    let config = lab.dir().join("nginx.conf").display().to_string();
    std::fs::write(&config, web_config(&large.to_string_lossy()))?;
    let tls = haproxy::mutual_tls(lab, "seed")?;

    let mut processes = Vec::new();
    let mut plain = "listen plain\n  bind :81\n".to_owned();
    let mut strict = "listen strict\n  bind :82\n".to_owned();
    for number in 1..=3 {
        let address = format!("10.77.0.{}", 40 + number);
        let inner_address = container_address(number);
        let host = cluster.add_machine(&format!("host{number}"), &address)?;
        let inner = add_container(cluster, &host, &format!("in{number}"), &format!("10.79.{number}"))?;
        translate(&host, &address, &inner_address)?;
        host.sh("nft flush chain ip nat post")?;
        host.sh(&format!(
            "nft add rule ip nat pre ip daddr {address} tcp dport {SIDECAR_PORT} dnat to {inner_address}"
        ))?;
        cluster.router.sh(&format!("ip route add {inner_address} via {address}"))?;

        processes.push(lab.spawn(&inner, &format!("nginx{number}"), &["nginx", "-e", "stderr", "-c", &config])?);
        let sidecar = format!("listen web\n  bind :{SIDECAR_PORT} {tls}\n  server a 127.0.0.1:{WEB_PORT}\n");
        processes.push(haproxy::start(lab, &inner, &format!("sidecar{number}"), 65_536, &sidecar)?);
        plain += &format!("  server s{number} {address}:80\n");
        strict += &format!("  server s{number} {address}:{SIDECAR_PORT} {tls}\n");
    }
    let proxy = cluster.add_machine("proxy", PROXY)?;
    let sections = format!("  mode http\n  option forwardfor\n  http-reuse always\n{plain}{strict}");
    processes.push(haproxy::start(lab, &proxy, "proxy", 65_536, &sections)?);
    Ok(processes)
}

/// One client for each target, all at once.
fn load(cluster: &Cluster, targets: &[String; 3], path: &str) -> Result<Sample> {
    let client = &cluster.client;
    let samples = std::thread::scope(|scope| {
        let url = |target: &String| format!("http://{target}{path}");
        let threads = targets.each_ref().map(|target| {
            scope.spawn(move || web::wrk_when_connected(client, &url(target), 21, Duration::from_secs(1)))
        });
        threads.into_iter().map(|thread| thread.join().ok().context("a client panicked")?).collect::<Result<Vec<_>>>()
    })?;

    // Each sample has the whole machine's CPU time, divided by its own requests only.
    let requests_per_us: f64 = samples.iter().filter_map(|sample| sample.cpu_us).map(f64::recip).sum();
    Ok(Sample { value: samples.iter().map(|sample| sample.value).sum(), cpu_us: Some(requests_per_us.recip()) })
}
