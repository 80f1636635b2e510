//! Maintains direct routes to other nodes' allocations, if the configuration enables them. Nodes that
//! are not on the uplink's own link are still reached by tunnels, and reported.

use ipnet::IpNet;
use model::RoutedNode;
use network::{Network, NextHop};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Debug, Default)]
pub struct PlainRoutes {
    /// Address blocks and the nodes that they are routed to; `None` if the kernel's state is unknown.
    held: Option<BTreeMap<IpNet, IpAddr>>,
    refused: Vec<String>,
}

impl PlainRoutes {
    /// Updates the routes; returns whether anything has changed. `hops` are the next hops towards the
    /// nodes' addresses.
    pub async fn follow<'a>(
        &mut self,
        network: &Network,
        uplink: u32,
        nodes: impl Iterator<Item = &'a RoutedNode>,
        hops: &BTreeMap<IpAddr, NextHop>,
    ) -> Result<bool, network::Error> {
        let (mut wanted, mut refused) = (BTreeMap::new(), Vec::new());
        for node in nodes {
            match hops.get(&node.address) {
                Some(NextHop { ifindex, address }) if *ifindex == uplink && *address == node.address => {
                    wanted.extend(node.blocks.iter().map(|block| (*block, node.address)));
                }
                Some(hop) => refused.push(format!(
                    "node {} ({}) is behind {} and not on the uplink's own link, so its allocations are reached by tunnels; \
                     plain_routes is for nodes that share a link",
                    node.name, node.address, hop.address
                )),
                None => {}
            }
        }
        refused.iter().filter(|reason| !self.refused.contains(reason)).for_each(|reason| tracing::warn!("{reason}"));
        self.refused = refused;
        if self.held.as_ref() == Some(&wanted) {
            return Ok(false);
        }
        self.held = None;
        network.route_plainly(uplink, &wanted).await?;
        self.held = Some(wanted);
        Ok(true)
    }

    /// Discards what is known of the kernel's routes: somebody may have changed them, or the uplink was
    /// replaced.
    pub fn invalidate(&mut self) {
        self.held = None;
    }

    /// Nodes that have a direct route.
    pub fn neighbours(&self) -> BTreeSet<IpAddr> {
        self.held.iter().flat_map(BTreeMap::values).copied().collect()
    }

    /// Messages for the operator.
    pub fn notices(&self) -> &[String] {
        &self.refused
    }
}
