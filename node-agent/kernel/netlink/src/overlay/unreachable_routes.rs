//! Routes that keep packets for other nodes' allocations from taking the default route, unencrypted, while such a node is
//! down, and those for other networks and regions at any time. They have a lower priority than the routes into the overlay link.

use crate::Network;
use crate::error::Error;
use crate::overlay::link::v4_block;
use ipnet::IpNet;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::RouteType;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

impl Network {
    /// Makes exactly these blocks unreachable, unless another route leads there.
    pub async fn set_unreachable_routes(&self, blocks: &BTreeSet<IpNet>) -> Result<(), Error> {
        let metric = self.unreachable_metric();
        let mut present = self.routes_with_metric(metric).await?;
        for block in blocks.iter().filter_map(v4_block) {
            if present.remove(&block).is_none() {
                let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
                    .destination_prefix(block.network(), block.prefix_len())
                    .kind(RouteType::Unreachable)
                    .priority(metric);
                let added = self.handle.route().replace(route.build()).execute().await;
                added.map_err(Error::netlink(format!("make {block} unreachable")))?;
            }
        }
        self.remove_routes(present).await
    }

    /// Differs from that of the plain routes, so that each kind is found by its own.
    pub(crate) fn unreachable_metric(&self) -> u32 {
        self.metric() ^ 1
    }
}
