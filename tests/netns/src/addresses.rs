//! Services at addresses from pools, for the lab and the benchmark.

use crate::app::App;
use crate::http::Connection;
use crate::mesh::{self, TIMEOUT, api};
use crate::{Cluster, Machine, wait_for};
use anyhow::{Context, Result};
use serde_json::Value;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// One attempt to connect while an address moves. It is also the resolution of [`outage`].
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(50);

/// Takes an address from the pool `lan`. Its instances are on `n3`.
pub const WEB: App<'static> = App {
    count: 3,
    tags: &["urlprefix-:443 proto=tcp pool=lan", "urlprefix-/"],
    env: &[("LAB_IPV6", "1")],
    node: Some("n3"),
    ..App::named("web")
};

/// Keeps frames for a lost machine from the other nodes, as their network cards would. A veth filters nothing, so they
/// would serve the frames that the switch floods, and no address would have to move.
pub fn stop_flooding(cluster: &Cluster) -> Result<()> {
    for node in &cluster.nodes {
        cluster.router.sh(&format!("ip link set {} type bridge_slave flood off", node.machine.name()))?;
    }
    Ok(())
}

/// The entry of `/v1/mesh/addresses`.
pub fn status(cluster: &Cluster, address: IpAddr) -> Result<Value> {
    let all: Vec<Value> = serde_json::from_value(api(cluster, "/v1/mesh/addresses")?)?;
    all.into_iter().find(|status| status["Address"] == address.to_string()).context("the address is not in use")
}

/// Waits until exactly one node has the address on its uplink, and returns its index. Needs no server.
pub fn holder(cluster: &Cluster, address: IpAddr) -> Result<usize> {
    wait_for(&format!("one holder of {address}"), TIMEOUT, || {
        let mut holders = Vec::new();
        for (index, node) in cluster.nodes.iter().enumerate() {
            if !node.machine.sh(&format!("ip -o address show dev eth0 to {address}"))?.is_empty() {
                holders.push(index);
            }
        }
        Ok(if let [holder] = holders[..] { Some(holder) } else { None })
    })
}

/// The time from `fail` until `from` can open a connection again.
pub fn outage(from: &Machine, target: SocketAddr, fail: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let began = Instant::now();
    fail()?;
    let reconnect = move || {
        while began.elapsed() < TIMEOUT {
            if std::net::TcpStream::connect_timeout(&target, ATTEMPT_TIMEOUT).is_ok() {
                return Some(began.elapsed());
            }
        }
        None
    };
    from.enter(reconnect)?.join().ok().flatten().flatten().with_context(|| format!("{target} did not come back"))
}

/// Open connections that have each had an answer.
pub struct Connections(Vec<Connection>);

impl Connections {
    pub fn open(from: &Machine, targets: &[SocketAddr], count: usize) -> Result<Self> {
        let open = |target: &SocketAddr| {
            let mut connection = mesh::connect(from, *target)?;
            connection.get("/")?;
            Ok(connection)
        };
        Ok(Self(targets.iter().cycle().take(count).map(open).collect::<Result<_>>()?))
    }

    /// Sends a request on each, and drops and counts those that fail.
    pub fn count_lost(&mut self) -> usize {
        let before = self.0.len();
        self.0.retain_mut(|connection| connection.get("/").is_ok());
        before - self.0.len()
    }
}
