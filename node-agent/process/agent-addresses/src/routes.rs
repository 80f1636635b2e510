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

/// Why a node does not announce an address that it can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Withdrawal {
    Leaving,
    /// It has lost the servers or the instances, and another node has not.
    CutOff,
    /// The routes could not be written.
    Failure,
}

pub struct Routes {
    network: Network,
    /// What the kernel was last given, and when. `None` while it has what an earlier agent left.
    written: Option<(BTreeSet<PoolRoute>, Instant)>,
    failure: Option<String>,
    /// Why each address is not announced, if so, and since when if this agent has changed that.
    states: BTreeMap<IpAddr, (Option<Withdrawal>, Option<Timestamp>)>,
}

impl Routes {
    pub fn new(network: Network) -> Self {
        Self { network, written: None, failure: None, states: BTreeMap::new() }
    }

    /// `tables` has the addresses that this node can serve. For a withdrawn one it still accepts
    /// the packets that routers send until they have noticed.
    pub async fn sync(&mut self, tables: &BTreeMap<IpAddr, u32>, withdrawal: impl Fn(IpAddr) -> Option<Withdrawal>) {
        let mut wanted: BTreeSet<PoolRoute> = tables.keys().copied().map(PoolRoute::Local).collect();
        let announced = tables.iter().filter(|(address, _)| withdrawal(**address).is_none());
        wanted.extend(announced.map(|(&address, &table)| PoolRoute::Announced { address, table }));
        let needs_retry = |at: &Instant| at.elapsed() >= RETRY_INTERVAL && self.failure.is_some();
        if self.written.as_ref().is_some_and(|(written, at)| *written == wanted && !needs_retry(at)) {
            return;
        }
        self.failure = self.network.set_pool_routes(&wanted).await.err().map(|error| one_line(&error));
        if let Some(error) = &self.failure {
            tracing::error!(error, "failed to update the routes to the addresses of pools; will retry");
        }

        self.states.retain(|address, _| tables.contains_key(address));
        for address in tables.keys() {
            let withdrawn = if self.failure.is_some() { Some(Withdrawal::Failure) } else { withdrawal(*address) };
            if self.states.get(address).is_none_or(|(before, _)| *before != withdrawn) {
                tracing::info!(%address, ?withdrawn, "set the route to an address");
                self.states.insert(*address, (withdrawn, self.written.is_some().then(clock::now)));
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
        self.states.values().any(|(withdrawn, _)| withdrawn.is_none())
    }

    pub fn announces(&self, address: IpAddr) -> bool {
        self.states.get(&address).is_some_and(|(withdrawn, _)| withdrawn.is_none())
    }

    pub fn add_to_status(&self, status: &mut AddressStatus, node: &str) {
        let Some((withdrawn, since)) = self.states.get(&status.address) else { return };
        status.since = since.map(|since| since.0);
        status.problems.extend(self.failure.clone());
        match withdrawn {
            None => {
                status.holders.push(node.to_owned());
                status.reason = format!("{node} has added its route");
            }
            Some(Withdrawal::Leaving) => status.reason = format!("{node} was drained or shut down"),
            Some(Withdrawal::CutOff) => {
                status.reason = format!("{node} lost contact with the servers or the instances")
            }
            Some(Withdrawal::Failure) => {}
        }
    }
}
