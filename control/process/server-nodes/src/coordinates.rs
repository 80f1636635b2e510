//! Network coordinates of nodes, for Consul's API.
//!
//! Nodes do not gossip, so they do not measure their distances from each other. Instead, the leader measures its own
//! round-trip time to each node when somebody asks. That becomes the coordinate's height, so the distance between two
//! nodes is that of a path through the leader. Like the coordinates that clients report, the values are kept only in
//! the leader's memory.

use super::tunnels::Tunnels;
use catalog::Catalog;
use futures::{StreamExt, stream};
use model::{NodeId, NodeStatus};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::{Instant, timeout};

const DIMENSIONS: usize = 8;
/// The smallest height and the largest error that Consul's coordinates have.
const HEIGHT_MIN: f64 = 1e-5;
const ERROR_MAX: f64 = 1.5;
/// How long a measurement is used.
const MEASUREMENT_TTL: Duration = Duration::from_secs(300);
/// How long a request waits for measurements. Nodes that are not measured by then are left to the next request.
const MEASURING_TIME_MAX: Duration = Duration::from_secs(2);
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_MAX: usize = 16;
const SAMPLES: usize = 3;
const RESPONSE_BYTES_MAX: u64 = 16 << 10;

/// A position in Consul's model of the network, in seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Coordinate {
    pub vec: Vec<f64>,
    pub error: f64,
    pub adjustment: f64,
    pub height: f64,
}

impl Coordinate {
    /// The coordinate of something whose round trip from the origin takes this long.
    pub fn at_distance(round_trip: Duration) -> Self {
        let height = round_trip.as_secs_f64().max(HEIGHT_MIN);
        Self { vec: vec![0.0; DIMENSIONS], error: ERROR_MAX, adjustment: 0.0, height }
    }

    /// Whether distances from other coordinates can be computed.
    pub fn is_compatible(&self) -> bool {
        self.vec.len() == DIMENSIONS
    }
}

pub struct Coordinates {
    tunnels: Arc<Tunnels>,
    /// The result of each node's last measurement. Locked while measuring, so that requests share the work.
    measured: tokio::sync::Mutex<BTreeMap<NodeId, (Instant, Option<Duration>)>>,
    /// By node name.
    reported: Mutex<BTreeMap<String, Coordinate>>,
}

impl Coordinates {
    pub fn new(tunnels: Arc<Tunnels>) -> Self {
        Self { tunnels, measured: tokio::sync::Mutex::default(), reported: Mutex::default() }
    }

    /// Records the coordinate that a client reports. As in Consul, that of an unknown node is dropped.
    pub fn report(&self, catalog: &Catalog, node: String, coordinate: Coordinate) {
        if is_known(catalog, &node) {
            self.reported.lock().insert(node, coordinate);
        }
    }

    /// The coordinates of the nodes whose names are `wanted`, by name.
    pub async fn list(&self, catalog: &Catalog, wanted: impl Fn(&str) -> bool) -> BTreeMap<String, Coordinate> {
        let nodes: Vec<_> = catalog.nodes().iter().filter(|node| wanted(&node.name)).collect();

        // Measure the ready nodes that have no recent measurement.
        let mut measured = self.measured.lock().await;
        measured.retain(|id, (at, _)| at.elapsed() < MEASUREMENT_TTL && catalog.nodes().get(*id).is_some());
        let mut missing = Vec::new();
        for node in &nodes {
            if node.status == NodeStatus::Ready && !measured.contains_key(&node.id) {
                missing.push(node.id);
            }
        }
        let results = stream::iter(missing).map(|id| self.measure(id)).buffer_unordered(CONCURRENT_MAX);
        let results: Vec<_> = results.take_until(tokio::time::sleep(MEASURING_TIME_MAX)).collect().await;
        for (id, round_trip) in results {
            measured.insert(id, (Instant::now(), round_trip));
        }

        let mut all = BTreeMap::new();
        for node in &nodes {
            if let Some((_, Some(round_trip))) = measured.get(&node.id) {
                all.insert(node.name.clone(), Coordinate::at_distance(*round_trip));
            }
        }

        // A reported coordinate replaces a measured one.
        let mut reported = self.reported.lock();
        reported.retain(|name, _| is_known(catalog, name));
        for (name, coordinate) in reported.iter() {
            if wanted(name) {
                all.insert(name.clone(), coordinate.clone());
            }
        }
        all
    }

    async fn measure(&self, node: NodeId) -> (NodeId, Option<Duration>) {
        (node, timeout(NODE_TIMEOUT, self.shortest_round_trip(node)).await.ok().flatten())
    }

    /// Times requests for a path that the agent rejects at once.
    async fn shortest_round_trip(&self, node: NodeId) -> Option<Duration> {
        let mut tunnel = BufReader::new(self.tunnels.open_tunnel(node).await.ok()?);
        let mut shortest = Duration::MAX;
        for _ in 0..SAMPLES {
            let began = Instant::now();
            tunnel.write_all(b"HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.ok()?;
            let mut lines = (&mut tunnel).take(RESPONSE_BYTES_MAX).lines();
            // An empty line ends the response's head.
            loop {
                let Ok(Some(line)) = lines.next_line().await else { return None };
                if line.is_empty() {
                    break;
                }
            }
            shortest = shortest.min(began.elapsed());
        }
        Some(shortest)
    }
}

fn is_known(catalog: &Catalog, name: &str) -> bool {
    catalog.registrations().external_node(name).is_some() || catalog.nodes().named(name).is_some()
}
