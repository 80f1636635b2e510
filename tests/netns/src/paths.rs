//! Services on two nodes, and [probes](crate::traffic::probe) over every path between them and the client.

use crate::app::{self, App};
use crate::scenarios::side_by_side;
use crate::traffic::probe;
use crate::{Cluster, Machine, Process, artifacts, mesh, wait_for};
use anyhow::{Result, ensure};
use serde_json::Value;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

/// A node may be emulated, and then takes minutes to load its programs.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Where [`serve`] answers on the client's machine.
pub const WORLD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 78, 0, 2)), 8080);
/// The kernel ports of the instances in network mode `bridge` on n1 and n2, and of those in mode `host`.
pub const PORTS: [u16; 4] = [8001, 8002, 8003, 8004];
const SERVICES: [&str; 4] = ["bridge-1", "bridge-2", "host-1", "host-2"];

/// Runs `lab-app` outside the cluster, at port 8080 of a machine.
pub fn serve(cluster: &Cluster, machine: &Machine) -> Result<Process> {
    let directory = format!("NOMAD_TASK_DIR={}", cluster.lab.dir().display());
    let command = ["env", "NOMAD_ALLOC_ID=-", "LAB_IPV6=1", "LAB_UDP=1", &directory, &artifacts::lab_app(), "abrupt"];
    let process = cluster.lab.spawn(machine, &format!("app-{}", machine.name()), &command)?;
    wait_for("lab-app to listen", START_TIMEOUT, || Ok(process.log().contains("listening").then_some(())))?;
    Ok(process)
}

/// Starts the services, and waits until the client reaches them at these addresses of the nodes.
pub fn deploy(cluster: &Cluster, edges: &[IpAddr]) -> Result<()> {
    for (index, (name, port)) in SERVICES.into_iter().zip(PORTS).enumerate() {
        let [tcp, udp] = ["tcp", "udp"].map(|protocol| format!("urlprefix-:{port} proto={protocol}"));
        let app = App {
            tags: &[&tcp, &udp],
            env: &[("LAB_IPV6", "1"), ("LAB_UDP", "1")],
            node: Some(["n1", "n2"][index % 2]),
            host_port: name.starts_with("host").then_some(9000),
            group: "disconnect {\n lost_after = \"1h\"\n replace = false\n}",
            ..App::named(name)
        };
        app.submit(cluster)?;
    }
    wait_until_served(cluster, edges)
}

pub fn wait_until_served(cluster: &Cluster, edges: &[IpAddr]) -> Result<()> {
    for target in kernel_ports(edges) {
        wait_for(&format!("an answer at {target}"), START_TIMEOUT, || {
            mesh::get(&cluster.client, target, "/").map(Some)
        })?;
    }
    Ok(())
}

pub fn kernel_ports(edges: &[IpAddr]) -> Vec<SocketAddr> {
    edges.iter().flat_map(|edge| PORTS.map(|port| SocketAddr::new(*edge, port))).collect()
}

/// Probes every instance from the client. Then each instance probes the other node's allocation, and [`WORLD`].
pub fn check(cluster: &Cluster, edges: &[IpAddr]) -> Result<()> {
    side_by_side(&kernel_ports(edges), |target| probe::from_machine(&cluster.client, *target))?;
    side_by_side(&[0, 1, 2, 3], |index| {
        let other = app::instance(cluster, SERVICES[1 - index % 2])?;
        let caller = SocketAddr::new(edges[0], PORTS[*index]);
        probe::from_app(&cluster.client, caller, other.address)?;
        probe::from_app(&cluster.client, caller, WORLD)
    })
}

/// Waits until the output of `meshctl route --json` has this mode, and this text in its reason.
pub fn wait_for_mode(mode: &str, reason: &str, mut route: impl FnMut() -> Result<String>) -> Result<()> {
    wait_for(&format!("the mode {mode} ({reason})"), START_TIMEOUT, || {
        let report: Value = serde_json::from_str(&route()?)?;
        let found = &report["uplink_mode"];
        let found_reason = report["uplink_mode_reason"].as_str().unwrap_or_default();
        ensure!(found == mode && found_reason.contains(reason), "the mode is {found}: {found_reason}");
        Ok(Some(()))
    })
}
