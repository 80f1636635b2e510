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
  option idle-close-on-response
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
    paths: [Path; 2],
    config: String,
}

impl Balancer {
    /// Starts it on a machine of its own, with a listener for each path, whose targets are all nodes.
    pub fn start(cluster: &Cluster, paths: [Path; 2]) -> Result<Balancer> {
        let machine = cluster.add_machine("alb", &ADDRESS.to_string())?;
        let config = write_config(cluster, paths)?;
        let file = config_file(cluster);
        let process =
            cluster.lab.spawn(&machine, "haproxy", &["haproxy", "-W", "-db", "-f", &file.to_string_lossy()])?;
        let listens = || Ok((machine.sh("ss -Hltn")?.lines().count() == paths.len()).then_some(()));
        crate::wait_for("HAProxy to listen", super::TIMEOUT, listens)
            .with_context(|| format!("`cargo xtask setup` installs HAProxy; its log: {}", process.log()))?;
        Ok(Balancer { machine, process, paths, config })
    }

    /// Reloads it if the slots have changed. The successor takes over the listening sockets.
    pub fn follow_tags(&mut self, cluster: &Cluster) -> Result<()> {
        let config = write_config(cluster, self.paths)?;
        if std::mem::replace(&mut self.config, config) != self.config {
            self.process.signal(nix::sys::signal::Signal::SIGUSR2)?;
        }
        Ok(())
    }

    pub fn address(path: Path) -> SocketAddr {
        (ADDRESS, path.port()).into()
    }

    /// Whether health checks have taken the node out of both listeners.
    pub fn has_dropped(&self, node: &str) -> bool {
        let log = self.process.log();
        // The printed configuration names backends and servers itself.
        self.paths.iter().filter(|path| **path != Path::Slot).all(|path| {
            let last = |state: &str| log.rfind(&format!("Server {}/{node} is {state}", path.port()));
            last("DOWN") > last("UP")
        })
    }
}

fn config_file(cluster: &Cluster) -> std::path::PathBuf {
    cluster.lab.dir().join("haproxy.cfg")
}

fn write_config(cluster: &Cluster, paths: [Path; 2]) -> Result<String> {
    let mut config = DEFAULTS.to_owned();
    for path in paths {
        config += &match path {
            Path::Slot => cluster.meshctl(&["route", "haproxy", "-bind", &Balancer::address(path).to_string()])? + "\n",
            _ => listener(cluster, path),
        };
    }
    std::fs::write(config_file(cluster), &config)?;
    Ok(config)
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
