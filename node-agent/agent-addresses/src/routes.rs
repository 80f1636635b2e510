//! Addresses that a routing daemon announces, from routes that this node keeps in a kernel table.

use agent_core::util::clock;
use model::Timestamp;
use netlink::{Network, PoolRoute};
use nomad_api::routes::addresses::AddressStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;
use usertext::one_line;

/// The pause after a failure to write the routes.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub struct Routes {
    network: Network,
    /// What the kernel was last given, and when. `None` while it has what an earlier agent left.
    written: Option<(BTreeSet<PoolRoute>, Instant)>,
    failure: Option<String>,
    /// Whether each address is announced, and since when if this agent has changed that.
    states: BTreeMap<IpAddr, (bool, Option<Timestamp>)>,
}

impl Routes {
    pub fn new(network: Network) -> Self {
        Self { network, written: None, failure: None, states: BTreeMap::new() }
    }

    /// `tables` has the addresses that this node can serve. A node that is leaving withdraws them, but still accepts
    /// the packets that routers send until they have noticed.
    pub async fn sync(&mut self, tables: &BTreeMap<IpAddr, u32>, is_leaving: bool) {
        let mut wanted: BTreeSet<PoolRoute> = tables.keys().copied().map(PoolRoute::Local).collect();
        if !is_leaving {
            wanted.extend(tables.iter().map(|(&address, &table)| PoolRoute::Announced { address, table }));
        }
        let needs_retry = |at: &Instant| at.elapsed() >= RETRY_INTERVAL && self.failure.is_some();
        if self.written.as_ref().is_some_and(|(written, at)| *written == wanted && !needs_retry(at)) {
            return;
        }
        self.failure = self.network.set_pool_routes(&wanted).await.err().map(|error| one_line(&error));
        if let Some(error) = &self.failure {
            tracing::error!(error, "failed to update the routes to the addresses of pools; will retry");
        }

        self.states.retain(|address, _| tables.contains_key(address));
        let is_announced = !is_leaving && self.failure.is_none();
        for address in tables.keys() {
            if self.states.get(address).is_none_or(|(was_announced, _)| *was_announced != is_announced) {
                tracing::info!(%address, is_announced, "set the route to an address");
                self.states.insert(*address, (is_announced, self.written.is_some().then(clock::now)));
            }
        }
        self.written = Some((wanted, Instant::now()));
    }

    /// The addresses with a route that was written, and is gone.
    pub async fn missing(&self) -> BTreeSet<IpAddr> {
        let written = self.written.as_ref().filter(|(written, _)| !written.is_empty() && self.failure.is_none());
        let Some((written, _)) = written else { return BTreeSet::new() };
        let Ok(present) = self.network.pool_routes().await else { return BTreeSet::new() };
        written.difference(&present).map(|route| route.address()).collect()
    }

    pub async fn restore(&mut self) {
        if let Some((written, _)) = &self.written
            && let Err(error) = self.network.set_pool_routes(written).await
        {
            tracing::error!(
                error = one_line(&error),
                "failed to restore the routes to the addresses of pools; will retry"
            );
            self.failure = Some(one_line(&error));
        }
    }

    pub fn announces_any(&self) -> bool {
        self.states.values().any(|(is_announced, _)| *is_announced)
    }

    pub fn add_to_status(&self, status: &mut AddressStatus, node: &str) {
        let Some((is_announced, since)) = self.states.get(&status.address) else { return };
        status.since = since.map(|since| since.0);
        status.problems.extend(self.failure.clone());
        if *is_announced {
            status.holders.push(node.to_owned());
            status.reason = format!("{node} has added its route");
        } else if self.failure.is_none() {
            status.reason = format!("{node} was drained or shut down");
        }
    }
}
