//! BIRD on the lab's router, and BIRD or FRR on its nodes with the configurations of `deploy/bgp`.

use crate::cluster::ipv6_counterpart;
use crate::mesh::TIMEOUT;
use crate::{Cluster, Machine, Process, artifacts, wait_for};
use anyhow::Result;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

const ROUTER: &str = r#"
router id 10.77.0.1;
protocol device {}
protocol bfd { interface "*" { interval 200 ms; multiplier 3; }; }
protocol kernel { merge paths; ipv4 { export all; }; }
protocol kernel { merge paths; ipv6 { export all; }; }
template bgp node { local as 64500; bfd on; passive; error wait time 1, 2; }
"#;

/// Dropping it stops the daemons.
pub struct Daemons {
    processes: Vec<Process>,
    /// FRR runs as its own user, who may not reach the lab's directory.
    directory: tempfile::TempDir,
}

impl Daemons {
    /// Starts the router's daemon. It spreads connections over all nodes that announce an address.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        cluster.router.sh("sysctl -qw net.ipv4.fib_multipath_hash_policy=1 net.ipv6.fib_multipath_hash_policy=1")?;
        // Some routers insist on the source ports of RFC 5881.
        let strict = "add table inet bfd; add chain inet bfd input { type filter hook input priority 0; }; \
                      add rule inet bfd input udp dport 3784 udp sport < 49152 drop";
        cluster.router.run(&["nft", strict])?;
        cluster.router.run(&["sysctl", "-qp", &artifacts::repository_file("deploy/bgp/sysctl.conf")])?;
        let mut config = ROUTER.to_owned();
        for node in &cluster.nodes {
            for (family, address) in [("ipv4", node.address.clone()), ("ipv6", ipv6_counterpart(&node.address))] {
                config += &format!(
                    "protocol bgp from node {{ neighbor {address} as 64512; {family} {{ import all; export none; }}; }}\n"
                );
            }
        }
        let mut daemons = Self { processes: Vec::new(), directory: tempfile::tempdir()? };
        std::fs::set_permissions(daemons.directory.path(), PermissionsExt::from_mode(0o777))?;
        daemons.spawn_bird(cluster, &cluster.router, &config)?;
        Ok(daemons)
    }

    /// Starts BIRD on a node. It reads `table`.
    pub fn add_bird(&mut self, cluster: &Cluster, node: usize, table: u32) -> Result<()> {
        let config = shipped(cluster, node, "bird.conf")?.replace("table 200", &format!("table {table}"));
        let machine = &cluster.nodes[node].machine;
        machine.run(&["sysctl", "-qp", &artifacts::repository_file("deploy/bgp/sysctl.conf")])?;
        self.spawn_bird(cluster, machine, &config)
    }

    /// Waits until the router has this many BFD sessions that are up.
    pub fn wait_for_bfd(&self, cluster: &Cluster, count: usize) -> Result<()> {
        let socket = self.path(&format!("bird-{}.sock", cluster.router.name())).display().to_string();
        wait_for("the BFD sessions", TIMEOUT, || {
            let sessions = cluster.router.run(&["birdc", "-s", &socket, "show", "bfd", "sessions"])?;
            anyhow::ensure!(sessions.matches(" Up ").count() == count, "{sessions}");
            Ok(Some(()))
        })
    }

    /// Starts FRR, on one node at most. It reads the main table.
    pub fn add_frr(&mut self, cluster: &Cluster, node: usize) -> Result<()> {
        let machine = &cluster.nodes[node].machine;
        let directory = self.directory.path().display();
        for daemon in ["zebra", "bfdd", "bgpd"] {
            let control = if daemon == "bfdd" { format!("--bfdctl {directory}/bfdd.sock") } else { String::new() };
            let command = format!(
                "/usr/lib/frr/{daemon} -z {directory}/zserv --vty_socket {directory} -i {directory}/{daemon}.pid \
                 -f /dev/null -P 0 --log stdout {control}"
            );
            self.processes.push(cluster.lab.spawn(machine, daemon, &command.split_whitespace().collect::<Vec<_>>())?);
            wait_for(daemon, TIMEOUT, || Ok(self.path(&format!("{daemon}.vty")).exists().then_some(())))?;
        }
        std::fs::write(self.path("frr.conf"), shipped(cluster, node, "frr.conf")?)?;
        machine.sh(&format!("vtysh --vty_socket {directory} -f {directory}/frr.conf")).map(drop)
    }

    fn spawn_bird(&mut self, cluster: &Cluster, machine: &Machine, config: &str) -> Result<()> {
        let name = format!("bird-{}", machine.name());
        let [file, socket] = ["conf", "sock"].map(|kind| self.path(&format!("{name}.{kind}")).display().to_string());
        std::fs::write(&file, config)?;
        self.processes.push(cluster.lab.spawn(machine, &name, &["bird", "-d", "-c", &file, "-s", &socket])?);
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

/// A configuration with the lab's addresses in place of the example's.
fn shipped(cluster: &Cluster, node: usize, file: &str) -> Result<String> {
    let text = std::fs::read_to_string(artifacts::repository_file(&format!("deploy/bgp/{file}")))?;
    let text = text.replace("192.0.2.11", &cluster.nodes[node].address);
    Ok(text.replace("192.0.2.1", "10.77.0.1").replace("2001:db8:2::1", "2001:db8:77::1"))
}

/// Waits until the router sends an address to this many nodes.
pub fn wait_for_paths(cluster: &Cluster, address: IpAddr, count: usize) -> Result<()> {
    let family = if address.is_ipv4() { "-4" } else { "-6" };
    wait_for(&format!("{count} paths to {address}"), TIMEOUT, || {
        let route = cluster.router.sh(&format!("ip {family} route show {address}"))?;
        Ok((route.matches("via ").count() == count).then_some(()))
    })
}
