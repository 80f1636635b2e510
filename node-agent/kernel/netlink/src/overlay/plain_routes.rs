//! Direct routes to allocations on neighbouring nodes, which need no tunnel.
//!
//! They have a lower priority than the routes into the overlay link, so nothing changes for the node's own
//! processes. The programs on allocations' veths find them, because they look only for routes through
//! the uplink. The metric contains the node's short id.

use crate::dump;
use crate::error::Error;
use crate::overlay::link::destination;
use crate::{Network, address::v4};
use ipnet::{IpNet, Ipv4Net};
use ordered::CollectMap;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

impl Network {
    /// Creates direct routes through the uplink for exactly these blocks, each with the neighbour that has
    /// it.
    pub async fn set_plain_routes(&self, uplink: u32, blocks: &BTreeMap<IpNet, IpAddr>) -> Result<(), Error> {
        let mut present = self.routes_with_metric(self.metric()).await?;
        for (block, neighbour) in blocks {
            let IpNet::V4(block) = block else { continue };
            let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
                .destination_prefix(block.network(), block.prefix_len())
                .gateway(v4(*neighbour)?)
                .output_interface(uplink)
                .priority(self.metric());
            present.remove(&block.trunc());
            let added = self.handle.route().replace(route.build()).execute().await;
            added.map_err(Error::netlink(format!("route {block} via {neighbour}")))?;
        }
        self.remove_routes(present).await
    }

    pub async fn remove_plain_routes(&self) -> Result<(), Error> {
        self.remove_routes(self.routes_with_metric(self.metric()).await?).await
    }

    pub(super) async fn remove_routes(&self, routes: BTreeMap<Ipv4Net, RouteMessage>) -> Result<(), Error> {
        for (block, route) in routes {
            let removed = self.handle.route().del(route).execute().await;
            removed.map_err(Error::netlink(format!("remove the route to {block}")))?;
        }
        Ok(())
    }

    pub(super) async fn routes_with_metric(&self, metric: u32) -> Result<BTreeMap<Ipv4Net, RouteMessage>, Error> {
        let all = dump::routes(&self.handle, AddressFamily::Inet).await?;
        let own = RouteAttribute::Priority(metric);
        let own = all.into_iter().filter(|route| route.attributes.contains(&own));
        Ok(own.filter_map(|route| Some((destination(&route)?, route))).collect_map())
    }

    /// Metric of this node's routes. It is higher than those in common use, so that any other route takes
    /// precedence.
    pub(crate) fn metric(&self) -> u32 {
        u32::from_str_radix(&self.node, 16).unwrap_or(0) | 1 << 31
    }
}
