//! Maintains direct routes to other nodes' allocations, if the configuration enables them. Nodes that
//! are not on the uplink's own link are still reached by tunnels, and reported.

use ipnet::IpNet;
use model::RoutedNode;
use netlink::{Expected, Network, NextHop};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Debug, Default)]
pub struct PlainRoutes {
    /// Address blocks and the nodes that they are routed to; `None` if the kernel's state is unknown.
    installed: Option<BTreeMap<IpNet, IpAddr>>,
    off_link: Vec<String>,
}

impl PlainRoutes {
    /// Updates the routes; returns whether anything has changed. `hops` are the next hops towards the
    /// nodes' addresses.
    pub async fn sync<'a>(
        &mut self,
        network: &Network,
        uplink: u32,
        nodes: impl Iterator<Item = &'a RoutedNode>,
        hops: &BTreeMap<IpAddr, NextHop>,
    ) -> Result<bool, netlink::Error> {
        let mut desired = BTreeMap::new();
        let mut off_link = Vec::new();
        for node in nodes {
            match hops.get(&node.address) {
                Some(NextHop { ifindex, address }) if *ifindex == uplink && *address == node.address => {
                    desired.extend(node.blocks.iter().map(|block| (*block, node.address)));
                }
                Some(hop) => off_link.push(format!(
                    "node {} ({}) is behind the router {}, so its allocations are reached through the tunnel; \
                     plain_routes applies only to nodes on the uplink's link",
                    node.name, node.address, hop.address
                )),
                None => {}
            }
        }
        off_link.iter().filter(|reason| !self.off_link.contains(reason)).for_each(|reason| tracing::warn!("{reason}"));
        self.off_link = off_link;
        if self.installed.as_ref() == Some(&desired) {
            return Ok(false);
        }
        self.installed = None;
        network.set_plain_routes(uplink, &desired).await?;
        self.installed = Some(desired);
        Ok(true)
    }

    /// Discards what is known of the kernel's routes: another program may have changed them, or the uplink was
    /// replaced.
    pub fn invalidate(&mut self) {
        self.installed = None;
    }

    pub fn expected(&self, network: &Network, uplink: u32) -> Vec<Expected> {
        self.installed.as_ref().map(|blocks| network.expected_plain_routes(uplink, blocks)).unwrap_or_default()
    }

    pub async fn restore(&self, network: &Network, uplink: u32) -> Result<(), netlink::Error> {
        match &self.installed {
            Some(blocks) => network.set_plain_routes(uplink, blocks).await,
            None => Ok(()),
        }
    }

    /// Nodes that have a direct route.
    pub fn neighbours(&self) -> BTreeSet<IpAddr> {
        self.installed.iter().flat_map(BTreeMap::values).copied().collect()
    }

    /// Messages for the operator.
    pub fn notices(&self) -> &[String] {
        &self.off_link
    }
}
