//! HAProxy as a stand-in for an Application Load Balancer, with the behaviour that AWS documents: it keeps connections to
//! its targets open, shares them among all clients, and never repeats a request.

use super::Path;
use crate::{Cluster, Machine, Process};
use anyhow::{Context, Result};
use std::net::{Ipv4Addr, SocketAddr};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);

/// An ALB's default timeouts, and its most frequent health check.
const DEFAULTS: &str = "\
global
  nbthread 1
  maxconn 2000
  log stdout format short daemon
defaults
  mode http
  log global
  option httplog
  option dontlog-normal
  option forwardfor
  balance roundrobin
  http-reuse always
  retries 0
  retry-on none
  timeout connect 10s
  timeout client 60s
  timeout server 60s
  timeout check 5s
  option httpchk GET /health
  default-server check port 9998 inter 5s fall 2 rise 2 pool-purge-delay 60s
";

pub struct Balancer {
    pub machine: Machine,
    process: Process,
}

impl Balancer {
    /// Starts it on a machine of its own, with a listener for each path, whose targets are all nodes.
    pub fn start(cluster: &Cluster) -> Result<Balancer> {
        let machine = cluster.add_machine("alb", &ADDRESS.to_string())?;
        let file = cluster.lab.dir().join("haproxy.cfg");
        std::fs::write(&file, DEFAULTS.to_owned() + &Path::ALL.map(|path| listener(cluster, path)).concat())?;
        let process = cluster.lab.spawn(&machine, "haproxy", &["haproxy", "-db", "-f", &file.to_string_lossy()])?;
        let listens = || Ok((machine.sh("ss -Hltn")?.lines().count() == Path::ALL.len()).then_some(()));
        crate::wait_for("HAProxy to listen", super::TIMEOUT, listens)
            .with_context(|| format!("`cargo xtask setup` installs HAProxy; its log: {}", process.log()))?;
        Ok(Balancer { machine, process })
    }

    pub fn address(path: Path) -> SocketAddr {
        (ADDRESS, path.port()).into()
    }

    /// Whether health checks have taken the node out of both listeners.
    pub fn has_dropped(&self, node: &str) -> bool {
        let log = self.process.log();
        Path::ALL.iter().all(|path| {
            let last = |state: &str| log.rfind(&format!("Server {}/{node} is {state}", path.port()));
            last("DOWN") > last("UP")
        })
    }
}

fn listener(cluster: &Cluster, path: Path) -> String {
    let port = path.port();
    let targets = cluster.nodes.iter().map(|node| format!("  server {} {}:{port}\n", node.name, node.address));
    format!(
        "listen {port}\n  bind {}\n  http-request set-header X-Forwarded-Proto http\n  \
         http-request set-header X-Forwarded-Port {port}\n{}",
        Balancer::address(path),
        targets.collect::<String>()
    )
}
