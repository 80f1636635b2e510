//! The service mesh in a lab: its settings, and requests from inside allocations.

mod rollout;
mod wiretap;

pub use rollout::Rollout;
pub use wiretap::{Recording, Wiretap};

use crate::http::{Connection, Response};
use crate::{Cluster, Machine, wait_for};
use anyhow::{Context, Result};
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

pub const TIMEOUT: Duration = Duration::from_secs(90);
/// Longer than a busy machine keeps a process waiting.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Sets the mode of a service or else of the cluster, and waits until every node has applied it.
pub fn set_mode(cluster: &Cluster, service: Option<&str>, mode: &str) -> Result<String> {
    let scope = service.iter().flat_map(|service| ["-service", service]);
    cluster.meshctl(&["mesh", "mode"].into_iter().chain(scope).chain([mode]).collect::<Vec<_>>())
}

/// Writes a config entry, given as HCL or JSON.
pub fn write_config(cluster: &Cluster, entry: &str) -> Result<String> {
    static FILES: AtomicU32 = AtomicU32::new(0);
    let file = cluster.lab.dir().join(format!("entry-{}", FILES.fetch_add(1, Ordering::Relaxed)));
    std::fs::write(&file, entry)?;
    cluster.meshctl(&["config", "write", &file.display().to_string()])
}

/// The reply of a server's API.
pub fn api(cluster: &Cluster, path: &str) -> Result<Value> {
    let reply = cluster.meshctl(&["operator", "api", path])?;
    serde_json::from_str(&reply).with_context(|| format!("invalid JSON at {path}: {reply}"))
}

/// A counter of `meshctl route drops` on a node. The mesh proxy's reasons are listed once they have occurred.
pub fn drops(cluster: &Cluster, node: usize, reason: &str) -> Result<u64> {
    let drops = cluster.meshctl_on(&cluster.nodes[node].machine, &["route", "drops", "--json"])?;
    let count = serde_json::from_str::<Value>(&drops)?[reason].as_u64();
    count.or(reason.starts_with("mesh_").then_some(0)).with_context(|| format!("no count of {reason}"))
}

/// Opens a connection from inside a namespace.
pub fn connect(from: &Machine, to: SocketAddr) -> Result<Connection> {
    let client = from.enter(move || Connection::open(to, REQUEST_TIMEOUT))?;
    Ok(client.join().ok().flatten().context("the client's thread panicked")??)
}

/// Sends `count` requests on one new connection.
pub fn requests(from: &Machine, to: SocketAddr, method: &str, path: &str, count: usize) -> Result<Vec<Response>> {
    let mut connection = connect(from, to)?;
    (0..count).map(|_| connection.request(method, path, "")).collect()
}

/// Sends one request on a new connection.
pub fn get(from: &Machine, to: SocketAddr, path: &str) -> Result<Response> {
    requests(from, to, "GET", path, 1)?.pop().context("no response")
}

/// Waits until a request gets this status.
pub fn wait_for_status(from: &Machine, to: SocketAddr, path: &str, status: u16) -> Result<()> {
    wait_for(&format!("status {status} from {to}{path}"), TIMEOUT, || {
        let found = get(from, to, path)?.status;
        anyhow::ensure!(found == status, "status {found}");
        Ok(Some(()))
    })
}
