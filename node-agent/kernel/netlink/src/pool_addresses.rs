//! The addresses of pools in the kernel: on the uplink, so that the kernel answers ARP and NDP for them, or as routes
//! for a routing daemon. Both stay while no agent runs.

use crate::Network;
use crate::address::{ADDRESS_METRIC, address_of, is_from_pool};
use crate::dump;
use crate::error::Error;
use crate::node::LOOPBACK;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressCacheInfo, AddressFlags};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

/// The protocol number by which our routes are recognized, also in the daemons' configurations.
const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(109);
const LOCAL_TABLE: u32 = 255;
const FOREVER: u32 = u32::MAX;

/// Addresses with the time after which the kernel removes them, if any.
pub type UplinkAddresses = BTreeMap<IpAddr, Option<Duration>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PoolRoute {
    /// Delivers packets for the address to this machine, which would otherwise route them back. Unlike an address on
    /// `lo`, routing daemons ignore it.
    Local(IpAddr),
    /// For the routing daemon to announce. No packet takes it, because the local route comes first.
    Announced { address: IpAddr, table: u32 },
}

impl Network {
    /// The addresses from pools that an interface has.
    pub async fn pool_addresses(&self, ifindex: u32) -> Result<BTreeSet<IpAddr>, Error> {
        let all = self.address_messages(ifindex).await?;
        Ok(all.iter().filter(|found| is_from_pool(found)).filter_map(address_of).collect())
    }

    /// Gives the interface exactly these addresses from pools, and starts their lifetimes anew.
    pub async fn set_pool_addresses(&self, ifindex: u32, wanted: &UplinkAddresses) -> Result<(), Error> {
        self.retain_pool_addresses(|at, address| at == ifindex && wanted.contains_key(&address)).await?;
        for (address, lifetime) in wanted {
            let mut times = AddressCacheInfo::default();
            times.ifa_valid = lifetime.and_then(|lifetime| lifetime.as_secs().try_into().ok()).unwrap_or(FOREVER);
            // A deprecated IPv6 address is never chosen as the source of the node's own connections.
            times.ifa_preferred = if address.is_ipv4() { times.ifa_valid } else { 0 };
            let flags = if address.is_ipv4() { AddressFlags::empty() } else { AddressFlags::NoDad };

            let mut add = self.handle.address().replace_ip(ifindex, *address, prefix_len(*address));
            add.message_mut().attributes.extend([
                AddressAttribute::Flags(flags | AddressFlags::NoPrefixRoute),
                AddressAttribute::RoutePriority(ADDRESS_METRIC),
                AddressAttribute::CacheInfo(times),
            ]);
            add.execute().await.map_err(Error::netlink(format!("add {address} to the uplink")))?;
        }
        Ok(())
    }

    pub async fn pool_routes(&self) -> Result<BTreeSet<PoolRoute>, Error> {
        Ok(self.pool_route_messages().await?.into_keys().collect())
    }

    async fn pool_route_messages(&self) -> Result<BTreeMap<PoolRoute, RouteMessage>, Error> {
        let mut present = BTreeMap::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            for route in dump::routes(&self.handle, family).await? {
                present.extend(PoolRoute::of(&route).map(|own| (own, route)));
            }
        }
        Ok(present)
    }

    /// Makes exactly these routes exist.
    pub async fn set_pool_routes(&self, wanted: &BTreeSet<PoolRoute>) -> Result<(), Error> {
        let present = self.pool_route_messages().await?;
        // The order of the routes makes an address local whenever it is announced.
        for (route, message) in present.iter().rev().filter(|(route, _)| !wanted.contains(route)) {
            let removed = self.handle.route().del(message.clone()).execute().await;
            removed.map_err(Error::netlink(format!("remove the route to {}", route.address())))?;
        }
        for route in wanted.iter().filter(|route| !present.contains_key(route)) {
            let added = self.handle.route().add(route.message()).execute().await;
            added.map_err(Error::netlink(format!("add a route to {}", route.address())))?;
        }
        Ok(())
    }

    /// Removes the addresses from pools, and their routes.
    pub async fn remove_pool_addresses(&self) -> Result<(), Error> {
        self.retain_pool_addresses(|_, _| false).await?;
        self.set_pool_routes(&BTreeSet::new()).await
    }

    async fn retain_pool_addresses(&self, keeps: impl Fn(u32, IpAddr) -> bool) -> Result<(), Error> {
        let all = dump::addresses(&self.handle).await?;
        for found in all.into_iter().filter(is_from_pool) {
            if let Some(address) = address_of(&found).filter(|address| !keeps(found.header.index, *address)) {
                let removed = self.handle.address().del(found).execute().await;
                removed.map_err(Error::netlink(format!("remove {address} from the uplink")))?;
            }
        }
        Ok(())
    }
}

impl PoolRoute {
    pub fn address(self) -> IpAddr {
        let (Self::Local(address) | Self::Announced { address, .. }) = self;
        address
    }

    fn of(route: &RouteMessage) -> Option<Self> {
        if route.header.protocol != ROUTE_PROTOCOL {
            return None;
        }
        let mut table = u32::from(route.header.table);
        let mut destination = None;
        for attribute in &route.attributes {
            match attribute {
                RouteAttribute::Table(number) => table = *number,
                RouteAttribute::Destination(RouteAddress::Inet(address)) => destination = Some(IpAddr::V4(*address)),
                RouteAttribute::Destination(RouteAddress::Inet6(address)) => destination = Some(IpAddr::V6(*address)),
                _ => {}
            }
        }
        let address = destination?;
        Some(if table == LOCAL_TABLE { Self::Local(address) } else { Self::Announced { address, table } })
    }

    fn message(self) -> RouteMessage {
        fn complete<T>(builder: RouteMessageBuilder<T>, route: PoolRoute) -> RouteMessageBuilder<T> {
            let builder = builder.protocol(ROUTE_PROTOCOL);
            match route {
                PoolRoute::Local(_) => builder
                    .kind(RouteType::Local)
                    .scope(RouteScope::Host)
                    .table_id(LOCAL_TABLE)
                    .output_interface(LOOPBACK),
                PoolRoute::Announced { table, .. } => builder.kind(RouteType::BlackHole).table_id(table),
            }
        }
        match self.address() {
            IpAddr::V4(to) => {
                complete(RouteMessageBuilder::<Ipv4Addr>::new_static().destination_prefix(to, 32), self).build()
            }
            IpAddr::V6(to) => {
                complete(RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(to, 128), self).build()
            }
        }
    }
}

fn prefix_len(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}
