//! The addresses that this node may announce, according to the routing.

use agent_core::datapath::DataPath;
use model::{NodeId, NodeStatus, RoutingSnapshot};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// So many are enough to find one that has the servers.
const PEERS_MAX: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The same number on all nodes of a cluster.
    pub cluster: u64,
    pub entries: BTreeMap<IpAddr, Entry>,
    /// Other nodes of each routed pool.
    #[serde(default)]
    pub peers: BTreeMap<String, Vec<IpAddr>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub pool: String,
    /// Empty for the ingress.
    pub services: Vec<String>,
    pub route_table: Option<u32>,
}

impl Entry {
    pub fn is_ingress(&self) -> bool {
        self.services.is_empty()
    }
}

impl Plan {
    pub fn peers_for(&self, address: IpAddr) -> &[IpAddr] {
        self.entries.get(&address).and_then(|entry| self.peers.get(&entry.pool)).map_or(&[], Vec::as_slice)
    }

    fn of(routing: &RoutingSnapshot, own: NodeId) -> Self {
        let addresses = &routing.addresses;
        let mut entries = BTreeMap::new();
        let mut peers = BTreeMap::new();
        for pool in addresses.pools.values() {
            if !routing.nodes.iter().any(|node| node.id == own && pool.allows_node(node)) {
                continue;
            }
            if pool.route_table.is_some() {
                let others = routing.nodes.iter().filter(|node| node.id != own && pool.allows_node(node));
                let others = others.filter(|node| node.has_data_path() && node.status != NodeStatus::Down);
                peers.insert(pool.name.clone(), others.take(PEERS_MAX).map(|node| node.address).collect());
            }
            let entry = |services| Entry { pool: pool.name.clone(), services, route_table: pool.route_table };
            entries.extend(pool.ingress.iter().map(|address| (*address, entry(Vec::new()))));
            for (address, services) in addresses.assigned.iter().filter(|(address, _)| pool.contains(**address)) {
                // The service of a stopped job keeps its address, but is not in the routing.
                if services.iter().any(|name| routing.services.contains_key(name)) {
                    entries.insert(*address, entry(services.iter().cloned().collect()));
                }
            }
        }
        // The prefix is derived from the cluster's first certificate.
        let prefix = routing.ipv6_prefix.iter().flat_map(|prefix| prefix.bytes());
        Self { cluster: prefix.fold(0, |sum: u64, byte| sum.rotate_left(8) ^ u64::from(byte)), entries, peers }
    }
}

/// Publishes each new plan once the kernel's maps serve its addresses.
pub async fn follow(
    own: NodeId,
    mut routings: watch::Receiver<Option<RoutingSnapshot>>,
    data_path: Arc<dyn DataPath>,
    plans: watch::Sender<Option<Plan>>,
) {
    loop {
        let routing = routings.borrow_and_update().clone();
        if let Some(routing) = routing {
            let plan = Plan::of(&routing, own);
            if plans.borrow().as_ref() != Some(&plan) {
                // The session applies the same routing, and logs a failure.
                if !plan.entries.is_empty() && data_path.set_routing(routing).await.is_err() {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
                plans.send_replace(Some(plan));
            }
        }
        if routings.changed().await.is_err() {
            return;
        }
    }
}
