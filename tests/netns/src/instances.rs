//! Service instances for tests. The tasks of their allocations do nothing; the test's own echo server runs in
//! their namespaces instead.

use crate::cluster::Cluster;
use crate::traffic::echo::Echo;
use crate::{Machine, wait_for};
use anyhow::{Context, Result};
use serde_json::Value;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);

pub struct Instance {
    pub id: String,
    /// The first eight digits of the allocation's id, which is also the echo server's name.
    pub name: String,
    /// Where it listens.
    pub address: SocketAddrV4,
    pub namespace: PathBuf,
    /// Index among the cluster's nodes.
    pub node: usize,
    _echo: Echo,
}

/// Runs a job with `count` instances of a service of the same name, and serves TCP and UDP in place of its
/// tasks. If the job has checks, these must pass before clients are sent there.
pub fn run(cluster: &Cluster, name: &str, text: &str, count: usize) -> Result<Vec<Instance>> {
    let file = cluster.lab.dir().join(format!("{name}.nomad.hcl"));
    std::fs::write(&file, text)?;
    cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()])?;
    let found = wait_for("every instance", TIMEOUT, || {
        let found: Value =
            serde_json::from_str(&cluster.meshctl(&["operator", "api", &format!("/v1/service/{name}")])?)?;
        Ok(found.as_array().filter(|found| found.len() == count).cloned())
    })?;
    let instances = found.iter().map(|found| serve(cluster, found)).collect::<Result<Vec<_>>>()?;

    // Datagrams avoid the instances whose sockets the agents have not seen yet.
    if text.contains("proto=udp") {
        wait_for("the sockets to be seen", TIMEOUT, || {
            Ok((!cluster.meshctl(&["job", "status", name])?.contains("nothing listens at port")).then_some(()))
        })?;
    }
    Ok(instances)
}

fn serve(cluster: &Cluster, found: &Value) -> Result<Instance> {
    let text = |key: &str| found[key].as_str().with_context(|| format!("no {key} in {found}"));
    let id = text("AllocID")?.to_owned();
    let node = text("NodeID")?;
    let name = id[..8].to_owned();
    let status: Value = serde_json::from_str(&cluster.meshctl(&["operator", "api", &format!("/v1/node/{node}")])?)?;
    let node_name = status["Name"].as_str().context("a node without a name")?;
    let index = cluster.nodes.iter().position(|node| node.name == node_name).context("a node of another lab")?;
    let port = u16::try_from(found["Port"].as_u64().context("no port")?)?;
    let own_network = Machine::new(&format!("meshctl-{}", &node[..8]), &name);
    let (namespace, address) = if own_network.path().exists() {
        let alloc = crate::mesh::api(cluster, &format!("/v1/allocation/{id}"))?;
        let mapped = alloc["AllocatedResources"]["Shared"]["Ports"][0]["To"].as_u64().filter(|to| *to > 0);
        (own_network.path(), SocketAddrV4::new(own_address(&own_network)?, mapped.map_or(Ok(port), u16::try_from)?))
    } else {
        (cluster.nodes[index].machine.path(), SocketAddrV4::new(text("Address")?.parse()?, port))
    };
    let echo = Echo::serve(&namespace, address.port(), &name)?;
    Ok(Instance { id, name, address, namespace, node: index, _echo: echo })
}

/// The address of an allocation's or a container's network. The catalog shows the node's for a container.
pub fn own_address(network: &Machine) -> Result<Ipv4Addr> {
    let links: Value = serde_json::from_str(&network.sh("ip -json -4 address show dev eth0")?)?;
    Ok(links[0]["addr_info"][0]["local"].as_str().context("eth0 has no address")?.parse()?)
}

/// Waits until every node's maps distribute new flows to `count` backends of a service.
pub fn wait_for_backends(cluster: &Cluster, service: &str, count: usize) -> Result<()> {
    wait_for_count(cluster, service, count, |_| true)
}

/// Likewise for TCP alone. An instance becomes a backend for UDP too once its node has seen such a socket.
pub fn wait_for_tcp_backends(cluster: &Cluster, service: &str, count: usize) -> Result<()> {
    wait_for_count(cluster, service, count, |backend| backend["proto"] == "tcp")
}

/// Number of backends of a service to which a node's maps send new flows.
pub fn active_backends(cluster: &Cluster, node: usize, service: &str) -> Result<usize> {
    Ok(read_active_backends(cluster, node, service)?.len())
}

fn wait_for_count(cluster: &Cluster, service: &str, count: usize, is_counted: fn(&&Value) -> bool) -> Result<()> {
    for (index, node) in cluster.nodes.iter().enumerate() {
        let mut backends = Vec::new();
        let held = wait_for("the maps to hold them", TIMEOUT, || {
            backends = read_active_backends(cluster, index, service)?;
            Ok((backends.iter().filter(is_counted).count() == count).then_some(()))
        });
        held.with_context(|| format!("{} does not have {count} backends: {}", node.name, Value::from(backends)))?;
    }
    Ok(())
}

fn read_active_backends(cluster: &Cluster, node: usize, service: &str) -> Result<Vec<Value>> {
    let output = cluster.meshctl_on(&cluster.nodes[node].machine, &["route", "--json", service])?;
    let report: Value = serde_json::from_str(&output)?;
    let mut backends = report["services"][0]["backends"].as_array().cloned().unwrap_or_default();
    backends.retain(|backend| backend["ring_share"].as_f64() > Some(0.0));
    Ok(backends)
}
